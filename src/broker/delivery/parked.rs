//! Long polls that wait: who waits for what, until when, and whose turn it is.
//!
//! Purpose: a partition that becomes claimable finds its waiter with a few look-ups; a waiting poll costs memory
//! only.
//!
//! Invariants:
//! - Polls are filed under names, not ids, so they outlive the deletion of a queue and see the next one of its name.
//! - Among those that could take a partition, pinned polls come first, then the one that came first.
//! - Nothing is claimed for a poll in the last moments before its deadline, when its client may be giving up: it is
//!   out of the open waiters by then, and waits for its end only.
//! - Each parked poll has one entry among the deadlines; nothing else wakes for it.
//!
//! Must not: claim.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::{Equivalent, HashMap};

use super::claim::PopStop;
use super::metering::{count_pop, named_queue};
use super::ready::deferred::SLICE;
use super::{Dispatcher, PollResult};
use crate::auth::QueueScope;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::pop::{Conflation, Pop, PopReply, PopTarget, PopTicket};
use crate::broker::protocol::step::{Caller, Wait};
use crate::broker::query::reads::waiting::Waiting;
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::state::slack::Slack;
use crate::broker::state::{Partition, Queue};
use crate::meters::QueueMeter;
use crate::sorted::{SortedMap, SortedSet};
use crate::types::{GroupId, LogTime, PartitionId, QueueId};

/// Order of arrival of a parked poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Arrival(u64);

/// Longest time before its deadline at which a poll is closed, in microseconds.
const MARGIN_MAX_US: u64 = 250_000;

/// Shortest such time, for polls that wait at least four times as long.
const MARGIN_MIN_US: u64 = 50_000;

/// How long before its deadline a poll that waits for `wait_us` gets nothing any more.
fn margin_us(wait_us: u64) -> u64 {
    (wait_us / 100).clamp(MARGIN_MIN_US, MARGIN_MAX_US).min(wait_us / 4)
}

/// A poll that waits.
#[derive(Debug)]
struct ParkedPoll {
    /// Who gets its answer.
    caller: Caller,
    /// What it asks for.
    pop: Arc<Pop>,
    /// From here on nothing is claimed for it.
    closes: LogTime,
    /// Then it is answered.
    ends: LogTime,
    open: bool,
    /// What an empty answer says about newest messages; as things stood when it was parked.
    conflation: Conflation,
    /// The meters of the queue that it waits for, if there was one.
    meter: Option<Arc<QueueMeter>>,
}

impl ParkedPoll {
    fn due(&self) -> LogTime {
        if self.open { self.closes } else { self.ends }
    }
}

/// What a discovery poll asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PollFilter {
    namespace: Option<String>,
    task: Option<String>,
}

/// `PollFilter`, borrowed: hashes alike.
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

/// The filters that match a queue.
fn filters_of(queue: &Queue) -> [FilterRef<'_>; 3] {
    let (namespace, task) = (Some(queue.namespace.as_str()), Some(queue.task.as_str()));
    [FilterRef { namespace, task: None }, FilterRef { namespace: None, task }, FilterRef { namespace, task }]
}

type PollOrder = SortedSet<Arrival>;

/// Discovery polls by the scope of their token, then by consumer group.
type ByScope = SortedMap<Option<QueueScope>, HashMap<Arc<str>, PollOrder>>;

/// Waiters of one queue name and group name.
#[derive(Debug, Default)]
struct QueuePolls {
    any: PollOrder,
    pinned: HashMap<Arc<str>, PollOrder>,
}

impl QueuePolls {
    fn first(&self) -> Option<Arrival> {
        self.any.first().into_iter().chain(self.pinned.values().filter_map(SortedSet::first)).min().copied()
    }
}

/// Polls by what they wait for.
#[derive(Debug, Default)]
struct PollIndex {
    /// By queue name, then group name.
    queues: HashMap<Arc<str>, HashMap<Arc<str>, QueuePolls>>,
    /// Discovery, by filter, then group name.
    discovery: HashMap<PollFilter, ByScope>,
    /// Pinned polls among them.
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
                let groups = self
                    .discovery
                    .entry_ref(&filter)
                    .or_default()
                    .entry(pop.presence.scope.clone())
                    .or_default();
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
                let Some(groups) = scopes.get_mut(&pop.presence.scope) else { return };
                if let Some(turn) = groups.get_mut(group) {
                    turn.remove(&arrival);
                    if turn.is_empty() {
                        groups.remove(group);
                    }
                }
                if groups.is_empty() {
                    scopes.remove(&pop.presence.scope);
                }
                if scopes.is_empty() {
                    self.discovery.remove(&filter);
                }
            }
        }
    }

    /// Discovery polls that this queue matches, by group name.
    fn discovering<'a>(&'a self, queue: &'a Queue) -> impl Iterator<Item = &'a HashMap<Arc<str>, PollOrder>> {
        let scopes = filters_of(queue).into_iter().filter_map(|filter| self.discovery.get(&filter)).flatten();
        scopes
            .filter(|(scope, _)| scope.as_ref().is_none_or(|scope| scope.contains(&queue.name)))
            .map(|(_, groups)| groups)
    }

    /// The first poll of each group that waits for something in this queue.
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

/// The parked polls.
#[derive(Debug, Default)]
pub(super) struct ParkedPolls {
    polls: HashMap<Arrival, ParkedPoll>,
    tickets: HashMap<PopTicket, Arrival>,
    deadlines: SortedSet<(LogTime, Arrival)>,
    /// Those that something can be claimed for.
    open: PollIndex,
    /// Those about to end. They still register their groups.
    closing: PollIndex,
    last_arrival: u64,
    /// Queues that appeared or changed since parked polls last registered their groups.
    pub(super) unregistered: VecDeque<QueueId>,
}

impl ParkedPolls {
    /// Whether nobody waits.
    pub(in crate::broker) fn is_empty(&self) -> bool {
        self.polls.is_empty()
    }

    /// Polls that wait.
    pub(in crate::broker) fn len(&self) -> usize {
        self.polls.len()
    }

    /// Whether any open poll waits for one partition.
    pub(super) fn any_pinned(&self) -> bool {
        self.open.pinned > 0
    }

    /// When the first poll closes or ends.
    pub(in crate::broker) fn next_due(&self) -> Option<LogTime> {
        self.deadlines.first().map(|(time, _)| *time)
    }

    /// Parks a poll.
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

    /// Takes a poll out.
    fn remove(&mut self, arrival: Arrival) -> Option<ParkedPoll> {
        let poll = self.polls.remove(&arrival)?;
        self.deadlines.remove(&(poll.due(), arrival));
        self.tickets.remove(&poll.pop.ticket);
        let index = if poll.open { &mut self.open } else { &mut self.closing };
        index.remove(&poll.pop, arrival);
        Some(poll)
    }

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

    /// The open poll that waits for exactly this partition and came first.
    pub(super) fn first_pinned(&self, queue: &Queue, partition: &Partition, group: &str) -> Option<Arrival> {
        let waiters = self.open.queues.get(&*queue.name)?.get(group)?;
        waiters.pinned.get(&*partition.name)?.first().copied()
    }

    /// The open poll that waits for any partition of this queue, or of queues like it, and came first.
    pub(super) fn first_unpinned(&self, queue: &Queue, group: &str) -> Option<Arrival> {
        let any = self.open.queues.get(&*queue.name).and_then(|groups| groups.get(group)?.any.first());
        let discovery = self.open.discovering(queue).filter_map(|groups| groups.get(group)?.first());
        any.into_iter().chain(discovery).min().copied()
    }

    /// Open polls that wait for one partition, by its name.
    pub(super) fn pinned(&self, queue: &Queue, group: &str) -> impl Iterator<Item = (&Arc<str>, &PollOrder)> {
        let waiters = self.open.queues.get(&*queue.name).and_then(|groups| groups.get(group));
        waiters.into_iter().flat_map(|waiters| &waiters.pinned)
    }

    /// Open polls that wait for any partition of this queue.
    pub(super) fn unpinned(&self, queue: &Queue, group: &str) -> usize {
        let any = self.open.queues.get(&*queue.name).and_then(|groups| Some(groups.get(group)?.any.len()));
        any.unwrap_or(0)
            + self.open.discovering(queue).filter_map(|groups| Some(groups.get(group)?.len())).sum::<usize>()
    }

    /// The first poll of each group that waits for something in this queue, in the order of their arrival.
    pub(super) fn first_by_group(&self, queue: &Queue) -> Vec<Arc<Pop>> {
        let mut first = HashMap::new();
        self.open.first_by_group(queue, &mut first);
        self.closing.first_by_group(queue, &mut first);
        let mut first: Vec<Arrival> = first.into_values().collect();
        first.sort_unstable();
        first.iter().filter_map(|arrival| Some(Arc::clone(&self.polls.get(arrival)?.pop))).collect()
    }

    /// The request of an open poll, or `None` if it is too late for it: then it is closed.
    fn open_pop(&mut self, arrival: Arrival, now: LogTime) -> Option<Arc<Pop>> {
        let poll = self.polls.get(&arrival)?;
        if poll.closes <= now {
            self.close(arrival);
            return None;
        }
        Some(Arc::clone(&poll.pop))
    }

    /// Entries of every index, polls not counted: for tests of what is kept.
    #[cfg(test)]
    pub(in crate::broker) fn index_entries(&self) -> usize {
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

/// What came of looking for a waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServeOutcome {
    /// Look again: a waiter was served or turned out to be none.
    Again,
    /// Nobody waits for this pair.
    NoPoll,
    /// The next poll of the group needs index rows; their arrival wakes it.
    AwaitsRows,
    NoRoom,
}

impl Dispatcher {
    /// Parks a poll. `conflation`: what its answer says if it stays empty.
    pub(super) fn park(&mut self, cx: &mut Staging<'_>, caller: Caller, pop: Pop, conflation: Conflation) {
        let meter = named_queue(cx, &pop).and_then(|queue| cx.meters.queue(cx.state, queue));
        if let Some(meter) = &meter {
            meter.parked.add(1);
        }
        self.parked.park(caller, pop, conflation, cx.now, meter);
        cx.meters.all.parked.set(self.parked.len() as u64);
    }

    /// Gives what became claimable to those who wait for it.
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
        // Another attempt for one of these groups would request the same rows again.
        let mut awaiting_rows = SortedSet::new();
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
        let (Some(partition), Some(known)) = (cx.state.loaded(partition), cx.state.groups.get(&group)) else {
            return ServeOutcome::NoPoll;
        };
        let Some(queue) = cx.state.queues.get(&partition.queue) else { return ServeOutcome::NoPoll };
        let arrival = if pinned {
            self.parked.first_pinned(queue, partition, &known.name)
        } else {
            self.parked.first_unpinned(queue, &known.name)
        };
        let Some(arrival) = arrival else { return ServeOutcome::NoPoll };
        // Several waiters share what is there, so that as many as possible are served.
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
        // Once a long poll has used up a slice, the rest of its group waits for the next step as well.
        let claimed = match self.ready.postponed.last() {
            Some((_, postponed)) if *postponed == group => Err(PopStop::Later(Wait::Yield)),
            _ => self
                .prepare_view(cx, keeper, &pop, &mut { SLICE })
                .and_then(|_| self.claim(cx, keeper, retention, &pop, None, limit)),
        };
        match claimed {
            Err(PopStop::Later(_)) => {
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

    /// Takes a poll out.
    fn unpark(&mut self, cx: &mut Staging<'_>, arrival: Arrival) -> Option<ParkedPoll> {
        let poll = self.parked.remove(arrival)?;
        if let Some(meter) = &poll.meter {
            meter.parked.set(meter.parked.get().saturating_sub(1));
        }
        cx.meters.all.parked.set(self.parked.len() as u64);
        Some(poll)
    }

    /// Takes a poll out and answers it with nothing.
    fn respond_empty(&mut self, cx: &mut Staging<'_>, arrival: Arrival) {
        if let Some(poll) = self.unpark(cx, arrival) {
            let reply = PopReply { waited: true, conflation: poll.conflation, ..PopReply::default() };
            if !poll.pop.presence.left() {
                count_pop(cx, &poll.pop, &reply);
            }
            cx.wake(poll.caller, PollResult::Ok(reply));
        }
    }

    /// The client of a poll left. Whoever keeps the other end of its answer learns from an empty one that it can
    /// let go of it; nobody reads it.
    pub(in crate::broker) fn cancel_poll(
        &mut self,
        cx: &mut Staging<'_>,
        fetches: &mut Waiting,
        ticket: PopTicket,
    ) {
        if let Some(arrival) = self.parked.tickets.get(&ticket) {
            self.respond_empty(cx, *arrival);
        } else {
            fetches.forget_fetch(cx, ticket);
        }
    }

    /// Closes and ends polls whose time has come.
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

    /// Answers every parked poll with nothing, in the order of their arrival: the daemon stops.
    pub(in crate::broker) fn release_all_parked(&mut self, cx: &mut Staging<'_>, fetches: &mut Waiting) {
        fetches.end_all_fetches(cx);
        let mut arrivals: Vec<Arrival> = self.parked.polls.keys().copied().collect();
        arrivals.sort_unstable();
        for arrival in arrivals {
            self.respond_empty(cx, arrival);
        }
    }

    /// Polls that are parked, each entry of a fetch as one.
    pub(in crate::broker) fn parked_polls(&self, fetches: &Waiting) -> usize {
        self.parked.len() + fetches.entries()
    }
}
