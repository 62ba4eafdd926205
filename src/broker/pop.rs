//! Pops: register the group, claim what is ready, park for the rest.
//!
//! Purpose: hand spans of messages to clients, at once or when there are some.
//!
//! Invariants:
//! - A group is registered durably before anything is claimed for it. One that begins at new messages begins at the
//!   instant at which its pop arrived, however long the pop waits for its queue, or at that of an earlier one
//!   (`subscriptions`).
//! - Nothing is claimed for a client that is known to be gone.
//! - Who waits for room loses nothing and keeps its turn.
//! - A pop returns nothing, or parks, only if the ready lists of its groups are up to date. Until then it yields.
//!
//! Must not: decide what is claimed; `claim` does.

use std::collections::BTreeSet;

use smallvec::{SmallVec, smallvec};

use super::claim::{LOOKS_MAX, Stop};
use super::command::{BrokerError, Pop, PopReply, PopTarget, Reply, StartRequest};
use super::core::{Block, Caller, Core, Step};
use super::journal::{DELTA_BYTES, Fit, Journal};
use super::ready::{Freshness, SLICE};
use crate::format::delta::{Delta, GroupDef};
use crate::index::Lookup;
use crate::types::{GroupId, LogTime, PartitionId, QUEUE_MODE_GROUP, QueueId, name_bytes};

/// Units of deferred work that a pop does on arrival. Many pops can arrive in one step, so this is less than a slice.
const ARRIVAL_UNITS: usize = SLICE / 2;

/// Timers of any group that an arriving pop fires.
const ARRIVAL_TIMERS: usize = 16;

/// Maximum number of changes since its last turn that a yielded pop evaluates in addition to its slice.
const EXTRA_UNITS_MAX: u64 = 4096;

/// The open group has no room for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoRoom;

/// The groups that a pop claims for, one per queue.
pub(super) type Groups = SmallVec<[(QueueId, GroupId); 1]>;

/// What came of looking for a waiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Served {
    /// Look again: a waiter was served or turned out to be none.
    Again,
    /// Nobody waits for this pair.
    Nobody,
    /// The next poll of the group needs index rows; their arrival wakes it.
    AwaitsRows,
    NoRoom,
}

/// Name limit of a pop: bytes that it takes.
fn pop_name_bytes(pop: &Pop) -> u64 {
    match &pop.target {
        PopTarget::Queue(queue) => name_bytes(queue, "", &pop.group),
        PopTarget::Partition { queue, partition } => name_bytes(queue, partition, &pop.group),
        PopTarget::Discovery { .. } => name_bytes("", "", &pop.group),
    }
}

impl<J: Journal> Core<J> {
    /// Answers a pop, or parks it.
    pub(super) fn pop(&mut self, caller: Caller, pop: &mut Pop) -> Step {
        self.catch_up(); // whoever waits already comes first
        let last_turn = self.ready.yielded.remove(&caller);
        // A registration in many queues is completed even if its client has left.
        if pop.presence.left() && !self.ready.views.is_building(pop) {
            return Step::Done(Reply::Pop(PopReply::default()));
        }
        let (bytes, limit) = (pop_name_bytes(pop), self.settings.name_bytes);
        if bytes > limit {
            return Step::Done(Reply::Failed(BrokerError::NameTooLong { bytes, limit }));
        }
        // Settled once: what waits for room or for its queue keeps the instant at which it arrived.
        if pop.group == QUEUE_MODE_GROUP {
            pop.start = StartRequest::All;
        } else if pop.start == StartRequest::New {
            pop.start = StartRequest::Arrived(self.stamp());
        }
        // The extra units let the pop catch up with producers that keep pushing.
        let changes = self.ready.changes();
        let units =
            last_turn.map_or(ARRIVAL_UNITS, |seen| SLICE + (changes - seen).min(EXTRA_UNITS_MAX) as usize);
        match self.refresh_and_claim(pop, units) {
            Err(Stop::Yield) => {
                self.ready.yielded.insert(caller, changes);
                Step::Blocked(Block::Yield)
            }
            Err(Stop::NoRoom) => Step::Blocked(Block::Room),
            Err(Stop::Refused(error)) => Step::Done(Reply::Failed(error)),
            Ok((reply, asked)) if reply.claims.is_empty() && !asked.is_empty() => {
                pop.looks += 1;
                Step::Blocked(Block::Index(asked))
            }
            Ok((reply, asked)) if pop.wait_us == 0 || !reply.claims.is_empty() => {
                self.wanted.extend(asked);
                self.count_pop(pop, &reply);
                Step::Done(Reply::Pop(reply))
            }
            Ok((reply, _)) => {
                let limit = self.settings.parked_polls;
                if self.parked_polls() as u64 >= u64::from(limit) {
                    return Step::Done(Reply::Failed(BrokerError::TooManyPolls { limit }));
                }
                // Rows wake it one partition at a time, so it takes what is at hand.
                self.park(caller, Pop { looks: LOOKS_MAX, ..pop.clone() }, reply.conflation);
                Step::Parked
            }
        }
    }

    /// Updates the lists that a pop reads, then claims if they are current or hold as much as it wants.
    fn refresh_and_claim(&mut self, pop: &Pop, mut units: usize) -> Result<(PopReply, Vec<Lookup>), Stop> {
        let (mut freshness, mut claimable) = (Freshness::Current, 0);
        if self.prepare_view(pop, &mut units)? {
            freshness = self.refresh_view(pop, &mut units);
            claimable = self.ready.views.load(pop, self.now).map_or(0, |load| load.claimable);
        } else {
            for (queue, group) in self.groups_of(pop)? {
                freshness = freshness.max(self.refresh(queue, group, &mut units));
                claimable += self.ready.claimable(group);
                if freshness != Freshness::Current
                    && let PopTarget::Partition { partition, .. } = &pop.target
                {
                    for partition in self.partitions_named(queue, partition, group) {
                        self.look_at(partition, group);
                    }
                    freshness = Freshness::Current;
                }
            }
        }
        if pop.presence.left() || (freshness == Freshness::Behind && claimable < self.partitions_wanted(pop))
        {
            return Err(Stop::Yield);
        }
        if self.wants_room() {
            self.settle(); // long polls that arrived earlier come first
        }
        let (reply, asked) = self.claim(pop, u32::MAX)?;
        if reply.claims.is_empty() && asked.is_empty() && freshness != Freshness::Current {
            return Err(Stop::Yield);
        }
        Ok((reply, asked))
    }

    /// Completes the view of a pop over many queues; returns whether the pop uses one.
    fn prepare_view(&mut self, pop: &Pop, units: &mut usize) -> Result<bool, Stop> {
        let Some(filter) = self.view_filter(pop) else { return Ok(false) };
        self.subscribe_to_wanted(pop)?;
        if self.build_view(&filter, pop, units)? { Ok(true) } else { Err(Stop::Yield) }
    }

    /// Follows what commands changed: ready lists, timers, waiters. Answers go to `answers`.
    pub fn settle(&mut self) {
        loop {
            self.follow_touched();
            if self.end_lapsed().is_err() || self.register_parked().is_err() {
                return;
            }
            self.serve();
            if self.state.touched.is_empty() {
                return;
            }
        }
    }

    /// Does what is due at `now`, then settles.
    pub fn tick(&mut self) {
        let mut postponed = std::mem::take(&mut self.ready.postponed);
        postponed.sort_unstable();
        postponed.dedup();
        self.ready.fresh.extend(postponed);
        self.advance_deferred();
        self.handle_deadlines(SLICE);
    }

    fn handle_deadlines(&mut self, timers: usize) {
        self.end_polls();
        self.end_fetches();
        self.fire_timers(timers);
        self.end_claims();
        self.settle();
    }

    /// Whether a lease, a delay or a claim ended since the last step.
    #[must_use]
    pub fn time_passed(&self) -> bool {
        self.ready.next_due().into_iter().chain(self.claims_due()).min().is_some_and(|due| due <= self.now)
    }

    /// When `tick` has something to do next, if nothing happens before.
    #[must_use]
    pub fn tick_due(&self) -> Option<LogTime> {
        if self.has_deferred() || !self.ready.postponed.is_empty() {
            Some(self.now)
        } else {
            self.next_deadline()
        }
    }

    fn next_deadline(&self) -> Option<LogTime> {
        let waiting = self.parked.next_due().into_iter().chain(self.waiting.next_due());
        self.ready.next_due().into_iter().chain(waiting).chain(self.claims_due()).min()
    }

    /// When `tick` or `sweep` has something to do next, if nothing happens before.
    #[must_use]
    pub fn next_due(&self) -> Option<LogTime> {
        self.tick_due().into_iter().chain(self.sweep_due()).min()
    }

    /// Whether waiters were left unserved for want of room in the open group; `settle` goes on with them.
    #[must_use]
    pub fn wants_room(&self) -> bool {
        !self.ready.fresh.is_empty() || !self.parked.unregistered.is_empty() || self.evidence.wants_room()
    }

    fn catch_up(&mut self) {
        if self.wants_room()
            || !self.state.touched.is_empty()
            || self.next_deadline().is_some_and(|due| due <= self.now)
        {
            self.handle_deadlines(ARRIVAL_TIMERS);
        }
    }

    /// Whether records of so many bytes fit. Space for messages is not asked for: pops work on a full disk.
    pub(super) fn room(&self, bytes: u64) -> Result<(), NoRoom> {
        if self.journal.fits(0, bytes) == Fit::Later { Err(NoRoom) } else { Ok(()) }
    }

    /// The groups that a pop claims for, registered where they are not yet.
    pub(super) fn groups_of(&mut self, pop: &Pop) -> Result<Groups, NoRoom> {
        let queues = match &pop.target {
            PopTarget::Queue(name) => match self.state.queue_named(name) {
                Some(queue) => smallvec![queue.id],
                None => {
                    // Both records at once, so that no queue is created for a pop that then waits.
                    self.room(2 * DELTA_BYTES + 3 * name.len() as u64 + pop.group.len() as u64)?;
                    smallvec![self.queue_on_use(name)]
                }
            },
            PopTarget::Partition { queue, .. } => match self.state.queue_named(queue) {
                Some(queue) => smallvec![queue.id],
                None => {
                    self.subscribe_to_wanted(pop)?;
                    SmallVec::<[QueueId; 1]>::new()
                }
            },
            PopTarget::Discovery { .. } if self.view_filter(pop).is_some() => {
                return Ok(self.view_groups(pop));
            }
            PopTarget::Discovery { namespace, task } => {
                self.subscribe_to_wanted(pop)?;
                let matching = &self.ready.matching;
                SmallVec::from_vec(matching.queues(namespace.as_deref(), task.as_deref()))
            }
        };
        let mut groups = Groups::new();
        for queue in queues {
            if let Some(group) = self.register(queue, pop)? {
                groups.push((queue, group));
            }
        }
        Ok(groups)
    }

    /// The pop's group in a queue; registered with the pop's start if it is new there. `None` where its name and the
    /// queue's are too long together, which only a discovery pop can meet: it goes without that queue.
    pub(super) fn register(&mut self, queue: QueueId, pop: &Pop) -> Result<Option<GroupId>, NoRoom> {
        let Some(known) = self.state.queues.get(&queue) else { return Ok(None) };
        if let Some(group) = known.groups.get(pop.group.as_str()) {
            return Ok(Some(*group));
        }
        if name_bytes(&known.name, "", &pop.group) > self.settings.name_bytes {
            return Ok(None);
        }
        self.room(DELTA_BYTES + pop.group.len() as u64)?;
        let start = self.start_in(queue, pop);
        let (group, created) = (self.state.next_group, self.stamp());
        self.stage(&Delta::Group(GroupDef {
            group,
            queue,
            name: &pop.group,
            start,
            conflating: pop.conflation,
            retired: false,
            created,
        }));
        self.look_at_group(queue, group);
        Ok(Some(group))
    }

    /// Registers the groups of parked polls in queues that appeared.
    fn register_parked(&mut self) -> Result<(), NoRoom> {
        while let Some(queue) = self.parked.unregistered.front().copied() {
            let pops = self.state.queues.get(&queue).map(|queue| self.parked.first_by_group(queue));
            for pop in pops.into_iter().flatten() {
                self.register(queue, &pop)?;
            }
            self.parked.unregistered.pop_front();
        }
        Ok(())
    }

    /// Gives what became claimable to those who wait for it.
    fn serve(&mut self) {
        if self.parked.is_empty() {
            self.ready.fresh.clear();
        }
        let mut index = 0;
        while self.parked.any_pinned()
            && let Some((partition, group)) = self.ready.fresh.get(index).copied()
        {
            match self.serve_one(partition, group, true) {
                Served::Again => {}
                Served::Nobody | Served::AwaitsRows => index += 1,
                Served::NoRoom => return,
            }
        }
        // Another attempt for one of these groups would request the same rows again.
        let mut awaiting_rows = BTreeSet::new();
        while let Some((partition, group)) = self.ready.fresh.front().copied() {
            let is_awaiting = awaiting_rows.contains(&group);
            match if is_awaiting { Served::Nobody } else { self.serve_one(partition, group, false) } {
                Served::AwaitsRows => _ = awaiting_rows.insert(group),
                Served::Again => {}
                Served::Nobody => {
                    self.ready.fresh.pop_front();
                }
                Served::NoRoom => return,
            }
        }
    }

    fn serve_one(&mut self, partition: PartitionId, group: GroupId, pinned: bool) -> Served {
        let pair = (partition, group);
        if !self.ready.is_listed(partition, group) {
            return Served::Nobody;
        }
        let (Some(partition), Some(known)) =
            (self.state.partitions.get(&partition), self.state.groups.get(&group))
        else {
            return Served::Nobody;
        };
        let Some(queue) = self.state.queues.get(&partition.queue) else { return Served::Nobody };
        let arrival = if pinned {
            self.parked.first_pinned(queue, partition, &known.name)
        } else {
            self.parked.first_other(queue, &known.name)
        };
        let Some(arrival) = arrival else { return Served::Nobody };
        // Several waiters share what is there, so that as many as possible are served.
        let most = match self.parked.others(queue, &known.name) {
            0 | 1 => u32::MAX,
            others => u32::try_from(self.ready.claimable(group).div_ceil(others)).unwrap_or(u32::MAX),
        };
        let Some(pop) = self.parked.open_pop(arrival, self.now) else { return Served::Again };
        if pop.presence.left() {
            self.answer_empty(arrival);
            return Served::Again;
        }
        // Once a long poll has used up a slice, the rest of its group waits for the next step as well.
        let claimed = match self.ready.postponed.last() {
            Some((_, postponed)) if *postponed == group => Err(Stop::Yield),
            _ => self.prepare_view(&pop, &mut { SLICE }).and_then(|_| self.claim(&pop, most)),
        };
        match claimed {
            Err(Stop::Yield) => {
                self.ready.postponed.push(pair);
                Served::Nobody
            }
            Err(Stop::NoRoom) => Served::NoRoom,
            Err(Stop::Refused(error)) => {
                if let Some(poll) = self.unpark(arrival) {
                    self.answers.push((poll.caller, Reply::Failed(error)));
                }
                Served::Again
            }
            Ok((reply, asked)) if reply.claims.is_empty() => {
                let served = if asked.is_empty() { Served::Nobody } else { Served::AwaitsRows };
                self.wanted.extend(asked);
                served
            }
            Ok((reply, asked)) => {
                self.wanted.extend(asked);
                if let Some(poll) = self.unpark(arrival) {
                    self.count_pop(&poll.pop, &reply);
                    self.answers.push((poll.caller, Reply::Pop(PopReply { waited: true, ..reply })));
                }
                Served::Again
            }
        }
    }
}
