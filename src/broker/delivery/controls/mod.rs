//! An operator's *controls* over a consumer group: pauses, rate and concurrency limits, and actions on one partition
//! (ADR 72). The submodules also report why a group is not making progress.
//!
//! Every claim first calls `Dispatcher::allowance`, whichever kind of pop makes it. If the controls deny the claim, the
//! group's ready list is *closed*: it appears empty to pops, but is still kept up to date. Each closed list has exactly
//! one time at which it is checked again. If the controls allow a claim by then, the list is reopened and the group's
//! long polls are served.
//!
//! The pause and the rate limit also apply when a worker starts on a message that was delivered earlier (ADR 89).

pub(crate) mod change;
mod rate;
pub mod status;
mod throttle;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use comb_storage::format::attribute::GroupControls;
use comb_storage::types::{GroupId, LeaseId, LogTime, OperationId, PartitionId};
use hashbrown::HashSet;

use self::throttle::{Denial, Throttle};
use super::Dispatcher;
use super::claim::partitions_named;
use super::parked::{Arrival, ServeOutcome};
use super::pop::PopGroups;
use super::ready::deferred::SLICE;
use crate::delivery::lease::held_by;
use crate::evidence::EvidenceKeeper;
use crate::evidence::perform::TakeSteps;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::protocol::evidence::{StepRequest, StepVerdict};
use crate::protocol::pop::{Pop, PopTarget};
use crate::protocol::step::{Interrupt, NoRoom};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::cursors::CursorKey;
use crate::state::{Queue, State};

/// If a long poll of a reopened list has to wait for index rows or yield, the remaining polls are tried again after
/// this many microseconds.
const RETRY_US: u64 = 20_000;

/// The recent pops and the throttle of a consumer group that has popped since this node started or became the leader.
#[derive(Debug, Default)]
struct GroupActivity {
    last_pop: Option<LogTime>,
    /// The time of the last pop that did not name a partition.
    last_open_pop: Option<LogTime>,
    /// The cause and time of the last claim that the controls denied.
    last_denial: Option<(Denial, LogTime)>,
    throttle: Option<Box<Throttle>>,
}

impl GroupActivity {
    /// Reads the group's stored controls.
    fn load(&mut self, cx: &Staging<'_>, group: GroupId) {
        let stored = cx.state.groups().get(&group).and_then(|group| {
            Some((
                group,
                cx.state.attributes().get::<GroupControls>(GroupControls::key(group.queue, &group.name))?,
            ))
        });
        self.last_denial = None;
        match stored {
            Some((group, controls)) => self.throttle.get_or_insert_default().configure(cx, group, controls),
            None => self.throttle = None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Controls {
    groups: BTreeMap<GroupId, GroupActivity>,
    /// When each closed list is checked again, by group and by time.
    check_of: BTreeMap<GroupId, LogTime>,
    checks: BTreeSet<(LogTime, GroupId)>,
    /// Groups whose list was reopened, and whose long polls have not been served yet.
    reopened: BTreeSet<GroupId>,
}

fn has_controls(state: &State) -> bool {
    state.attributes().count::<GroupControls>() > 0
}

impl Controls {
    fn activity(&mut self, cx: &Staging<'_>, group: GroupId) -> &mut GroupActivity {
        self.groups.entry(group).or_insert_with(|| {
            let mut activity = GroupActivity::default();
            activity.load(cx, group);
            activity
        })
    }

    fn throttle(&mut self, cx: &Staging<'_>, group: GroupId) -> Option<&mut Throttle> {
        if has_controls(cx.state) { self.activity(cx, group).throttle.as_deref_mut() } else { None }
    }

    fn schedule(&mut self, group: GroupId, check: Option<LogTime>) {
        if let Some(old) = self.check_of.remove(&group) {
            self.checks.remove(&(old, group));
        }
        if let Some(check) = check {
            self.check_of.insert(group, check);
            self.checks.insert((check, group));
        }
    }

    pub(super) fn next_due(&self) -> Option<LogTime> {
        self.checks.first().map(|(time, _)| *time)
    }

    pub(super) fn has_reopened(&self) -> bool {
        !self.reopened.is_empty()
    }

    pub(super) fn forget(&mut self, group: GroupId) {
        self.schedule(group, None);
        self.groups.remove(&group);
    }

    pub(super) fn note_pop(&mut self, cx: &Staging<'_>, pop: &Pop, groups: &PopGroups) {
        for (_, group) in groups {
            let activity = self.activity(cx, *group);
            activity.last_pop = Some(cx.now);
            if !matches!(pop.target, PopTarget::Partition { .. }) {
                activity.last_open_pop = Some(cx.now);
            }
        }
    }

    /// Updates the group's count of leases after a cursor has changed. If the list was closed by the concurrency limit,
    /// it is checked again at once.
    pub(super) fn cursor_changed(&mut self, cx: &Staging<'_>, (partition, group): CursorKey) {
        if has_controls(cx.state)
            && let Some(GroupActivity { throttle: Some(throttle), last_denial, .. }) =
                self.groups.get_mut(&group)
        {
            throttle.follow(cx.state, partition, group);
            if matches!(last_denial, Some((Denial::Concurrency, _))) && self.check_of.contains_key(&group) {
                self.schedule(group, Some(cx.now));
            }
        }
    }

    /// Counts a claim that was just staged against the group's limits. This stages at most one small record.
    pub(super) fn spend(&mut self, cx: &mut Staging<'_>, (partition, group): CursorKey, messages: u32) {
        if let Some(throttle) = self.throttle(cx, group) {
            throttle.follow(cx.state, partition, group);
            throttle.spend(cx, group, messages);
        }
    }

    /// How many more partitions the group may lease.
    pub(super) fn free_leases(&mut self, cx: &Staging<'_>, group: GroupId) -> usize {
        self.throttle(cx, group).map_or(usize::MAX, |throttle| throttle.free_leases(cx.now))
    }
}

/// Applies steps to ledger operations, and rejects the attempts that the group's pause or rate limit does not allow.
/// The result includes the steps, so that the caller can retry them.
pub struct ControlledSteps(pub TakeSteps);

/// Asks whether the group's pause and rate limit allow the holder of a lease to start processing one message.
pub struct TakePermit(pub LeaseId);

tasks! {
    impl Task for ControlledSteps => (Vec<StepVerdict>, Vec<StepRequest>) {
        |ControlledSteps(work), cx, dispatcher: Dispatcher, keeper: EvidenceKeeper|
            Ok((dispatcher.take_controlled(cx, keeper, work)?, std::mem::take(&mut work.steps)));
    }
    impl Task for TakePermit => Result<bool, Rejection> {
        |TakePermit(lease), cx, dispatcher: Dispatcher| Ok(dispatcher.take_permit(cx, *lease));
    }
}

impl Dispatcher {
    /// The maximum number of messages in the group's next claim. `None` denies the claim and closes the ready list.
    pub(super) fn allowance(&mut self, cx: &Staging<'_>, group: GroupId) -> Option<u32> {
        match self.controls.throttle(cx, group).map_or(Ok(u32::MAX), |throttle| throttle.allow(cx)) {
            Ok(messages) => Some(messages),
            Err((hold, check)) => {
                self.controls.activity(cx, group).last_denial = Some((hold, cx.now));
                self.controls.schedule(group, Some(check));
                self.ready.set_closed(group, true);
                None
            }
        }
    }

    /// Calls `stage` if the group's pause and concurrency limit allow another lease. Streams use this for leases
    /// without messages. The error is the time at which to try again.
    pub(crate) fn lease_if_allowed(
        &mut self,
        cx: &mut Staging<'_>,
        key: CursorKey,
        stage: impl FnOnce(&mut Staging<'_>),
    ) -> Result<(), LogTime> {
        if let Some(throttle) = self.controls.throttle(cx, key.1) {
            throttle.allow_lease(cx).map_err(|(_, retry)| retry)?;
        }
        stage(cx);
        self.controls.cursor_changed(cx, key);
        Ok(())
    }

    /// Reopens the lists whose controls allow a claim again.
    pub(super) fn reopen_lists(&mut self, cx: &Staging<'_>) {
        for _ in 0..SLICE {
            let Some(&(_, group)) = self.controls.checks.first().filter(|(time, _)| *time <= cx.now) else {
                return;
            };
            self.controls.schedule(group, None);
            if self.allowance(cx, group).is_some() {
                self.ready.set_closed(group, false);
                self.controls.reopened.insert(group);
            }
        }
    }

    /// Serves the long polls of the groups whose ready lists were reopened. The polls compete for the group's limits,
    /// so they are served in order of arrival, whether or not they name a partition.
    pub(super) fn serve_reopened(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
    ) -> Result<(), NoRoom> {
        while let Some(&group) = self.controls.reopened.first() {
            let (mut pinned, mut serves_others) = (self.pinned_polls(cx.state, group), true);
            while let Some((_, front)) = self.ready.front(group) {
                let other = names(cx.state, group).filter(|_| serves_others);
                let other = other.and_then(|(queue, name)| self.parked.first_unpinned(queue, name));
                let (partition, is_pinned) = match (pinned.last(), other) {
                    (Some(&(arrival, partition)), _) if other.is_none_or(|other| arrival < other) => {
                        (partition, true)
                    }
                    (_, Some(_)) => (front, false),
                    _ => break,
                };
                let served = self.serve_one(cx, keeper, retention, partition, group, is_pinned);
                match served {
                    ServeOutcome::Again => continue,
                    ServeOutcome::NoRoom => return Err(NoRoom),
                    _ if is_pinned => drop(pinned.pop()),
                    _ => serves_others = false,
                }
                if served == ServeOutcome::AwaitsRows
                    || self.ready.postponed.last().is_some_and(|key| key.1 == group)
                {
                    self.controls.schedule(group, Some(cx.now.plus_us(RETRY_US)));
                }
            }
            self.controls.reopened.remove(&group);
        }
        Ok(())
    }

    /// The claimable partitions that long polls name, each with its oldest poll. The oldest poll of all comes last.
    fn pinned_polls(&self, state: &State, group: GroupId) -> Vec<(Arrival, PartitionId)> {
        let Some((queue, name)) = names(state, group) else { return Vec::new() };
        let polls = self.parked.pinned(queue, name).flat_map(|(partition, turn)| {
            turn.first().copied().into_iter().cycle().zip(partitions_named(state, queue.id, partition, group))
        });
        let mut polls: Vec<_> =
            polls.filter(|(_, partition)| self.ready.is_listed(*partition, group)).collect();
        polls.sort_by_key(|poll| Reverse(*poll));
        polls
    }

    fn start(&mut self, cx: &Staging<'_>, group: GroupId) -> Result<bool, Rejection> {
        self.controls.throttle(cx, group).map_or(Ok(false), |throttle| throttle.start(cx))
    }

    /// Counts the start of one message in every consumer group that the lease covers, or rejects it. Returns whether
    /// any of these groups has a rate limit.
    fn take_permit(&mut self, cx: &Staging<'_>, lease: LeaseId) -> Result<bool, Rejection> {
        let mut groups: Vec<GroupId> = held_by(cx, lease).iter().map(|(key, ..)| key.1).collect();
        if groups.is_empty() {
            return Err(Rejection::NotDelivered);
        }
        groups.sort();
        groups.dedup();
        groups.into_iter().try_fold(false, |is_limited, group| Ok(self.start(cx, group)? || is_limited))
    }

    /// Applies the steps, and checks each new attempt against its group's pause and rate limit.
    ///
    /// Two kinds of attempt are exempt. An attempt that arrives together with its outcome has already been made, so a
    /// rejection would lose evidence. An attempt by a relay has no message to return, and the expiry of the relay's
    /// claim would count as a failure.
    fn take_controlled(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &EvidenceKeeper,
        work: &mut TakeSteps,
    ) -> Result<Vec<StepVerdict>, Interrupt> {
        let mut made = HashSet::<OperationId>::new();
        if has_controls(cx.state) {
            let outcomes = work
                .steps
                .iter()
                .filter(|step| matches!(step.step, Step::Confirm { .. } | Step::Unknown { .. }));
            made.extend(outcomes.map(|step| step.operation));
        }
        work.take(cx, keeper, |cx, operation| {
            if operation.owner.is_some_and(|owner| owner.lease().is_some()) && !made.contains(&operation.id) {
                self.start(cx, operation.group)?;
            }
            Ok(())
        })
    }
}

fn names(state: &State, group: GroupId) -> Option<(&Queue, &str)> {
    let group = state.groups().get(&group)?;
    Some((state.queues().get(&group.queue)?, &group.name))
}
