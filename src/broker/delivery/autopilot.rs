//! Chooses the batch size and the number of partitions for a pop whose client leaves them to the broker.
//!
//! The claimable partitions are divided evenly among the group's consumers, so that no partition waits and no consumer
//! is idle. The batch is about as many messages as the group finishes in 200 ms. A value that the client sets is never
//! changed. The only state is a rate counter per group, which is kept in memory and removed with the group.

use std::collections::BTreeMap;

use comb_storage::types::{GroupId, LogTime};

use super::Dispatcher;
use super::pop::PopGroups;
use crate::protocol::pop::{Autopilot, Open, Pop, PopTarget};
use crate::staging::Staging;
use crate::state::State;

/// Maximum number of partitions for a pop that does not specify how many it wants.
const PARTITIONS_MAX: u32 = 64;

/// An automatic batch has as many messages as the consumer group finishes in this many milliseconds, clamped to
/// `BATCH_MIN..=BATCH_MAX`.
const BATCH_MS: u64 = 200;

const BATCH_MIN: u32 = 100;

const BATCH_MAX: u32 = 1000;

/// The suggested pause after an empty pop is the average time between two messages, clamped to
/// `WAIT_MS_MIN..=WAIT_MS_MAX`. Clients that get no suggestion pause for the maximum, so a suggestion never delays
/// them.
const WAIT_MS_MIN: u64 = 10;

const WAIT_MS_MAX: u64 = 100;

/// The window over which a rate is measured, in microseconds.
const WINDOW_US: u64 = 1_000_000;

/// Estimates messages per second from the counts of the current and the previous window. The weight of the previous
/// window falls linearly to zero as the current one passes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RateCounter {
    began: LogTime,
    before: u64,
    current: u64,
}

impl RateCounter {
    /// Returns this counter with its windows advanced to `now`.
    fn at(self, now: LogTime) -> RateCounter {
        match now.0.saturating_sub(self.began.0) / WINDOW_US {
            0 => self,
            1 => RateCounter { began: self.began.plus_us(WINDOW_US), before: self.current, current: 0 },
            _ => RateCounter { began: now, ..RateCounter::default() },
        }
    }

    pub(crate) fn add(&mut self, messages: u64, now: LogTime) {
        *self = self.at(now);
        self.current = self.current.saturating_add(messages);
    }

    pub(super) fn per_second(self, now: LogTime) -> u64 {
        let drain = self.at(now);
        let left = WINDOW_US - (now.0.saturating_sub(drain.began.0)).min(WINDOW_US);
        drain.current + drain.before.saturating_mul(left) / WINDOW_US
    }
}

/// The rate at which each consumer group finishes messages.
#[derive(Debug, Default)]
pub(super) struct GroupRates(BTreeMap<GroupId, RateCounter>);

impl GroupRates {
    /// Counts messages that a consumer group has finished.
    pub(crate) fn note(&mut self, group: GroupId, messages: u64, now: LogTime) {
        if messages > 0 {
            self.0.entry(group).or_default().add(messages, now);
        }
    }

    pub(crate) fn forget(&mut self, group: GroupId) {
        self.0.remove(&group);
    }

    fn per_second(&self, group: GroupId, now: LogTime) -> u64 {
        self.0.get(&group).map_or(0, |drain| drain.per_second(now))
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// Totals over the groups that a pop addresses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GroupLoad {
    /// The number of claimable partitions.
    pub(super) claimable: usize,
    /// The number of leases, which estimates the number of busy consumers.
    pub(super) holders: usize,
    /// The messages that the groups process per second.
    pub(super) rate: u64,
}

/// The maximum numbers of messages and partitions that a pop may claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PopSize {
    pub(super) batch: u32,
    pub(super) partitions: u32,
    /// The chosen values to report in the response, if the autopilot chose any.
    pub(super) autopilot: Option<Autopilot>,
}

impl Dispatcher {
    /// Determines the limits of a pop. `conflating` says that the pop gets only one message from each partition.
    pub(super) fn size(&self, cx: &Staging<'_>, pop: &Pop, groups: &PopGroups, conflating: bool) -> PopSize {
        let is_pinned = matches!(pop.target, PopTarget::Partition { .. });
        let open = Open { partitions: pop.open.partitions && !is_pinned, ..pop.open };
        let (mut batch, mut partitions) = (pop.batch.max(1), pop.partitions.max(1));
        let widest = PARTITIONS_MAX.min(cx.settings.pop_partitions);
        if conflating {
            if open.partitions {
                partitions = batch.min(widest);
            }
            return PopSize { batch, partitions, autopilot: None };
        }
        if !(open.autopilot && (open.batch || open.partitions)) {
            return PopSize { batch, partitions, autopilot: None };
        }
        let load = self.ready.views.load(pop, cx.now).unwrap_or_else(|| self.load(cx, groups));
        let rate = load.rate;
        if open.batch {
            let target = u32::try_from(rate.saturating_mul(BATCH_MS) / 1000).unwrap_or(u32::MAX);
            batch = target.clamp(BATCH_MIN, BATCH_MAX).min(cx.settings.pop_batch);
        }
        if open.partitions {
            partitions = self.share(cx.state, groups, load).clamp(1, widest);
        }
        let wait_ms = 1000_u64.checked_div(rate).unwrap_or(WAIT_MS_MAX).clamp(WAIT_MS_MIN, WAIT_MS_MAX);
        let wait_ms = u32::try_from(wait_ms).unwrap_or(u32::MAX);
        PopSize { batch, partitions, autopilot: Some(Autopilot { partitions, batch, wait_ms }) }
    }

    /// One consumer's share of the claimable partitions. Both parked long polls and lease holders count as consumers.
    fn share(&self, state: &State, groups: &PopGroups, load: GroupLoad) -> u32 {
        let waiting = groups.iter().filter_map(|(queue, group)| {
            Some(self.parked.unpinned(state.queues().get(queue)?, &state.groups().get(group)?.name))
        });
        let consumers = load.holders + waiting.fold(1, usize::max);
        u32::try_from(load.claimable.div_ceil(consumers)).unwrap_or(u32::MAX)
    }

    fn load(&self, cx: &Staging<'_>, groups: &PopGroups) -> GroupLoad {
        let mut load = GroupLoad::default();
        for group in groups.iter().filter_map(|(_, group)| cx.state.groups().get(group)) {
            load.claimable += self.ready.claimable(group.id);
            load.holders += group.holders as usize;
            load.rate += self.rates.per_second(group.id, cx.now);
        }
        load
    }
}

/// An upper bound on the number of partitions that a pop claims.
pub(super) fn partitions_wanted(cx: &Staging<'_>, pop: &Pop) -> usize {
    let chosen = if pop.open.partitions { PARTITIONS_MAX.min(cx.settings.pop_partitions) } else { 1 };
    let batch = if pop.open.batch && pop.open.autopilot { BATCH_MAX } else { 1 };
    pop.partitions.max(chosen).min(pop.batch.max(batch)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_counted_over_a_second_and_fades_out_in_the_next() {
        let mut groups = GroupRates::default();
        let (group, at) = (GroupId(1), |ms: u64| LogTime(5_000_000 + ms * 1000));
        assert_eq!(groups.per_second(group, at(0)), 0);
        for ms in [0, 100, 999] {
            groups.note(group, 1000, at(ms));
        }
        let rates = [999, 1000, 1500, 1999, 2000, 9000].map(|ms| groups.per_second(group, at(ms)));
        assert_eq!(rates, [3000, 3000, 1500, 3, 0, 0]);
        groups.note(group, 10, at(1500));
        assert_eq!(groups.per_second(group, at(1500)), 1510);
        groups.note(group, 10, at(9000));
        assert_eq!(groups.per_second(group, at(9000)), 10, "what was long ago does not count");
    }
}
