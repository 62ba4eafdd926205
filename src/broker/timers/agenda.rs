//! The firing order: timers by due time within a queue, and queues in turns.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::duplicates::identity;
use super::query::Failure;
use super::timer_of;
use crate::broker::staging::backlog::Size;
use crate::broker::state::rows::{ByKey, Row, Sorted};
use crate::format::timer::{Timer, is_schedule};

/// Estimated memory of the agenda per timer, in addition per schedule, and per queue.
pub(super) const TIMER_BYTES: u64 = 104;
const SCHEDULE_BYTES: u64 = 48;
pub(super) const QUEUE_BYTES: u64 = 1024;

/// The same for a timer or a schedule with this row.
pub(super) fn memory_bytes(row: &Row) -> u64 {
    TIMER_BYTES + if is_schedule(row.key()) { SCHEDULE_BYTES } else { 0 }
}

/// Maximum timers of one queue that fire together.
const BATCH_MAX: usize = 256;

/// The delay after a failed attempt doubles from the first value to the second.
const RETRY_MIN_US: u64 = 10_000;
const RETRY_MAX_US: u64 = 1_000_000;

/// A queue is logged once when this many consecutive attempts have failed, which takes about four seconds.
const LOGGED_ATTEMPT: u32 = 11;

/// The timers of one queue.
pub(super) struct QueueTimers {
    name: Arc<str>,
    /// By due time and row version, which is unique.
    rows: BTreeMap<(u64, u64), Row>,
    /// The queue's last turn, or the end of its retry delay.
    not_before_us: u64,
    /// Adapts to what the queue and a commit accept.
    batch: usize,
    failure: Option<Failure>,
    /// How many of the rows are schedules.
    schedules: usize,
}

impl QueueTimers {
    /// The number of its timers, without schedules.
    pub(super) fn len(&self) -> usize {
        self.rows.len() - self.schedules
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// The due timers of its next turn, in order. They end before the first schedule.
    pub(super) fn next_batch(&self, now_us: u64) -> impl Iterator<Item = &Row> {
        let due = self.rows.range(..=(now_us, u64::MAX)).take(self.batch);
        due.map(|(_, row)| row).take_while(|row| !is_schedule(row.key()))
    }

    /// The schedule whose turn is next, unless a timer is earlier.
    pub(super) fn next_schedule(&self) -> Option<&Row> {
        self.rows.values().next().filter(|row| is_schedule(row.key()))
    }

    /// The size of its due timers. More than a batch are not measured, and count as more than any limit.
    pub(super) fn due_size(&self, now_us: u64) -> Option<Size> {
        let due = self.rows.range(..=(now_us, u64::MAX)).take(BATCH_MAX + 1);
        let sizes =
            due.filter_map(|(_, row)| Some(Size { messages: 1, bytes: timer_of(row)?.entry.len() as u64 }));
        let size = sizes.reduce(|sum, size| sum + size)?;
        Some(if size.messages > BATCH_MAX as u64 { Size { messages: 1 << 62, bytes: 1 << 62 } } else { size })
    }

    /// When its first timer is due, and when that timer may fire.
    fn times(&self) -> [Option<u64>; 2] {
        let due_us = self.rows.first_key_value().map(|((due_us, _), _)| *due_us);
        [due_us, due_us.map(|due_us| due_us.max(self.not_before_us))]
    }
}

/// An index over the timers table. It is rebuilt at every start.
#[derive(Default)]
pub(super) struct Agenda {
    queues: BTreeMap<Arc<str>, QueueTimers>,
    by_due: BTreeSet<(u64, Arc<str>)>,
    by_ready: BTreeSet<(u64, Arc<str>)>,
    /// Each timer's `identity`, due time and row version.
    by_identity: BTreeSet<(u64, u64, u64)>,
    schedules: BTreeSet<ByKey>,
    /// The number of timers, without schedules.
    len: usize,
}

impl Agenda {
    pub(super) fn schedules(&self) -> usize {
        self.schedules.len()
    }

    pub(super) fn schedules_after(&self, key: &[u8]) -> impl Iterator<Item = &Row> + use<'_> {
        self.schedules.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).map(|sorted| &sorted.0)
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

    /// The queue whose turn is next, and when.
    pub(super) fn next_ready(&self) -> Option<(u64, &Arc<str>)> {
        self.by_ready.first().map(|(ready_us, queue)| (*ready_us, queue))
    }

    /// Whether a listed timer has the same `identity` as another that is due within `window_us` of it.
    pub(super) fn has_twin(&self, timer: &Timer<'_>, window_us: u64) -> bool {
        let (id, due_us) = (identity(timer), timer.due_us);
        let near =
            (id, due_us.saturating_sub(window_us), 0)..=(id, due_us.saturating_add(window_us), u64::MAX);
        self.by_identity.range(near).nth(1).is_some()
    }

    pub(super) fn insert(&mut self, row: &Row) {
        let Some(timer) = timer_of(row) else { return };
        if !self.queues.contains_key(timer.queue) {
            let name = Arc::from(timer.queue);
            let queue = QueueTimers {
                name,
                rows: BTreeMap::new(),
                not_before_us: 0,
                batch: BATCH_MAX,
                failure: None,
                schedules: 0,
            };
            self.queues.insert(Arc::clone(&queue.name), queue);
        }
        match timer.recurrence {
            Some(_) => self.schedules.insert(Sorted(row.clone())),
            None => self.by_identity.insert((identity(&timer), timer.due_us, row.version())),
        };
        self.update(timer.queue, |queue| {
            queue.schedules += usize::from(timer.recurrence.is_some());
            queue.rows.insert((timer.due_us, row.version()), row.clone());
        });
    }

    pub(super) fn remove(&mut self, row: &Row) {
        if let Some(timer) = timer_of(row) {
            self.by_identity.remove(&(identity(&timer), timer.due_us, row.version()));
            let was_schedule = self.schedules.remove(row.key());
            self.update(timer.queue, |queue| {
                queue.schedules -= usize::from(was_schedule);
                queue.rows.remove(&(timer.due_us, row.version()));
            });
        }
    }

    /// Passes the first `count` timers of a queue to `remove`, and moves the queue after the others that are due.
    pub(super) fn fired(&mut self, name: &str, now_us: u64, count: usize, mut remove: impl FnMut(Row)) {
        let mut fired = Vec::with_capacity(count);
        self.update(name, |queue| {
            fired.extend(std::iter::from_fn(|| queue.rows.pop_first()).take(count));
            queue.not_before_us = now_us;
            queue.batch = (2 * queue.batch).min(BATCH_MAX);
            queue.failure = None;
        });
        for ((due_us, version), row) in fired {
            if let Some(timer) = timer_of(&row) {
                self.by_identity.remove(&(identity(&timer), due_us, version));
            }
            remove(row);
        }
    }

    /// Halves the batch size of a queue that rejected `count` timers at once.
    pub(super) fn shrink_batch(&mut self, name: &str, count: usize) {
        self.update(name, |queue| queue.batch = count.div_ceil(2));
    }

    /// Delays all timers of a queue, so that they keep their order.
    pub(super) fn failed(&mut self, name: &str, now_us: u64, error: Arc<str>) {
        self.update(name, |queue| {
            let earlier = queue.failure.as_ref().map_or(0, |failure| failure.attempts);
            let attempts = earlier.saturating_add(1);
            if attempts == LOGGED_ATTEMPT {
                tracing::warn!(queue = name, %error, "timers are due and cannot fire; they are retried every second");
            }
            let delay_us = RETRY_MIN_US.saturating_mul(2_u64.saturating_pow(earlier)).min(RETRY_MAX_US);
            queue.not_before_us = now_us.saturating_add(delay_us);
            queue.failure = Some(Failure { attempts, error });
        });
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut QueueTimers)) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        let before = queue.times();
        self.len -= queue.len();
        change(queue);
        self.len += queue.len();
        let moves = before.into_iter().zip(queue.times()).zip([&mut self.by_due, &mut self.by_ready]);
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
