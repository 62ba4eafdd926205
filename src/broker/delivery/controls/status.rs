//! Reports the controls and workers of consumer groups, and finds the groups that have stuck partitions.
//!
//! A [`Diagnosis`] explains why a group is, or is not, making progress in one partition.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use comb_storage::format::attribute::{Attribute, FailureHistory, Gate, GroupControls, Key, Owner};
use comb_storage::format::delta::CursorState;
use comb_storage::index::Lookup;
use comb_storage::types::{
    DEFAULT_PARTITION, GroupId, LeaseId, LogTime, Offset, OperationId, PartitionId, QueueId, WallTime,
};

use super::throttle::Denial;
use crate::delivery::Dispatcher;
use crate::delivery::ready::{Visibility, evaluate};
use crate::evidence::extend::taken_at;
use crate::protocol::step::{Interrupt, Wait};
use crate::rules::failures::last_error;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::cursors::live_lease;
use crate::state::policies::attempts;
use crate::state::{Group, Partition, Queue, State};

/// Maximum number of consumer groups or cursors that one step visits.
pub(super) const ROWS_PER_STEP: usize = 256;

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

/// The names of a queue and of a group.
pub type GroupName = (Arc<str>, Arc<str>);

#[derive(Debug, Default)]
pub struct GroupStatus {
    pub is_registered: bool,
    /// Whether an age limit of the queue removes messages even if the group has not read them.
    pub expires_unread: bool,
    pub controls: GroupControls,
    /// The number of the group's parked long polls.
    pub waiting: usize,
    pub last_pop: Option<WallTime>,
}

/// The controls that are in effect now.
pub(crate) fn stored_controls(cx: &Staging<'_>, queue: QueueId, group: &str) -> GroupControls {
    let stored = cx.state.attributes().get::<GroupControls>(GroupControls::key(queue, group));
    stored.map(|controls| controls.clone().at(cx.wall_of(cx.now))).unwrap_or_default()
}

/// What a consumer group is waiting for in a partition. `docs/features/CONTROLS.md` describes each reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(
    feature = "schema",
    schemars(
        rename = "DeliveryReason",
        description = "What a consumer group is waiting for in a partition."
    )
)]
pub enum Reason {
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
    Lost,
    NoWorker,
    Ready,
}

#[derive(Debug, Default)]
pub struct Diagnosis {
    pub reason: Reason,
    pub head: Option<Offset>,
    pub attempts: u32,
    /// The failures of the next message. The times in it are 0 if no failure was recorded.
    pub history: FailureHistory,
    pub next_retry: Option<WallTime>,
    pub lease: Option<(LeaseId, WallTime)>,
    pub operation: Option<OperationId>,
    pub is_stuck: bool,
}

fn history_of<'a>(
    state: &'a State,
    partition: &Partition,
    group: &Group,
    next: Offset,
) -> Option<&'a FailureHistory> {
    let history = state.attributes().get::<FailureHistory>(Owner::Cursor(partition.id, group.id));
    history.filter(|history| history.offset >= next)
}

/// The first unconsumed message. For a conflating group it is the one that was delivered last, or else the newest.
pub(crate) fn head_of(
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

fn is_stuck(cx: &Staging<'_>, partition: &Partition, group: &Group, history: &FailureHistory) -> bool {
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
    /// The time of the group's last pop that did not name a partition.
    pub(super) fn last_open_pop(&self, group: GroupId) -> Option<LogTime> {
        let own = self.controls.groups.get(&group).and_then(|activity| activity.last_open_pop);
        own.max(self.ready.views.last_pop(group))
    }

    pub(in crate::delivery) fn group_status(
        &self,
        cx: &Staging<'_>,
        queue: &Queue,
        name: &str,
    ) -> GroupStatus {
        let group = queue.groups.get(name).copied();
        let last_pop = group.and_then(|group| self.controls.groups.get(&group)?.last_pop);
        let last_pop = last_pop.max(group.and_then(|group| self.last_open_pop(group)));
        let wall =
            |time: LogTime| WallTime(cx.wall_of(cx.now).0.saturating_sub(cx.now.0.saturating_sub(time.0)));
        let pinned: usize = self.parked.pinned(queue, name).map(|(_, turn)| turn.len()).sum();
        let options = &queue.options;
        let has_age_limit =
            options.max_wait_seconds > 0 || (options.retention_enabled && options.retention_seconds > 0);
        let contract = group.and_then(|group| cx.state.ledger().current(group));
        GroupStatus {
            is_registered: group.is_some(),
            expires_unread: has_age_limit && contract.is_none_or(|def| def.contract.retention_overrides),
            controls: stored_controls(cx, queue.id, name),
            waiting: self.parked.unpinned(queue, name) + pinned,
            last_pop: last_pop.map(wall),
        }
    }

    fn diagnose(&mut self, cx: &Staging<'_>, id: PartitionId, name: &str) -> Result<Diagnosis, Lookup> {
        let state = &*cx.state;
        let known = state.resident(id).filter(|partition| cx.sees_queue(partition.queue));
        let Some((partition, queue)) =
            known.and_then(|known| Some((known, state.queues().get(&known.queue)?)))
        else {
            return Ok(Diagnosis::default());
        };
        let is_paused = stored_controls(cx, queue.id, name).pause.is_some();
        let Some(group) = queue.groups.get(name).and_then(|group| state.groups().get(group)) else {
            let reason = if is_paused { Reason::Paused } else { Reason::NoWorker };
            return Ok(Diagnosis { reason, ..Diagnosis::default() });
        };
        let cursor = state.cursor_or_seed(partition, group)?;
        let (lease, head) = (live_lease(&cursor, cx.now), head_of(state, partition, group, &cursor));
        let recorded = history_of(state, partition, group, cursor.next);
        let mut history = match recorded {
            Some(known) => FailureHistory {
                last: cx.view().corrected(known.last),
                error: last_error(cx, id, known),
                ..*known
            },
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
            _ if state.lost_at(id, cursor.next).is_some() => (Reason::Lost, None),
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
            operation: state.ledger().at(group.id, id, cursor.next).map(|operation| operation.id).or(parked),
            is_stuck: recorded.is_some_and(|history| is_stuck(cx, partition, group, history)),
        })
    }

    /// Returns the backlog of the default partition if one worker holds that partition while other workers are idle,
    /// and `autoPartitions` would help.
    pub(crate) fn serialized_backlog(&self, cx: &Staging<'_>, queue: &Queue, group: &Group) -> Option<u64> {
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
            && queue.options.auto_partitions == 0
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

pub struct ReadStatuses {
    groups: Vec<GroupName>,
    statuses: Vec<Option<GroupStatus>>,
}

impl ReadStatuses {
    pub fn new(groups: Vec<GroupName>) -> ReadStatuses {
        ReadStatuses { statuses: Vec::with_capacity(groups.len()), groups }
    }
}

impl Task for ReadStatuses {
    /// `None` for a queue that does not exist.
    type Output = Vec<Option<GroupStatus>>;
    type Uses<'a> = &'a mut Dispatcher;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, dispatcher: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        for (queue, group) in self.groups.iter().skip(self.statuses.len()).take(ROWS_PER_STEP) {
            let queue = cx.state.queue_named(queue).filter(|queue| cx.sees(&queue.name));
            self.statuses.push(queue.map(|queue| dispatcher.group_status(cx, queue, group)));
        }
        if self.statuses.len() < self.groups.len() {
            return Err(Wait::Yield.into());
        }
        Ok(std::mem::take(&mut self.statuses))
    }
}

/// The conditions that keep a consumer group from making progress.
#[derive(Default)]
pub struct Holdups {
    pub is_paused: bool,
    /// The queue has no group of this name.
    pub is_unregistered: bool,
    /// The number of stuck partitions, and the name of one.
    pub stuck: u64,
    pub example: Option<String>,
}

/// Lists the groups with a pause, a limit or a stuck partition. It visits only cursors that have failures.
#[derive(Default)]
pub struct ListControlled {
    queue: Option<String>,
    last_controls: Option<Key>,
    last_history: Option<Key>,
    groups: BTreeMap<GroupName, Holdups>,
}

/// Returns the next `ROWS_PER_STEP` attributes of type `A` after the key `last`, and advances `last`.
fn slice_after<'a, A: Attribute>(state: &'a State, last: &mut Option<Key>) -> Vec<(Key, &'a A)> {
    let keys = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    let slice: Vec<_> = state.attributes().range::<A>(keys).take(ROWS_PER_STEP).collect();
    *last = slice.last().map(|(key, _)| *key).or(*last);
    slice
}

impl ListControlled {
    pub fn new(queue: Option<String>) -> ListControlled {
        ListControlled { queue, ..ListControlled::default() }
    }

    fn add(&mut self, cx: &Staging<'_>, queue: QueueId, group: Arc<str>) -> Option<&mut Holdups> {
        let name = &cx.state.queues().get(&queue)?.name;
        let is_listed = cx.sees(name) && self.queue.as_deref().is_none_or(|only| *only == **name);
        is_listed.then(|| self.groups.entry((Arc::clone(name), group)).or_default())
    }
}

impl Task for ListControlled {
    type Output = BTreeMap<GroupName, Holdups>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        // Some failing partitions are loaded from disk. Otherwise the problem about stuck partitions would clear as
        // soon as those in memory were repaired.
        cx.state.need(cx.state.stored_failing())?;
        let controls = slice_after::<GroupControls>(cx.state, &mut self.last_controls);
        for (key, controls) in &controls {
            if let Owner::Queue(queue) = key.owner
                && let current = stored_controls(cx, queue, &controls.group)
                && !current.is_empty()
                && let Some(holdups) = self.add(cx, queue, controls.group.as_str().into())
            {
                holdups.is_paused = current.pause.is_some();
                holdups.is_unregistered = cx
                    .state
                    .queues()
                    .get(&queue)
                    .is_some_and(|queue| !queue.groups.contains_key(controls.group.as_str()));
            }
        }
        let histories = slice_after::<FailureHistory>(cx.state, &mut self.last_history);
        for (key, history) in &histories {
            if let Owner::Cursor(partition, group) = key.owner
                && let Some((partition, group)) =
                    cx.state.loaded(partition).zip(cx.state.groups().get(&group))
                && is_stuck(cx, partition, group, history)
                && let Some(holdups) = self.add(cx, group.queue, Arc::clone(&group.name))
            {
                holdups.stuck += 1;
                holdups.example.get_or_insert_with(|| partition.name.to_string());
            }
        }
        if controls.len().max(histories.len()) == ROWS_PER_STEP {
            return Err(Wait::Yield.into());
        }
        Ok(std::mem::take(&mut self.groups))
    }
}

pub struct Diagnose {
    /// The cursors to diagnose, each as a partition and the name of a consumer group.
    cursors: Vec<(PartitionId, Arc<str>)>,
    results: Vec<Diagnosis>,
}

impl Diagnose {
    pub fn new(cursors: Vec<(PartitionId, Arc<str>)>) -> Diagnose {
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
