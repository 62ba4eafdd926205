//! The records of a checkpoint, taken from the state in slices while it changes, and what a state takes that is built
//! from them.
//!
//! Method: a checkpoint begins behind group K1 and its last slice is taken with K2 staged. The tables are walked
//! downwards, one after the other; `state::Table` says why that meets every entry that stays. Over the records, every
//! group from K1 + 1 to K2 is replayed, in order, while the state is *catching up* (`Machine::set_catching_up`). Only
//! what the window changed can differ from the state as of K1, in one of these ways:
//!
//! - **Queue**. Created in the window: its record is there or not; replay creates or replaces. Reconfigured: replay
//!   sets older options on newer ones, and the newest last. Deleted: it may be there still, until its deletion is
//!   replayed; replayed records about it are passed over where it is not there any more.
//! - **Name used again**. A queue deleted and created anew in the window may be there together with its successor, or
//!   the successor alone. The name goes to whatever was applied last, and a deletion frees it. The creation of the
//!   successor comes behind the deletions of all that had the name before, and gives it the name again.
//! - **Partition**. Created in the window: replaced by its creation, at offset 0, and all of its runs follow, since all
//!   are above K1. Of a queue or group that is unknown: passed over. That is one that was created in the window too, so
//!   replay brings both; or one that replay knows to be gone.
//!   Its first kept offset may be that of a later record; older ones change nothing. Deleted: it may be there still,
//!   empty by the time its deletion is replayed, beside a successor of its name. The name goes to whatever was applied
//!   last, and the successor's creation, which comes behind the deletion, gives it the name again.
//! - **Group**. Created in the window: replaced. It has no state besides its definition and its dead-letter partition,
//!   whose creation comes behind and links it again. Changed in the window: replay sets older policies on newer ones,
//!   and the newest last. Deleted: it may be there still until its deletion is replayed, and a record that says it is
//!   retired is final. Its name goes as a queue's does; a rename frees the old name only if the group still has it.
//! - **Cursor**. Absolute: an older one replaces a newer one and may move it back; the newest comes last. The table of
//!   leases follows each step. Of a partition or group that is unknown: passed over, as above. One lease on several
//!   partitions may be there on some of them only, until replay comes to the claim or to the release.
//! - **Run**. Of a partition that is older than the window: its record says `next` as of the slice. A run up to there
//!   is indexed and changes nothing else; one that begins there is appended. None can lie across, because slices are
//!   taken between runs. Of a partition that is not there: passed over, like those of every deleted one.
//! - **Dead letter**. There already: replaced by the same. Removed in the window: the removal takes it away again.
//!   Of a partition or group that is unknown: passed over.
//! - **Trace**. Created in the window: there already, or added by replay. The oldest go first, so one that is neither
//!   there nor newer than all that are is gone, and passed over. Removed in the window: the removal takes it away again.
//! - **Contract**. Created or changed in the window: there already, or added by replay; the newest version counts. Of a
//!   group that is unknown: passed over.
//! - **Operation**. Its records are absolute. What a cursor's record says of it beside them (passed, a lease that ended)
//!   changes what that left open and nothing else, so saying it again changes nothing: either the operation has it, or a
//!   later absolute record follows. Left memory in the window: it may be there still, until that is replayed.
//! - **Use of a lease, floor**. Absolute.
//! - **Subscription**. The last record about it in the window says whether it is there. A registration can be skipped, so a
//!   record of its own ends the subscription that it fulfils.
//! - **Next ids and stamps** only grow, and every creation that is passed over counts for them all the same.
//!
//! Above K2 a state that was built this way refuses what any state refuses, and `verify` holds.
//!
//! Must not: change the state.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use comb_storage::engine::SnapshotCursor;
use comb_storage::format::delta::{Cause, CursorDelta, CursorState, Delta, GroupDef, QueueDef};
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::format::subscription::Subscription;
use comb_storage::types::{DeadLetterId, GroupId, LeaseId, PartitionId, WallTime};

use super::cursors::CursorKey;
use super::letters::LetterKey;
use super::{DeadLetter, Group, State};

/// The tables, in their order: what others refer to comes first.
const NEXT_IDS: u8 = 0;

const QUEUES: u8 = 1;

const GROUPS: u8 = 2;

/// A group that moves into this table meanwhile changes by that, so replay brings it.
const RETIRED: u8 = 3;

const PARTITIONS: u8 = 4;

/// A cursor that moves from one of these tables to the other meanwhile changes by that, so replay brings it.
const IDLE_CURSORS: u8 = 5;

const FULL_CURSORS: u8 = 6;

const DEAD_LETTERS: u8 = 7;

const TRACES: u8 = 8;

const CONTRACTS: u8 = 9;

const OPERATIONS: u8 = 10;

const LEASE_USES: u8 = 11;

const FLOORS: u8 = 12;

/// Behind groups, whose records end subscriptions.
const SUBSCRIPTIONS: u8 = 13;

type Each<'a> = &'a mut dyn FnMut(&Delta<'_>);

/// Hands out at most `budget` records from where `cursor` stands; whether the last one is out.
pub(super) fn slice(state: &State, cursor: &mut SnapshotCursor, budget: usize, each: Each<'_>) -> bool {
    let mut left = budget;
    while left > 0 {
        let ended = match cursor.table {
            NEXT_IDS => {
                each(&Delta::NextIds {
                    queue: state.next_queue,
                    partition: state.next_partition,
                    group: state.next_group,
                });
                for (first, last) in state.dropped.ranges() {
                    each(&Delta::SegmentsDropped { first, last });
                }
                left = left.saturating_sub(1 + state.dropped.ranges().len());
                true
            }
            QUEUES => down(&mut cursor.below, state.queues.len(), &mut left, |at| queue(state, at, each)),
            GROUPS => down(&mut cursor.below, state.groups.len(), &mut left, |at| {
                group(state.groups.get_index(at), false, each);
            }),
            RETIRED => down(&mut cursor.below, state.groups.retired().len(), &mut left, |at| {
                group(state.groups.retired().get_index(at), true, each);
            }),
            PARTITIONS if state.store.frozen.is_some() => frozen_partitions(state, cursor, &mut left, each),
            IDLE_CURSORS | FULL_CURSORS if state.store.frozen.is_some() => true,
            PARTITIONS => {
                down(&mut cursor.below, state.resident_count(), &mut left, |at| partition(state, at, each))
            }
            IDLE_CURSORS => down(&mut cursor.below, state.cursors.idle_len(), &mut left, |at| {
                cursor_at(state.cursors.idle_at(at), each);
            }),
            FULL_CURSORS => down(&mut cursor.below, state.cursors.full_len(), &mut left, |at| {
                cursor_at(state.cursors.full_at(at), each);
            }),
            DEAD_LETTERS => dead_letters(state, cursor, &mut left, each),
            TRACES => state.traces.snapshot(cursor, &mut left, each),
            CONTRACTS => down(&mut cursor.below, state.ledger.contracts.len(), &mut left, |at| {
                let bound = state.ledger.contracts.get_index(at);
                let versions = bound.into_iter().flat_map(|(_, bound)| bound.versions.values());
                versions.for_each(|def| each(&Delta::Ledger(LedgerDelta::Contract(def.clone()))));
            }),
            OPERATIONS => operations(state, cursor, &mut left, each),
            LEASE_USES => up(
                &state.ledger.uses,
                cursor,
                &mut left,
                |id, lease_use| {
                    each(&Delta::Ledger(LedgerDelta::LeaseUse(*lease_use)));
                    (WallTime(0), id.0)
                },
                |(_, id)| LeaseId(id),
            ),
            FLOORS => up(
                &state.ledger.floors,
                cursor,
                &mut left,
                |(partition, group), offset| {
                    let (partition, group, offset) = (*partition, *group, *offset);
                    each(&Delta::Ledger(LedgerDelta::Floor { partition, group, offset }));
                    (WallTime(partition.0), u128::from(group.0))
                },
                |(partition, group)| (PartitionId(partition.0), GroupId(group as u64)),
            ),
            SUBSCRIPTIONS => up(
                &state.subscriptions,
                cursor,
                &mut left,
                |subscription, since| {
                    each(&Delta::Subscribed { subscription: *subscription, since: *since });
                    (WallTime(subscription.group), u128::from(subscription.wanted))
                },
                |(group, wanted)| Subscription { group: group.0, wanted: wanted as u64 },
            ),
            _ => return true,
        };
        if ended {
            cursor.table += 1;
            cursor.below = None;
            cursor.after = None;
        }
    }
    cursor.table > SUBSCRIPTIONS
}

/// Walks positions downwards, from `below` or the top; whether the bottom was reached.
fn down(below: &mut Option<usize>, len: usize, left: &mut usize, mut each: impl FnMut(usize)) -> bool {
    // Entries may have gone since; those that were moved down were seen, or are newer than the checkpoint.
    let mut at = below.unwrap_or(len).min(len);
    while at > 0 && *left > 0 {
        at -= 1;
        *left -= 1;
        each(at);
    }
    *below = Some(at);
    at == 0
}

/// Walks a table upwards by key: entries come and go on either side of where the walk stands, and keys stay. `each` gives
/// the mark that the cursor keeps of a key, `key` the key of a mark.
fn up<K: Ord, V>(
    table: &BTreeMap<K, V>,
    cursor: &mut SnapshotCursor,
    left: &mut usize,
    mut each: impl FnMut(&K, &V) -> (WallTime, u128),
    key: impl Fn((WallTime, u128)) -> K,
) -> bool {
    let from = cursor.after.map_or(Bound::Unbounded, |mark| Bound::Excluded(key(mark)));
    for (key, value) in table.range((from, Bound::Unbounded)) {
        if *left == 0 {
            return false;
        }
        *left -= 1;
        cursor.after = Some(each(key, value));
    }
    true
}

fn queue(state: &State, at: usize, each: Each<'_>) {
    let Some((_, queue)) = state.queues.get_index(at) else { return };
    each(&Delta::Queue(QueueDef {
        queue: queue.id,
        name: &queue.name,
        namespace: &queue.namespace,
        task: &queue.task,
        created: queue.created,
        options: (&queue.options).into(),
    }));
}

fn group(at: Option<(&GroupId, &Group)>, retired: bool, each: Each<'_>) {
    let Some((_, group)) = at else { return };
    each(&Delta::Group(GroupDef {
        group: group.id,
        queue: group.queue,
        name: &group.name,
        start: group.start,
        conflating: group.conflating,
        retired,
        created: group.created,
    }));
}

fn partition(state: &State, at: usize, each: Each<'_>) {
    let Some(partition) = state.partitions.at(at) else { return };
    each(&Delta::Partition(partition.def()));
}

/// The partitions that the manifest does not have, each with its cursors.
fn frozen_partitions(state: &State, cursor: &mut SnapshotCursor, left: &mut usize, each: Each<'_>) -> bool {
    let after = PartitionId(cursor.below.unwrap_or(0) as u64);
    for id in state.store.frozen.iter().flat_map(|(frozen, _)| frozen.after(after)) {
        if *left == 0 {
            return false;
        }
        (cursor.below, *left) = (Some(id.0 as usize), *left - 1);
        let Some(partition) = state.resident(id) else { continue };
        each(&Delta::Partition(partition.def()));
        let groups = state.queues.get(&partition.queue).into_iter().flat_map(|queue| queue.groups.values());
        let mut keys: smallvec::SmallVec<[CursorKey; 4]> = groups.map(|group| (id, *group)).collect();
        keys.sort_unstable();
        *left = left.saturating_sub(keys.len() / 4);
        keys.into_iter().for_each(|key| cursor_at(Some(key).zip(state.cursors.get(&key)), each));
    }
    true
}

fn cursor_at(at: Option<(CursorKey, CursorState)>, each: Each<'_>) {
    let Some(((partition, group), state)) = at else { return };
    each(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Checkpoint, state }));
}

fn dead_letters(state: &State, cursor: &mut SnapshotCursor, left: &mut usize, each: Each<'_>) -> bool {
    let mut letter = |key: &LetterKey, letter: &DeadLetter| {
        each(&Delta::DeadLetter(letter.def()));
        (key.0, key.1.0)
    };
    up(&state.dead_letters, cursor, left, &mut letter, |(time, id)| (time, DeadLetterId(id)))
}

fn operations(state: &State, cursor: &mut SnapshotCursor, left: &mut usize, each: Each<'_>) -> bool {
    let from = cursor.after.map_or(0, |(_, row)| u32::try_from(row).unwrap_or(u32::MAX));
    for (next, operation) in state.ledger.operations.from(from) {
        if *left == 0 {
            return false;
        }
        *left -= 1;
        cursor.after = Some((WallTime(0), next.into()));
        each(&Delta::Ledger(LedgerDelta::Operation(Arc::clone(operation))));
    }
    true
}
