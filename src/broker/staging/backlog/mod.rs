//! `maxBacklog`: rejects pushes while a queue holds too many messages that its slowest consumer group still needs.
//!
//! The size is derived state. Records mark partitions as stale, and a push measures those in bounded steps before it is
//! admitted. An admitted push reserves its size until it is stored, so concurrent pushes cannot overshoot the limit.

mod holders;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Add, Sub};
use std::sync::{Arc, Weak};

use comb_storage::format::delta::{Cause, Delta};
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::format::table::IdSet;
use comb_storage::index::Lookup;
use comb_storage::types::{LogTime, Offset, PartitionId, QueueId};

use self::holders::Holders;
use self::window::Window;
use crate::protocol::step::Wait;
use crate::state::cursors::CursorKey;
use crate::state::store::counts::Position;
use crate::state::{Partition, Queue, State};

/// Index lookups that one step requests.
const STEP_LOOKUPS: usize = 64;

/// Partitions that are checked for expired messages before a push is rejected.
const EXPIRY_CHECKS: usize = 32;

/// Small runs are merged into chunks of up to this fraction of the byte limit.
const CHUNKS_PER_LIMIT: u64 = 1 << 16;

/// If more partitions have entered or left a summary, visiting the uncounted ones is quicker.
const RECOUNTED_MAX: u64 = 1 << 18;

/// An amount of messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Size {
    /// The share of up to `messages` messages of mean size.
    fn part(self, messages: u64) -> Size {
        let messages = messages.min(self.messages);
        let bytes = u128::from(self.bytes) * u128::from(messages) / u128::from(self.messages.max(1));
        Size { messages, bytes: bytes as u64 }
    }
}

impl Add for Size {
    type Output = Size;

    fn add(self, other: Size) -> Size {
        Size { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl Sub for Size {
    type Output = Size;

    fn sub(self, other: Size) -> Size {
        Size {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// The capacity, by queue name, that an admitted push holds until this is dropped.
pub(crate) type Reservation = Arc<BTreeMap<String, Size>>;

/// The backlog of one queue.
#[derive(Debug, Default)]
struct Backlog {
    total: Size,
    holders: Holders,
    /// Partitions with a backlog.
    windows: BTreeMap<PartitionId, Window>,
    stale: IdSet,
    /// Otherwise every partition is stale.
    is_scanned: bool,
    /// The partitions that the queue's summary counts, if it has one. They have no windows.
    stored: Option<Size>,
    /// Where the next check for expired messages starts.
    next_expiry_check: PartitionId,
    /// What the queue's consumers have pushed while timers waited, less what timers have added since.
    timer_share: Size,
}

/// Updates a partition's window, and returns whether the budget was enough.
fn measure(
    window: &mut Window,
    state: &State,
    queue: &Queue,
    id: PartitionId,
    budget: &mut usize,
) -> Result<bool, Lookup> {
    let is_shared = |partition: &&Partition| partition.dead_letters_of().or(partition.lane_of()).is_none();
    let Some(partition) = state.resident(id).filter(is_shared).filter(|_| !state.is_counted(queue.id, id))
    else {
        *window = Window::default();
        return Ok(true);
    };
    window.start_at(state.first_needed(queue, partition)?);
    let byte_limit = queue.options.max_backlog.bytes;
    if byte_limit == 0 {
        window.extend(Size { messages: partition.next.0 - window.end().0, bytes: 0 }, 0);
        return Ok(true);
    }
    let mut runs = state.runs(partition, window.end());
    while let Some(run) = runs.next() {
        // A push must not depend on an index in the archive.
        if let Err(Lookup::Runs { segment, from, .. }) = run
            && let Some(span) = partition.spans.holding(from).filter(|_| state.index().is_unreadable(segment))
        {
            let messages = span.end().0 - window.end().0;
            window.extend(
                Size { messages, bytes: messages * state.index().mean_bytes(segment) },
                byte_limit / CHUNKS_PER_LIMIT,
            );
            runs = state.runs(partition, window.end());
            continue;
        }
        let run = run?;
        let whole = Size { messages: run.count.into(), bytes: run.read_bytes() };
        let messages = run.end().0.saturating_sub(window.end().0);
        window.extend(Size { messages, ..whole.part(messages) }, byte_limit / CHUNKS_PER_LIMIT);
        *budget = budget.saturating_sub(1);
        if *budget == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The messages after a position in the partitions that the queue's summary counts.
fn stored_size(state: &mut State, queue: QueueId, position: Position) -> Size {
    let sum = state.stored_sum(queue, position);
    Size { messages: sum.messages, bytes: sum.bytes.saturating_sub(sum.partitions * RUN_HEADER_BYTES as u64) }
}

impl Backlog {
    /// Takes the sum of the stored partitions, and finds out which others are stale.
    fn prepare(&mut self, state: &mut State, queue: QueueId) {
        let recounted = state.take_recounted(queue);
        let has_summary = recounted.is_some();
        match recounted.filter(|_| self.stored.is_some()).flatten() {
            Some(ids) if ids.len() < RECOUNTED_MAX => self.stale.add_all(&ids),
            _ => self.is_scanned &= !has_summary && self.stored.is_none(),
        }
        if !std::mem::replace(&mut self.is_scanned, true) {
            if has_summary {
                self.stale = IdSet::default();
            }
            self.stale.add_all(&state.uncounted(queue));
            self.windows.keys().filter(|_| has_summary).for_each(|id| _ = self.stale.insert(*id));
        }
        self.stored = has_summary.then(|| {
            let is_read = state.queues().get(&queue).is_some_and(|queue| !queue.groups.is_empty());
            stored_size(state, queue, if is_read { Position::Slowest } else { Position::Start })
        });
    }

    /// Measures stale partitions until `total` is exact.
    fn refresh(&mut self, state: &State, queue: &Queue, budget: &mut usize) -> Result<(), Wait> {
        let mut lookups: Vec<Lookup> = Vec::new();
        while *budget > 0
            && lookups.len() < STEP_LOOKUPS
            && let Some(id) = self.stale.first()
        {
            if state.is_cold(id) && !state.is_counted(queue.id, id) {
                if !lookups.is_empty() {
                    break;
                }
                state.need_next(self.stale.iter())?;
            }
            self.stale.remove(id);
            let mut window = self.windows.remove(&id).unwrap_or_default();
            let before = window.size();
            self.holders.remove(&mut window);
            match measure(&mut window, state, queue, id, budget) {
                Ok(true) => {}
                Ok(false) => drop(self.stale.insert(id)),
                Err(lookup) => lookups.push(lookup),
            }
            *budget = budget.saturating_sub(1 + queue.groups.len());
            self.total = self.total - before + window.size();
            if window.size().messages > 0 {
                self.holders.add(state, queue, id, &mut window);
                self.windows.insert(id, window);
            }
        }
        lookups.iter().for_each(|lookup| _ = self.stale.insert(lookup.partition()));
        match (lookups.is_empty(), *budget) {
            (false, _) => Err(Wait::Index(lookups)),
            (true, 0) => Err(Wait::Yield),
            (true, _) => Ok(()),
        }
    }

    /// How much the backlog shrinks if these cursors move.
    fn freed_by(&self, state: &State, queue: &Queue, moved: &BTreeMap<CursorKey, Offset>) -> Size {
        let partitions: BTreeSet<PartitionId> = moved.keys().map(|(partition, _)| *partition).collect();
        let freed = partitions.iter().filter_map(|id| {
            let (window, partition) = (self.windows.get(id)?, state.loaded(*id)?);
            let positions = state.consumers(queue).map(|consumer| {
                let moved = consumer.id().and_then(|group| moved.get(&(*id, group)).copied());
                moved.unwrap_or_else(|| state.position(partition, consumer).unwrap_or_default().next)
            });
            Some(window.size_before(positions.min()?))
        });
        freed.fold(Size::default(), Size::add)
    }
}

/// The backlogs of queues that have a limit and were pushed to since the start.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    /// Whether any queue has had a limit since the start.
    pub(crate) has_limits: bool,
    queues: BTreeMap<QueueId, Backlog>,
    reservations: Vec<Weak<BTreeMap<String, Size>>>,
    /// The size of the due timers that wait for capacity, by queue name.
    due_timers: BTreeMap<Arc<str>, Size>,
}

impl Backlogs {
    /// The backlog of a queue, and the part of it that moving these cursors would free.
    pub(crate) fn measure(
        &mut self,
        state: &mut State,
        queue: QueueId,
        moved: &BTreeMap<CursorKey, Offset>,
        budget: &mut usize,
    ) -> Result<(Size, Size), Wait> {
        let backlog = self.queues.entry(queue).or_default();
        backlog.prepare(state, queue);
        let Some(queue) = state.queues().get(&queue) else { return Ok(Default::default()) };
        backlog.refresh(state, queue, budget)?;
        Ok((backlog.total + backlog.stored.unwrap_or_default(), backlog.freed_by(state, queue, moved)))
    }

    /// The consumer group that holds most of a measured backlog, by `bytes` or by messages.
    pub(crate) fn holder(&self, state: &mut State, queue: QueueId, bytes: bool) -> Option<Arc<str>> {
        let backlog = self.queues.get(&queue)?;
        let paged = backlog.stored.and(state.queues().get(&queue));
        let consumers: Vec<_> = paged.into_iter().flat_map(|queue| state.consumers(queue)).collect();
        let stored = consumers.into_iter().map(|it| (it, stored_size(state, queue, Position::Of(it))));
        let stored = stored.filter(|(_, sum)| sum.messages > 0);
        let held = stored.map(|(it, sum)| (it, if bytes { sum.bytes } else { sum.messages })).collect();
        backlog.holders.largest(state, held, |size| if bytes { size.bytes } else { size.messages })
    }

    /// Counts admitted messages until the reservation is dropped.
    pub(crate) fn reserve(&mut self, admitted: BTreeMap<String, Size>) -> Option<Reservation> {
        let reservation = (!admitted.is_empty()).then(|| Arc::new(admitted));
        self.reservations.extend(reservation.as_ref().map(Arc::downgrade));
        reservation
    }

    /// The next partitions to check for expired messages, in round-robin order, and the first stored ones that may have
    /// messages from before `cutoff`.
    pub(crate) fn expiry_candidates(
        &mut self,
        state: &State,
        queue: QueueId,
        cutoff: LogTime,
    ) -> Result<Vec<PartitionId>, Wait> {
        let Some(backlog) = self.queues.get_mut(&queue) else { return Ok(Vec::new()) };
        let stored = state.stored_older(queue, cutoff).filter(|id| !state.store.is_unreadable(*id));
        let stored: Vec<_> = stored.take(EXPIRY_CHECKS).collect();
        state.need_next(stored.iter().copied())?;
        let from = backlog.next_expiry_check;
        let in_turn = backlog.windows.range(from..).chain(backlog.windows.range(..from));
        let partitions: Vec<PartitionId> = in_turn.take(EXPIRY_CHECKS).map(|(id, _)| *id).collect();
        backlog.next_expiry_check = partitions.last().copied().unwrap_or(from);
        Ok(partitions.into_iter().chain(stored).filter(|id| !state.is_cold(*id)).collect())
    }

    /// Whether a partition has changed since the queue was measured.
    pub(crate) fn is_stale(&self, queue: QueueId) -> bool {
        self.queues.get(&queue).is_some_and(|backlog| !backlog.stale.is_empty())
    }

    /// The capacity that pushes must leave to the due timers of a queue.
    pub(crate) fn due_timers(&self, queue: &str) -> Option<Size> {
        self.due_timers.get(queue).copied()
    }

    pub(crate) fn set_due_timers(&mut self, queue: &str, size: Option<Size>) {
        match size {
            Some(size) => self.due_timers.insert(queue.into(), size),
            None => self.due_timers.remove(queue),
        };
    }

    /// By how much the due timers of a measured queue may exceed its limit.
    pub(crate) fn timer_share(&mut self, queue: QueueId) -> &mut Size {
        &mut self.queues.entry(queue).or_default().timer_share
    }

    pub(crate) fn forget(&mut self, queue: QueueId) {
        self.queues.remove(&queue);
    }

    /// Notes that subscriptions end, which can shrink any backlog.
    pub(crate) fn measure_again(&mut self) {
        self.queues.values_mut().for_each(|backlog| backlog.is_scanned = false);
    }

    /// Notes that a partition's messages or cursors change.
    pub(super) fn touch(&mut self, state: &State, id: PartitionId) {
        if !self.queues.is_empty()
            && let Some(partition) = state.loaded(id)
            && let Some(backlog) = self.queues.get_mut(&partition.queue)
        {
            backlog.stale.insert(id);
        }
    }

    pub(super) fn observe(&mut self, state: &State, delta: &Delta<'_>) {
        let regrouped = match delta {
            Delta::Cursor(cursor) if cursor.cause != Cause::Extend => {
                return self.touch(state, cursor.partition);
            }
            Delta::PartitionStart { partition, .. } => return self.touch(state, *partition),
            Delta::QueueDeleted(queue) => return self.forget(*queue),
            Delta::Unsubscribed { .. } => return self.measure_again(),
            // Its namespace and task decide which subscriptions cover it.
            Delta::Queue(queue) => Some(queue.queue),
            Delta::Group(group) => Some(group.queue),
            Delta::GroupDeleted(group) => state.groups().get(group).map(|group| group.queue),
            _ => None,
        };
        if let Some(backlog) = regrouped.and_then(|queue| self.queues.get_mut(&queue)) {
            backlog.is_scanned = false;
        }
    }

    pub(crate) fn reserved(&mut self, queue: &str) -> Size {
        self.reservations.retain(|reservation| reservation.strong_count() > 0);
        let sizes =
            self.reservations.iter().filter_map(|reservation| reservation.upgrade()?.get(queue).copied());
        sizes.fold(Size::default(), Size::add)
    }
}
