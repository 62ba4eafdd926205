//! The firing order: timers by due time within a queue, and queues in turns.
//!
//! If a queue takes no messages, all its timers wait. If only one timer cannot fire, because it needs a new partition or
//! a missing key, the queue passes over it and over the later timers of its partition, and fires the others. After a
//! delay it starts again with its first timer, so the timers of a partition keep their order.

use std::collections::btree_map::Range;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use comb_storage::format::timer::{Timer, is_schedule};
use comb_storage::meters::LateQueue;
use hashbrown::{HashMap, HashSet};
use xxhash_rust::xxh3::xxh3_64;

use super::query::Failure;
use super::recurring::Recurring;
use super::recurring::warnings::ambiguities;
use super::timer_of;
use crate::rules::auto_partitions::destination;
use crate::staging::backlog::Size;
use crate::state::rows::{ByKey, Row, Sorted};

/// Estimated memory of the agenda and of `TimerIds` per timer, in addition per schedule, and per queue.
pub(super) const TIMER_BYTES: u64 = 120;
const SCHEDULE_BYTES: u64 = 48;
pub(super) const QUEUE_BYTES: u64 = 1024;

/// The same for a timer or a schedule with this row.
pub(super) fn memory_bytes(row: &Row) -> u64 {
    TIMER_BYTES + if is_schedule(row.key()) { SCHEDULE_BYTES } else { 0 }
}

fn is_serial(timer: &Timer<'_>) -> bool {
    timer.recurrence.is_some_and(|it| it.rule.skips_unfinished && !it.is_paused)
}

/// Maximum timers of one queue that fire together.
const BATCH_MAX: usize = 256;

/// The delay after a failed attempt doubles from the first value to the second.
const RETRY_MIN_US: u64 = 10_000;
const RETRY_MAX_US: u64 = 1_000_000;

/// A queue is logged once when this many consecutive attempts have failed, which takes about four seconds.
const LOGGED_ATTEMPT: u32 = 11;

/// Each timer that is passed over adds this to the retry delay, so that retries take a small share of the time.
const PASSED_US: u64 = 100;

/// The place of a timer in its queue: its due time and its row version, which is unique.
type Position = (u64, u64);

/// The due timers that a queue has passed over since it last started with its first timer.
#[derive(Default)]
struct Passed {
    /// The position of the last one.
    last: Position,
    /// The hashes of their partitions' names.
    partitions: HashSet<u64>,
    retry_us: u64,
}

/// Counts a failed attempt, and returns the delay before the next one.
fn count_failure(failure: &mut Option<Failure>, queue: &str, error: Arc<str>) -> u64 {
    let earlier = failure.as_ref().map_or(0, |failure| failure.attempts);
    let attempts = earlier.saturating_add(1);
    if attempts == LOGGED_ATTEMPT {
        tracing::warn!(queue, %error, "timers are due and cannot fire; they are retried every second");
    }
    *failure = Some(Failure { attempts, error });
    RETRY_MIN_US.saturating_mul(2_u64.saturating_pow(earlier)).min(RETRY_MAX_US)
}

/// The timers of one queue.
#[derive(Default)]
pub(super) struct QueueTimers {
    name: Arc<str>,
    rows: BTreeMap<Position, Row>,
    /// The schedules that are listed under a later time than their due time, by row version.
    postponed: HashMap<u64, u64>,
    passed: Option<Passed>,
    /// The queue's last turn, or the end of its retry delay.
    not_before_us: u64,
    /// Adapts to what the queue and a commit accept.
    batch: usize,
    /// Why the whole queue waits, and why it has passed over its first timer.
    failure: Option<Failure>,
    passed_failure: Option<Failure>,
    /// How many of the rows are schedules.
    schedules: usize,
}

impl QueueTimers {
    /// The number of its timers, without schedules.
    pub(super) fn len(&self) -> usize {
        self.rows.len() - self.schedules
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref().or(self.passed_failure.as_ref())
    }

    pub(super) fn is_postponed(&self, row: &Row) -> bool {
        self.postponed.contains_key(&row.version())
    }

    /// The rows that it has not passed over.
    fn ahead(&self) -> Range<'_, Position, Row> {
        let start = self.passed.as_ref().map_or(Bound::Unbounded, |passed| Bound::Excluded(passed.last));
        self.rows.range((start, Bound::Unbounded))
    }

    fn next_position(&self) -> Option<Position> {
        self.ahead().next().map(|(position, _)| *position)
    }

    fn due(&self, now_us: u64) -> impl Iterator<Item = &Row> {
        self.ahead().take_while(move |((due_us, _), _)| *due_us <= now_us).map(|(_, row)| row)
    }

    /// The due timers of its next turn, in order. They end before a schedule, and before a partition that was passed over.
    pub(super) fn next_batch(&self, now_us: u64, auto_partitions: u32) -> impl Iterator<Item = &Row> {
        let must_wait = move |row: &Row| {
            let Some(passed) = &self.passed else { return false };
            let name = timer_of(row).map(|timer| destination(timer.partition, timer.entry, auto_partitions));
            name.is_some_and(|name| passed.partitions.contains(&xxh3_64(name.as_bytes())))
        };
        self.due(now_us).take(self.batch).take_while(move |row| !is_schedule(row.key()) && !must_wait(row))
    }

    /// The schedule whose turn is next, unless a timer is earlier.
    pub(super) fn next_schedule(&self) -> Option<&Row> {
        self.ahead().next().map(|(_, row)| row).filter(|row| is_schedule(row.key()))
    }

    /// Whether it is time to try the timers that it has passed over. It first gets through all other due timers.
    pub(super) fn must_start_again(&self, now_us: u64) -> bool {
        self.passed.as_ref().is_some_and(|passed| passed.retry_us <= now_us)
            && self.due(now_us).next().is_none()
    }

    /// The size of its due timers. More than a batch are not measured, and count as more than any limit.
    pub(super) fn due_size(&self, now_us: u64) -> Option<Size> {
        let due = self.due(now_us).take(BATCH_MAX + 1);
        let sizes =
            due.filter_map(|row| Some(Size { messages: 1, bytes: timer_of(row)?.entry.len() as u64 }));
        let size = sizes.reduce(|sum, size| sum + size)?;
        Some(if size.messages > BATCH_MAX as u64 { Size { messages: 1 << 62, bytes: 1 << 62 } } else { size })
    }

    /// When its first timer is due, and when it has its next turn.
    fn times(&self) -> [Option<u64>; 2] {
        let due_us = self.rows.first_key_value().map(|((due_us, _), _)| *due_us);
        let ready_us = match &self.passed {
            None => due_us,
            Some(passed) => due_us.map(|_| {
                self.next_position().map_or(passed.retry_us, |(next_us, _)| next_us.min(passed.retry_us))
            }),
        };
        [due_us, ready_us.map(|ready_us| ready_us.max(self.not_before_us))]
    }
}

/// An index over the timers table. It is rebuilt at every start.
#[derive(Default)]
pub(super) struct Agenda {
    queues: BTreeMap<Arc<str>, QueueTimers>,
    by_due: BTreeSet<(u64, Arc<str>)>,
    by_ready: BTreeSet<(u64, Arc<str>)>,
    schedules: BTreeSet<ByKey>,
    /// The active schedules that skip occurrences, are postponed, or have no next occurrence.
    stalled: BTreeSet<ByKey>,
    /// The schedules whose expression is probably a mistake.
    ambiguous: BTreeSet<ByKey>,
    paused: BTreeSet<ByKey>,
    /// Whether one of the three sets has changed since the last report.
    has_news: bool,
    /// The number of active schedules with `skipIfUnfinished`.
    serial: usize,
    /// The number of timers, without schedules.
    len: usize,
}

impl Agenda {
    pub(super) fn schedules(&self) -> usize {
        self.schedules.len()
    }

    pub(super) fn has_serial(&self) -> bool {
        self.serial > 0
    }

    pub(super) fn schedules_after(&self, key: &[u8]) -> impl Iterator<Item = &Row> + use<'_> {
        self.schedules.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).map(|sorted| &sorted.0)
    }

    pub(super) fn stalled(&self) -> impl Iterator<Item = &Row> {
        self.stalled.iter().map(|sorted| &sorted.0)
    }

    pub(super) fn ambiguous(&self) -> impl Iterator<Item = &Row> {
        self.ambiguous.iter().map(|sorted| &sorted.0)
    }

    pub(super) fn paused(&self) -> impl Iterator<Item = &Row> {
        self.paused.iter().map(|sorted| &sorted.0)
    }

    /// A stalled schedule is examined again and again, because a consumer can finish its run at any time.
    pub(super) fn needs_report(&self) -> bool {
        self.has_news || !self.stalled.is_empty()
    }

    pub(super) fn mark_reported(&mut self) {
        self.has_news = false;
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.len as u64 * TIMER_BYTES
            + self.schedules.len() as u64 * (TIMER_BYTES + SCHEDULE_BYTES)
            + self.queues.len() as u64 * QUEUE_BYTES
    }

    pub(super) fn queue(&self, name: &str) -> Option<&QueueTimers> {
        self.queues.get(name)
    }

    pub(super) fn queues_after(
        &self,
        name: &str,
    ) -> impl Iterator<Item = (&Arc<str>, &QueueTimers)> + use<'_> {
        self.queues.range::<str, _>((Bound::Excluded(name), Bound::Unbounded))
    }

    pub(super) fn oldest_due_us(&self) -> Option<u64> {
        self.by_due.first().map(|(due_us, _)| *due_us)
    }

    /// The queues whose first timer is at least a second overdue, the latest first.
    pub(super) fn late(&self, now_us: u64) -> impl Iterator<Item = LateQueue> {
        self.by_due.iter().map_while(move |(due_us, queue)| {
            let seconds = Some(now_us.saturating_sub(*due_us) / 1_000_000).filter(|seconds| *seconds > 0)?;
            let first = self.queue(queue).and_then(|timers| timer_of(timers.rows.values().next()?));
            let schedule = first.filter(|timer| timer.recurrence.is_some()).map(|timer| timer.key.to_owned());
            Some(LateQueue { queue: Arc::clone(queue), schedule, seconds })
        })
    }

    /// The queue whose turn is next, and when.
    pub(super) fn next_ready(&self) -> Option<(u64, &Arc<str>)> {
        self.by_ready.first().map(|(ready_us, queue)| (*ready_us, queue))
    }

    pub(super) fn insert(&mut self, row: &Row) {
        let Some(timer) = timer_of(row) else { return };
        if !self.queues.contains_key(timer.queue) {
            let queue = QueueTimers { name: timer.queue.into(), batch: BATCH_MAX, ..QueueTimers::default() };
            self.queues.insert(Arc::clone(&queue.name), queue);
        }
        if let Some(recurrence) = timer.recurrence {
            if recurrence.is_paused {
                self.has_news |= self.paused.insert(Sorted(row.clone()));
            } else if recurrence.skipped > 0 || (Recurring { timer, recurrence }).next().is_none() {
                self.stalled.insert(Sorted(row.clone()));
            }
            if !ambiguities(recurrence.rule.cron).is_empty() {
                self.ambiguous.insert(Sorted(row.clone()));
                self.has_news = true;
            }
        }
        self.serial += usize::from(is_serial(&timer));
        self.schedules.extend(timer.recurrence.map(|_| Sorted(row.clone())));
        self.update(timer.queue, |queue| {
            queue.schedules += usize::from(timer.recurrence.is_some());
            queue.rows.insert((timer.due_us, row.version()), row.clone());
        });
    }

    pub(super) fn remove(&mut self, row: &Row) {
        if let Some(timer) = timer_of(row) {
            let was_schedule = self.schedules.remove(row.key());
            self.serial -= usize::from(was_schedule && is_serial(&timer));
            for listed in [&mut self.stalled, &mut self.ambiguous, &mut self.paused] {
                self.has_news |= listed.remove(row.key());
            }
            self.update(timer.queue, |queue| {
                queue.schedules -= usize::from(was_schedule);
                let time_us = queue.postponed.remove(&row.version()).unwrap_or(timer.due_us);
                queue.rows.remove(&(time_us, row.version()));
            });
        }
    }

    /// Passes the next `count` timers of a queue to `remove`, and moves the queue after the others that are due.
    pub(super) fn fired(&mut self, name: &str, now_us: u64, count: usize, remove: impl FnMut(Row)) {
        let mut fired = Vec::with_capacity(count);
        self.update(name, |queue| {
            let take_next = || match queue.passed {
                None => queue.rows.pop_first(),
                Some(_) => queue.next_position().and_then(|position| queue.rows.remove_entry(&position)),
            };
            fired.extend(std::iter::from_fn(take_next).take(count));
            queue.passed_failure.take_if(|_| queue.passed.is_none());
            queue.not_before_us = now_us;
            queue.batch = (2 * queue.batch).min(BATCH_MAX);
            queue.failure = None;
        });
        fired.into_iter().map(|(_, row)| row).for_each(remove);
    }

    /// Halves the batch size of a queue that rejected `count` timers at once.
    pub(super) fn shrink_batch(&mut self, name: &str, count: usize) {
        self.update(name, |queue| queue.batch = count.div_ceil(2));
    }

    /// Delays all timers of a queue, so that they keep their order.
    pub(super) fn failed(&mut self, name: &str, now_us: u64, error: Arc<str>) {
        self.update(name, |queue| {
            queue.not_before_us = now_us.saturating_add(count_failure(&mut queue.failure, name, error));
        });
    }

    /// Passes over the next row of a queue. The later timers for `partition` wait with it. There is no `error` if the row
    /// itself only waits for an earlier timer.
    pub(super) fn pass_over(
        &mut self,
        name: &str,
        now_us: u64,
        partition: Option<&str>,
        error: Option<Arc<str>>,
    ) {
        self.update(name, |queue| {
            let Some(position) = queue.next_position() else { return };
            let passed = queue.passed.get_or_insert_with(|| {
                let delay_us = error.map_or(0, |error| count_failure(&mut queue.passed_failure, name, error));
                Passed { retry_us: now_us.saturating_add(delay_us), ..Passed::default() }
            });
            passed.last = position;
            passed.partitions.extend(partition.map(|name| xxh3_64(name.as_bytes())));
            passed.retry_us += PASSED_US;
            (queue.not_before_us, queue.failure) = (now_us, None);
        });
    }

    /// Makes the first timer of a queue its next one.
    pub(super) fn start_again(&mut self, name: &str) {
        self.update(name, |queue| queue.passed = None);
    }

    /// Lists the schedule whose turn it is under a later time. It holds nothing back meanwhile, and does not count as late.
    pub(super) fn postpone(&mut self, name: &str, until_us: u64) {
        let mut postponed = None;
        self.update(name, |queue| {
            postponed = queue.next_position().and_then(|position| queue.rows.remove(&position));
            if let Some(row) = &postponed {
                queue.postponed.insert(row.version(), until_us);
                queue.rows.insert((until_us, row.version()), row.clone());
            }
        });
        if let Some(row) = postponed {
            self.stalled.insert(Sorted(row));
        }
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut QueueTimers)) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        let before = queue.times();
        self.len -= queue.len();
        change(queue);
        self.len += queue.len();
        let indexes = [&mut self.by_due, &mut self.by_ready];
        let moves = before.into_iter().zip(queue.times()).zip(indexes);
        for ((before, after), index) in moves.filter(|((before, after), _)| before != after) {
            if let Some(time) = before {
                index.remove(&(time, Arc::clone(&queue.name)));
            }
            index.extend(after.map(|time| (time, Arc::clone(&queue.name))));
        }
        if queue.rows.is_empty() {
            self.queues.remove(name);
        }
    }
}
