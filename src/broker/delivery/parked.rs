//! Holds the long polls that found nothing to claim, and wakes them.
//!
//! # How a long poll is woken
//!
//! A pop that may wait and finds nothing is *parked*: its task is suspended, and its request is stored here under the
//! queue, partition or discovery filter that it asks for and the name of its consumer group. A parked poll is never
//! retried periodically and costs only memory. Polls are indexed by names instead of ids, so they survive the deletion
//! of their queue and match a new queue of that name.
//!
//! A push, an ack or an expired lease or delay can make a partition claimable. `Dispatcher::reevaluate` then adds it to
//! the group's ready list, and to `ReadyLists::to_serve` if any poll is parked. Next, `Dispatcher::settle` calls
//! [`Dispatcher::serve`], which finds a poll for each of these partitions with a few hash lookups. *Pinned* polls,
//! which name the partition, come first, and otherwise the oldest poll does. `serve` makes the claim on behalf of the
//! poll and passes the finished reply to `Staging::wake`. A woken poll thus never competes for its messages, and its
//! lease can share a group commit with the push. If that commit is full, the partition stays in `to_serve` until the
//! next one.
//!
//! No wake-up is lost, because finding nothing and parking happen in one step of the storage thread.
//!
//! # Timeouts
//!
//! Shortly before its timeout a poll is *closed*: nothing is claimed for it any more, because its client may be about
//! to give up, and the messages would then stay leased to no worker. At the timeout the poll gets an empty response. A
//! poll whose client disconnects is removed by the `CancelPoll` task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use comb_storage::meters::QueueMeter;
use comb_storage::types::{GroupId, LogTime, PartitionId, QueueId};
use hashbrown::{Equivalent, HashMap};

use super::claim::PopStop;
use super::metering::{count_pop, named_queue};
use super::ready::deferred::SLICE;
use super::worker_checks::check_pop;
use super::{Dispatcher, PollResult};
use crate::auth::QueueScope;
use crate::evidence::EvidenceKeeper;
use crate::protocol::pop::{Conflation, Pop, PopReply, PopTarget, PopTicket};
use crate::protocol::step::{Caller, Wait};
use crate::query::reads::fetch::Waiting;
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::state::slack::Slack;
use crate::state::{Partition, Queue};

/// Identifies a parked poll. The numbers increase in order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Arrival(u64);

/// Upper bound of [`margin_us`], in microseconds.
const MARGIN_MAX_US: u64 = 250_000;

/// Lower bound of [`margin_us`], in microseconds. It applies to polls that wait at least four times this long.
const MARGIN_MIN_US: u64 = 50_000;

/// How long before its timeout a poll stops receiving messages, if it waits for `wait_us` in total.
fn margin_us(wait_us: u64) -> u64 {
    (wait_us / 100).clamp(MARGIN_MIN_US, MARGIN_MAX_US).min(wait_us / 4)
}

/// A long poll that is waiting for messages.
#[derive(Debug)]
struct ParkedPoll {
    /// The suspended task that receives the reply.
    caller: Caller,
    pop: Arc<Pop>,
    /// The time from which nothing is claimed for this poll, shortly before `ends`.
    closes: LogTime,
    /// The time at which the poll gets an empty response.
    ends: LogTime,
    open: bool,
    /// The conflation status to report in an empty response, as it was when the poll was parked.
    conflation: Conflation,
    /// The meters of the poll's queue, if that queue existed when the poll was parked.
    meter: Option<Arc<QueueMeter>>,
}

impl ParkedPoll {
    /// The time of this poll's single entry in `ParkedPolls::deadlines`.
    fn due(&self) -> LogTime {
        if self.open { self.closes } else { self.ends }
    }
}

/// The namespace and task by which a discovery poll selects queues.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PollFilter {
    namespace: Option<String>,
    task: Option<String>,
}

/// A borrowed [`PollFilter`] for map lookups. The two types must hash identically.
#[derive(Clone, Copy, Hash)]
struct FilterRef<'a> {
    namespace: Option<&'a str>,
    task: Option<&'a str>,
}

impl Equivalent<PollFilter> for FilterRef<'_> {
    fn equivalent(&self, key: &PollFilter) -> bool {
        self.namespace == key.namespace.as_deref() && self.task == key.task.as_deref()
    }
}

impl From<&FilterRef<'_>> for PollFilter {
    fn from(filter: &FilterRef<'_>) -> PollFilter {
        PollFilter { namespace: filter.namespace.map(str::to_owned), task: filter.task.map(str::to_owned) }
    }
}

/// The three discovery filters that match a queue: by namespace, by task, and by both.
fn filters_of(queue: &Queue) -> [FilterRef<'_>; 3] {
    let (namespace, task) = (Some(queue.namespace.as_str()), Some(queue.task.as_str()));
    [FilterRef { namespace, task: None }, FilterRef { namespace: None, task }, FilterRef { namespace, task }]
}

/// Parked polls, oldest first.
type PollOrder = BTreeSet<Arrival>;

/// Discovery polls by the scope of their token, then by consumer group.
type ByScope = BTreeMap<Option<QueueScope>, HashMap<Arc<str>, PollOrder>>;

/// The parked polls of one consumer group in one queue: those for any partition, and the pinned ones by partition name.
#[derive(Debug, Default)]
struct QueuePolls {
    any: PollOrder,
    pinned: HashMap<Arc<str>, PollOrder>,
}

impl QueuePolls {
    fn first(&self) -> Option<Arrival> {
        self.any.first().into_iter().chain(self.pinned.values().filter_map(BTreeSet::first)).min().copied()
    }
}

/// Indexes parked polls by the queues and partitions that they wait for.
#[derive(Debug, Default)]
struct PollIndex {
    /// The polls that name a queue, by queue name and then by consumer group name.
    queues: HashMap<Arc<str>, HashMap<Arc<str>, QueuePolls>>,
    /// The polls that select queues by namespace or task.
    discovery: HashMap<PollFilter, ByScope>,
    /// The number of polls in `queues` that name a partition.
    pinned: usize,
}

impl PollIndex {
    fn insert(&mut self, pop: &Pop, arrival: Arrival) {
        let group = pop.group.as_str();
        match &pop.target {
            PopTarget::Queue(queue) => {
                let groups = self.queues.entry_ref(queue.as_str()).or_default();
                groups.entry_ref(group).or_default().any.insert(arrival);
            }
            PopTarget::Partition { queue, partition } => {
                let groups = self.queues.entry_ref(queue.as_str()).or_default();
                let waiters = groups.entry_ref(group).or_default();
                waiters.pinned.entry_ref(partition.as_str()).or_default().insert(arrival);
                self.pinned += 1;
            }
            PopTarget::Discovery { namespace, task } => {
                let filter = FilterRef { namespace: namespace.as_deref(), task: task.as_deref() };
                let groups =
                    self.discovery.entry_ref(&filter).or_default().entry(pop.scope.clone()).or_default();
                groups.entry_ref(group).or_default().insert(arrival);
            }
        }
    }

    fn remove(&mut self, pop: &Pop, arrival: Arrival) {
        let group = pop.group.as_str();
        match &pop.target {
            PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => {
                let Some(groups) = self.queues.get_mut(queue.as_str()) else { return };
                let Some(waiters) = groups.get_mut(group) else { return };
                if let PopTarget::Partition { partition, .. } = &pop.target {
                    if let Some(turn) = waiters.pinned.get_mut(partition.as_str())
                        && turn.remove(&arrival)
                    {
                        self.pinned -= 1;
                        if turn.is_empty() {
                            waiters.pinned.remove(partition.as_str());
                        }
                    }
                } else {
                    waiters.any.remove(&arrival);
                }
                if waiters.any.is_empty() && waiters.pinned.is_empty() {
                    groups.remove(group);
                }
                if groups.is_empty() {
                    self.queues.remove(queue.as_str());
                }
            }
            PopTarget::Discovery { namespace, task } => {
                let filter = FilterRef { namespace: namespace.as_deref(), task: task.as_deref() };
                let Some(scopes) = self.discovery.get_mut(&filter) else { return };
                let Some(groups) = scopes.get_mut(&pop.scope) else { return };
                if let Some(turn) = groups.get_mut(group) {
                    turn.remove(&arrival);
                    if turn.is_empty() {
                        groups.remove(group);
                    }
                }
                if groups.is_empty() {
                    scopes.remove(&pop.scope);
                }
                if scopes.is_empty() {
                    self.discovery.remove(&filter);
                }
            }
        }
    }

    /// The discovery polls whose filter and token scope match this queue, by consumer group name.
    fn discovering<'a>(&'a self, queue: &'a Queue) -> impl Iterator<Item = &'a HashMap<Arc<str>, PollOrder>> {
        let scopes = filters_of(queue).into_iter().filter_map(|filter| self.discovery.get(&filter)).flatten();
        scopes
            .filter(|(scope, _)| scope.as_ref().is_none_or(|scope| scope.contains(&queue.name)))
            .map(|(_, groups)| groups)
    }

    /// Records in `first` the oldest poll of each consumer group that waits for messages of this queue.
    fn first_by_group(&self, queue: &Queue, first: &mut HashMap<Arc<str>, Arrival>) {
        let mut note = |group: &Arc<str>, arrival: Option<Arrival>| {
            let Some(arrival) = arrival else { return };
            let known = first.entry_ref(&**group).or_insert(arrival);
            *known = arrival.min(*known);
        };
        for (group, waiters) in self.queues.get(&*queue.name).into_iter().flatten() {
            note(group, waiters.first());
        }
        for (group, turn) in self.discovering(queue).flatten() {
            note(group, turn.first().copied());
        }
    }
}

/// All parked polls, with indexes by ticket, by deadline and by what they wait for.
#[derive(Debug, Default)]
pub(super) struct ParkedPolls {
    polls: HashMap<Arrival, ParkedPoll>,
    tickets: HashMap<PopTicket, Arrival>,
    deadlines: BTreeSet<(LogTime, Arrival)>,
    /// The polls that can still receive messages.
    open: PollIndex,
    /// The polls that are about to time out. They receive no messages, but their groups are still registered in new
    /// queues.
    closing: PollIndex,
    last_arrival: u64,
    /// The queues that were created or changed, and in which the groups of parked polls have yet to be registered.
    pub(super) unregistered: VecDeque<QueueId>,
}

impl ParkedPolls {
    pub(crate) fn is_empty(&self) -> bool {
        self.polls.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.polls.len()
    }

    /// Whether any poll that can still receive messages names a partition.
    pub(super) fn any_pinned(&self) -> bool {
        self.open.pinned > 0
    }

    /// The earliest time at which a poll must be closed or must get its empty response.
    pub(crate) fn next_due(&self) -> Option<LogTime> {
        self.deadlines.first().map(|(time, _)| *time)
    }

    fn park(
        &mut self,
        caller: Caller,
        pop: Pop,
        conflation: Conflation,
        now: LogTime,
        meter: Option<Arc<QueueMeter>>,
    ) {
        self.last_arrival += 1;
        let arrival = Arrival(self.last_arrival);
        let closes = now.plus_us(pop.wait_us - margin_us(pop.wait_us));
        let ends = now.plus_us(pop.wait_us);
        self.open.insert(&pop, arrival);
        self.deadlines.insert((closes, arrival));
        self.tickets.insert(pop.ticket, arrival);
        let pop = Arc::new(pop);
        self.polls.insert(arrival, ParkedPoll { caller, pop, closes, ends, open: true, conflation, meter });
    }

    fn remove(&mut self, arrival: Arrival) -> Option<ParkedPoll> {
        let poll = self.polls.remove(&arrival)?;
        self.deadlines.remove(&(poll.due(), arrival));
        self.tickets.remove(&poll.pop.ticket);
        let index = if poll.open { &mut self.open } else { &mut self.closing };
        index.remove(&poll.pop, arrival);
        Some(poll)
    }

    /// Stops claiming messages for a poll. It stays parked until its timeout.
    fn close(&mut self, arrival: Arrival) {
        let Some(poll) = self.polls.get_mut(&arrival) else { return };
        if !poll.open {
            return;
        }
        self.deadlines.remove(&(poll.due(), arrival));
        poll.open = false;
        self.deadlines.insert((poll.due(), arrival));
        self.open.remove(&poll.pop, arrival);
        self.closing.insert(&poll.pop, arrival);
    }

    /// The oldest open poll of a consumer group that names this partition.
    pub(super) fn first_pinned(&self, queue: &Queue, partition: &Partition, group: &str) -> Option<Arrival> {
        let waiters = self.open.queues.get(&*queue.name)?.get(group)?;
        waiters.pinned.get(&*partition.name)?.first().copied()
    }

    /// The oldest open poll of a consumer group that accepts any partition of this queue, including discovery polls.
    pub(super) fn first_unpinned(&self, queue: &Queue, group: &str) -> Option<Arrival> {
        let any = self.open.queues.get(&*queue.name).and_then(|groups| groups.get(group)?.any.first());
        let discovery = self.open.discovering(queue).filter_map(|groups| groups.get(group)?.first());
        any.into_iter().chain(discovery).min().copied()
    }

    /// The open polls of a consumer group that name a partition of this queue, by partition name.
    pub(super) fn pinned(&self, queue: &Queue, group: &str) -> impl Iterator<Item = (&Arc<str>, &PollOrder)> {
        let waiters = self.open.queues.get(&*queue.name).and_then(|groups| groups.get(group));
        waiters.into_iter().flat_map(|waiters| &waiters.pinned)
    }

    /// The number of open polls of a consumer group that accept any partition of this queue.
    pub(super) fn unpinned(&self, queue: &Queue, group: &str) -> usize {
        let any = self.open.queues.get(&*queue.name).and_then(|groups| Some(groups.get(group)?.any.len()));
        any.unwrap_or(0)
            + self.open.discovering(queue).filter_map(|groups| Some(groups.get(group)?.len())).sum::<usize>()
    }

    /// The oldest poll of each consumer group that waits for messages of this queue, in order of arrival.
    pub(super) fn first_by_group(&self, queue: &Queue) -> Vec<Arc<Pop>> {
        let mut first = HashMap::new();
        self.open.first_by_group(queue, &mut first);
        self.closing.first_by_group(queue, &mut first);
        let mut first: Vec<Arrival> = first.into_values().collect();
        first.sort_unstable();
        first.iter().filter_map(|arrival| Some(Arc::clone(&self.polls.get(arrival)?.pop))).collect()
    }

    /// Returns the request of an open poll. If the poll is too close to its timeout, closes it and returns `None`.
    fn open_pop(&mut self, arrival: Arrival, now: LogTime) -> Option<Arc<Pop>> {
        let poll = self.polls.get(&arrival)?;
        if poll.closes <= now {
            self.close(arrival);
            return None;
        }
        Some(Arc::clone(&poll.pop))
    }

    /// The total number of index entries. Tests use it to check that a removed poll leaves nothing behind.
    #[cfg(test)]
    pub(crate) fn index_entries(&self) -> usize {
        let indexes = [&self.open, &self.closing];
        let filed: usize =
            indexes.iter().map(|kept| kept.queues.len() + kept.discovery.len() + kept.pinned).sum();
        filed + self.tickets.len() + self.deadlines.len() + self.unregistered.len()
    }
}

impl Slack for ParkedPolls {
    fn give_back(&mut self) -> bool {
        self.polls.give_back()
            || self.tickets.give_back()
            || self.open.queues.give_back()
            || self.open.discovery.give_back()
            || self.closing.queues.give_back()
            || self.closing.discovery.give_back()
            || self.unregistered.give_back()
    }
}

/// The result of offering a claimable partition to the parked polls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServeOutcome {
    /// A poll was served, removed or closed. The partition should be offered again.
    Again,
    /// No poll can take the partition now.
    NoPoll,
    /// The group's next poll needs index rows, and is tried again when they arrive.
    AwaitsRows,
    NoRoom,
}

impl Dispatcher {
    /// Parks a long poll. `conflation` is reported in its response if it times out without messages.
    pub(super) fn park(&mut self, cx: &mut Staging<'_>, caller: Caller, pop: Pop, conflation: Conflation) {
        let meter = named_queue(cx, &pop).and_then(|queue| cx.meters.queue(cx.state, queue));
        if let Some(meter) = &meter {
            meter.parked.add(1);
        }
        self.parked.park(caller, pop, conflation, cx.now, meter);
        cx.meters.all.parked.set(self.parked.len() as u64);
    }

    /// Offers the partitions in `ReadyLists::to_serve` to the parked polls: first to the polls that name a partition,
    /// and then to the others. It stops early if the open group commit is full.
    pub(super) fn serve(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
    ) {
        if self.parked.is_empty() {
            self.ready.to_serve.clear();
        }
        let mut index = 0;
        while self.parked.any_pinned()
            && let Some((partition, group)) = self.ready.to_serve.get(index).copied()
        {
            match self.serve_one(cx, keeper, retention, partition, group, true) {
                ServeOutcome::Again => {}
                ServeOutcome::NoPoll | ServeOutcome::AwaitsRows => index += 1,
                ServeOutcome::NoRoom => return,
            }
        }
        // These groups wait for index rows. Another attempt for one of them would request the same rows again.
        let mut awaiting_rows = BTreeSet::new();
        while let Some((partition, group)) = self.ready.to_serve.front().copied() {
            let is_awaiting = awaiting_rows.contains(&group);
            match if is_awaiting {
                ServeOutcome::NoPoll
            } else {
                self.serve_one(cx, keeper, retention, partition, group, false)
            } {
                ServeOutcome::AwaitsRows => _ = awaiting_rows.insert(group),
                ServeOutcome::Again => {}
                ServeOutcome::NoPoll => {
                    self.ready.to_serve.pop_front();
                }
                ServeOutcome::NoRoom => return,
            }
        }
    }

    /// Claims for the oldest poll that could take this partition, and wakes that poll if it got messages. `pinned`
    /// selects whether the poll is one that names the partition or one that accepts any.
    pub(super) fn serve_one(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        partition: PartitionId,
        group: GroupId,
        pinned: bool,
    ) -> ServeOutcome {
        let pair = (partition, group);
        if !self.ready.is_listed(partition, group) {
            return ServeOutcome::NoPoll;
        }
        let (Some(partition), Some(known)) = (cx.state.loaded(partition), cx.state.groups().get(&group))
        else {
            return ServeOutcome::NoPoll;
        };
        let Some(queue) = cx.state.queues().get(&partition.queue) else { return ServeOutcome::NoPoll };
        let arrival = if pinned {
            self.parked.first_pinned(queue, partition, &known.name)
        } else {
            self.parked.first_unpinned(queue, &known.name)
        };
        let Some(arrival) = arrival else { return ServeOutcome::NoPoll };
        // The claimable partitions are divided among the waiting polls, so that as many polls as possible are served.
        let limit = match self.parked.unpinned(queue, &known.name) {
            0 | 1 => u32::MAX,
            others => {
                let claimable = self.ready.claimable(group).min(self.controls.free_leases(cx, group));
                u32::try_from(claimable.div_ceil(others)).unwrap_or(u32::MAX)
            }
        };
        let Some(pop) = self.parked.open_pop(arrival, cx.now) else { return ServeOutcome::Again };
        if pop.presence.left() {
            self.respond_empty(cx, arrival);
            return ServeOutcome::Again;
        }
        // If a poll of this group has just used up its work budget, the group's other polls also wait for the next
        // tick.
        let claimed = match self.ready.postponed.last() {
            Some((_, postponed)) if *postponed == group => Err(PopStop::Later(Wait::Yield)),
            _ => self
                .prepare_view(cx, keeper, &pop, &mut { SLICE })
                .and_then(|_| self.claim(cx, keeper, retention, &pop, None, limit)),
        };
        match claimed {
            Err(PopStop::Later(wait)) => {
                match wait {
                    Wait::Index(lookups) => cx.wanted.extend(lookups),
                    wait => cx.state.store.prefetch(wait),
                }
                self.ready.postponed.push(pair);
                ServeOutcome::NoPoll
            }
            Err(PopStop::NoRoom) => ServeOutcome::NoRoom,
            Err(PopStop::Rejected(error)) => {
                if let Some(poll) = self.unpark(cx, arrival) {
                    cx.wake(poll.caller, PollResult::Err(error));
                }
                ServeOutcome::Again
            }
            Ok((reply, lookups)) if reply.claims.is_empty() => {
                let served = if lookups.is_empty() { ServeOutcome::NoPoll } else { ServeOutcome::AwaitsRows };
                cx.wanted.extend(lookups);
                served
            }
            Ok((reply, lookups)) => {
                cx.wanted.extend(lookups);
                if let Some(poll) = self.unpark(cx, arrival) {
                    count_pop(cx, &poll.pop, &reply);
                    cx.wake(poll.caller, PollResult::Ok(PopReply { waited: true, ..reply }));
                }
                ServeOutcome::Again
            }
        }
    }

    /// Ends the polls of a queue whose worker must learn that its registration is stale.
    pub(super) fn reject_stale_polls(&mut self, cx: &mut Staging<'_>, queue: QueueId) {
        let Some(queue) = cx.state.queues().get(&queue) else { return };
        let indexes = [&self.parked.open, &self.parked.closing];
        let groups = indexes.into_iter().filter_map(|index| index.queues.get(&*queue.name)).flatten();
        let arrivals =
            groups.flat_map(|(_, polls)| polls.pinned.values().chain([&polls.any]).flat_map(BTreeSet::iter));
        let error = |arrival: &Arrival| check_pop(cx.state, &self.parked.polls.get(arrival)?.pop).err();
        let stale: BTreeMap<_, _> =
            arrivals.filter_map(|arrival| Some((*arrival, error(arrival)?))).collect();
        for (arrival, error) in stale {
            if let Some(poll) = self.unpark(cx, arrival) {
                cx.wake(poll.caller, PollResult::Err(error));
            }
        }
    }

    /// Removes a parked poll and updates the gauges. The caller must wake the poll.
    fn unpark(&mut self, cx: &mut Staging<'_>, arrival: Arrival) -> Option<ParkedPoll> {
        let poll = self.parked.remove(arrival)?;
        if let Some(meter) = &poll.meter {
            meter.parked.set(meter.parked.get().saturating_sub(1));
        }
        cx.meters.all.parked.set(self.parked.len() as u64);
        Some(poll)
    }

    /// Removes a parked poll and wakes it with an empty reply.
    fn respond_empty(&mut self, cx: &mut Staging<'_>, arrival: Arrival) {
        if let Some(poll) = self.unpark(cx, arrival) {
            let reply = PopReply { waited: true, conflation: poll.conflation, ..PopReply::default() };
            if !poll.pop.presence.left() {
                count_pop(cx, &poll.pop, &reply);
            }
            cx.wake(poll.caller, PollResult::Ok(reply));
        }
    }

    /// Ends the parked pop or fetch of a client that has disconnected. The pop is woken with an empty reply that no
    /// client reads, so that its task is freed.
    pub(crate) fn cancel_poll(&mut self, cx: &mut Staging<'_>, fetches: &mut Waiting, ticket: PopTicket) {
        if let Some(arrival) = self.parked.tickets.get(&ticket) {
            self.respond_empty(cx, *arrival);
        } else {
            fetches.forget_fetch(cx, ticket);
        }
    }

    /// Closes the polls that are about to time out, and sends an empty response to those that have timed out.
    pub(super) fn end_polls(&mut self, cx: &mut Staging<'_>) {
        while let Some((time, arrival)) = self.parked.deadlines.first().copied() {
            if time > cx.now {
                return;
            }
            let ended = self.parked.polls.get(&arrival).is_none_or(|poll| poll.ends <= cx.now);
            if ended {
                self.respond_empty(cx, arrival);
            } else {
                self.parked.close(arrival);
            }
        }
    }

    /// Ends all parked fetches, and sends an empty response to every parked poll in order of arrival. This is used at
    /// shutdown and before a planned change of leader.
    pub(crate) fn release_all_parked(&mut self, cx: &mut Staging<'_>, fetches: &mut Waiting) {
        fetches.end_all_fetches(cx);
        let mut arrivals: Vec<Arrival> = self.parked.polls.keys().copied().collect();
        arrivals.sort_unstable();
        for arrival in arrivals {
            self.respond_empty(cx, arrival);
        }
    }

    /// The number that counts against `limits.parked_polls`: one for each parked pop and each entry of a parked fetch.
    pub(crate) fn parked_polls(&self, fetches: &Waiting) -> usize {
        self.parked.len() + fetches.entries()
    }
}
