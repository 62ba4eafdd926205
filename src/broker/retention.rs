//! Retention: raises the first kept offset of partitions whose messages are too old, and deletes partitions that have
//! been empty for long.
//!
//! Purpose: a sweep walks over all partitions about once in `retention_sweep_us`, a little in each step of storage.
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

mod on_demand;

use std::collections::{BTreeMap, VecDeque};

use hashbrown::{HashMap, HashSet};

use super::ack::live_lease;
use super::core::Core;
use super::journal::{DELTA_BYTES, Fit, Journal};
use super::slack::Slack;
use super::state::{Partition, Queue, State};
use crate::format::delta::Delta;
use crate::index::Lookup;
use crate::meters::Event;
use crate::types::{GroupId, LogTime, Offset, PartitionId, QueueId, QueueOptions};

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

/// New partitions that are noted in one step.
const NOTED_PER_STEP: u64 = 1024;

/// Partitions of which the age of the first message is remembered, because it took a lookup. 32 bytes each.
const FIRSTS_MAX: usize = 100_000;

/// An empty partition is deleted when nothing was pushed to it for so long.
const EMPTY_SECONDS: u64 = 30 * 86_400;

/// An empty partition that something refers to is looked at again after this.
const HELD_SECONDS: u64 = 86_400;

/// Queues that a sweep logs by name.
const LOGGED_QUEUES: usize = 10;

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

/// The open group has no room for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoRoom;

/// A sweep on its way over the list of partitions, which it compacts.
#[derive(Clone, Copy, Debug, Default)]
struct Walk {
    read: usize,
    write: usize,
}

/// Where the sweep is, and what it knows.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// Partitions that are swept, ascending. Deleted ones leave with the next sweep.
    partitions: Vec<PartitionId>,
    /// The first partition that may be missing in the list.
    unnoted: PartitionId,
    walk: Option<Walk>,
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
    /// The open group was full.
    stalled: bool,
    /// When an empty partition has to be looked at, as far as this sweep came.
    next_empty: Option<LogTime>,
    /// What this sweep took, by queue.
    taken: BTreeMap<QueueId, Expired>,
}

impl Slack for Retention {
    fn give_back(&mut self) -> bool {
        self.partitions.give_back()
            || self.again.give_back()
            || self.waiting.give_back()
            || self.firsts.give_back()
    }
}

impl Retention {
    /// Retention over a recovered state; its first sweep begins at `first`, if there is anything to be done at all.
    pub(super) fn new(state: &State, first: LogTime) -> Retention {
        let is_empty = |partition: &Partition| partition.start == partition.next;
        let swept = state.partitions.values().filter(|partition| is_swept(partition));
        let mut partitions: Vec<PartitionId> = swept.map(|partition| partition.id).collect();
        partitions.sort_unstable();
        let limited = state.queues.values().filter(|queue| is_limited(&queue.options));
        let limited: HashSet<QueueId> = limited.map(|queue| queue.id).collect();
        let is_due = !limited.is_empty() || state.partitions.values().any(is_empty);
        Retention {
            partitions,
            unnoted: state.next_partition,
            due: is_due.then_some(first),
            limited,
            ..Retention::default()
        }
    }

    fn note_new_partitions(&mut self, state: &State) {
        let end = state.next_partition.0.min(self.unnoted.0 + NOTED_PER_STEP);
        let new = (self.unnoted.0..end).map(PartitionId);
        self.partitions.extend(new.filter(|id| state.partitions.get(id).is_some_and(is_swept)));
        self.unnoted = PartitionId(end);
    }

    fn look_at_empty(&mut self, time: LogTime) {
        self.next_empty = Some(self.next_empty.map_or(time, |next| next.min(time)));
    }
}

/// Copies go with their dead letters, lanes with their operations.
fn is_swept(partition: &Partition) -> bool {
    partition.dead_letters_of().is_none() && partition.lane_of().is_none()
}

fn is_limited(options: &QueueOptions) -> bool {
    let gated = options.retention_seconds.max(options.completed_retention_seconds) > 0;
    options.max_wait_seconds > 0 || (options.retention_enabled && gated)
}

/// Whether the age of messages matters in a client's queue.
pub(super) fn depends_on_age(queue: &Queue) -> bool {
    let options = &queue.options;
    let is_delayed = options.delayed_processing_seconds > 0 || options.window_buffer_seconds > 0;
    !queue.name.is_empty() && (is_delayed || is_limited(options))
}

/// Since when messages are kept.
#[derive(Clone, Copy, Debug)]
struct Cutoffs {
    /// Older messages go.
    all: Option<LogTime>,
    /// The age at which they do, in seconds.
    max_age: Option<u32>,
    /// By the limit on how long they wait, which is the shorter one.
    waits: bool,
    /// Older messages go once every group has passed them. Nothing where `all` says as much.
    completed: Option<LogTime>,
}

impl Cutoffs {
    fn of(state: &State, queue: &Queue, now: LogTime) -> Cutoffs {
        let options = &queue.options;
        let gate = options.retention_enabled;
        // There is no archive that could say what it has, so what is held for one is held for the longest time.
        let is_held = !options.retention_sink_hold.is_empty();
        let held = if is_held { options.retention_sink_hold_max_seconds } else { 0 };
        let limit = |seconds: u32| (gate && seconds > 0).then_some(seconds.max(held));
        let age = limit(options.retention_seconds);
        let wait = (options.max_wait_seconds > 0).then_some(options.max_wait_seconds);
        let all = age.into_iter().chain(wait).min();
        let completed = limit(options.completed_retention_seconds);
        let completed = completed.filter(|seconds| all.is_none_or(|all| *seconds < all));
        // Evidence archives, like deduplication windows, do not age during downtime.
        let since = |seconds: u32| {
            if queue.name.is_empty() {
                now.minus_seconds(u64::from(seconds))
            } else {
                state.age.cutoff(now, seconds)
            }
        };
        Cutoffs {
            all: all.map(since),
            max_age: all,
            waits: age.is_none_or(|age| all < Some(age)),
            completed: completed.map(since),
        }
    }

    /// The later one.
    fn latest(&self) -> Option<LogTime> {
        self.all.max(self.completed)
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

impl<J: Journal> Core<J> {
    /// Goes on with the sweep of retention, if it is on its way or due. Call `settle` afterwards.
    pub fn sweep(&mut self) {
        self.save_downtime();
        if self.retention.due.is_some_and(|due| due <= self.now) && self.retention.walk.is_none() {
            self.retention.walk = Some(Walk::default());
            self.retention.next_empty = None;
            self.retention.due = Some(self.now.plus_us(self.settings.retention_sweep_us));
        }
        let mut units = UNITS_PER_STEP;
        let swept = self
            .sweep_step(&mut units)
            .and_then(|()| self.forget_settled(&mut units))
            .and_then(|()| self.expire_traces())
            .and_then(|()| self.archive_some());
        self.retention.stalled = swept.is_err();
    }

    /// When `sweep` has something to do next, if nothing happens before.
    pub(super) fn sweep_due(&self) -> Option<LogTime> {
        let retention = &self.retention;
        if retention.stalled {
            return None;
        }
        let swept = match retention.walk {
            _ if !retention.again.is_empty() => Some(self.now),
            Some(_) => (retention.waiting.len() < WAITING_MAX).then_some(self.now),
            None => retention.due,
        };
        let others = self.forget_due().into_iter().chain(self.traces_due()).chain(self.archive_due());
        swept.into_iter().chain(others).min()
    }

    /// Has the next sweep begin after so many microseconds.
    #[cfg(test)]
    pub(super) fn sweep_in(&mut self, us: u64) {
        self.retention.due = Some(self.now.plus_us(us));
    }

    /// Whether the sweep stopped for want of room in the open group.
    #[must_use]
    pub fn sweep_wants_room(&self) -> bool {
        self.retention.stalled
    }

    /// A queue was created, deleted or changed: it may have limits now, or none.
    pub(super) fn note_limits(&mut self, queue: QueueId) {
        self.state.age.is_used |= self.state.queues.get(&queue).is_some_and(depends_on_age);
        match self.state.queues.get(&queue) {
            Some(known) if is_limited(&known.options) => {
                self.retention.limited.insert(queue);
                let latest = self.now.plus_us(self.settings.retention_sweep_us);
                self.retention.due = Some(self.retention.due.map_or(latest, |due| due.min(latest)));
            }
            Some(_) => {
                self.retention.limited.remove(&queue);
            }
            None => {
                self.retention.limited.remove(&queue);
            }
        }
    }

    /// Rows of a partition arrived: if the sweep waits for them, it can decide now.
    pub(super) fn look_at_expiry(&mut self, partition: PartitionId) {
        if let Some(lookup) = self.retention.waiting.remove(&partition) {
            self.retention.again.push_back((partition, Some(lookup)));
        }
    }

    /// A lookup about a partition failed: the next sweep tries again.
    pub(super) fn expiry_unknown(&mut self, partition: PartitionId) {
        self.retention.waiting.remove(&partition);
    }

    fn sweep_step(&mut self, units: &mut usize) -> Result<(), NoRoom> {
        while *units > 0
            && let Some((partition, answered)) = self.retention.again.front().copied()
        {
            self.look_for_expired(partition, Offset(0), answered, units)?;
            self.retention.again.pop_front();
        }
        let Some(mut walk) = self.retention.walk else { return Ok(()) };
        self.retention.note_new_partitions(&self.state);
        while *units > 0 && self.retention.waiting.len() < WAITING_MAX {
            let Some(partition) = self.retention.partitions.get(walk.read).copied() else {
                if self.retention.unnoted >= self.state.next_partition {
                    self.end_sweep(walk);
                }
                return Ok(());
            };
            if self.state.partitions.contains_key(&partition) {
                self.look_for_expired(partition, Offset(0), None, units)?;
                if let Some(cell) = self.retention.partitions.get_mut(walk.write) {
                    *cell = partition;
                    walk.write += 1;
                }
            } else {
                *units -= 1;
            }
            walk.read += 1;
            self.retention.walk = Some(walk);
        }
        Ok(())
    }

    fn end_sweep(&mut self, walk: Walk) {
        self.retention.partitions.truncate(walk.write);
        self.retention.walk = None;
        if self.retention.limited.is_empty() {
            self.retention.firsts = HashMap::new();
            let next = self.retention.due; // no earlier than this
            self.retention.due =
                self.retention.next_empty.max(next).filter(|_| self.retention.next_empty.is_some());
        }
        let taken = std::mem::take(&mut self.retention.taken);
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
            let name = self.state.queues.get(&queue).map(|queue| &*queue.name);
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
        id: PartitionId,
        expired: Offset,
        answered: Option<Lookup>,
        units: &mut usize,
    ) -> Result<(), NoRoom> {
        *units = units.saturating_sub(1);
        let Some(partition) = self.state.partitions.get(&id) else { return Ok(()) };
        let Some(queue) = self.state.queues.get(&partition.queue) else { return Ok(()) };
        if partition.start >= partition.next {
            return self.look_at_empty(id, units);
        }
        let cutoffs = Cutoffs::of(&self.state, queue, self.now);
        let Some(latest) = cutoffs.latest() else { return Ok(()) };
        let first = self.retention.firsts.get(&id);
        if first.is_some_and(|(start, logged)| *start == partition.start && *logged >= latest) {
            return Ok(());
        }
        let mut found = find(&self.state, partition, queue, expired, self.now);
        let parks = self.keep_evidence(partition, queue, &mut found);
        *units = units.saturating_sub(found.units);
        if found.start > partition.start {
            self.record_expiry(id, found.start).map_err(|_| NoRoom)?;
            let Some(partition) = self.state.partitions.get(&id) else { return Ok(()) };
            let Some(queue) = self.state.queues.get(&partition.queue) else { return Ok(()) };
            let skipped_by = |consumer| {
                let cursor = self.state.position(partition, consumer).ok()?;
                Some(found.start.0.saturating_sub(cursor.next.0))
            };
            let expired = Expired {
                messages: found.start.0 - partition.start.0,
                skipped: self.state.consumers(queue).filter_map(skipped_by).sum(),
            };
            *units = units.saturating_sub(UNITS_PER_RECORD + queue.groups.len());
            let is_ours = queue.name.is_empty(); // nobody counts the broker's own messages
            if !is_ours {
                self.retention.taken.entry(queue.id).or_default().add(expired);
            }
            let by_age = found.by_age.0 - partition.start.0;
            let events = [
                (if cutoffs.waits { Event::ExpiredWait } else { Event::ExpiredRetention }, by_age),
                (Event::ExpiredCompleted, expired.messages - by_age),
                (Event::ExpiredUnread, expired.skipped),
                (Event::Expirations, 1),
            ];
            if !is_ours {
                self.meters.count(&self.state, queue.id, &events);
            }
            self.stage(&Delta::PartitionStart { partition: id, start: found.start });
        }
        for (group, offset) in parks {
            self.park_soon((id, group), offset);
        }
        match (found.ask, found.first) {
            // Asked and answered, and not there any more: it was pushed out of memory, so the next sweep asks again.
            (Some(lookup), _) if answered == Some(lookup) => {}
            (Some(lookup), _) => {
                if self.retention.waiting.insert(id, lookup).is_none() {
                    self.wanted.push(lookup);
                }
            }
            (None, Some(logged)) if answered.is_some() => {
                if self.retention.firsts.len() >= FIRSTS_MAX {
                    self.retention.firsts.clear();
                }
                self.retention.firsts.insert(id, (found.start, logged));
            }
            (None, _) => {}
        }
        if found.more {
            self.retention.again.push_back((id, None));
        }
        self.look_at_empty(id, units)
    }

    /// Messages that a contract still needs stay. Those that may not, by the word of their contract, go to the lane first: they are
    /// returned, and what is behind them goes with a later sweep.
    fn keep_evidence(
        &self,
        partition: &Partition,
        queue: &Queue,
        found: &mut Found,
    ) -> Vec<(GroupId, Offset)> {
        if found.start <= partition.start {
            return Vec::new();
        }
        let (limit, parks) = self.expiry_limit(partition, queue, found.start);
        if limit < found.start {
            (found.start, found.by_age) = (limit, found.by_age.min(limit));
            (found.first, found.more) = (None, false);
        }
        parks
    }

    /// Deletes a partition without messages to which nothing was pushed for long. Not one that somebody holds a lease
    /// of, that dead letters came from, or whose ids are still to be known.
    fn look_at_empty(&mut self, id: PartitionId, units: &mut usize) -> Result<(), NoRoom> {
        let Some(partition) = self.state.partitions.get(&id) else { return Ok(()) };
        let Some(queue) = self.state.queues.get(&partition.queue) else { return Ok(()) };
        if partition.start < partition.next || partition.next == Offset(0) {
            return Ok(());
        }
        let until = partition.last_logged.plus_seconds(EMPTY_SECONDS.max(queue.options.id_horizon_seconds()));
        if until >= self.now {
            self.retention.look_at_empty(until.plus_us(1));
            return Ok(());
        }
        *units = units.saturating_sub(UNITS_PER_RECORD + queue.groups.len());
        let is_leased = |group: &GroupId| {
            let cursor = self.state.cursors.get(&(id, *group));
            cursor.is_some_and(|cursor| live_lease(&cursor, self.now).is_some())
        };
        if self.state.letters_from.contains_key(&id) || queue.groups.values().any(is_leased) {
            self.retention.look_at_empty(self.now.plus_seconds(HELD_SECONDS));
            return Ok(());
        }
        if self.journal.fits(0, DELTA_BYTES) == Fit::Later {
            return Err(NoRoom);
        }
        let queue = queue.id;
        self.stage(&Delta::PartitionDeleted(id));
        self.meters.count(&self.state, queue, &[(Event::PartitionsDeleted, 1)]);
        self.meters.follow_queue(&self.state, queue);
        Ok(())
    }
}
