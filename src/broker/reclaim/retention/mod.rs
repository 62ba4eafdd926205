//! Retention: raises the first kept offset of partitions whose messages are too old, and removes empty
//! partitions (`idle`).
//!
//! Purpose: a sweep walks over all partitions about once in `retention_sweep_us`, a little in each step of storage.
//! Under memory pressure, sweeps follow each other within seconds.
//! What it decides is one record per partition; the space is freed by whoever removes segments.
//!
//! Invariants:
//! - Whole runs go, in the order of offsets, by their age (`age`); at an age limit exactly a message is still there.
//! - A limit holds for what is there when the sweep comes by, and for what a pop or fetch is about to read (`on_demand`).
//! - Nothing is decided by rows that are not in memory: they are asked for, and the partition is looked at again
//!   when they come.
//! - One step looks at a bounded number of partitions, runs and lookups. One partition's groups are one step.
//! - Where no queue has a limit and nothing is empty, there is no sweep.
//!
//! Must not: free space, touch dead letters or their copies.
//!
//! The sweep over stored partitions loads only the zones whose ages say that something may be due.

pub(crate) mod forecast;
mod idle;
pub(crate) mod on_demand;
mod settled;
mod sizes;

use std::collections::{BTreeMap, VecDeque};

use comb_storage::format::attribute::Owner;
use comb_storage::format::delta::Delta;
use comb_storage::format::table::Ages;
use comb_storage::index::Lookup;
use comb_storage::meters::Event;
use comb_storage::problems::Code;
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId};
use hashbrown::{HashMap, HashSet};
use smallvec::SmallVec;

use self::idle::empty_deadlines;
use self::settled::Settled;
use self::sizes::Sizes;
use crate::evidence::EvidenceKeeper;
use crate::evidence::expiry::record_expiry;
use crate::protocol::step::NoRoom;
use crate::staging::feature::Feature;
use crate::staging::{Staging, View};
use crate::state::age::{Cutoffs, depends_on_age, is_limited, is_swept};
use crate::state::journal::Fit;
use crate::state::slack::Slack;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Partition, Queue, State};

/// What one step does, in units: a partition is one, each of its groups another, and so are some runs. About 100 µs.
const UNITS_PER_STEP: usize = 512;

/// Units charged for staging a record and following it.
const UNITS_PER_RECORD: usize = 3;

/// Runs that are walked over in one unit.
const RUNS_PER_UNIT: usize = 8;

/// Runs of one partition that are walked over in one look; the rest follows.
const RUNS_PER_LOOK: usize = 2048;

/// Partitions whose rows are being looked up at once.
const WAITING_MAX: usize = 256;

/// Partitions of which the age of the first message is remembered, because it took a lookup. 32 bytes each.
const FIRSTS_MAX: usize = 100_000;

/// Under memory pressure, the pause after a sweep that freed something. It doubles after each that did not.
const HURRY_PAUSE_US: u64 = 1_000_000;

/// Maximum of that pause.
const HURRY_PAUSE_MAX_US: u64 = 4_000_000;

/// Queues that a sweep logs by name.
const LOGGED_QUEUES: usize = 10;

/// The pause before the next sweep for each partition that was loaded without effect, in microseconds.
const PAUSE_PER_PARTITION_US: u64 = 20;

/// The minimum pause between sweeps while a full backlog waits for them, in microseconds.
const URGENT_PAUSE_US: u64 = 100_000;

/// What retention took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Expired {
    messages: u64,
    /// Messages that a group had not passed, counted for each such group.
    skipped: u64,
}

impl Expired {
    fn add(&mut self, other: Expired) {
        self.messages += other.messages;
        self.skipped += other.skipped;
    }
}

/// The schedule of sweeps under memory pressure.
#[derive(Clone, Copy, Debug, Default)]
struct Hurry {
    /// The earliest start of the next sweep.
    next: LogTime,
    pause_us: u64,
    /// The current sweep has removed messages or partitions.
    has_freed: bool,
    /// Expired messages are not logged before this time.
    next_log: LogTime,
}

/// Where the sweep is, and what it knows.
#[derive(Debug, Default)]
pub struct Retention {
    /// The last changed partition that the current sweep has visited.
    walk: Option<PartitionId>,
    stored: StoredSweep,
    /// When the current or last sweep began, and the last complete one.
    begun: LogTime,
    swept: LogTime,
    /// When the next sweep begins.
    due: Option<LogTime>,
    /// Queues with a limit.
    limited: HashSet<QueueId>,
    /// Partitions to be looked at again, with the lookup that was answered.
    again: VecDeque<(PartitionId, Option<Lookup>)>,
    /// Partitions whose rows are being looked up.
    waiting: HashMap<PartitionId, Lookup>,
    /// First kept offset and the log time of its run, where that had to be looked up.
    firsts: HashMap<PartitionId, (Offset, LogTime)>,
    /// When an empty partition has to be looked at, as far as this sweep came.
    next_empty: Option<LogTime>,
    /// What this sweep took, by queue.
    taken: BTreeMap<QueueId, Expired>,
    /// Empty partitions that this step removes.
    idle: Vec<PartitionId>,
    hurry: Hurry,
    settled: Settled,
    sizes: Sizes,
}

impl Retention {
    /// The memory of the tables that have an entry per partition.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.firsts.allocation_size() as u64
    }

    /// Whether a partition must stay in memory until its index rows have arrived.
    pub(crate) fn is_examining(&self, id: PartitionId) -> bool {
        self.waiting.contains_key(&id)
    }

    fn schedule_empty_check(&mut self, time: LogTime) {
        self.next_empty = Some(self.next_empty.map_or(time, |next| next.min(time)));
    }

    fn can_look_up(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }
}

impl Feature for Retention {
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn open(cx: View<'_>) -> Retention {
        let first = cx.now.plus_us(cx.settings.retention_sweep_us);
        let is_empty = |partition: &Partition| partition.start == partition.next;
        let limited = cx.state.queues().values().filter(|queue| is_limited(&queue.options));
        let limited: HashSet<QueueId> = limited.map(|queue| queue.id).collect();
        let due = (!limited.is_empty() || cx.state.residents().any(is_empty)).then_some(first);
        let (settled, stored) = (Settled::new(cx.now), StoredSweep::new(cx.now));
        let sized = cx.state.queues().values().filter(|queue| queue.options.completed_retention_bytes > 0);
        let sizes = Sizes::of(sized.map(|queue| queue.id).collect());
        Retention { due, limited, settled, stored, sizes, ..Retention::default() }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        let swept = match self.walk {
            _ if !self.again.is_empty() => Some(cx.now),
            Some(_) => self.can_look_up().then_some(cx.now),
            None => self.next_sweep(cx),
        };
        swept
            .into_iter()
            .chain(self.forget_due(cx))
            .chain(self.stored_due(cx))
            .chain(self.sizes.due(cx))
            .min()
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<(), NoRoom> {
        save_downtime(cx);
        self.sizes.step(cx);
        if self.walk.is_none() && self.next_sweep(cx.view()).is_some_and(|due| due <= cx.now) {
            (self.walk, self.begun) = (Some(PartitionId(0)), cx.now);
            self.next_empty = None;
            self.due = Some(cx.now.plus_us(cx.settings.retention_sweep_us));
        }
        let mut units = UNITS_PER_STEP;
        let swept = self.sweep_step(cx, keeper, &mut units);
        let swept = swept.and_then(|is_over| self.sweep_stored(cx, keeper, UNITS_PER_STEP).map(|()| is_over));
        if !self.idle.is_empty() {
            self.remove_idle(cx)?;
        }
        if swept? && self.again.is_empty() {
            self.end_sweep(cx.view());
        }
        self.forget_settled(cx, &mut units)
    }

    fn give_back(&mut self) -> bool {
        self.again.give_back() || self.waiting.give_back() || self.firsts.give_back()
    }
}

/// Why a walk over the oldest messages ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// At a run that is kept, of this log time.
    Kept(LogTime),
    /// At the bound, or behind the last message.
    Bound,
    /// This has to be looked up first.
    Ask(Lookup),
    /// It was long enough.
    More,
}

/// The end of the runs from `from` on that are older than `cutoff` and end at or before `bound`.
fn walk(
    state: &State,
    partition: &Partition,
    from: Offset,
    cutoff: LogTime,
    bound: Offset,
    runs: &mut usize,
) -> (Offset, Stop) {
    let mut start = from;
    for span in partition.spans.iter().filter(|span| span.end() > from) {
        if start >= bound {
            return (start, Stop::Bound);
        }
        if span.last_logged < cutoff && span.end() <= bound {
            start = span.end(); // as a whole, whatever its rows are
            continue;
        }
        if span.last_logged >= cutoff && span.end().0 - span.base.max(start).0 == 1 {
            return (start, Stop::Kept(span.last_logged));
        }
        for run in state.runs(partition, start) {
            let run = match run {
                Ok(run) => run,
                Err(lookup) => return (start, Stop::Ask(lookup)),
            };
            if run.logged >= cutoff {
                return (start, Stop::Kept(run.logged));
            }
            if run.end() > bound {
                return (start, Stop::Bound);
            }
            if *runs == 0 {
                return (start, Stop::More);
            }
            *runs -= 1;
            start = run.end();
            if start >= span.end() {
                break;
            }
        }
    }
    (start, Stop::Bound)
}

/// What a look at a partition found.
#[derive(Clone, Copy, Debug)]
struct Found {
    /// The first offset that is kept.
    start: Offset,
    /// The first that is kept whatever groups have read.
    by_age: Offset,
    /// The log time of its run, where the look came to it.
    first: Option<LogTime>,
    /// What has to be looked up before more can be said.
    ask: Option<Lookup>,
    /// There is more to walk over.
    more: bool,
    /// What it cost.
    units: usize,
}

/// Which messages of a partition go. If a read found those below `expired` too old, exactly those.
fn find(state: &State, partition: &Partition, queue: &Queue, expired: Offset, now: LogTime) -> Found {
    let cutoffs = Cutoffs::of(state, queue, now);
    let start = partition.start.max(expired);
    let mut found = Found { start, by_age: start, first: None, ask: None, more: false, units: 0 };
    if start > partition.start {
        return found;
    }
    let mut runs = RUNS_PER_LOOK;
    let mut go_on = |found: &mut Found, cutoff: LogTime, bound: Offset| {
        let (start, stop) = walk(state, partition, found.start, cutoff, bound, &mut runs);
        found.start = start;
        match stop {
            Stop::Kept(logged) => found.first = Some(logged),
            Stop::Bound => {}
            Stop::Ask(lookup) => found.ask = Some(lookup),
            Stop::More => found.more = true,
        }
        found.units += (RUNS_PER_LOOK - runs) / RUNS_PER_UNIT;
        found.ask.is_none() && !found.more
    };
    if let Some(cutoff) = cutoffs.all {
        let through = go_on(&mut found, cutoff, partition.next);
        found.by_age = found.start;
        if !through {
            return found;
        }
    }
    if let Some(cutoff) = cutoffs.completed
        && found.start < partition.next
        && found.first.is_none_or(|first| first < cutoff)
    {
        found.units += queue.groups.len();
        match state.first_needed(queue, partition) {
            Ok(bound) if bound <= partition.start => {}
            Ok(bound) => {
                found.first = None;
                go_on(&mut found, cutoff, bound);
            }
            Err(lookup) => found.ask = Some(lookup),
        }
    }
    found
}

impl Retention {
    /// Whether the messages that had expired at a time are removed. If not, this hastens the sweeps.
    pub(super) fn sweep_since(&mut self, cx: View<'_>, time: LogTime) -> bool {
        if self.limited.is_empty() {
            return true;
        }
        if self.begun < time {
            self.due = Some(cx.now);
        }
        let has_stored = !cx.state.store.is_used() || self.stored.sweep_since(time);
        has_stored && self.swept >= time && self.waiting.is_empty() && self.again.is_empty()
    }

    fn next_sweep(&self, cx: View<'_>) -> Option<LogTime> {
        self.due.map(|due| if cx.memory_pressure() { due.min(self.hurry.next) } else { due })
    }

    /// Has the next sweep begin after so many microseconds.
    #[cfg(test)]
    pub(crate) fn sweep_in(&mut self, cx: &Staging<'_>, us: u64) {
        self.due = Some(cx.now.plus_us(us));
    }

    /// A queue was created, deleted or changed: it may have limits now, or none.
    pub(crate) fn note_limits(&mut self, cx: &mut Staging<'_>, queue: QueueId) {
        self.sizes.note_limit(cx.state, queue);
        cx.state.age.is_used |= cx.state.queues().get(&queue).is_some_and(depends_on_age);
        let known = cx.state.queues().get(&queue);
        let has_limit = known.is_some_and(|known| is_limited(&known.options));
        if has_limit {
            self.limited.insert(queue);
        } else {
            self.limited.remove(&queue);
        }
        // If a sweep is scheduled there may be empty partitions, and `partitionIdleSeconds` may have changed.
        if has_limit || (known.is_some() && self.due.is_some()) {
            let latest = cx.now.plus_us(cx.settings.retention_sweep_us);
            self.due = Some(self.due.map_or(latest, |due| due.min(latest)));
            self.schedule_empty_check(latest);
        }
    }

    /// Rows of a partition arrived: if the sweep waits for them, it can decide now.
    pub(crate) fn look_at_expiry(&mut self, partition: PartitionId) {
        if let Some(lookup) = self.waiting.remove(&partition) {
            self.again.push_back((partition, Some(lookup)));
        }
    }

    /// A lookup about a partition failed: the next sweep tries again.
    pub(crate) fn expiry_unknown(&mut self, partition: PartitionId) {
        self.waiting.remove(&partition);
    }

    /// Returns whether the walk has reached its end.
    fn sweep_step(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        units: &mut usize,
    ) -> Result<bool, NoRoom> {
        while *units > 0
            && let Some((partition, answered)) = self.again.front().copied()
        {
            self.look_for_expired(cx, keeper, partition, Offset(0), answered, units)?;
            self.check_idle(cx, partition, units);
            self.again.pop_front();
        }
        while *units > 0
            && self.can_look_up()
            && let Some(after) = self.walk
        {
            let next: SmallVec<[PartitionId; 32]> = cx.state.store.changed.after(after).take(32).collect();
            if next.is_empty() {
                return Ok(true);
            }
            for partition in next {
                if *units == 0 || !self.can_look_up() {
                    break;
                }
                self.visit(cx, keeper, partition, units)?;
                self.walk = Some(partition);
            }
        }
        Ok(false)
    }

    /// Does everything that a sweep does to one partition.
    fn visit(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: PartitionId,
        units: &mut usize,
    ) -> Result<(), NoRoom> {
        if !cx.state.resident(id).is_some_and(is_swept) {
            *units = units.saturating_sub(1);
            return Ok(());
        }
        self.look_for_expired(cx, keeper, id, Offset(0), None, units)?;
        idle::forget_predecessors(cx, id)?;
        self.check_idle(cx, id, units);
        Ok(())
    }

    fn end_sweep(&mut self, cx: View<'_>) {
        if self.walk.take().is_none() {
            return;
        }
        self.swept = self.begun;
        let is_fruitless = !std::mem::take(&mut self.hurry.has_freed) && cx.memory_pressure();
        let doubled = if is_fruitless { 2 * self.hurry.pause_us } else { 0 };
        self.hurry.pause_us = doubled.clamp(HURRY_PAUSE_US, HURRY_PAUSE_MAX_US);
        self.hurry.next = cx.now.plus_us(self.hurry.pause_us);
        if self.limited.is_empty() {
            self.firsts = HashMap::new();
            let next = self.due; // no earlier than this
            self.due = self.next_empty.max(next).filter(|_| self.next_empty.is_some());
        }
        if !cx.memory_pressure() || self.hurry.next_log <= cx.now {
            self.hurry.next_log = cx.now.plus_us(cx.settings.retention_sweep_us);
            self.log_expired(cx.state);
        }
    }

    fn log_expired(&mut self, state: &State) {
        let taken = std::mem::take(&mut self.taken);
        if taken.len() > LOGGED_QUEUES {
            let mut sum = Expired::default();
            taken.values().for_each(|expired| sum.add(*expired));
            tracing::info!(
                queues = taken.len(),
                messages = sum.messages,
                skipped = sum.skipped,
                "messages expired"
            );
            return;
        }
        for (queue, expired) in taken {
            let name = state.queues().get(&queue).map(|queue| &*queue.name);
            tracing::info!(
                queue = name.unwrap_or("(deleted)"),
                messages = expired.messages,
                skipped = expired.skipped,
                "messages expired"
            );
        }
    }

    /// Looks at one partition, and takes what is too old. `answered`: what was looked up for this.
    /// Messages below `expired` are known to be too old.
    fn look_for_expired(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: PartitionId,
        expired: Offset,
        answered: Option<Lookup>,
        units: &mut usize,
    ) -> Result<(), NoRoom> {
        *units = units.saturating_sub(1);
        let Some(partition) = cx.state.resident(id) else { return Ok(()) };
        let Some(queue) = cx.state.queues().get(&partition.queue) else { return Ok(()) };
        if partition.start >= partition.next {
            return Ok(());
        }
        let cutoffs = Cutoffs::of(cx.state, queue, cx.now);
        let Some(latest) = cutoffs.latest() else { return Ok(()) };
        let first = self.firsts.get(&id);
        if first.is_some_and(|(start, logged)| *start == partition.start && *logged >= latest) {
            return Ok(());
        }
        let mut found = find(cx.state, partition, queue, expired, cx.now);
        let parks = keep_evidence(cx, keeper, partition, queue, &mut found);
        *units = units.saturating_sub(found.units);
        // The sweep waits for the positions that `report_unread` needs. A read that expires messages does not.
        if expired <= partition.start
            && found.start > partition.start
            && let Some(lookup) = unknown_position(cx.state, queue, partition, found.start)
            && answered != Some(lookup)
        {
            found = Found { start: partition.start, ask: Some(lookup), more: false, ..found };
        }
        if found.start > partition.start {
            record_expiry(cx, id, found.start).map_err(|_| NoRoom)?;
            let Some(partition) = cx.state.loaded(id) else { return Ok(()) };
            let Some(queue) = cx.state.queues().get(&partition.queue) else { return Ok(()) };
            let expired = Expired {
                messages: found.start.0 - partition.start.0,
                skipped: report_unread(cx, queue, partition, found.start),
            };
            *units = units.saturating_sub(UNITS_PER_RECORD + queue.groups.len());
            let is_ours = queue.name.is_empty(); // nobody counts the broker's own messages
            if !is_ours {
                self.taken.entry(queue.id).or_default().add(expired);
            }
            let by_age = found.by_age.0 - partition.start.0;
            let events = [
                (if cutoffs.waits { Event::ExpiredWait } else { Event::ExpiredRetention }, by_age),
                (Event::ExpiredCompleted, expired.messages - by_age),
                (Event::ExpiredUnread, expired.skipped),
                (Event::Expirations, 1),
            ];
            if !is_ours {
                cx.meters.count(cx.state, queue.id, &events);
            }
            cx.stage(&Delta::PartitionStart { partition: id, start: found.start });
            self.hurry.has_freed = true;
        }
        for (group, offset) in parks {
            keeper.park_soon(cx, (id, group), offset);
        }
        match (found.ask, found.first) {
            // Asked and answered, and not there any more: it was pushed out of memory, so the next sweep asks again.
            (Some(lookup), _) if answered == Some(lookup) => {}
            (Some(lookup), _) => {
                if self.waiting.insert(id, lookup).is_none() {
                    cx.wanted.push(lookup);
                }
            }
            (None, Some(logged)) if answered.is_some() => {
                if self.firsts.len() >= FIRSTS_MAX {
                    self.firsts.clear();
                }
                self.firsts.insert(id, (found.start, logged));
            }
            (None, _) => {}
        }
        if found.more {
            self.again.push_back((id, None));
        }
        Ok(())
    }

    /// Starts the next sweep soon, because expired messages of stored partitions may be filling a backlog.
    pub(crate) fn hurry_stored(&mut self) {
        self.stored.is_urgent = true;
    }

    fn stored_due(&self, cx: View<'_>) -> Option<LogTime> {
        let sweep = &self.stored;
        let pause_us =
            cx.settings.retention_sweep_us.min(if sweep.is_urgent { URGENT_PAUSE_US } else { u64::MAX });
        match sweep.zone {
            None if !cx.state.store.is_used() => None,
            None => Some(sweep.advanced.plus_us(pause_us.max(sweep.unchanged * PAUSE_PER_PARTITION_US))),
            Some(_) if sweep.is_waiting && cx.state.store.is_loading() => None,
            Some(_) => self.can_look_up().then_some(cx.now),
        }
    }

    fn sweep_stored(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        mut units: usize,
    ) -> Result<(), NoRoom> {
        if self.stored_due(cx.view()).is_none_or(|due| due > cx.now) {
            return Ok(());
        }
        if self.stored.zone.is_none() {
            self.stored = StoredSweep {
                zone: Some(Default::default()),
                begun: cx.now,
                swept: self.stored.begun,
                ..StoredSweep::new(cx.now)
            };
        }
        self.stored.advanced = cx.now;
        while units > 0
            && self.can_look_up()
            && let Some(zone) = self.stored.zone
        {
            let next = self.stored.members.try_load(cx.state).map_err(|wait| cx.state.store.prefetch(wait));
            self.stored.is_waiting = next.is_err();
            let Ok(next) = next else { break };
            if let Some(id) = next {
                self.visit(cx, keeper, id, &mut units)?;
                let is_unchanged = cx.state.note_swept(zone.0, id) && self.idle.last() != Some(&id);
                self.stored.unchanged += u64::from(is_unchanged);
                self.stored.members.advance();
                continue;
            }
            units -= 1;
            cx.state.end_zone_sweep(zone.0);
            let next = cx.state.zone_after(zone);
            self.stored.zone = next.map(|(zone, _)| zone);
            if let Some((zone, _)) = next.filter(|(zone, ages)| is_zone_due(cx.view(), zone.0, *ages)) {
                self.stored.members = PartitionWalk::ascending(cx.state.begin_zone_sweep(zone));
            }
        }
        Ok(())
    }
}

/// The lookup for a group without a cursor that may begin before `start`, unless its index file is unreadable.
fn unknown_position(state: &State, queue: &Queue, partition: &Partition, start: Offset) -> Option<Lookup> {
    let mut lookups = state.consumers(queue).filter_map(|consumer| state.position(partition, consumer).err());
    lookups.find(|lookup| {
        matches!(*lookup, Lookup::Created { base, .. } | Lookup::Runs { from: base, .. } if base < start)
            && lookup.segment().is_none_or(|segment| !state.index().is_unreadable(segment))
    })
}

/// Lists a problem for each group that has not consumed the messages before `start`. Returns their sum over the groups.
fn report_unread(cx: &Staging<'_>, queue: &Queue, partition: &Partition, start: Offset) -> u64 {
    let report = |group: Option<&str>, count: u64| {
        let (name, mut problem) = (&queue.name, Code::ExpiredUnread.generic().queue(&queue.name));
        problem.affected.group = group.map(str::to_owned);
        let reader = group.map_or("any group".to_owned(), |group| format!("group {group:?}"));
        cx.meters.all.problems.note_loss(problem, count, |total| {
            format!("{total} of the messages in queue {name:?} expired before {reader} consumed them")
        });
    };
    let (mut sum, mut has_readers) = (0, queue.name.is_empty() || cx.state.is_fetched(queue));
    for consumer in cx.state.consumers(queue) {
        has_readers = true;
        let next = match cx.state.position(partition, consumer) {
            Ok(cursor) => cursor.next,
            // The group begins no later than the end of this span, and it has not read the last message.
            Err(Lookup::Created { end, .. }) => end.min(Offset(partition.next.0 - 1)).max(partition.start),
            Err(Lookup::Runs { from, .. }) => from,
            Err(_) => start,
        };
        let unread = start.0.saturating_sub(next.0);
        if unread > 0
            && let Some((group, _)) = cx.state.describe(consumer)
        {
            report(Some(&group), unread);
        }
        sum += unread;
    }
    if !has_readers {
        report(None, start.0 - partition.start.0);
    }
    sum
}

/// Messages that a contract still needs stay. Those that may not, by the word of their contract, go to the lane first: they are
/// returned, and what is behind them goes with a later sweep.
fn keep_evidence(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    partition: &Partition,
    queue: &Queue,
    found: &mut Found,
) -> Vec<(GroupId, Offset)> {
    if found.start <= partition.start {
        return Vec::new();
    }
    let (limit, parks) = keeper.expiry_limit(cx, partition, queue, found.start);
    if limit < found.start {
        (found.start, found.by_age) = (limit, found.by_age.min(limit));
        (found.first, found.more) = (None, false);
    }
    parks
}

/// Writes this start's clock readings once they matter. Without capacity, a later step tries again.
fn save_downtime(cx: &mut Staging<'_>) {
    if cx.state.age.unsaved_bytes().is_some_and(|bytes| cx.journal.fits(0, bytes) == Fit::Now) {
        let downtime = cx.state.age.save();
        cx.set_attribute(Owner::Log, downtime);
    }
}

/// It runs beside the sweep over changed partitions, which it must not delay.
#[derive(Debug, Default)]
struct StoredSweep {
    /// The zone that was reached.
    zone: Option<(QueueId, PartitionId)>,
    members: PartitionWalk,
    is_waiting: bool,
    /// The next sweep does not wait for its usual interval.
    is_urgent: bool,
    /// When the sweep last advanced. The pause counts from its end, so that a slow one cannot run all the time.
    advanced: LogTime,
    unchanged: u64,
    /// When the current or last sweep began, and the one before it.
    begun: LogTime,
    swept: LogTime,
}

impl StoredSweep {
    fn new(now: LogTime) -> StoredSweep {
        StoredSweep { advanced: now, ..StoredSweep::default() }
    }

    /// Whether a sweep has begun since a time, and has ended. If none has begun, the next one is urgent.
    fn sweep_since(&mut self, time: LogTime) -> bool {
        self.is_urgent |= self.begun < time;
        time <= if self.zone.is_none() { self.begun } else { self.swept }
    }
}

fn is_zone_due(cx: View<'_>, queue: QueueId, ages: Ages) -> bool {
    cx.state.queues().get(&queue).is_some_and(|queue| {
        let cutoffs = Cutoffs::of(cx.state, queue, cx.now);
        let is_before = |age: Option<LogTime>, cutoff| age.is_some() && age < cutoff;
        is_before(ages.message, cutoffs.all)
            || is_before(ages.consumed, cutoffs.completed)
            || ages.empty.is_some_and(|pushed| empty_deadlines(cx.state, queue, pushed).0 < cx.now)
    })
}
