//! Stores a failed message as a dead letter.

use comb_storage::format::delta::{DeadLetterDef, Delta, PartitionDef};
use comb_storage::format::run::Packing;
use comb_storage::meters::Event;
use comb_storage::types::{DeadLetterId, GroupId, Offset, PartitionId};

use crate::encryption::KeyId;
use crate::staging::Staging;
use crate::staging::messages::Copy;
use crate::state::State;
use crate::state::cursors::CursorKey;

/// Introduces the note that a failure's reason gets when its status word is unknown.
pub const UNKNOWN_STATUS_NOTE: &str = " (unknown ack status ";

/// A failure's reason without that note.
pub(crate) fn client_reason(reason: &str) -> &str {
    reason.split_once(UNKNOWN_STATUS_NOTE).map_or(reason, |(own, _)| own)
}

/// The group in which a dead letter failed. Before 0.4.0 these bits were random, and almost never below `next_group`.
pub(crate) fn group_of_letter(id: DeadLetterId, next_group: GroupId) -> Option<GroupId> {
    Some(id.group()).filter(|group| *group < next_group)
}

/// Stages a dead letter and the copy of its message. The caller moves the cursor, and reserves `stored_text_bytes` for
/// the reason.
pub(crate) fn stage_dead_letter(
    cx: &mut Staging<'_>,
    key @ (_, group): CursorKey,
    offset: Offset,
    copy: &Copy,
    retries_used: u32,
    reason: &str,
) -> DeadLetterId {
    let (partition, offset) = home_of(cx.state, key, offset);
    let copy_partition = dead_letter_partition(cx, key);
    let copy_offset = cx.stage_run(copy_partition, Packing::NONE, &[&copy.entry], &[(copy.hash, copy.id)]);
    let failed = cx.stamp();
    let id = DeadLetterId::of_failure(cx.ids.message_id(), group);
    let error = cx.stored_error(group, KeyId::of_entries(&copy.entry), id.0, reason);
    cx.stage(&Delta::DeadLetter(DeadLetterDef {
        id,
        partition,
        group,
        offset,
        copy_partition,
        copy_offset,
        retries_used,
        error: &error,
        created: copy.created,
        failed,
    }));
    if let Some(known) = cx.state.groups().get(&group) {
        cx.meters.count(cx.state, known.queue, &[(Event::DeadLetters, 1)]);
    }
    id
}

/// The internal partition of a group's dead letters, created on first use.
fn dead_letter_partition(cx: &mut Staging<'_>, (partition, group): CursorKey) -> PartitionId {
    if let Some(known) = cx.state.groups().get(&group).and_then(|group| group.dead_letter_partition) {
        return known;
    }
    let queue = cx.state.loaded(partition).expect("a planned partition exists").queue;
    let created = cx.stamp();
    let partition = cx.state.next_partition();
    let empty = PartitionDef::empty(partition, queue, "", created);
    cx.stage(&Delta::Partition(PartitionDef { dead_letters_of: Some(group), ..empty }));
    partition
}

/// Where a message was pushed to: not the lane that it is in.
fn home_of(state: &State, (partition, group): CursorKey, offset: Offset) -> (PartitionId, Offset) {
    let operation = state.ledger().at(group, partition, offset).filter(|known| known.lane == Some(partition));
    let first = operation.and_then(|known| known.deliveries.first());
    let first = first.filter(|first| state.loaded(first.partition).is_some());
    first.map_or((partition, offset), |first| (first.partition, first.offset))
}
