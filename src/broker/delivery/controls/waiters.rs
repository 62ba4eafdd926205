//! Serves the long polls of a group whose ready list was reopened.
//!
//! They compete for the group's limits, so they are served in order of arrival, whether or not they name a partition.

use std::cmp::Reverse;

use crate::broker::delivery::Dispatcher;
use crate::broker::delivery::claim::partitions_named;
use crate::broker::delivery::parked::Arrival;
use crate::broker::delivery::pop::Served;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::NoRoom;
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::state::{Queue, State};
use crate::sorted::SharedSort as _;
use crate::types::{GroupId, PartitionId};

/// If a poll needs index rows or another slice, the polls after it are tried again this much later.
const RETRY_US: u64 = 20_000;

fn names(state: &State, group: GroupId) -> Option<(&Queue, &str)> {
    let group = state.groups.get(&group)?;
    Some((state.queues.get(&group.queue)?, &group.name))
}

impl Dispatcher {
    pub(in crate::broker::delivery) fn serve_reopened(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
    ) -> Result<(), NoRoom> {
        while let Some(&group) = self.controls.reopened.first() {
            let (mut pinned, mut serves_others) = (self.pinned_polls(cx.state, group), true);
            while let Some((_, front)) = self.ready.front(group) {
                let other = names(cx.state, group).filter(|_| serves_others);
                let other = other.and_then(|(queue, name)| self.parked.first_other(queue, name));
                let (partition, is_pinned) = match (pinned.last(), other) {
                    (Some(&(arrival, partition)), _) if other.is_none_or(|other| arrival < other) => {
                        (partition, true)
                    }
                    (_, Some(_)) => (front, false),
                    _ => break,
                };
                let served = self.serve_one(cx, keeper, retention, partition, group, is_pinned);
                match served {
                    Served::Again => continue,
                    Served::NoRoom => return Err(NoRoom),
                    _ if is_pinned => drop(pinned.pop()),
                    _ => serves_others = false,
                }
                if served == Served::AwaitsRows
                    || self.ready.postponed.last().is_some_and(|key| key.1 == group)
                {
                    self.controls.schedule(group, Some(cx.now.plus_us(RETRY_US)));
                }
            }
            self.controls.reopened.remove(&group);
        }
        Ok(())
    }

    /// The claimable partitions that polls wait for by name, the earliest poll last.
    fn pinned_polls(&self, state: &State, group: GroupId) -> Vec<(Arrival, PartitionId)> {
        let Some((queue, name)) = names(state, group) else { return Vec::new() };
        let polls = self.parked.pinned(queue, name).flat_map(|(partition, turn)| {
            turn.first().copied().into_iter().cycle().zip(partitions_named(state, queue.id, partition, group))
        });
        let mut polls: Vec<_> =
            polls.filter(|(_, partition)| self.ready.is_listed(*partition, group)).collect();
        polls.shared_sort_by_key(|poll| Reverse(*poll));
        polls
    }
}
