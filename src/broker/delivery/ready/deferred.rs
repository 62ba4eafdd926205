//! Ready-list updates that are too large for one step of the storage thread.
//!
//! - A *scan* evaluates every partition of a queue for one consumer group, in partition-id order.
//! - A *fan-out* evaluates the recently changed partitions of a queue for each of its many groups.
//!
//! Both advance by one *slice*, a fixed budget of evaluations, per step. A pop also advances the work of its own group,
//! so it never waits for other groups, and it returns an empty response only if `Dispatcher::refresh` returns
//! `Freshness::Current`.
//!
//! There is at most one scan per group, and there are at most two fan-out entries per partition, regardless of the
//! number of groups.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use comb_storage::format::table::IdSet;
use comb_storage::types::{GroupId, PartitionId, QueueId};
use smallvec::SmallVec;

use super::INLINE_PARTITIONS;
use super::cold::IDLE_AHEAD;
use super::list::ReadyList;
use crate::delivery::Dispatcher;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::Wait;
use crate::staging::{Staging, View};
use crate::state::State;

/// Units of work in one slice. A unit is the evaluation of one partition for one group.
pub(in crate::delivery) const SLICE: usize = 256;

/// Scans pause while this many lookups or wake-ups are queued, so that those queues stay bounded.
const QUEUED_MAX: usize = 4096;

/// A pop stops scanning and reads the index once this many of its partitions need a lookup.
const UNKNOWN_MAX: usize = 256;

/// Whether a ready list reflects the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::delivery) enum Freshness {
    Current,
    /// The list is out of date, and index lookups must finish before it can be updated.
    NeedsLookups,
    /// The list is out of date, and the work budget is used up.
    Behind,
    /// The list is out of date, and this partition must be loaded before it can be updated.
    NeedsLoad(PartitionId),
}

impl Freshness {
    /// What a pop waits for before it tries again.
    pub(in crate::delivery) fn wait(self, state: &State) -> Wait {
        let Freshness::NeedsLoad(id) = self else { return Wait::Yield };
        state.need([id]).err().map_or(Wait::Yield, Wait::optional)
    }
}

#[derive(Debug)]
struct GroupScan {
    queue: QueueId,
    /// The last partition that was evaluated.
    after: PartitionId,
    /// Partitions from this id on were created after the scan began. They are evaluated when they are pushed to.
    end: PartitionId,
    /// If partitions are stored on disk, the scan visits only these, which have changed since they were stored. The
    /// cold part of the ready list covers the rest.
    changed: Option<IdSet>,
    /// The partitions of the group's review queue, which are evaluated last.
    lanes: std::vec::IntoIter<PartitionId>,
    /// Whether another scan was requested during this one. It runs afterwards, because restarting could starve the last
    /// partitions.
    repeat: bool,
}

/// A numbered log of the changed partitions of one queue. In each round, every consumer group evaluates the entries up
/// to `round_end`, and those entries are then discarded.
#[derive(Debug, Default)]
struct FanOut {
    changes: BTreeMap<u64, PartitionId>,
    /// The number of each partition's newest entry in `changes`.
    newest: BTreeMap<PartitionId, u64>,
    /// The number of the last entry in `changes` that each consumer group has evaluated.
    seen: BTreeMap<GroupId, u64>,
    round_end: u64,
    /// The consumer groups that remain in this round. They are taken from the end.
    round: Vec<GroupId>,
}

impl FanOut {
    fn append(&mut self, number: u64, partition: PartitionId) {
        // An older entry for this partition is dropped, unless it is in the current round. Otherwise a partition that
        // changes constantly would never be evaluated.
        if let Some(previous) = self.newest.insert(partition, number)
            && previous > self.round_end
        {
            self.changes.remove(&previous);
        }
        self.changes.insert(number, partition);
    }

    /// Discards entries of the finished round; returns whether all are gone.
    fn trim(&mut self, units: &mut usize) -> bool {
        while let Some((&number, &partition)) = self.changes.range(..=self.round_end).next() {
            if !spend(units) {
                return false;
            }
            self.changes.pop_first();
            if self.newest.get(&partition) == Some(&number) {
                self.newest.remove(&partition);
            }
        }
        true
    }
}

/// The scans, fan-outs and list deletions that are in progress.
#[derive(Debug, Default)]
pub(super) struct DeferredWork {
    scans: BTreeMap<GroupId, GroupScan>,
    fan_outs: BTreeMap<QueueId, FanOut>,
    /// Lists of deleted groups that are being freed.
    discarded: Vec<ReadyList>,
    /// This field and the next two record what was advanced last, so that groups and queues take turns.
    last_scan: GroupId,
    last_refill: GroupId,
    last_fan_out: QueueId,
    /// Number of the newest fan-out entry.
    changes: u64,
}

impl DeferredWork {
    pub(super) fn is_fanning_out(&self, queue: QueueId) -> bool {
        self.fan_outs.contains_key(&queue)
    }

    /// Records that every group of the queue has to evaluate the partition.
    pub(super) fn fan_out(&mut self, queue: QueueId, partition: PartitionId) {
        self.changes += 1;
        self.fan_outs.entry(queue).or_default().append(self.changes, partition);
    }

    /// The number of fan-out entries that were recorded since startup.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn is_scanning(&self, group: GroupId) -> bool {
        self.scans.contains_key(&group)
    }

    /// An upper bound of the pairs that scans and fan-outs have yet to evaluate.
    pub(super) fn unevaluated(&self, state: &State) -> u64 {
        let scans = self.scans.values().filter_map(|scan| {
            let partitions = state.queues().get(&scan.queue)?.partitions.resident_len() as u64;
            Some(if scan.repeat {
                partitions
            } else {
                partitions.min(scan.end.0.saturating_sub(scan.after.0))
            })
        });
        let fan_outs = self.fan_outs.iter().filter_map(|(queue, fan_out)| {
            Some((state.queues().get(queue)?.groups.len() * fan_out.newest.len()) as u64)
        });
        scans.chain(fan_outs).sum()
    }

    /// Cancels the scan of a deleted group and frees its list, in slices unless it is tiny.
    pub(super) fn discard(&mut self, group: GroupId, list: Option<ReadyList>) {
        self.scans.remove(&group);
        self.discarded.extend(list.filter(|list| list.len() > INLINE_PARTITIONS));
    }
}

/// Takes one unit from a work budget. Returns `false` if the budget is used up.
pub(super) fn spend(units: &mut usize) -> bool {
    units.checked_sub(1).map(|left| *units = left).is_some()
}

/// Advances `last` to the next key of the map, wrapping around at the end, and returns that key.
fn rotate<K: Ord + Copy, V>(map: &BTreeMap<K, V>, last: &mut K) -> Option<K> {
    let first = map.first_key_value()?;
    *last = *map.range((Excluded(*last), Unbounded)).next().unwrap_or(first).0;
    Some(*last)
}

impl Dispatcher {
    /// Whether a scan is in progress. Until it ends, some leases may have no expiry timer.
    pub(crate) fn has_scans(&self) -> bool {
        !self.ready.deferred.scans.is_empty()
    }

    /// Schedules the evaluation of every partition of the queue for a group.
    pub(super) fn start_scan(&mut self, state: &mut State, queue: QueueId, group: GroupId) {
        if let Some(scan) = self.ready.deferred.scans.get_mut(&group) {
            scan.repeat = true;
            return;
        }
        let lanes = state.ledger().lanes_of(group).collect::<Vec<_>>().into_iter();
        if let Some(work) = state.stored_work(queue, group) {
            self.ready.change_cold(group, |cold, position| cold.next_round(position).add_all(work));
        }
        let changed = state.store.is_used().then(|| {
            let mut ids = state.changed_in(queue);
            // A partition that a long poll names is in memory and is scanned directly. The poll cannot wait for the
            // cold part of the list, which only pops advance.
            if let Some((queue, group)) = state.queues().get(&queue).zip(state.groups().get(&group)) {
                let polled = self.parked.pinned(queue, &group.name);
                polled
                    .filter_map(|(name, _)| state.resident_named(queue, name))
                    .for_each(|id| _ = ids.insert(id));
            }
            ids
        });
        let scan = GroupScan {
            changed,
            queue,
            after: PartitionId(0),
            end: state.next_partition(),
            lanes,
            repeat: false,
        };
        self.ready.deferred.scans.insert(group, scan);
        self.ready.views.mark_behind(group);
    }

    /// Advances the scan of a consumer group as far as `units` allow. Returns whether the scan is finished.
    pub(super) fn advance_scan(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        group: GroupId,
        units: &mut usize,
    ) -> bool {
        let Some(scan) = self.ready.deferred.scans.get_mut(&group) else { return true };
        let rest = cx
            .state
            .queues()
            .get(&scan.queue)
            .map(|queue| scan.changed.as_ref().unwrap_or(queue.partitions.ids()).after(scan.after));
        let mut slice: SmallVec<[PartitionId; 32]> =
            rest.into_iter().flatten().take_while(|id| *id < scan.end).take(*units).collect();
        scan.after = slice.last().copied().unwrap_or(scan.after);
        slice.extend(scan.lanes.by_ref().take(*units - slice.len()));
        *units -= slice.len();
        let (queue, repeat, is_finished) = (scan.queue, scan.repeat, *units > 0);
        for partition in slice {
            self.reevaluate(cx, keeper, partition, group);
        }
        if is_finished {
            self.ready.deferred.scans.remove(&group);
            if repeat {
                self.start_scan(cx.state, queue, group);
            }
        }
        is_finished && !repeat
    }

    /// Evaluates the queue's fan-out entries up to number `end` for one consumer group, as far as `units` allow.
    /// Returns whether it reached `end`.
    fn apply_changes(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        group: GroupId,
        end: u64,
        units: &mut usize,
    ) -> bool {
        let Some(fan_out) = self.ready.deferred.fan_outs.get_mut(&queue) else { return true };
        if !cx.state.groups().contains_key(&group) {
            fan_out.seen.remove(&group);
            return true;
        }
        let seen = fan_out.seen.entry(group).or_default();
        let mut rest = fan_out.changes.range(*seen + 1..).take_while(|(number, _)| **number <= end);
        let mut slice = SmallVec::<[PartitionId; 32]>::new();
        for (number, partition) in rest.by_ref().take(*units) {
            *seen = *number;
            slice.push(*partition);
        }
        let is_finished = rest.next().is_none();
        *units -= slice.len();
        for partition in slice {
            self.reevaluate_change(cx, keeper, partition, group);
        }
        is_finished
    }

    fn advance_fan_out(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        units: &mut usize,
    ) {
        let deferred = &mut self.ready.deferred;
        let Some(fan_out) = deferred.fan_outs.get_mut(&queue) else { return };
        if let Some(group) = fan_out.round.last().copied() {
            let end = fan_out.round_end;
            if self.apply_changes(cx, keeper, queue, group, end, units)
                && let Some(fan_out) = self.ready.deferred.fan_outs.get_mut(&queue)
            {
                fan_out.round.pop();
            }
            return;
        }
        if !fan_out.trim(units) {
            return;
        }
        if fan_out.changes.is_empty() {
            deferred.fan_outs.remove(&queue);
            return;
        }
        fan_out.round_end = deferred.changes;
        let Some(queue) = cx.state.queues().get(&queue) else { return };
        fan_out.round.extend(queue.groups.values());
        fan_out.round.sort_unstable_by(|one, other| other.cmp(one));
        // Groups with a waiting long poll go first.
        let polls = self.parked.first_by_group(queue);
        fan_out.round.extend(polls.iter().rev().filter_map(|pop| queue.groups.get(pop.group.as_str())));
        *units = units.saturating_sub(fan_out.round.len() / 8);
    }

    /// Brings the list of one group up to date, as far as `units` allow.
    pub(in crate::delivery) fn refresh(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        group: GroupId,
        units: &mut usize,
    ) -> Freshness {
        while let Some(partition) = self.ready.due_timer(group, cx.now) {
            if !spend(units) {
                return Freshness::Behind;
            }
            self.fire_timer(cx, keeper, partition, group);
        }
        if !self.apply_changes(cx, keeper, queue, group, u64::MAX, units) {
            return Freshness::Behind;
        }
        if !self.ready.deferred.scans.contains_key(&group) {
            return self.refresh_cold(cx, keeper, group);
        }
        if self.ready.lists.get(&group).is_some_and(|list| list.unknown().len() >= UNKNOWN_MAX) {
            return Freshness::NeedsLookups;
        }
        if self.advance_scan(cx, keeper, group, units) {
            self.refresh_cold(cx, keeper, group)
        } else {
            Freshness::Behind
        }
    }

    /// Lists the group's oldest partitions that are on disk. Returns `Freshness::NeedsLoad` if the first one has to be
    /// loaded.
    fn refresh_cold(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        group: GroupId,
    ) -> Freshness {
        if !self.ready.unfilled.contains(&group) {
            return Freshness::Current;
        }
        if self.ready.lists.get(&group).is_some_and(|list| list.unknown().len() >= UNKNOWN_MAX) {
            return Freshness::NeedsLookups;
        }
        match self.refill(cx, keeper, group, IDLE_AHEAD) {
            Some((0, next)) => Freshness::NeedsLoad(next),
            _ => Freshness::Current,
        }
    }

    fn may_refill(&self, cx: View<'_>) -> bool {
        !self.ready.unfilled.is_empty() && !cx.state.store.is_loading() && self.may_scan(cx)
    }

    fn may_scan(&self, cx: View<'_>) -> bool {
        cx.wanted.len() + self.ready.to_serve.len() + self.ready.postponed.len() < QUEUED_MAX
    }

    /// Whether `advance_deferred` can make progress.
    pub(crate) fn has_deferred(&self, cx: View<'_>) -> bool {
        let deferred = &self.ready.deferred;
        !deferred.discarded.is_empty()
            || self.may_refill(cx)
            || !deferred.fan_outs.is_empty()
            || (!deferred.scans.is_empty() && self.may_scan(cx))
    }

    /// Runs one slice of each kind of deferred work.
    pub(in crate::delivery) fn advance_deferred(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
    ) {
        if self.may_refill(cx.view()) {
            let (groups, last) = (&self.ready.unfilled, self.ready.deferred.last_refill);
            let in_order = groups.range((Excluded(last), Unbounded)).chain(groups.range(..=last));
            for group in in_order.take(INLINE_PARTITIONS).copied().collect::<Vec<_>>() {
                // The round-robin position does not pass a group that waits for a load, so that it is retried first.
                if !matches!(self.refill(cx, keeper, group, IDLE_AHEAD), Some((0, _))) {
                    self.ready.deferred.last_refill = group;
                }
            }
        }
        let mut units = if self.may_scan(cx.view()) { SLICE } else { 0 };
        while units > 0
            && let Some(group) = rotate(&self.ready.deferred.scans, &mut self.ready.deferred.last_scan)
        {
            self.advance_scan(cx, keeper, group, &mut units);
            spend(&mut units);
        }
        let mut units = SLICE;
        while units > 0
            && let Some(queue) = rotate(&self.ready.deferred.fan_outs, &mut self.ready.deferred.last_fan_out)
        {
            self.advance_fan_out(cx, keeper, queue, &mut units);
            spend(&mut units);
        }
        let mut units = SLICE;
        while spend(&mut units)
            && let Some(list) = self.ready.deferred.discarded.last_mut()
        {
            if !list.remove_one() {
                self.ready.deferred.discarded.pop();
            }
        }
    }
}
