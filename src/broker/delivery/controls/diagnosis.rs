//! Explains why a consumer group is, or is not, making progress in a partition.

use std::sync::Arc;

use super::status::{ROWS_PER_STEP, stored_controls};
use super::throttle::Denial;
use crate::broker::delivery::Dispatcher;
use crate::broker::delivery::ready::{Visibility, evaluate};
use crate::broker::evidence::extend::taken_at;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::cursors::live_lease;
use crate::broker::state::policies::attempts;
use crate::broker::state::{Group, Partition, Queue, State};
use crate::format::attribute::Owner;
use crate::format::attribute::controls::FailureHistory;
use crate::format::attribute::excuse::Gate;
use crate::format::delta::CursorState;
use crate::index::Lookup;
use crate::types::{DEFAULT_PARTITION, LeaseId, Offset, OperationId, PartitionId, WallTime};

/// A partition is stuck if this many deliveries of its next message have failed or expired.
const STUCK_DELIVERIES: u32 = 5;

/// A partition is also stuck if its next message first failed this long ago, or if its retry is this far in the future.
const STUCK_SECONDS: u64 = 300;

/// A consumer group is reported to have no worker if it has no parked long poll and has not popped for this long.
const ABSENT_SECONDS: u64 = 60;

/// A group counts as rate-limited for this long after a claim was denied.
const LIMITED_SECONDS: u64 = 2;

/// The minimum backlog of the default partition at which `serialized_backlog` reports idle workers.
const SERIALIZED_MESSAGES: u64 = 10;

/// A pop within this many microseconds of the start of a lease may be the pop that took the lease, so it does not
/// indicate an idle worker.
const SAME_POP_US: u64 = 10_000;

/// What a consumer group is waiting for in a partition. `docs/features/CONTROLS.md` describes each reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(
    test,
    schemars(
        rename = "DeliveryReason",
        description = "What a consumer group is waiting for in a partition."
    )
)]
pub(crate) enum Reason {
    #[default]
    CaughtUp,
    Leased,
    LeasesExpiring,
    Backoff,
    Retrying,
    Delayed,
    Paused,
    RateLimited,
    ConcurrencyLimited,
    AwaitingDecision,
    DeadLettering,
    NoWorker,
    Ready,
}

#[derive(Debug, Default)]
pub(crate) struct Diagnosis {
    pub(crate) reason: Reason,
    pub(crate) head: Option<Offset>,
    pub(crate) attempts: u32,
    /// The failures of the next message. The times in it are 0 if no failure was recorded.
    pub(crate) history: FailureHistory,
    pub(crate) next_retry: Option<WallTime>,
    pub(crate) lease: Option<(LeaseId, WallTime)>,
    pub(crate) operation: Option<OperationId>,
    pub(crate) is_stuck: bool,
}

fn history_of<'a>(
    state: &'a State,
    partition: &Partition,
    group: &Group,
    next: Offset,
) -> Option<&'a FailureHistory> {
    let history = state.attributes.get::<FailureHistory>(Owner::Cursor(partition.id, group.id));
    history.filter(|history| history.offset >= next)
}

/// The first unconsumed message. For a conflating group it is the one that was delivered last, or else the newest.
pub(super) fn head_of(
    state: &State,
    partition: &Partition,
    group: &Group,
    cursor: &CursorState,
) -> Option<Offset> {
    if cursor.next >= partition.next || !group.conflating {
        return Some(cursor.next).filter(|next| *next < partition.next);
    }
    let leased = cursor.lease.map(|lease| lease.end).filter(|end| *end >= cursor.next);
    let delivered =
        leased.max(history_of(state, partition, group, cursor.next).map(|history| history.offset));
    Some(
        delivered.unwrap_or_else(|| {
            state.newest_unmarked(partition.id, cursor.next, Offset(partition.next.0 - 1))
        }),
    )
}

pub(super) fn is_stuck(
    cx: &Staging<'_>,
    partition: &Partition,
    group: &Group,
    history: &FailureHistory,
) -> bool {
    let cursor = cx.state.cursor((partition.id, group.id)).unwrap_or_default();
    let retry = cx.state.withheld_until(partition.id, group, &cursor, cx.now);
    let deliveries = history.failures.saturating_add(history.expired_leases);
    // A first retry that is still running may just be a long job.
    let is_recovering = deliveries == 1 && live_lease(&cursor, cx.now).is_some();
    let is_old = cx.view().age_us(history.first) > STUCK_SECONDS * 1_000_000 && !is_recovering;
    deliveries > 0
        && history.offset >= partition.start
        && partition.lane_of().is_none()
        && (deliveries >= STUCK_DELIVERIES || is_old || retry > Some(cx.now.plus_seconds(STUCK_SECONDS)))
        && stored_controls(cx, group.queue, &group.name).pause.is_none()
}

impl Dispatcher {
    fn diagnose(&mut self, cx: &Staging<'_>, id: PartitionId, name: &str) -> Result<Diagnosis, Lookup> {
        let state = &*cx.state;
        let known = state.resident(id).filter(|partition| cx.sees_queue(partition.queue));
        let Some((partition, queue)) = known.and_then(|known| Some((known, state.queues.get(&known.queue)?)))
        else {
            return Ok(Diagnosis::default());
        };
        let is_paused = stored_controls(cx, queue.id, name).pause.is_some();
        let Some(group) = queue.groups.get(name).and_then(|group| state.groups.get(group)) else {
            let reason = if is_paused { Reason::Paused } else { Reason::NoWorker };
            return Ok(Diagnosis { reason, ..Diagnosis::default() });
        };
        let cursor = state.cursor_or_seed(partition, group)?;
        let (lease, head) = (live_lease(&cursor, cx.now), head_of(state, partition, group, &cursor));
        let recorded = history_of(state, partition, group, cursor.next);
        let mut history = match recorded {
            Some(known) => FailureHistory { last: cx.view().corrected(known.last), ..known.clone() },
            None => {
                let ended = attempts(&cursor).saturating_sub(cursor.lease.is_some().into());
                FailureHistory {
                    offset: cursor.next,
                    failures: cursor.retries_used.min(ended),
                    ..FailureHistory::default()
                }
            }
        };
        // An expired lease is not recorded until the next delivery, so it is added here.
        if cursor.lease.is_some_and(|ended| lease.is_none() && cursor.next <= ended.end)
            && state.gate(group.id) != Gate::Present
        {
            (history.last_expired, history.expired_leases) = (true, history.expired_leases.saturating_add(1));
        }
        let parked = state.unresolved(id, group.id, cursor.next).next().map(|message| message.operation);
        let (reason, next_retry) = match evaluate(state, cx.now, id, group.id) {
            Visibility::Unknown(lookup) => return Err(lookup),
            _ if lease.is_some() && history.last_expired => (Reason::LeasesExpiring, None),
            _ if lease.is_some() => (Reason::Leased, None),
            Visibility::Never if head.is_none() && parked.is_none() => (Reason::CaughtUp, None),
            Visibility::Never => (Reason::AwaitingDecision, None),
            _ if state.exhausted_message(id, group, &cursor).is_some() => (Reason::DeadLettering, None),
            Visibility::At(time) if is_paused => (Reason::Paused, Some(time)),
            Visibility::At(time) => match state.withheld_until(id, group, &cursor, cx.now) {
                Some(_) => (Reason::Backoff, Some(time)),
                None => (Reason::Delayed, Some(time)),
            },
            Visibility::Now if is_paused => (Reason::Paused, None),
            Visibility::Now if history.last_expired => (Reason::LeasesExpiring, None),
            Visibility::Now if history.failures > 0 => (Reason::Retrying, None),
            Visibility::Now => (self.why_unclaimed(cx, queue, group), None),
        };
        // The cursor's attempt count restarts after a partial ack, so the failure history may have a higher count.
        let counted =
            history.failures.saturating_add(history.expired_leases).saturating_add(lease.is_some().into());
        Ok(Diagnosis {
            reason,
            head,
            attempts: head.map_or(0, |_| attempts(&cursor).max(counted)),
            history,
            next_retry: next_retry.map(|time| cx.wall_of(time)),
            lease: lease.map(|lease| (lease.id, cx.wall_of(lease.expires))),
            operation: state.ledger.at(group.id, id, cursor.next).map(|operation| operation.id).or(parked),
            is_stuck: recorded.is_some_and(|history| is_stuck(cx, partition, group, history)),
        })
    }

    /// Returns the backlog of the default partition if one worker holds that partition while other workers are idle,
    /// and `autoPartitions` would help.
    pub(in crate::broker) fn serialized_backlog(
        &self,
        cx: &Staging<'_>,
        queue: &Queue,
        group: &Group,
    ) -> Option<u64> {
        // A leased partition is in memory.
        let id = cx.state.resident_named(queue, DEFAULT_PARTITION)?;
        let lease = live_lease(&cx.state.cursor((id, group.id))?, cx.now)?;
        let backlog = cx.state.loaded(id)?.next.0.saturating_sub(lease.end.next().0);
        // Without long polls, an idle worker is recognized by a pop that came after the lease began and leased nothing.
        let recent_us = cx.view().age_us(taken_at(lease.id)).min(ABSENT_SECONDS * 1_000_000);
        let has_empty_pop = group.holders == 1
            && self
                .last_open_pop(group.id)
                .is_some_and(|time| time.plus_us(recent_us) > cx.now.plus_us(SAME_POP_US));
        (backlog >= SERIALIZED_MESSAGES
            && (has_empty_pop || self.parked.unpinned(queue, &group.name) > 0)
            && !group.conflating
            && cx.state.dispatch_options(queue.id).auto_partitions == 0
            && stored_controls(cx, queue.id, &group.name).is_empty())
        .then_some(backlog)
    }

    fn why_unclaimed(&mut self, cx: &Staging<'_>, queue: &Queue, group: &Group) -> Reason {
        let is_closed = self.controls.check_of.contains_key(&group.id);
        let has_workers = self.parked.unpinned(queue, &group.name) > 0
            || self.last_open_pop(group.id).is_some_and(|time| {
                // Workers that hold a lease may be too busy to pop.
                let busy = if group.holders > 0 { queue.options.lease_seconds.into() } else { 0 };
                cx.now < time.plus_seconds(ABSENT_SECONDS.max(busy))
            });
        let is_full = self.controls.free_leases(cx, group.id) == 0;
        match self.controls.groups.get(&group.id).and_then(|activity| activity.last_denial) {
            _ if is_full => Reason::ConcurrencyLimited,
            Some((Denial::Rate, time)) if is_closed || cx.now < time.plus_seconds(LIMITED_SECONDS) => {
                Reason::RateLimited
            }
            _ if has_workers => Reason::Ready,
            _ => Reason::NoWorker,
        }
    }
}

pub(crate) struct Diagnose {
    /// The cursors to diagnose, each as a partition and the name of a consumer group.
    cursors: Vec<(PartitionId, Arc<str>)>,
    results: Vec<Diagnosis>,
}

impl Diagnose {
    pub(crate) fn new(cursors: Vec<(PartitionId, Arc<str>)>) -> Diagnose {
        Diagnose { results: Vec::with_capacity(cursors.len()), cursors }
    }
}

impl Task for Diagnose {
    type Output = Vec<Diagnosis>;
    type Uses<'a> = &'a mut Dispatcher;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, dispatcher: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        for _ in 0..ROWS_PER_STEP {
            let Some((partition, group)) = self.cursors.get(self.results.len()) else {
                return Ok(std::mem::take(&mut self.results));
            };
            cx.state
                .need_next(self.cursors.iter().skip(self.results.len()).map(|(partition, _)| *partition))?;
            let diagnosis = dispatcher.diagnose(cx, *partition, group).map_err(|lookup| {
                let following = self.cursors.iter().skip(self.results.len() + 1);
                Wait::look_ahead(lookup, following.map(|(id, group)| dispatcher.diagnose(cx, *id, group)))
            })?;
            self.results.push(diagnosis);
        }
        Err(Wait::Yield.into())
    }
}
