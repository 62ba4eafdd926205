//! Counts the activity of queues and the failures of consumer groups on the storage thread.
//!
//! A request costs a few additions, for its queue and for the process. A consumer group has no counters until its first
//! failure, so normal traffic costs nothing there. The counters influence no decision, and are read elsewhere.
//!
//! Invariants:
//! - A request is counted in the one step that decides it. Whatever it waited for, it counts once for each of its queues.
//! - A queue has meters from its first event until it is deleted.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use comb_storage::format::delta::Delta;
use comb_storage::meters::{Event, EvidenceEvents, Meters, QueueMeter};
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId, WallTime};

use super::Staging;
use crate::protocol::pop::{Piece, Source};
use crate::state::{Group, State};

/// A burst of events ends after this long without one. It covers the windows of the alert rules.
const QUIET_SECONDS: u64 = 3600;

/// The meters of a queue.
#[derive(Debug)]
struct Known {
    meter: Arc<QueueMeter>,
    /// The last command that was counted for it.
    command: u64,
}

/// The storage thread's side of the meters.
#[derive(Debug, Default)]
pub(crate) struct Metering {
    /// Those of the process.
    pub(crate) all: Arc<Meters>,
    pub(crate) groups: GroupMeters,
    queues: BTreeMap<QueueId, Known>,
    /// Number of the command that is being counted.
    command: u64,
}

/// The meters of a queue; none if it does not exist.
fn known<'a>(
    queues: &'a mut BTreeMap<QueueId, Known>,
    all: &Meters,
    state: &State,
    queue: QueueId,
) -> Option<&'a mut Known> {
    Some(match queues.entry(queue) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(unknown) => {
            let queue = state.queues().get(&queue)?;
            unknown.insert(Known { meter: all.queue(&queue.name, queue.partitions.len() as u64), command: 0 })
        }
    })
}

impl Metering {
    pub(crate) fn new(all: Arc<Meters>) -> Metering {
        Metering { all, ..Metering::default() }
    }

    /// The meters of a queue; none if it does not exist.
    pub(crate) fn queue(&mut self, state: &State, queue: QueueId) -> Option<Arc<QueueMeter>> {
        known(&mut self.queues, &self.all, state, queue).map(|known| Arc::clone(&known.meter))
    }

    /// Counts events of a queue, or of none that is there.
    pub(crate) fn count(
        &mut self,
        state: &State,
        queue: impl Into<Option<QueueId>>,
        events: &[(Event, u64)],
    ) {
        self.count_part(state, queue.into(), None, events);
    }

    /// The next command is counted.
    pub(crate) fn begin(&mut self, command: Event) {
        self.command += 1;
        self.all.flow.add(command, 1);
    }

    /// Counts events, and for the queue the command that they are part of, unless it was.
    pub(crate) fn count_part(
        &mut self,
        state: &State,
        queue: Option<QueueId>,
        command: Option<Event>,
        events: &[(Event, u64)],
    ) {
        for (event, more) in events {
            self.all.flow.add(*event, *more);
        }
        let Some(known) = queue.and_then(|queue| known(&mut self.queues, &self.all, state, queue)) else {
            return;
        };
        for (event, more) in events {
            known.meter.flow.add(*event, *more);
        }
        if let Some(command) = command
            && known.command != self.command
        {
            known.command = self.command;
            known.meter.flow.add(command, 1);
        }
    }

    /// Messages of a queue are handed out, at this time. `processed`: and the group is through with them.
    pub(crate) fn count_claim(
        &mut self,
        state: &State,
        queue: QueueId,
        pieces: &[Piece],
        age_us: impl Fn(WallTime) -> u64,
        processed: bool,
    ) {
        let Some(known) = known(&mut self.queues, &self.all, state, queue) else { return };
        let mut messages = 0;
        for piece in pieces {
            let count = piece.last.0 - piece.first.0 + 1;
            let lag_us = age_us(piece.run.created);
            messages += count;
            known.meter.flow.lagged(count, lag_us);
            self.all.flow.lagged(count, lag_us);
        }
        let cold = pieces.iter().any(|piece| matches!(piece.source, Source::File { .. }));
        let events = [
            (Event::PopMessages, messages),
            (Event::Processed, if processed { messages } else { 0 }),
            (Event::PopCold, u64::from(cold)),
        ];
        self.count(state, queue, &events);
    }

    /// How often something happened to a queue.
    #[cfg(test)]
    pub(crate) fn counted(&self, queue: QueueId, event: Event) -> u64 {
        self.queues.get(&queue).map_or(0, |known| known.meter.flow.get(event))
    }

    /// A queue has other partitions than before, or is gone.
    pub(crate) fn follow_queue(&mut self, state: &State, queue: QueueId) {
        match state.queues().get(&queue) {
            Some(known) => {
                if let Some(counted) = self.queues.get(&queue) {
                    counted.meter.partitions.set(known.partitions.len() as u64);
                }
            }
            None => {
                if let Some(known) = self.queues.remove(&queue) {
                    known.meter.gone.store(true, Ordering::Release);
                }
            }
        }
    }
}

/// A counter that also knows the size of its current burst.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub total: u64,
    burst: u64,
    last: LogTime,
}

impl Tally {
    pub(crate) fn add(&mut self, count: u64, now: LogTime) {
        *self = Tally { total: self.total + count, burst: self.recent(now) + count, last: now };
    }

    pub fn recent(&self, now: LogTime) -> u64 {
        if now < self.last.plus_seconds(QUIET_SECONDS) { self.burst } else { 0 }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Failures {
    pub redeliveries: Tally,
    pub rejected_acks: Tally,
    pub anomalies: Tally,
    pub double_effects: Tally,
}

#[derive(Debug, Default)]
pub(crate) struct GroupMeter {
    pub(crate) failures: Failures,
    /// The anomalies by kind.
    pub(crate) events: EvidenceEvents,
}

#[derive(Debug, Default)]
pub(crate) struct GroupMeters(BTreeMap<QueueId, BTreeMap<GroupId, GroupMeter>>);

impl GroupMeters {
    pub(crate) fn get(&self, group: &Group) -> Option<&GroupMeter> {
        self.0.get(&group.queue)?.get(&group.id)
    }

    /// `None` if the group does not exist, so clients cannot create series by inventing names.
    pub(crate) fn of(&mut self, state: &State, group: GroupId) -> Option<&mut GroupMeter> {
        Some(self.0.entry(state.groups().get(&group)?.queue).or_default().entry(group).or_default())
    }

    /// Drops the counters of what a record is about to delete.
    pub(super) fn forget_deleted(&mut self, state: &State, delta: &Delta<'_>) {
        match delta {
            Delta::QueueDeleted(queue) => drop(self.0.remove(queue)),
            Delta::GroupDeleted(id) => {
                if let Some(groups) = state.groups().get(id).and_then(|group| self.0.get_mut(&group.queue)) {
                    groups.remove(id);
                }
            }
            _ => {}
        }
    }
}

impl Staging<'_> {
    /// A lease up to `last` has ended with the cursor at `next`. `deliveryAttempt` cannot be used instead, because it starts
    /// again at 1 after a partial ack.
    pub(crate) fn count_redeliveries(&mut self, group: GroupId, next: Offset, last: Offset) {
        if next <= last
            && let Some(meter) = self.meters.groups.of(self.state, group)
        {
            let is_conflating = self.state.groups().get(&group).is_some_and(|group| group.conflating);
            meter.failures.redeliveries.add(if is_conflating { 1 } else { last.0 - next.0 + 1 }, self.now);
        }
    }

    #[cold]
    pub(crate) fn count_rejected_acks(&mut self, partition: PartitionId, group: &str, count: u64) {
        let queue = self.state.loaded(partition).map(|partition| partition.queue);
        let queue =
            queue.filter(|queue| self.sees_queue(*queue)).and_then(|queue| self.state.queues().get(&queue));
        if let Some(meter) =
            queue.and_then(|queue| self.meters.groups.of(self.state, *queue.groups.get(group)?))
        {
            meter.failures.rejected_acks.add(count, self.now);
        }
    }
}
