//! Runs a pop, and keeps the ready lists and long polls in step with the state.
//!
//! [`Dispatcher::pop`] proceeds as follows:
//!
//! 1. It handles due deadlines and serves the parked long polls, so that a new pop does not overtake them.
//! 2. It finds the pop's consumer group in each queue that the pop addresses, and registers the group if it is new
//!    there. The registration is staged before any claim, so a lease is never durable without its group. A group that
//!    asks for new messages only starts at the time when the pop arrived, however long the pop then waits, or at the
//!    time of an earlier pop (see `subscriptions`). A group without a stated start also gets earlier messages (see
//!    `starts`).
//! 3. It brings the ready lists of these groups up to date, within a budget of work. If the budget runs out before the
//!    lists hold as many partitions as the pop wants, the pop yields and continues in a later step. An empty response
//!    therefore means that nothing is claimable, and never that a list was out of date.
//! 4. It calls `Dispatcher::claim`, which takes the partitions that have been claimable the longest and leases them
//!    (see `claim`). Nothing is claimed for a client that is known to have disconnected.
//! 5. It returns the claims. If there are none, it waits for the index lookups that may yield some. If there are no
//!    such lookups either, a long poll is parked (see `parked`), and any other pop gets an empty response.
//!
//! If the open group commit is full before the first claim, the pop waits for the next commit and is run again.
//!
//! The storage thread calls [`Dispatcher::settle`] after each task, to apply the task's changes to the ready lists and
//! wake long polls. It calls [`Dispatcher::tick`] in each iteration of its loop, to handle timers and deferred work.

use comb_storage::format::attribute::FormerName;
use comb_storage::format::delta::{Delta, GroupDef, StartPolicy};
use comb_storage::index::Lookup;
use comb_storage::types::{GroupId, LogTime, QUEUE_MODE_GROUP, QueueId, name_bytes};
use smallvec::{SmallVec, smallvec};

use super::Dispatcher;
use super::autopilot::partitions_wanted;
use super::claim::{PopStop, ROW_WAITS_MAX, partitions_named};
use super::metering::count_pop;
use super::ready::deferred::{Freshness, SLICE};
use super::starts::has_started_group;
use super::subscriptions::{start_in, subscribe_to_wanted};
use super::worker_checks::check_pop;
use crate::evidence::EvidenceKeeper;
use crate::protocol::BrokerError;
use crate::protocol::pop::{Pop, PopReply, PopTarget, StartRequest};
use crate::protocol::step::{Interrupt, NoRoom, Wait};
use crate::query::reads::fetch::Waiting;
use crate::reclaim::retention::Retention;
use crate::rules::create::queue_on_use;
use crate::staging::{Staging, View};
use crate::state::Group;
use crate::state::journal::DELTA_BYTES;

/// The units of deferred ready-list work that a pop does when it arrives. Many pops can arrive in one iteration of the
/// storage loop, so this is less than a full `SLICE`.
const ARRIVAL_UNITS: usize = SLICE / 2;

/// Maximum number of due ready-list timers, of any consumer group, that an arriving pop fires.
const ARRIVAL_TIMERS: usize = 16;

/// A pop that resumes after yielding gets one extra unit of work for each partition change that was deferred in the
/// meantime, up to this number.
const EXTRA_UNITS_MAX: u64 = 4096;

/// The consumer groups for which a pop claims partitions: one in each queue that it addresses.
pub(super) type PopGroups = SmallVec<[(QueueId, GroupId); 1]>;

/// The combined size of the names in a pop, which is checked against the `name_bytes` limit.
fn pop_name_bytes(pop: &Pop) -> u64 {
    match &pop.target {
        PopTarget::Queue(queue) => name_bytes(queue, "", &pop.group),
        PopTarget::Partition { queue, partition } => name_bytes(queue, partition, &pop.group),
        PopTarget::Discovery { .. } => name_bytes("", "", &pop.group),
    }
}

impl Dispatcher {
    /// Runs one step of a pop. A long poll that finds nothing is parked, and is later woken with a
    /// [`PollResult`](super::PollResult).
    pub(crate) fn pop(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
        pop: &mut Pop,
    ) -> Result<PopReply, Interrupt> {
        let caller = cx.caller;
        self.catch_up(cx, keeper, retention, fetches); // parked long polls are served first
        let last_turn = self.ready.yielded.remove(&caller);
        // A registration in many queues is completed even if its client has left.
        if pop.presence.left() && !self.ready.views.is_building(pop) {
            return Ok(PopReply::default());
        }
        cx.settings.check_name_bytes(pop_name_bytes(pop))?;
        cx.check_owner(|parts| match &pop.target {
            PopTarget::Queue(queue) => parts.shared(queue),
            PopTarget::Partition { queue, partition } => parts.partition(queue, partition),
            PopTarget::Discovery { .. } => {}
        })?;
        cx.admit_pop()?;
        if let PopTarget::Partition { queue, partition } = &pop.target {
            cx.state.need_named([(&**queue, &**partition)])?;
        }
        // The start position is fixed in the first step, so that a pop that has to wait keeps its time of arrival.
        if pop.group == QUEUE_MODE_GROUP {
            pop.start = StartRequest::All;
        } else if pop.start == StartRequest::New {
            pop.start = StartRequest::Arrived(cx.stamp());
        } else if pop.start == StartRequest::Unfinished(None) {
            pop.start = StartRequest::Unfinished(Some(cx.stamp()));
        }
        // A pop that has yielded gets a larger work budget, so that it catches up with producers that keep pushing.
        let changes = self.ready.changes();
        let units =
            last_turn.map_or(ARRIVAL_UNITS, |seen| SLICE + (changes - seen).min(EXTRA_UNITS_MAX) as usize);
        match self.refresh_and_claim(cx, keeper, retention, fetches, pop, units) {
            Err(PopStop::Later(wait)) => {
                self.ready.yielded.insert(caller, changes);
                Err(wait.into())
            }
            Err(PopStop::NoRoom) => Err(Wait::Room.into()),
            Err(PopStop::Rejected(error)) => Err(error.into()),
            Ok((reply, lookups)) if reply.claims.is_empty() && !lookups.is_empty() => {
                pop.looks += 1;
                Err(Wait::Index(lookups).into())
            }
            Ok((reply, lookups)) if pop.wait_us == 0 || !reply.claims.is_empty() => {
                cx.wanted.extend(lookups);
                count_pop(cx, pop, &reply);
                Ok(reply)
            }
            Ok((reply, _)) => {
                let limit = cx.settings.parked_polls;
                if self.parked_polls(fetches) as u64 >= u64::from(limit) {
                    return Err(BrokerError::TooManyPolls { limit }.into());
                }
                // Index rows wake a parked poll one partition at a time, so it claims what is in memory and does not
                // wait for the rows of a full batch.
                self.park(cx, caller, Pop { looks: ROW_WAITS_MAX, ..pop.clone() }, reply.conflation);
                Err(Interrupt::Parked)
            }
        }
    }

    /// Spends up to `units` of work on updating the pop's ready lists. Claims if the lists are then up to date or hold
    /// as many partitions as the pop wants, and otherwise returns `PopStop::Later`.
    fn refresh_and_claim(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
        pop: &Pop,
        mut units: usize,
    ) -> Result<(PopReply, Vec<Lookup>), PopStop> {
        let has_waited = units > ARRIVAL_UNITS;
        let (mut freshness, mut claimable, mut groups) = (Freshness::Current, 0, None);
        if self.prepare_view(cx, keeper, pop, &mut units)? {
            freshness = self.refresh_view(cx, keeper, pop, &mut units);
            claimable = self.ready.views.load(pop, cx.now).map_or(0, |load| load.claimable);
        } else {
            for &(queue, group) in groups.insert(self.groups_of(cx, keeper, pop)?).iter() {
                freshness = freshness.max(self.refresh(cx, keeper, queue, group, &mut units));
                claimable += self.ready.claimable(group);
                if freshness != Freshness::Current
                    && let PopTarget::Partition { partition, .. } = &pop.target
                {
                    for partition in partitions_named(cx.state, queue, partition, group) {
                        self.reevaluate(cx, keeper, partition, group);
                    }
                    freshness = Freshness::Current;
                }
            }
        }
        let unfilled = self.ready.unfilled_groups();
        if cx.state.store.is_used() {
            self.refill_for(cx, keeper, pop, has_waited)?;
        }
        if pop.presence.left() || (freshness >= Freshness::Behind && claimable < partitions_wanted(cx, pop)) {
            return Err(PopStop::Later(freshness.wait(cx.state)));
        }
        if self.wants_room(keeper) {
            self.settle(cx, keeper, retention, fetches); // long polls that arrived earlier come first
        }
        let (reply, lookups) = self.claim(cx, keeper, retention, pop, groups, u32::MAX)?;
        // If the listed partitions turned out not to be claimable, those on disk still may be.
        let is_current = freshness == Freshness::Current && self.ready.unfilled_groups() <= unfilled;
        if reply.claims.is_empty() && lookups.is_empty() && !is_current {
            return Err(PopStop::Later(freshness.wait(cx.state)));
        }
        Ok((reply, lookups))
    }

    /// Finishes building the index (`ready::views`) through which a discovery pop reads many queues. Returns `false` if
    /// the pop does not use such an index.
    pub(super) fn prepare_view(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        pop: &Pop,
        units: &mut usize,
    ) -> Result<bool, PopStop> {
        let Some(filter) = self.view_filter(pop) else { return Ok(false) };
        subscribe_to_wanted(cx, pop)?;
        if self.build_view(cx, keeper, &filter, pop, units)? {
            Ok(true)
        } else {
            Err(PopStop::Later(Wait::Yield))
        }
    }

    /// Applies the changes in `State::touched` to the ready lists, and serves the long polls that can now claim.
    ///
    /// Serving a poll changes cursors, so this repeats until no change is left. If the open group commit fills up, it
    /// stops early, and [`Dispatcher::wants_room`] reports that work remains.
    pub(crate) fn settle(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
    ) {
        loop {
            if !cx.state.touched.is_empty() {
                self.follow_touched(cx, keeper, retention, fetches);
            }
            self.reopen_lists(cx);
            if keeper.end_lapsed(cx).is_err()
                || self.register_parked(cx, keeper).is_err()
                || self.serve_reopened(cx, keeper, retention).is_err()
            {
                return;
            }
            self.serve(cx, keeper, retention);
            if cx.state.touched.is_empty() {
                return;
            }
        }
    }

    /// Runs one slice of deferred work, handles the deadlines that have passed, and then calls `settle`.
    pub(crate) fn tick(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
    ) {
        if !self.ready.postponed.is_empty() {
            let mut postponed = std::mem::take(&mut self.ready.postponed);
            postponed.sort_unstable();
            postponed.dedup();
            self.ready.to_serve.extend(postponed);
        }
        self.advance_deferred(cx, keeper);
        self.handle_deadlines(cx, keeper, retention, fetches, SLICE);
    }

    /// Ends the long polls, fetches and relay claims whose time is up, fires up to `timers` ready-list timers, and
    /// calls `settle`.
    fn handle_deadlines(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
        timers: usize,
    ) {
        self.end_polls(cx);
        fetches.end_fetches(cx);
        self.fire_timers(cx, keeper, timers);
        keeper.end_claims(cx);
        self.settle(cx, keeper, retention, fetches);
    }

    /// The earliest time at which a lease, a delivery delay or a relay's claim on an operation can expire.
    pub(crate) fn next_expiry(&self, cx: View<'_>, keeper: &EvidenceKeeper) -> Option<LogTime> {
        self.ready.next_due().into_iter().chain(keeper.claims_due(cx)).min()
    }

    /// The time at which `tick` next has work to do, unless the state changes before then.
    pub(crate) fn tick_due(
        &self,
        cx: View<'_>,
        keeper: &EvidenceKeeper,
        fetches: &Waiting,
    ) -> Option<LogTime> {
        if self.has_deferred(cx) || !self.ready.postponed.is_empty() {
            Some(cx.now)
        } else {
            self.next_deadline(cx, keeper, fetches)
        }
    }

    fn next_deadline(&self, cx: View<'_>, keeper: &EvidenceKeeper, fetches: &Waiting) -> Option<LogTime> {
        let waiting =
            self.parked.next_due().into_iter().chain(fetches.next_due()).chain(self.controls.next_due());
        waiting.chain(self.next_expiry(cx, keeper)).min()
    }

    /// Whether `settle` has unfinished work, such as long polls that it could not serve because the open group commit
    /// was full.
    pub(crate) fn wants_room(&self, keeper: &EvidenceKeeper) -> bool {
        !self.ready.to_serve.is_empty()
            || !self.parked.unregistered.is_empty()
            || keeper.wants_room()
            || self.controls.has_reopened()
    }

    /// Handles pending changes and due deadlines before an arriving pop is served.
    fn catch_up(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
    ) {
        if self.wants_room(keeper)
            || !cx.state.touched.is_empty()
            || self.next_deadline(cx.view(), keeper, fetches).is_some_and(|due| due <= cx.now)
        {
            self.handle_deadlines(cx, keeper, retention, fetches, ARRIVAL_TIMERS);
        }
    }

    /// Returns the pop's consumer group in each queue that it addresses, and registers the group where necessary. A pop
    /// of a whole queue creates that queue if it does not exist.
    pub(super) fn groups_of(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        pop: &Pop,
    ) -> Result<PopGroups, PopStop> {
        check_pop(cx.state, pop).map_err(PopStop::Rejected)?;
        if let Some(error) = &pop.start_error
            && let PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } = &pop.target
            && cx.state.queue_named(queue).is_none_or(|queue| !queue.groups.contains_key(pop.group.as_str()))
        {
            return Err(PopStop::Rejected(BrokerError::InvalidStart(error.to_string())));
        }
        let queues = match &pop.target {
            PopTarget::Queue(name) => match cx.state.queue_named(name) {
                Some(queue) => smallvec![queue.id],
                // A pop must not create a queue that is spread over shards. It gets no error either, because the
                // published clients give up after one.
                None if cx.check_owner(|parts| parts.queue(name)).is_err() => {
                    subscribe_to_wanted(cx, pop)?;
                    SmallVec::new()
                }
                None => {
                    // Space is checked for the queue record and the group record together, so that no queue is created
                    // for a pop that then has to wait.
                    cx.room(2 * DELTA_BYTES + 3 * name.len() as u64 + pop.group.len() as u64)?;
                    cx.admit_queue_for(name, &pop.group).map_err(PopStop::Rejected)?;
                    smallvec![queue_on_use(cx, name)]
                }
            },
            PopTarget::Partition { queue, .. } => match cx.state.queue_named(queue) {
                Some(queue) => smallvec![queue.id],
                None => {
                    subscribe_to_wanted(cx, pop)?;
                    SmallVec::<[QueueId; 1]>::new()
                }
            },
            PopTarget::Discovery { .. } if self.view_filter(pop).is_some() => {
                return self.unless_renamed(cx, pop, self.view_groups(cx, pop));
            }
            PopTarget::Discovery { namespace, task } => {
                subscribe_to_wanted(cx, pop)?;
                let matching = &self.ready.matching;
                SmallVec::from_vec(matching.queues(namespace.as_deref(), task.as_deref()))
            }
        };
        let mut groups = PopGroups::new();
        for queue in queues {
            if let Some(group) = self.register(cx, keeper, queue, pop)? {
                groups.push((queue, group));
            }
        }
        self.unless_renamed(cx, pop, groups)
    }

    /// Returns `groups`, or rejects a discovery pop that found no group because its group was renamed in the matching
    /// queues.
    fn unless_renamed(&self, cx: &Staging<'_>, pop: &Pop, groups: PopGroups) -> Result<PopGroups, PopStop> {
        if groups.is_empty()
            && let PopTarget::Discovery { namespace, task } = &pop.target
            && cx.state.attributes().range::<FormerName>(FormerName::keys(&pop.group)).next().is_some()
        {
            let ids = self.ready.matching.queues(namespace.as_deref(), task.as_deref());
            ids.iter()
                .filter_map(|id| cx.state.queues().get(id))
                .filter(|queue| pop.scope.as_ref().is_none_or(|scope| scope.contains(&queue.name)))
                .try_for_each(|queue| cx.state.check_group_name(&queue.name, &pop.group))
                .map_err(PopStop::Rejected)?;
        }
        Ok(groups)
    }

    /// Returns the pop's consumer group in a queue. If the group is new there, it is registered with the pop's start
    /// position. Returns `None` if the pop must skip the queue: the queue is outside the token's scope, the two names
    /// together are too long, or the group was renamed there.
    pub(super) fn register(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        pop: &Pop,
    ) -> Result<Option<GroupId>, PopStop> {
        let Some(known) = cx.state.queues().get(&queue) else { return Ok(None) };
        if pop.scope.as_ref().is_some_and(|scope| !scope.contains(&known.name)) {
            return Ok(None);
        }
        if let Some(&group) = known.groups.get(pop.group.as_str()) {
            if cx.state.groups().get(&group).is_some_and(Group::is_starting)
                || self.starting.contains_key(&group)
            {
                self.finish_start(cx, keeper, group)?;
            }
            return Ok(Some(group));
        }
        let is_skipped = matches!(pop.target, PopTarget::Discovery { .. })
            && cx.state.later_names(&known.name, &pop.group).next().is_some();
        if is_skipped || name_bytes(&known.name, "", &pop.group) > cx.settings.name_bytes {
            return Ok(None);
        }
        cx.room(DELTA_BYTES + pop.group.len() as u64)?;
        let is_unstated = matches!(pop.start, StartRequest::Unfinished(_));
        let is_starting = is_unstated && has_started_group(cx.state, known);
        let start = if is_unstated && !is_starting { StartPolicy::All } else { start_in(cx, queue, pop) };
        let only_new = matches!((pop.start, start), (StartRequest::Arrived(arrived), StartPolicy::From(from)) if from >= arrived);
        cx.admit_group(queue, &pop.group, !only_new).map_err(PopStop::Rejected)?;
        // A member of the previous release would keep the mark for good, so until the upgrade only memory has it.
        let is_marked = is_starting && cx.state.allows_format(Group::STARTING_VERSION);
        let (group, created) = (cx.state.next_group(), if is_marked { Group::STARTING } else { cx.stamp() });
        let def = GroupDef::new(group, queue, &pop.group, start, created);
        cx.stage(&Delta::Group(GroupDef { conflating: pop.conflation, ..def }));
        self.scan_group(cx, keeper, queue, group);
        if is_starting {
            self.finish_start(cx, keeper, group)?;
        }
        Ok(Some(group))
    }

    /// Registers the consumer groups of parked long polls in matching queues that were just created or changed.
    fn register_parked(&mut self, cx: &mut Staging<'_>, keeper: &mut EvidenceKeeper) -> Result<(), NoRoom> {
        while let Some(queue) = self.parked.unregistered.front().copied() {
            self.reject_stale_polls(cx, queue);
            let pops = cx.state.queues().get(&queue).map(|queue| self.parked.first_by_group(queue));
            for pop in pops.into_iter().flatten() {
                // If the registration is rejected, for example for lack of memory, the group stays subscribed, and its
                // next pop gets the rejection.
                if self.register(cx, keeper, queue, &pop) == Err(PopStop::NoRoom) {
                    return Err(NoRoom);
                }
            }
            self.parked.unregistered.pop_front();
        }
        Ok(())
    }
}
