//! Failure counters by consumer group. A group has none until its first failure, so normal traffic costs nothing.

use hashbrown::HashMap;

use super::Staging;
use crate::broker::state::{Group, State};
use crate::format::delta::Delta;
use crate::meters::evidence::EvidenceEvents;
use crate::types::{GroupId, LogTime, Offset, PartitionId, QueueId};

/// A burst of events ends after this long without one. It covers the windows of the alert rules.
const QUIET_SECONDS: u64 = 3600;

/// A counter that also knows the size of its current burst.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) total: u64,
    burst: u64,
    last: LogTime,
}

impl Tally {
    pub(crate) fn add(&mut self, count: u64, now: LogTime) {
        *self = Tally { total: self.total + count, burst: self.recent(now) + count, last: now };
    }

    pub(crate) fn recent(&self, now: LogTime) -> u64 {
        if now < self.last.plus_seconds(QUIET_SECONDS) { self.burst } else { 0 }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Failures {
    pub(crate) redeliveries: Tally,
    pub(crate) rejected_acks: Tally,
    pub(crate) anomalies: Tally,
    pub(crate) double_effects: Tally,
}

#[derive(Debug, Default)]
pub(in crate::broker) struct GroupMeter {
    pub(in crate::broker) failures: Failures,
    /// The anomalies by kind.
    pub(in crate::broker) events: EvidenceEvents,
}

#[derive(Debug, Default)]
pub(in crate::broker) struct GroupMeters(HashMap<QueueId, HashMap<GroupId, GroupMeter>>);

impl GroupMeters {
    pub(in crate::broker) fn get(&self, group: &Group) -> Option<&GroupMeter> {
        self.0.get(&group.queue)?.get(&group.id)
    }

    /// `None` if the group does not exist, so clients cannot create series by inventing names.
    pub(in crate::broker) fn of(&mut self, state: &State, group: GroupId) -> Option<&mut GroupMeter> {
        Some(self.0.entry(state.groups.get(&group)?.queue).or_default().entry(group).or_default())
    }

    /// Drops the counters of what a record is about to delete.
    pub(super) fn forget_deleted(&mut self, state: &State, delta: &Delta<'_>) {
        match delta {
            Delta::QueueDeleted(queue) => drop(self.0.remove(queue)),
            Delta::GroupDeleted(id) => {
                if let Some(groups) = state.groups.get(id).and_then(|group| self.0.get_mut(&group.queue)) {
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
    pub(in crate::broker) fn count_redeliveries(&mut self, group: GroupId, next: Offset, last: Offset) {
        if next <= last
            && let Some(meter) = self.meters.groups.of(self.state, group)
        {
            let is_conflating = self.state.groups.get(&group).is_some_and(|group| group.conflating);
            meter.failures.redeliveries.add(if is_conflating { 1 } else { last.0 - next.0 + 1 }, self.now);
        }
    }

    #[cold]
    pub(in crate::broker) fn count_rejected_acks(&mut self, partition: PartitionId, group: &str, count: u64) {
        let queue = self.state.loaded(partition).map(|partition| partition.queue);
        let queue =
            queue.filter(|queue| self.sees_queue(*queue)).and_then(|queue| self.state.queues.get(&queue));
        if let Some(meter) =
            queue.and_then(|queue| self.meters.groups.of(self.state, *queue.groups.get(group)?))
        {
            meter.failures.rejected_acks.add(count, self.now);
        }
    }
}
