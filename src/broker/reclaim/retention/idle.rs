//! Removes empty partitions after `partitionIdleSeconds`, or at once under memory pressure (`docs/adr/0053`).
//!
//! Only the sweep and a deletion remove partitions, never a request that expires messages on demand.

use comb_storage::format::attribute::{EACH, FirstOffset, Owner, PositionMetadata, Predecessors};
use comb_storage::format::delta::{Delta, StartPolicy};
use comb_storage::meters::Event;
use comb_storage::types::{DEFAULT_IDLE_SECONDS, GroupId, LogTime, PartitionId};

use super::{Retention, UNITS_PER_RECORD};
use crate::protocol::step::NoRoom;
use crate::staging::Staging;
use crate::staging::tombstones::{PREDECESSORS_MAX, Tombstones};
use crate::state::age::is_swept;
use crate::state::cursors::live_lease;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::{Partition, Queue, State};

/// What `partitionIdleSeconds` is lowered to under memory pressure.
const PRESSURE_IDLE_SECONDS: u64 = 1;

/// Maximum time until an empty partition that is still in use is checked again.
const HELD_SECONDS: u64 = 86_400;

/// Maximum size of the records that remove a partition and keep its last offset.
const REMOVAL_BYTES: u64 = 80;

/// When an empty partition is due, without and with memory pressure. It is removed after that time.
fn deadlines(state: &State, queue: &Queue, partition: &Partition) -> (LogTime, LogTime) {
    match state.is_deleted(partition) {
        true => (partition.last_logged, partition.last_logged),
        false => empty_deadlines(state, queue, partition.last_logged),
    }
}

/// The same by the time of its last push.
pub(super) fn empty_deadlines(state: &State, queue: &Queue, pushed: LogTime) -> (LogTime, LogTime) {
    let has_contract = || queue.groups.values().any(|group| state.ledger().contract(*group).is_some());
    let (idle, hurried) = match queue.options.partition_idle_seconds {
        // An evidence archive is searched through its partition, however old the ids are.
        _ if queue.name.is_empty() => (DEFAULT_IDLE_SECONDS, DEFAULT_IDLE_SECONDS),
        // After a removal the offsets can jump, which a reader by offset sees as an error.
        None if queue.is_read_by_offset => (DEFAULT_IDLE_SECONDS, DEFAULT_IDLE_SECONDS),
        // A contract holds the partition that long, so earlier sweeps would load it in vain.
        None if queue.options.auto_partitions == EACH && has_contract() => {
            (queue.options.id_horizon_seconds(), PRESSURE_IDLE_SECONDS)
        }
        None if queue.options.auto_partitions == EACH => (PRESSURE_IDLE_SECONDS, PRESSURE_IDLE_SECONDS),
        None => (DEFAULT_IDLE_SECONDS, PRESSURE_IDLE_SECONDS),
        Some(0) => (u32::MAX.into(), u32::MAX.into()),
        Some(seconds) => (seconds.into(), PRESSURE_IDLE_SECONDS),
    };
    (pushed.plus_seconds(idle), pushed.plus_seconds(hurried))
}

/// Whether deduplication or an ack can still ask for one of the partition's transaction ids.
fn has_known_ids(queue: &Queue, partition: &Partition, now: LogTime) -> bool {
    partition.last_logged >= now.minus_seconds(queue.options.id_horizon_seconds())
}

/// Whether removing an empty partition would lose state that tombstones do not preserve.
fn is_held(cx: &Staging<'_>, queue: &Queue, partition: &Partition, units: &mut usize) -> bool {
    let (state, id) = (&*cx.state, partition.id);
    let has_ids = has_known_ids(queue, partition, cx.now);
    let is_early = cx.now <= deadlines(state, queue, partition).0;
    let holds = |group: &GroupId| {
        if state.ledger().lanes_named(*group, &partition.name).next().is_some() {
            return true; // work that awaits review refers to its origin
        }
        // A contract records late acks as evidence, which needs the cursor.
        if has_ids && state.ledger().contract(*group).is_some() {
            return true;
        }
        let Some(cursor) = state.cursor((id, *group)) else { return false };
        // Without its cursor, the group would skip the messages that are pushed before its start time.
        let start = state.groups().get(group).map(|group| group.start);
        matches!(start, Some(StartPolicy::From(time)) if time > cx.moment())
            || live_lease(&cursor, cx.now).is_some()
            || (is_early && state.attributes().get::<PositionMetadata>(Owner::Cursor(id, *group)).is_some())
    };
    let window = cx.now.minus_seconds(queue.options.dedup_window_seconds.into());
    let predecessors = state.attributes().get::<Predecessors>(Owner::Partition(id));
    (has_ids && queue.name.is_empty())
        || predecessors.is_some_and(|known| known.since(window).count() >= PREDECESSORS_MAX)
        || state.letters_in_partition(id) > 0
        || state.traces().mentions(id)
        || queue.groups.values().any(holds)
        || state.has_stream_state(id, units)
}

/// An empty partition and its queue.
fn empty(state: &State, id: PartitionId) -> Option<(&Queue, &Partition)> {
    let partition = state.resident(id).filter(|partition| partition.start >= partition.next)?;
    Some((state.queues().get(&partition.queue)?, partition))
}

/// Drops a partition's list of predecessors when their ids have left the deduplication window.
pub(super) fn forget_predecessors(cx: &mut Staging<'_>, id: PartitionId) -> Result<(), NoRoom> {
    let Some(known) = cx.state.attributes().get::<Predecessors>(Owner::Partition(id)) else { return Ok(()) };
    let queue = cx.state.loaded(id).and_then(|partition| cx.state.queues().get(&partition.queue));
    let horizon = queue.map_or(0, |queue| queue.options.id_horizon_seconds());
    if known.since(cx.now.minus_seconds(horizon)).next().is_none() {
        cx.room(DELTA_BYTES)?;
        cx.remove_attribute::<Predecessors>(Owner::Partition(id));
    }
    Ok(())
}

impl Retention {
    /// Removes a deleted partition now, or has the sweeps remove it once nothing holds it.
    pub(crate) fn remove_deleted(&mut self, cx: &mut Staging<'_>, id: PartitionId) {
        if cx.state.resident(id).is_some_and(is_swept) {
            let latest = cx.now.plus_us(cx.settings.retention_sweep_us);
            self.due = Some(self.due.map_or(latest, |due| due.min(latest)));
            self.check_idle(cx, id, &mut 0);
            // Without room in this commit, the next step of the sweep removes it.
            let _ = self.remove_idle(cx);
        }
    }

    /// Adds a partition to `self.idle` if it can be removed now. Otherwise, if it is empty, schedules the next check.
    pub(super) fn check_idle(&mut self, cx: &Staging<'_>, id: PartitionId, units: &mut usize) {
        let Some((queue, partition)) = empty(cx.state, id) else { return };
        let (regular, hurried) = deadlines(cx.state, queue, partition);
        if cx.now <= if cx.memory_pressure() { hurried } else { regular } {
            return self.schedule_empty_check(regular.plus_us(1));
        }
        *units = units.saturating_sub(UNITS_PER_RECORD + queue.groups.len());
        if is_held(cx, queue, partition, units) {
            let idle_us = regular.0 - partition.last_logged.0;
            self.schedule_empty_check(cx.now.plus_us(idle_us).min(cx.now.plus_seconds(HELD_SECONDS)));
        } else {
            self.idle.push(id);
        }
    }

    /// Removes the partitions in `self.idle`. Those that find no room go back to the sweep, because requests may use them
    /// before the next step.
    pub(super) fn remove_idle(&mut self, cx: &mut Staging<'_>) -> Result<(), NoRoom> {
        let mut idle = std::mem::take(&mut self.idle);
        idle.sort_unstable();
        idle.dedup();
        let (mut rest, mut batch_size) = (idle.as_slice(), idle.len());
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_size.min(rest.len()));
            let mut tombstones = Tombstones::default();
            for (queue, partition) in batch.iter().filter_map(|id| empty(cx.state, *id)) {
                if has_known_ids(queue, partition, cx.now) {
                    tombstones.add(cx.state, queue, partition, cx.now);
                }
            }
            let (run_bytes, record_bytes) = tombstones.cost();
            match cx.journal.fits(run_bytes, record_bytes + REMOVAL_BYTES * batch.len() as u64) {
                Fit::Later => {
                    self.again.extend(rest.iter().map(|id| (*id, None)));
                    return Err(NoRoom);
                }
                Fit::Now => self.stage_removal(cx, batch, tombstones),
                Fit::Full { .. } if run_bytes == 0 => self.stage_removal(cx, batch, tombstones),
                Fit::Full { .. } | Fit::TooLarge { .. } if batch.len() > 1 => {
                    batch_size = batch.len() / 2;
                    continue;
                }
                Fit::Full { .. } | Fit::TooLarge { .. } => self.schedule_empty_check(cx.now),
            }
            rest = later;
        }
        Ok(())
    }

    fn stage_removal(&mut self, cx: &mut Staging<'_>, ids: &[PartitionId], tombstones: Tombstones) {
        cx.stage_tombstones(tombstones);
        for id in ids {
            let Some((queue, partition)) = empty(cx.state, *id) else { continue };
            let (is_fetched, queue) = (cx.state.is_fetched(queue), queue.id);
            if is_fetched && partition.next > cx.state.first_offset(queue, &partition.name) {
                let (key, first) = (FirstOffset::key(queue, &partition.name), FirstOffset(partition.next));
                cx.set_attribute(key, first);
            }
            cx.stage(&Delta::PartitionDeleted(*id));
            cx.meters.count(cx.state, queue, &[(Event::PartitionsDeleted, 1)]);
            cx.meters.follow_queue(cx.state, queue);
            self.firsts.remove(id);
            self.hurry.has_freed = true;
        }
    }
}
