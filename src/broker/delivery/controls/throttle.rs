//! Decides whether the pause and limits of one consumer group allow a delivery, or the start of delivered work.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::format::attribute::{GroupControls, Owner, RateUsed};
use comb_storage::types::{GroupId, LogTime, PartitionId};

use super::rate::RateLimit;
use crate::operation::rejection::Rejection;
use crate::staging::Staging;
use crate::state::{Group, State};

/// A pause is checked this often, because the wall clock can step past its end.
const PAUSE_CHECK_US: u64 = 10_000_000;

/// The control that prevents a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Denial {
    Pause,
    Concurrency,
    Rate,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    controls: GroupControls,
    rate: Option<RateLimit>,
    /// A second limiter with the same rate, for workers that start on delivered messages. Its state is not stored: a
    /// new leader initializes it from the record of the delivery limiter.
    start_rate: Option<RateLimit>,
    /// The expiry time of each leased partition. It is maintained only while the group has a concurrency limit.
    leases: BTreeMap<PartitionId, LogTime>,
    lease_ends: BTreeSet<(LogTime, PartitionId)>,
}

impl Throttle {
    pub(super) fn configure(&mut self, cx: &Staging<'_>, group: &Group, controls: &GroupControls) {
        let before = std::mem::replace(&mut self.controls, controls.clone()).limits;
        for limit in [&mut self.rate, &mut self.start_rate] {
            match (controls.limits.millirate, &mut *limit) {
                (None, _) => *limit = None,
                (Some(rate), Some(limit)) => limit.set_rate(rate, cx.now),
                (Some(rate), None) => {
                    let used = cx.state.attributes().get::<RateUsed>(Owner::Group(group.id));
                    *limit = Some(RateLimit::new(rate, used.map(|used| used.0), cx.now));
                }
            }
        }
        if controls.limits.concurrency.is_none() {
            (self.leases, self.lease_ends) = Default::default();
        } else if before.concurrency.is_none() && group.holders > 0 {
            for (partition, _) in cx.state.all_leased_cursors().filter(|key| key.1 == group.id) {
                self.follow(cx.state, *partition, group.id);
            }
        }
    }

    /// Updates `leases` from the current lease of a cursor that has changed.
    pub(super) fn follow(&mut self, state: &State, partition: PartitionId, group: GroupId) {
        if self.controls.limits.concurrency.is_none() {
            return;
        }
        if let Some(end) = self.leases.remove(&partition) {
            self.lease_ends.remove(&(end, partition));
        }
        if let Some(lease) = state.resident_cursor((partition, group)).and_then(|cursor| cursor.lease) {
            self.leases.insert(partition, lease.expires);
            self.lease_ends.insert((lease.expires, partition));
        }
    }

    /// How many more partitions may be leased.
    pub(super) fn free_leases(&mut self, now: LogTime) -> usize {
        while let Some(&(_, partition)) = self.lease_ends.first().filter(|(end, _)| *end < now) {
            self.lease_ends.pop_first();
            self.leases.remove(&partition);
        }
        let limit = self.controls.limits.concurrency;
        limit.map_or(usize::MAX, |limit| (limit.get() as usize).saturating_sub(self.leases.len()))
    }

    fn pause_left_us(&self, cx: &Staging<'_>) -> u64 {
        let Some(pause) = &self.controls.pause else { return 0 };
        pause.until.map_or(u64::MAX, |until| until.0.saturating_sub(cx.wall_of(cx.now).0))
    }

    /// Counts the start of one delivered message if it is allowed. Returns whether the group has a rate limit.
    pub(super) fn start(&mut self, cx: &Staging<'_>) -> Result<bool, Rejection> {
        if self.pause_left_us(cx) > 0 {
            return Err(Rejection::GroupPaused);
        }
        let Some(rate) = &mut self.start_rate else { return Ok(false) };
        rate.available(cx.now).map_err(|retry| Rejection::RateLimited {
            wait_ms: u32::try_from(retry.0.saturating_sub(cx.now.0).div_ceil(1000)).unwrap_or(u32::MAX),
        })?;
        rate.spend(1, cx.now);
        Ok(true)
    }

    /// Whether a partition may be leased. The error says when to ask again.
    pub(super) fn allow_lease(&mut self, cx: &Staging<'_>) -> Result<(), (Denial, LogTime)> {
        if let left_us @ 1.. = self.pause_left_us(cx) {
            return Err((Denial::Pause, cx.now.plus_us(left_us.min(PAUSE_CHECK_US))));
        }
        match (self.free_leases(cx.now), self.lease_ends.first()) {
            (0, Some((end, _))) => Err((Denial::Concurrency, end.plus_us(1))),
            _ => Ok(()),
        }
    }

    /// How many messages of one partition may be delivered.
    pub(super) fn allow(&mut self, cx: &Staging<'_>) -> Result<u32, (Denial, LogTime)> {
        self.allow_lease(cx)?;
        let Some(rate) = &mut self.rate else { return Ok(u32::MAX) };
        rate.available(cx.now).map_err(|retry| (Denial::Rate, retry))
    }

    /// Counts delivered messages. It stages at most one small record.
    pub(super) fn spend(&mut self, cx: &mut Staging<'_>, group: GroupId, messages: u32) {
        if let Some(until) = self.rate.as_mut().and_then(|rate| rate.spend(messages, cx.now)) {
            cx.set_attribute(Owner::Group(group), RateUsed(until));
        }
    }
}
