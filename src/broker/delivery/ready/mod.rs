//! Tracks which partitions each consumer group can claim now, and when the others become claimable.
//!
//! Each group has a *ready list*, so a pop takes partitions from the front and never scans a queue. [`evaluate`]
//! computes the [`Visibility`] of a *pair*, which is one partition for one group. The pair is then in the list, has one
//! timer, waits for an index lookup, or is not tracked because it has nothing to deliver. It is evaluated again when
//! `State::touched` reports a change or its timer fires.
//!
//! - Lists are first in, first out. A claimed partition returns at the end, so no partition starves another.
//! - A timer is never later than the moment at which its pair becomes claimable. It may be earlier, and is then set
//!   again when it fires. This avoids moving the timer on every push.
//! - A list can lag behind the state while `deferred` has work for its group or one of its timers is overdue.
//! - Memory is bounded by the number of pairs, and is freed when a group is deleted.
//!
//! Lists and timers are derived from the state and the time. They are never stored, and are rebuilt at startup.

mod cold;
pub(super) mod deferred;
mod list;
mod views;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};

use comb_storage::index::Lookup;
use comb_storage::types::{GroupId, LogTime, PartitionId, QueueId, WallTime};
use hashbrown::HashMap;
use smallvec::SmallVec;

use self::deferred::{DeferredWork, SLICE};
use self::list::ReadyList;
use self::views::DiscoveryViews;
use super::Dispatcher;
use super::matching::QueuesByLabel;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::Caller;
use crate::query::reads::fetch::Waiting;
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::state::policies::attempts;
use crate::state::slack::Slack;
use crate::state::{State, Touched};

/// When a consumer group can claim a partition, if the state does not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// The partition is claimable now.
    Now,
    /// The partition is not claimable before this time, for example because it is leased or delayed.
    At(LogTime),
    /// The partition is not claimable until the state changes, for example by a push.
    Never,
    /// This index lookup is needed to decide. The partition is evaluated again when the result arrives.
    Unknown(Lookup),
}

/// A scan evaluates this many partitions immediately, so small queues need no deferred work.
const INLINE_PARTITIONS: usize = 16;

/// In a queue with at most this many groups, a changed partition is always evaluated immediately.
const INLINE_GROUPS: usize = 4;

/// `promote_probe` applies its percentage to at most this many partitions at the end of the ready list.
const PROBE_RANGE: usize = 8192;

/// Maximum number of partitions whose delivery history `promote_probe` checks.
const PROBE_CANDIDATES: usize = 256;

/// Computes when a consumer group can claim a partition, from its cursor and lease, its retry backoff, its contract and
/// the queue's delays.
#[must_use]
pub(crate) fn evaluate(state: &State, now: LogTime, partition: PartitionId, group: GroupId) -> Visibility {
    let (Some(partition), Some(group)) = (state.loaded(partition), state.groups().get(&group)) else {
        return Visibility::Never;
    };
    let is_anothers = partition.lane_of().is_some_and(|owner| owner != group.id);
    if partition.dead_letters_of().is_some() || partition.queue != group.queue || is_anothers {
        return Visibility::Never;
    }
    let Some(queue) = state.queues().get(&partition.queue) else { return Visibility::Never };
    let cursor = match state.cursor_or_seed(partition, group) {
        Ok(cursor) => cursor,
        Err(lookup) => return Visibility::Unknown(lookup),
    };
    if let Some(end) = cursor.lease.map(|lease| lease.expires.plus_us(1))
        && !state.age.has_passed(end, now)
    {
        return Visibility::At(end);
    }
    if cursor.next >= partition.next {
        return Visibility::Never;
    }
    if let Some(until) = state.withheld_until(partition.id, group, &cursor, now) {
        return Visibility::At(until);
    }
    // A message whose operation was given up stays in the review queue, even after the contract is removed.
    let is_held = partition.lane_of().is_some() || state.ledger().contract(group.id).is_some();
    if is_held && state.ledger().holds_up(group.id, partition, cursor.next) {
        return Visibility::Never;
    }
    let (delay, window) = (queue.options.delayed_processing_seconds, queue.options.window_buffer_seconds);
    let after =
        |logged, created, seconds: u32| state.age.deadline(logged, created, u64::from(seconds) * 1_000_000);
    let mut from =
        if window > 0 { after(partition.last_logged, partition.last_created, window) } else { LogTime(0) };
    let longest = queue.options.longest_window_seconds();
    // After a short burst the quiet period ends first, so the oldest message need not be looked up.
    let is_burst = || {
        let first = partition.spans.holding(cursor.next).map_or(WallTime(0), |span| span.first_created);
        partition.last_created.0 < first.0 + u64::from(longest.saturating_sub(window)) * 1_000_000
    };
    let window_max = if from > now && !is_burst() { longest } else { 0 };
    if delay > 0 || window_max > 0 {
        let oldest = match state.runs(partition, cursor.next).next() {
            Some(Ok(run)) => run,
            Some(Err(lookup)) => return Visibility::Unknown(lookup),
            None => return Visibility::Never,
        };
        if window_max > 0 {
            from = from.min(after(oldest.logged, oldest.created, window_max));
        }
        if delay > 0 {
            from = from.max(after(oldest.logged, oldest.created, delay));
        }
    }
    if state.age.has_passed(from, now) { Visibility::Now } else { Visibility::At(from) }
}

/// The ready lists and timers of all consumer groups.
#[derive(Debug, Default)]
pub(crate) struct ReadyLists {
    /// The tables of groups and queues are sorted, because a hash table moves all its entries in the step in which it grows.
    lists: BTreeMap<GroupId, ReadyList>,
    /// The earliest timer of each group's list.
    timers: BTreeSet<(LogTime, GroupId)>,
    deferred: DeferredWork,
    /// The groups whose oldest waiting partition must be loaded from disk before it can be listed.
    unfilled: BTreeSet<GroupId>,
    last_position: u64,
    kept: super::remote::KeptPositions,
    /// The total number of entries in all lists, including timers and pending lookups.
    listed: usize,
    /// The partitions that became claimable for a group while long polls were parked, and that `Dispatcher::serve` has
    /// yet to offer to those polls.
    pub(super) to_serve: VecDeque<(PartitionId, GroupId)>,
    pub(super) matching: QueuesByLabel,
    pub(super) views: DiscoveryViews,
    /// The entries of `to_serve` whose long poll used up its work budget. The next `tick` retries them.
    pub(super) postponed: Vec<(PartitionId, GroupId)>,
    /// The pops that have yielded, each with the value of `ReadyLists::changes` at that moment.
    pub(super) yielded: HashMap<Caller, u64>,
    /// Evaluations recorded so far, for tests that bound the work per step.
    #[cfg(test)]
    pub(super) evaluations: usize,
}

impl Slack for ReadyLists {
    fn give_back(&mut self) -> bool {
        self.to_serve.give_back() || self.yielded.give_back()
    }
}

impl ReadyLists {
    /// Records a result of `evaluate` in the group's list. Returns whether the partition has just become claimable.
    pub(crate) fn set(&mut self, partition: PartitionId, group: GroupId, visibility: Visibility) -> bool {
        #[cfg(test)]
        {
            self.evaluations += 1;
        }
        if visibility == Visibility::Never && !self.lists.contains_key(&group) {
            return false;
        }
        let kept = if visibility == Visibility::Now { self.kept.take((partition, group)) } else { None };
        self.change(group, |list, position| list.set(partition, visibility, kept.unwrap_or(position)))
            && visibility == Visibility::Now
    }

    /// Decides whether a partition that is being claimed returns to its present position, or to the end of the list.
    pub(super) fn keep_position(&mut self, pair @ (partition, group): (PartitionId, GroupId), keeps: bool) {
        match self.lists.get(&group).and_then(|list| list.slot(partition)) {
            Some(list::ListSlot::Listed(position)) if keeps => self.kept.keep(pair, position),
            _ => self.kept.forget(pair),
        }
    }

    /// Moves the partition that is `percent` of the way through the ready list to its front. A worker uses such a probe
    /// to test whether its handler fails on every message (ADR 89).
    ///
    /// Bad messages tend to be adjacent, so the front of the list says little about the rest. Partitions that have
    /// failed rejoin at the end, so the search continues towards the front until it finds a message that was never
    /// delivered, or else one that never failed.
    pub(super) fn promote_probe(&mut self, state: &State, group: GroupId, percent: u8) {
        let Some(order) = self.lists.get(&group).map(|list| list.order()) else { return };
        let skipped = order.len().min(PROBE_RANGE) * usize::from(100_u8.saturating_sub(percent)) / 100;
        let is_parked = |id: &PartitionId| state.resident(*id).is_none_or(|it| it.lane_of().is_some());
        let is_new = |id: &PartitionId| state.cursor((*id, group)).is_none_or(|it| attempts(&it) == 0);
        let mut candidates = (order.iter().rev().skip(skipped).take(PROBE_CANDIDATES).map(|(_, id)| *id))
            .filter(|id| !(is_parked(id) || state.is_failing((*id, group))));
        let chosen = candidates.clone().find(is_new).or_else(|| candidates.next());
        if let (Some(chosen), Some(&(front, _))) = (chosen, order.first()) {
            self.change(group, |list, _| {
                list.set(chosen, Visibility::Never, 0);
                list.set(chosen, Visibility::Now, front.saturating_sub(1).max(1))
            });
        }
    }

    /// Applies `change` to a group's list, and updates the indexes that depend on the list. `change` receives the next
    /// free position at the end of the list, and returns whether it moved an entry.
    #[inline]
    fn change(&mut self, group: GroupId, change: impl FnOnce(&mut ReadyList, u64) -> bool) -> bool {
        let list = self.lists.entry(group).or_default();
        let first_timer = |list: &ReadyList| list.first_timer().map(|(time, _)| (time, group));
        let (before, entries) = (first_timer(list), list.len());
        let has_moved = change(list, self.last_position + 1);
        match list.cold.as_ref().map(|cold| cold.needs_refill()) {
            Some(true) => {
                self.unfilled.insert(group);
                self.views.mark_behind(group);
            }
            Some(false) => _ = self.unfilled.remove(&group),
            None => {}
        }
        if !has_moved {
            return false;
        }
        self.last_position += 1;
        self.listed = self.listed + list.len() - entries;
        views::replace(&mut self.timers, before, first_timer(list));
        self.views.list_changed(group, list);
        true
    }

    /// Hides the claimable partitions of a group from pops, or shows them again.
    pub(super) fn set_closed(&mut self, group: GroupId, is_closed: bool) {
        if let Some(list) = self.lists.get_mut(&group) {
            list.is_closed = is_closed;
            self.views.list_changed(group, list);
        }
    }

    /// The number of partition changes whose evaluation was deferred since startup.
    pub(crate) fn changes(&self) -> u64 {
        self.deferred.changes()
    }

    /// The partition that has been claimable the longest, with its position. Positions of different groups are
    /// comparable.
    pub(crate) fn front(&self, group: GroupId) -> Option<(u64, PartitionId)> {
        self.lists.get(&group)?.order().first().copied()
    }

    /// Iterates over the claimable partitions of these groups, starting with the one that has been claimable the
    /// longest.
    pub(super) fn in_order(
        &self,
        groups: &[(QueueId, GroupId)],
    ) -> impl Iterator<Item = (PartitionId, GroupId)> {
        let mut fronts: BinaryHeap<Reverse<((u64, PartitionId), GroupId)>> = BinaryHeap::new();
        // The list of a single group needs no merging.
        let mut single = None;
        match groups {
            [(_, group)] => single = self.lists.get(group).map(|list| (list.order().iter(), *group)),
            _ => fronts
                .extend(groups.iter().filter_map(|(_, group)| Some(Reverse((self.front(*group)?, *group))))),
        }
        std::iter::from_fn(move || {
            if let Some((list, group)) = &mut single {
                return list.next().map(|(_, partition)| (*partition, *group));
            }
            let Reverse((place, group)) = fronts.pop()?;
            let mut rest = self.lists.get(&group)?.order().range(place..);
            let (_, partition) = rest.next()?;
            if let Some(next) = rest.next() {
                fronts.push(Reverse((*next, group)));
            }
            Some((*partition, group))
        })
    }

    /// The index lookups that are needed to evaluate the remaining partitions of a consumer group.
    pub(crate) fn unknown(&self, group: GroupId) -> impl Iterator<Item = Lookup> {
        self.lists.get(&group).into_iter().flat_map(|list| list.unknown().values().copied())
    }

    /// The number of partitions that a consumer group can claim now.
    pub(crate) fn claimable(&self, group: GroupId) -> usize {
        self.lists.get(&group).map_or(0, |list| list.order().len())
    }

    /// Whether a partition is listed as claimable for a consumer group.
    pub(crate) fn is_listed(&self, partition: PartitionId, group: GroupId) -> bool {
        self.lists.get(&group).is_some_and(|list| list.is_listed(partition))
    }

    /// Removes the list and timers of a deleted consumer group.
    fn drop_group(&mut self, group: GroupId) {
        let list = self.lists.remove(&group);
        self.listed -= list.as_ref().map_or(0, ReadyList::len);
        if let Some((time, _)) = list.as_ref().and_then(ReadyList::first_timer) {
            self.timers.remove(&(time, group));
        }
        self.unfilled.remove(&group);
        self.views.remove_member(group);
        self.deferred.discard(group, list);
    }

    /// The partition of the group's first timer, if it is due.
    fn due_timer(&self, group: GroupId, now: LogTime) -> Option<PartitionId> {
        let (time, partition) = self.lists.get(&group)?.first_timer()?;
        (time <= now).then_some(partition)
    }

    /// The time of the earliest timer of any consumer group.
    pub(crate) fn next_due(&self) -> Option<LogTime> {
        self.timers.first().map(|(time, ..)| *time)
    }

    /// The numbers of list entries, lists and timers. Tests use them to check that memory is freed.
    #[cfg(test)]
    pub(crate) fn kept(&self) -> (usize, usize, usize) {
        let timers = self.lists.values().map(|list| list.len() - list.order().len() - list.unknown().len());
        (self.lists.values().map(ReadyList::len).sum(), self.lists.len(), timers.sum())
    }
}

/// Counts the pairs of a partition and a consumer group that have messages to deliver. Each will need memory for a
/// cursor.
pub(crate) struct PendingPairs {
    pub(crate) listed: u64,
    /// Pairs that deferred work has yet to evaluate.
    pub(crate) unevaluated: u64,
}

impl Dispatcher {
    pub(crate) fn pending(&self, state: &State) -> PendingPairs {
        PendingPairs { listed: self.ready.listed as u64, unevaluated: self.ready.deferred.unevaluated(state) }
    }

    /// The number of partitions for which memory is reserved because they have work for this group.
    pub(super) fn pending_for(&self, group: GroupId) -> usize {
        if self.ready.deferred.is_scanning(group) {
            usize::MAX
        } else {
            self.ready.lists.get(&group).map_or(0, ReadyList::len)
        }
    }

    /// Starts building every list and timer from the state; large queues are scanned while requests are served.
    pub(crate) fn rebuild_ready(&mut self, cx: &mut Staging<'_>, keeper: &mut EvidenceKeeper) {
        self.ready = ReadyLists::default();
        let mut queues: Vec<QueueId> = cx.state.queues().keys().copied().collect();
        queues.sort_unstable(); // the same log must give the same list order at every start
        for queue in queues {
            self.ready.matching.note(queue, cx.state.queues().get(&queue));
            self.scan_queue(cx, keeper, queue, &mut { SLICE });
        }
    }

    /// Evaluates a partition for one consumer group and updates the group's ready list. If the partition has become
    /// claimable, it is queued for the parked long polls. A partition that is on disk is only marked for a later
    /// evaluation.
    pub(super) fn reevaluate(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        partition: PartitionId,
        group: GroupId,
    ) {
        if cx.state.is_cold(partition) {
            if cx.state.groups().contains_key(&group) {
                self.ready
                    .change_cold(group, |cold, position| _ = cold.next_round(position).insert(partition));
            }
            return;
        }
        let visibility = evaluate(cx.state, cx.now, partition, group);
        keeper.watch(cx, (partition, group));
        self.watch_poison(cx, (partition, group));
        self.watch_foreign(cx, (partition, group));
        if let Visibility::Unknown(lookup) = visibility {
            cx.wanted.push(lookup);
        }
        if self.ready.set(partition, group, visibility) && !self.parked.is_empty() {
            self.ready.to_serve.push_back((partition, group));
        }
    }

    /// Handles the arrival of a partition's index rows: the partition is evaluated again, and long polls that waited
    /// for the rows are retried.
    pub(crate) fn rows_arrived(
        &mut self,
        cx: &mut Staging<'_>,
        retention: &mut Retention,
        partition: PartitionId,
    ) {
        if !self.parked.is_empty()
            && let Some(queue) = cx.state.resident(partition).map(|partition| partition.queue)
            && let Some(queue) = cx.state.queues().get(&queue)
            // With more groups, `reevaluate_change` wakes the polls.
            && queue.groups.len() <= INLINE_GROUPS
        {
            let listed = queue.groups.values().filter(|group| self.ready.is_listed(partition, **group));
            let listed: SmallVec<[GroupId; 8]> = listed.copied().collect();
            self.ready.to_serve.extend(listed.into_iter().map(|group| (partition, group)));
        }
        cx.state.touched.push(Touched::Partition(partition));
        retention.look_at_expiry(partition);
    }

    /// Evaluates a changed partition of a queue with many groups. The change may be the arrival of index rows that a
    /// long poll needs, so polls are woken even if the partition was already claimable.
    fn reevaluate_change(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        partition: PartitionId,
        group: GroupId,
    ) {
        if !self.parked.is_empty() && self.ready.is_listed(partition, group) {
            self.ready.to_serve.push_back((partition, group));
        }
        self.reevaluate(cx, keeper, partition, group);
    }

    /// Evaluates every partition of a queue for a group: the first few now, the rest in slices.
    pub(crate) fn scan_group(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        group: GroupId,
    ) {
        self.start_scan(cx.state, queue, group);
        self.advance_scan(cx, keeper, group, &mut { INLINE_PARTITIONS });
    }

    /// Starts a scan for every group of a queue and runs them as far as `units` allow.
    fn scan_queue(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        units: &mut usize,
    ) {
        let Some(known) = cx.state.queues().get(&queue) else { return };
        let mut groups: Vec<GroupId> = known.groups.values().copied().collect();
        groups.sort_unstable();
        for group in groups {
            self.start_scan(cx.state, queue, group);
            if *units > 0 {
                self.advance_scan(cx, keeper, group, units);
            }
        }
    }

    /// Drains `State::touched`, and updates the ready lists, waiting fetches and indexes that each change affects.
    pub(super) fn follow_touched(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        fetches: &mut Waiting,
    ) {
        let mut touched = std::mem::take(&mut cx.state.touched);
        let mut units = SLICE;
        let mut fanned_out = BTreeSet::new();
        for touched in touched.drain(..) {
            match touched {
                Touched::Cursor(partition, group) => {
                    self.reevaluate(cx, keeper, partition, group);
                    self.controls.cursor_changed(cx, (partition, group));
                    let holders = || cx.state.groups().get(&group).map_or(0, |group| group.holders as usize);
                    self.ready.views.holders_changed(group, holders);
                }
                Touched::Partition(partition) => {
                    fetches.wake_readers(cx, partition);
                    self.follow_append(cx, keeper, partition, &mut units, &mut fanned_out);
                }
                Touched::Start(partition) => fetches.wake_readers(cx, partition),
                Touched::Queue(queue) => {
                    fetches.wake_readers_of(cx, queue);
                    retention.note_limits(cx, queue);
                    let known = cx.state.queues().get(&queue);
                    let former = self.ready.matching.note(queue, known);
                    self.ready.views.queue_changed(queue, former.as_ref(), known);
                    if cx.state.queues().contains_key(&queue) && !self.parked.is_empty() {
                        self.parked.unregistered.push_back(queue);
                    }
                }
                Touched::Delays(queue) => self.scan_queue(cx, keeper, queue, &mut units),
                Touched::Group(queue, group) => self.scan_group(cx, keeper, queue, group),
                Touched::GroupGone(group) => {
                    self.ready.drop_group(group);
                    self.rates.forget(group);
                    self.controls.forget(group);
                }
            }
        }
        cx.state.touched = touched; // reuses the allocation of the drained vector
        for queue in fanned_out.iter().filter_map(|queue| cx.state.queues().get(queue)) {
            self.ready.views.mark_queue_behind(queue);
        }
    }

    /// Evaluates a partition for every consumer group of its queue, after messages were appended. If the queue has too
    /// many groups for `units`, the work is deferred and the queue is added to `fanned_out`.
    fn follow_append(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        partition: PartitionId,
        units: &mut usize,
        fanned_out: &mut BTreeSet<QueueId>,
    ) {
        let Some(known) = cx.state.resident(partition) else { return };
        if known.dead_letters_of().is_some() {
            return;
        }
        if let Some(group) = known.lane_of() {
            return self.reevaluate(cx, keeper, partition, group);
        }
        let Some(queue) = cx.state.queues().get(&known.queue) else { return };
        let has_many = queue.groups.len() > INLINE_GROUPS;
        if has_many {
            if queue.groups.len() > *units || self.ready.deferred.is_fanning_out(queue.id) {
                fanned_out.insert(queue.id);
                return self.ready.deferred.fan_out(queue.id, partition);
            }
            *units -= queue.groups.len();
        }
        let window = queue.options.window_buffer_seconds > 0;
        let mut groups: SmallVec<[GroupId; 8]> = queue.groups.values().copied().collect();
        groups.sort_unstable();
        for group in groups {
            if has_many {
                self.reevaluate_change(cx, keeper, partition, group);
            } else if window || !self.ready.is_listed(partition, group) {
                // A listed partition stays claimable after a push, unless `windowBuffer` makes it wait for a pause in
                // pushes.
                self.reevaluate(cx, keeper, partition, group);
            }
        }
    }

    fn fire_timer(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        partition: PartitionId,
        group: GroupId,
    ) {
        if partition == cold::LATER {
            return self.ready.change_cold(group, cold::ColdList::fire_timer);
        }
        self.ready.set(partition, group, Visibility::Never);
        self.reevaluate(cx, keeper, partition, group);
    }

    /// Fires up to `limit` due timers, the earliest first.
    pub(super) fn fire_timers(&mut self, cx: &mut Staging<'_>, keeper: &mut EvidenceKeeper, limit: usize) {
        for _ in 0..limit {
            let Some((_, group)) = self.ready.timers.first().copied() else { return };
            let Some(partition) = self.ready.due_timer(group, cx.now) else { return };
            self.fire_timer(cx, keeper, partition, group);
        }
    }
}
