//! Settled operations, which leave memory and are kept until their horizon.
//!
//! Method: they are messages of queues of the broker's own, one for each length of time, under the operation's id. So the
//! log keeps, finds, moves and ends them as it does with every message, and nothing else has to. These queues have no name:
//! nobody else's can be taken for one, and none is shown. What is there under another id than its own only leads to the
//! operation: the message of a dead letter got a new transaction id, and asks for what it asked for before.
//!
//! Invariants:
//! - An operation is in memory, or in the archive, or beyond its horizon. What came back from the archive is in both, and memory
//!   is right.
//! - What a message asks for that is yet to be passed stays in memory: the gate looks there, and beyond its horizon the message
//!   would come back as new work.
//! - So does what a contract gave up into the lane, until somebody has spoken: its message goes with it.

use std::sync::Arc;

use comb_storage::format::alike::{OperationEncoder, OperationRef};
use comb_storage::format::delta::{Delta, PartitionDef, QueueDef};
use comb_storage::format::entry::Entry;
use comb_storage::format::ledger::{Delivery, Effect, LedgerDelta, Operation, Place};
use comb_storage::format::run::{Packing, RUN_HEADER_BYTES};
use comb_storage::index::Lookup;
use comb_storage::types::{
    GroupId, IdHash, LogTime, MessageId, Offset, OperationId, PartitionId, QueueId, WallTime,
};

use super::create::{Asked, new_operation};
use super::keeper::EvidenceKeeper;
use super::lane::is_lane_of;
use super::owners::holds;
use crate::operation::lookup::is_kept_for_recheck;
use crate::protocol::step::{NoRoom, Wait};
use crate::staging::messages::Fetched;
use crate::staging::{Staging, View};
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::ledger::archive_options;
use crate::state::ledger::rows::Row;
use crate::state::ledger::unresolved::is_parked;
use crate::state::{Partition, State};

/// The fingerprint of what cannot be read. No hash comes out like this.
pub(super) const UNREADABLE: [u8; 32] = [0; 32];

/// Maximum operations per run. Reading one operation loads its whole run.
const OPERATIONS_PER_RUN: usize = 256;

/// The usual size of an archive entry, rounded up.
const ENTRY_BYTES: usize = 256;

/// Messages whose operations a step looks at.
const LOOKED_AT_PER_STEP: usize = 1024;

/// Operations on their way to an archive.
pub(super) struct Archived {
    entries: Vec<u8>,
    ids: Vec<(IdHash, MessageId)>,
}

impl Archived {
    /// Bytes of their run.
    pub(crate) fn run_bytes(&self) -> u64 {
        (RUN_HEADER_BYTES + self.entries.len()) as u64
    }
}

/// An operation that is to leave memory, and what is needed of it afterwards.
struct Leaving {
    id: OperationId,
    row: Row,
    horizon_seconds: u32,
    fence: u64,
    group: GroupId,
    lane: Option<PartitionId>,
}

impl Leaving {
    fn of(
        id: OperationId,
        row: Row,
        &Operation { horizon_seconds, fence, group, lane, .. }: &Operation,
    ) -> Leaving {
        Leaving { id, row, horizon_seconds, fence, group, lane }
    }
}

/// An operation and the id under which it is stored.
type ArchiveEntry = (OperationId, Arc<Operation>);

/// An archive entry cannot be read. The cause has been logged.
pub(super) struct Corrupt;

/// The id under which archives list the operations that conflict with this one.
pub(super) fn conflict_alias(first: OperationId) -> OperationId {
    OperationId(!first.0)
}

/// Where the newest entry under an id is. The result is incomplete if this adds lookups to `asked`.
pub(super) fn newest_entry(
    cx: &Staging<'_>,
    id: OperationId,
    asked: &mut Vec<Lookup>,
) -> Option<(PartitionId, Offset)> {
    let newest = archive_partitions(cx.state).filter_map(|archive| {
        let hits = cx.find_ids(archive, IdHash(id.0), LogTime(0), |hits| !hits.is_empty(), asked);
        hits.first().map(|hit| (hit.logged, archive, hit.offset))
    });
    newest.max().map(|(_, archive, offset)| (archive, offset))
}

fn horizon_us(operation: &Operation) -> u64 {
    u64::from(operation.horizon_seconds) * 1_000_000
}

impl EvidenceKeeper {
    /// An operation, from memory or the archive.
    pub(crate) fn recall(&self, cx: &Staging<'_>, id: OperationId) -> Result<Option<Arc<Operation>>, Wait> {
        if let Some(known) = cx.state.ledger().operations.get(&id) {
            return Ok(Some(Arc::clone(known)));
        }
        match self.archive_entry(cx, id)? {
            Some(alias) if alias.id != id => self.recall(cx, alias.id),
            found => Ok(found),
        }
    }

    /// The newest archive entry under an id. For an alias, that is its target as it was when the alias was written.
    pub(super) fn archive_entry(
        &self,
        cx: &Staging<'_>,
        id: OperationId,
    ) -> Result<Option<Arc<Operation>>, Wait> {
        let mut asked = Vec::new();
        let found = newest_entry(cx, id, &mut asked);
        if !asked.is_empty() {
            return Err(Wait::Index(asked));
        }
        let Some((archive, offset)) = found else { return Ok(None) };
        let Some(partition) = cx.state.loaded(archive) else { return Ok(None) };
        Ok(match self.read_archived(cx, partition, offset)? {
            Ok(entry) => entry.map(|(_, operation)| operation),
            Err(Corrupt) => Some(Arc::new(unreadable(cx, id))),
        })
    }

    /// Reads an archive entry; `None` if it has expired.
    pub(super) fn read_archived(
        &self,
        cx: &Staging<'_>,
        archive: &Partition,
        offset: Offset,
    ) -> Result<Result<Option<ArchiveEntry>, Corrupt>, Wait> {
        let cause = match cx.fetch(archive, offset) {
            Fetched::Load(block) => return Err(block),
            Fetched::Expired => return Ok(Ok(None)),
            Fetched::Unreadable(cause) => cause,
            Fetched::Copy(copy) => {
                match Entry::decode(&copy.entry).and_then(|(entry, _)| Operation::decode(entry.payload)) {
                    Ok(known) if self.has_expired(cx, archive, offset, &known) => return Ok(Ok(None)),
                    Ok(known) => return Ok(Ok(Some((OperationId(copy.hash.0), Arc::new(known))))),
                    Err(error) => error.to_string(),
                }
            }
        };
        tracing::error!(partition = %archive.id, %offset, cause, "an operation's evidence could not be read; check the disk and run `combctl verify`");
        Ok(Err(Corrupt))
    }

    /// Whether an archive entry is beyond its horizon and no waiting message may need it. The sweep removes it later.
    fn has_expired(
        &self,
        cx: &Staging<'_>,
        archive: &Partition,
        offset: Offset,
        operation: &Operation,
    ) -> bool {
        let Some(Ok(run)) = cx.state.runs(archive, offset).next() else { return false };
        run.logged.plus_us(horizon_us(operation)) < cx.now
            && !self.backlogs.need(cx.state, operation.queue, run.created, operation.horizon_seconds)
    }

    /// When `archive_some` has work to do.
    pub(super) fn archive_due(&self, cx: View<'_>) -> Option<LogTime> {
        self.leaving_due(cx).into_iter().chain(self.backlogs.scan_due(cx)).min()
    }

    /// When something leaves memory.
    fn leaving_due(&self, cx: View<'_>) -> Option<LogTime> {
        let (settled, operation) = cx.state.ledger().settled_after((WallTime(0), OperationId(0))).next()?;
        let left_us = self.rests_us(operation).saturating_sub(cx.age_us(settled));
        Some(cx.now.plus_us(left_us).max(self.pace.next_walk()))
    }

    fn rests_us(&self, operation: &Operation) -> u64 {
        self.pace.rest_us().min(horizon_us(operation))
    }

    /// Lets settled operations out of memory. One whose message is yet to be passed is looked at again with the next walk.
    pub(super) fn archive_some(&mut self, cx: &mut Staging<'_>) -> Result<(), NoRoom> {
        self.backlogs.scan_some(cx);
        if cx.memory_pressure() {
            self.pace.hurry();
        }
        if !self.pace.walks(cx.state.ledger().settled_len(), cx.now) {
            return Ok(());
        }
        let mut leaving = Vec::new();
        let (mut last, mut looked_at) = (self.archived, 0);
        let (keys, rows): (Vec<_>, Vec<_>) =
            cx.state.ledger().settled_rows_after(last).take(LOOKED_AT_PER_STEP).unzip();
        let oldest = cx.state.ledger().operations.peek_all(&rows);
        for (((settled, id), row), stored) in keys.into_iter().zip(rows).zip(oldest) {
            let operation = stored.shared();
            let age_us = cx.view().age_us(settled);
            if age_us < self.rests_us(operation) || looked_at >= LOOKED_AT_PER_STEP {
                break;
            }
            (last, looked_at) = ((settled, id), looked_at + operation.deliveries.len().max(1));
            let is_needed = is_awaited(cx, operation) || is_to_be_passed(cx.state, operation);
            if !is_needed && !waits_for_a_word(cx.state, operation) && !is_kept_for_recheck(operation, age_us)
            {
                leaving.push(Leaving::of(id, row, operation));
            }
        }
        for operations in leaving.chunk_by(|one, other| one.horizon_seconds == other.horizon_seconds) {
            operations.chunks(OPERATIONS_PER_RUN).try_for_each(|run| self.let_go(cx, run))?;
        }
        self.archived = last;
        if looked_at < LOOKED_AT_PER_STEP {
            self.archived = (WallTime(0), OperationId(0));
            self.pace.end_walk(cx.state.ledger().settled_len(), cx.now);
        }
        Ok(())
    }

    /// Stages that operations with one horizon leave memory, and their place in the archive. There it is log time that ends
    /// them: a wall clock that was set ahead takes no evidence away.
    fn let_go(&mut self, cx: &mut Staging<'_>, operations: &[Leaving]) -> Result<(), NoRoom> {
        let stored = |row| cx.state.ledger().operations.peek(row).expect("only this walk removes operations");
        let mut kept: Vec<_> = operations.iter().map(|leaving| (leaving.id, stored(leaving.row))).collect();
        let aliases = kept.iter().filter_map(|(_, stored)| {
            Some((conflict_alias(stored.shared().origin.conflicts_with()?), *stored))
        });
        kept.extend(aliases.collect::<Vec<_>>());
        let archived = encode_archived(cx, &kept);
        match cx.journal.fits(archived.run_bytes(), 2 * DELTA_BYTES + 64 * operations.len() as u64) {
            Fit::Now => {}
            Fit::Later => return Err(NoRoom),
            // Evidence has no limit of its own: what is too much for one group goes in two.
            Fit::TooLarge { .. } if operations.len() > 1 => {
                let (some, others) = operations.split_at(operations.len() / 2);
                return self.let_go(cx, some).and_then(|()| self.let_go(cx, others));
            }
            // They stay in memory until the next walk. Retention must not wait for that: it is what makes space.
            Fit::Full { .. } | Fit::TooLarge { .. } => return Ok(()),
        }
        if let Some(first) = operations.first() {
            stage_archived(cx, first.horizon_seconds, &archived);
        }
        cx.state.ledger().operations.prefetch_ids(operations.iter().map(|operation| operation.id));
        for operation in operations {
            cx.stage_one(&Delta::Ledger(LedgerDelta::Forgotten(operation.id)));
            self.fence_left = self.fence_left.max(operation.fence);
            // With its group a lane is gone at once, and its partition a little later.
            let lane = operation.lane.filter(|lane| is_lane_of(cx.state, *lane, operation.group));
            let lane = lane.and_then(|lane| cx.state.loaded(lane));
            if let Some((lane, next)) = lane.map(|known| (known.id, known.next)) {
                cx.stage_one(&Delta::PartitionStart { partition: lane, start: next });
                // A dead letter has its own copy of the message, but needs the partition's name.
                if cx.state.dead_letters().count_from(lane) == 0 {
                    cx.stage_one(&Delta::PartitionDeleted(lane));
                }
            }
        }
        Ok(())
    }
}

/// The partition of each archive.
pub(crate) fn archive_partitions(state: &State) -> impl Iterator<Item = PartitionId> {
    state.ledger().archives.iter().filter_map(|queue| archive_of(state, *queue))
}

/// Which of these operations an archive may have: `false` is certain.
pub(super) fn may_be_archived(state: &State, ids: impl Iterator<Item = OperationId> + Clone) -> Vec<bool> {
    let hashes = ids.map(|id| IdHash(id.0));
    let mut may = vec![false; hashes.clone().count()];
    for archive in archive_partitions(state) {
        // Segments that were complete before the archive's oldest entry, such as those of a backlog, hold none.
        let oldest = state.loaded(archive).and_then(|known| known.spans.iter().next());
        let has_like = state.index().may_know(
            archive,
            hashes.clone(),
            oldest.map_or(LogTime(0), |span| span.last_logged),
        );
        may.iter_mut().zip(has_like).for_each(|(may, has_like)| *may |= has_like);
    }
    may
}

/// The partition of an archive.
fn archive_of(state: &State, queue: QueueId) -> Option<PartitionId> {
    state.queues().get(&queue)?.partitions.values().next()
}

/// Whether a cursor is yet to pass a message of an operation. In the lane one only waits while somebody has it.
pub(super) fn is_awaited(cx: &Staging<'_>, operation: &Operation) -> bool {
    let mut waiting = operation.deliveries.iter().filter(|delivery| delivery.place == Place::Waiting);
    waiting.any(|delivery| match Some(delivery.partition) == operation.lane {
        true => holds(cx, delivery.lease, (delivery.partition, operation.group)),
        false => is_ahead(cx.state, operation.group, delivery),
    })
}

/// Whether a message can still come up to its group.
pub(super) fn is_ahead(state: &State, group: GroupId, delivery: &Delivery) -> bool {
    let known = state.loaded(delivery.partition);
    known.is_some_and(|known| delivery.offset >= known.start) && state.groups().contains_key(&group)
}

/// Whether the contract gave an operation up, and its message waits in the lane for somebody to say what is to become of it.
fn waits_for_a_word(state: &State, operation: &Operation) -> bool {
    operation.lane.is_some_and(|lane| is_lane_of(state, lane, operation.group)) && is_parked(operation)
}

/// Whether a cursor is yet to pass a message that went elsewhere: only what is in memory is passed like that.
fn is_to_be_passed(state: &State, operation: &Operation) -> bool {
    let mut aside = operation.deliveries.iter().filter(|delivery| delivery.place == Place::Aside);
    aside.any(|known| Some(known.partition) != operation.lane && is_ahead(state, operation.group, known))
}

/// Operations as an archive has them, each under an id: its own, or one that is to lead to it.
pub(super) fn encode_archived(cx: &Staging<'_>, operations: &[(OperationId, OperationRef<'_>)]) -> Archived {
    let entries = Vec::with_capacity(operations.len() * ENTRY_BYTES);
    let mut archived = Archived { entries, ids: Vec::with_capacity(operations.len()) };
    let (mut encoder, now_us) = (OperationEncoder::default(), cx.ids.wall_us());
    for (known_as, operation) in operations {
        let (id, hash) = (cx.ids.message_id_at(now_us), IdHash(known_as.0));
        Entry::encode_unnamed(id, hash, encoder.encode(*operation), &mut archived.entries);
        archived.ids.push((hash, id));
    }
    archived
}

/// Stages operations into the archive that keeps them for so long.
pub(super) fn stage_archived(cx: &mut Staging<'_>, horizon_seconds: u32, archived: &Archived) {
    let archive = archive_for(cx, horizon_seconds);
    cx.state.index().prefetch_ids(archive, &archived.ids);
    cx.stage_run(archive, Packing::NONE, &[&archived.entries], &archived.ids);
    cx.journal.note_cold_run();
}

/// What stands for an operation of which only its id can be read: nobody knows what happened, so nobody may try again.
fn unreadable(cx: &Staging<'_>, id: OperationId) -> Operation {
    let (queue, group) = (QueueId(0), GroupId(0));
    let asked = Asked { id, queue, group, fingerprint: UNREADABLE, conflicting: false };
    let mut operation = new_operation(cx, &asked);
    operation.effect = Effect::Unknown;
    operation.times.effect = operation.times.received;
    operation.reason =
        "what was known of this operation cannot be read; the daemon's log names the file".into();
    operation
}

/// The archive that keeps operations for so long, made if there is none.
fn archive_for(cx: &mut Staging<'_>, horizon_seconds: u32) -> PartitionId {
    let known = cx.state.ledger().archives.iter().copied().find(|queue| {
        let known = cx.state.queues().get(queue);
        known.is_some_and(|known| known.options.retention_seconds == horizon_seconds)
    });
    if let Some(partition) = known.and_then(|queue| archive_of(cx.state, queue)) {
        return partition;
    }
    let (queue, created) = (cx.state.next_queue(), cx.stamp());
    let options = (&archive_options(horizon_seconds)).into();
    cx.stage_one(&Delta::Queue(QueueDef { queue, name: "", namespace: "", task: "", created, options }));
    let (partition, created) = (cx.state.next_partition(), cx.stamp());
    cx.stage_one(&Delta::Partition(PartitionDef::empty(partition, queue, "", created)));
    partition
}
