//! Measures the memory of the state and the engine, reports it to the memory budget, and sizes the caches to fit into
//! the rest. Followers do this too.
//!
//! Collections that have much unused capacity are shrunk, one per step of the storage thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use comb_storage::engine::Engine;
use comb_storage::index::cold;
use comb_storage::io::{Ring, free_kept_blocks, release_in_background, release_thread_memory};
use comb_storage::types::{LogTime, Seq};

use super::filters::FilterBudget;
use super::storage::Storage;
use crate::delivery::ready::PendingPairs;
use crate::memory::{Budget, Part, Priority, Shares};
use crate::state::State;
use crate::state::cursors::Cursors;
use crate::state::memory::{Footprint, Meter, READY_BYTES};
use crate::state::slack::Slack;

/// Time between two measurements, in microseconds.
const INTERVAL_US: u64 = 50_000;

/// Time between two measurements while at least `AMPLE_BYTES` are available to producers. Large requests cause an
/// earlier measurement.
const AMPLE_INTERVAL_US: u64 = 250_000;
const AMPLE_BYTES: u64 = 2 << 30;

/// After a rejection for lack of memory, the daemon reports that it is rejecting requests for this long, in
/// microseconds.
const REJECTING_US: u64 = 10_000_000;

/// Time between two checks for unused capacity, in microseconds.
const SHRINK_CHECK_US: u64 = 5_000_000;

/// Measures memory at intervals while the storage thread is active, and stops when it is idle.
#[derive(Debug, Default)]
pub(super) struct Accountant {
    budget: Arc<Budget>,
    meter: Meter,
    due: LogTime,
    /// The seq of the newest commit at the last measurement.
    seq: Seq,
    /// Whether another measurement is needed, because a step has run since the last one or that one was incomplete.
    is_behind: bool,
    rejecting_until: Option<LogTime>,
    filters: FilterBudget,
}

impl Accountant {
    pub(super) fn new(budget: Arc<Budget>) -> Accountant {
        Accountant { budget, ..Accountant::default() }
    }

    /// When an idle storage thread must wake up for the next measurement.
    pub(super) fn due(&self) -> Option<LogTime> {
        self.is_behind.then_some(self.due).or(self.rejecting_until)
    }

    /// Whether this step should measure. If it is too early, a later measurement is scheduled.
    fn is_due(&mut self, now: LogTime) -> bool {
        self.is_behind = self.is_behind || self.budget.limit().is_some();
        self.is_behind && self.due <= now
    }

    /// Schedules another measurement if the step has changed the state or rejected a request after it measured.
    pub(super) fn note_step(&mut self, seq: Seq, has_rejections: bool) {
        self.is_behind =
            self.is_behind || ((seq != self.seq || has_rejections) && self.budget.limit().is_some());
    }

    /// Does the accounting for one step of a follower. A follower has no ready lists, but reserves their memory,
    /// because it may become the leader.
    pub(super) fn follow(&mut self, state: &mut State, engine: &mut Engine<impl Ring>) {
        let now = engine.log_time();
        self.filters.tend(now, &self.budget, state, engine);
        if self.is_due(now) {
            let mut footprint = self.measure(state, engine);
            footprint.reserve.cursors += state.resident_count() as u64 * READY_BYTES;
            let is_full = self
                .publish(&footprint, state, engine, 0)
                .is_some_and(|(shares, _)| shares.headroom(Priority::Finish) == 0);
            if is_full && self.rejecting_until.is_none() {
                tracing::warn!(
                    "this follower is nearly out of memory and cannot reject what the leader accepts; \
                     give every node the same memory.limit"
                );
                self.rejecting_until = Some(engine.log_time().plus_us(REJECTING_US));
            }
            self.rejecting_until.take_if(|until| *until <= engine.log_time());
        }
    }

    fn measure(&mut self, state: &State, engine: &Engine<impl Ring>) -> Footprint {
        let has_changed = std::mem::replace(&mut self.seq, engine.staged()) != engine.staged()
            || state.has_remains()
            || state.store.is_loading();
        let footprint = self.meter.measure(state, has_changed);
        self.due = engine.log_time().plus_us(INTERVAL_US);
        self.is_behind = has_changed || !self.meter.is_current();
        footprint
    }

    /// Reports a measurement to the budget, and resizes the caches. Returns the budget's new shares and the capacity
    /// for the cache of decompressed runs, or `None` without a memory limit.
    fn publish(
        &mut self,
        footprint: &Footprint,
        state: &mut State,
        engine: &mut Engine<impl Ring>,
        inflated_max: u64,
    ) -> Option<(Shares, u64)> {
        let mut sizes = footprint.sizes;
        sizes.add(Part::Commits, engine.commit_bytes());
        sizes.add(Part::Caches, engine.tail_cache_bytes());
        sizes.add(Part::Filters, engine.filter_status().pass_bytes);
        self.budget.set_storage(&sizes, footprint.reserve);
        let shares = self.budget.shares()?;
        state.store.limits.follow(&shares, footprint.partition_bytes, state.resident_count());
        // Each measurement counts only one block of partitions, so a large state keeps the short interval.
        if shares.headroom(Priority::Produce) >= AMPLE_BYTES && state.resident_count() < 100_000 {
            self.due = engine.log_time().plus_us(AMPLE_INTERVAL_US);
        }
        // All caches shrink in proportion to their configured sizes.
        let wanted = engine.cache_bytes_configured() + cold::BYTES_MAX + inflated_max;
        let allowed = shares.for_caches().min(wanted);
        let share = |bytes: u64| (u128::from(bytes) * u128::from(allowed) / u128::from(wanted)) as u64;
        engine.limit_caches(share);
        state.index_mut().cold.limit(share(cold::BYTES_MAX));
        self.filters.limit(&shares);
        Some((shares, share(inflated_max)))
    }

    fn note_rejections(&mut self, count: u64, shares: &Shares, now: LogTime) {
        let budget = &self.budget;
        if count > 0 {
            budget.rejections.set(budget.rejections.get() + count);
            if self.rejecting_until.replace(now.plus_us(REJECTING_US)).is_none() {
                tracing::warn!("rejecting requests that grow the state: {}", shares.summary());
            }
        } else if self.rejecting_until.take_if(|until| *until <= now).is_some() {
            tracing::info!(
                "no request has been rejected for memory in the last {} s",
                REJECTING_US / 1_000_000
            );
        }
        budget.rejecting.set(self.rejecting_until.is_some().into());
    }
}

/// Decides when collections are checked for unused capacity.
#[derive(Debug, Default)]
pub(super) struct ShrinkSchedule {
    due: Option<LogTime>,
    /// Whether a collection has shrunk since the last check that found nothing to shrink.
    shrunk: bool,
}

impl ShrinkSchedule {
    /// Schedules a check after activity that may leave collections larger than necessary.
    pub(super) fn note(&mut self, now: LogTime) {
        self.due.get_or_insert(now.plus_us(SHRINK_CHECK_US));
    }

    /// The time of the next check, if one is scheduled.
    pub(super) fn due(&self) -> Option<LogTime> {
        self.due
    }
}

impl<R: Ring> Storage<R> {
    /// Measures the memory if that is due, and updates the limits for admitting requests.
    pub(super) fn account(&mut self) {
        let (core, accountant) = (&mut self.core, &mut self.accountant);
        accountant.filters.tend(core.now, &accountant.budget, &mut core.state, &mut core.journal);
        if !accountant.is_due(core.now) && !core.shared.memory.is_outdated() {
            return;
        }
        let mut footprint = accountant.measure(&core.state, &core.journal);
        let PendingPairs { listed, unevaluated } = core.features.dispatcher.pending(&core.state);
        footprint.sizes.add(Part::Partitions, core.features.retention.memory_bytes());
        footprint.sizes.add(Part::Cursors, listed * READY_BYTES);
        footprint.sizes.add(Part::Caches, core.shared.inflated.bytes());
        footprint.sizes.add(Part::Commits, self.load_bytes + self.space.memory_bytes());
        // Reserve a full-size cursor only for the pairs of group and partition that do not have one yet.
        let missing = footprint.pairs_max.saturating_sub(core.state.cursors().full_len() as u64);
        footprint.reserve.cursors += listed.min(missing) * Cursors::FULL_BYTES;
        footprint.reserve.scans =
            unevaluated * READY_BYTES + unevaluated.min(missing.saturating_sub(listed)) * Cursors::FULL_BYTES;
        accountant.is_behind |= unevaluated > 0;
        let inflated_max = crate::staging::inflated::BYTES_MAX;
        let published = accountant.publish(&footprint, &mut core.state, &mut core.journal, inflated_max);
        let Some((shares, inflated_bytes)) = published else { return };
        core.shared.inflated.limit(inflated_bytes);
        let admission = &mut core.shared.memory;
        admission.update(shares, footprint.groups_max);
        accountant.note_rejections(admission.take_rejections(), &shares, core.now);
        let active = core.state.index().segment(core.journal.active_segment());
        // Seal the active segment early if its index rows grow too large, as they do with small messages. They must not
        // displace the filters, and must leave memory for the next segment's rows while the index file is built.
        let is_short =
            admission.pressure || core.journal.filter_status().wanted_bytes > admission.segment_rows_max();
        let rows_max = admission.segment_rows_max() * if is_short { 1 } else { 3 };
        if active.is_some_and(|segment| segment.peak_bytes() >= rows_max) {
            core.journal.roll_soon();
        }
    }

    /// Shrinks one collection if a check is due, and releases the thread's free memory if that was requested.
    pub(super) fn give_back(&mut self) {
        if self.status.release_memory.load(Ordering::Relaxed) {
            self.status.release_memory.store(false, Ordering::Relaxed);
            release_thread_memory();
        }
        let core = &mut self.core;
        if self.shrinking.due.is_none_or(|due| due > core.now) {
            return;
        }
        let gave = core.give_back()
            || self.parked.give_back()
            || self.resumed.give_back()
            || self.completions.give_back()
            || self.ready.give_back();
        if !gave && std::mem::take(&mut self.shrinking.shrunk) && !release_in_background() {
            free_kept_blocks();
        }
        self.shrinking.shrunk |= gave;
        // Deleted queues and long polls can free memory without any new request, so keep checking while there are some.
        let moves = core.state.has_remains() || core.features.dispatcher.parked_pops() > 0;
        self.shrinking.due = match (gave, moves) {
            (true, _) => Some(core.now),
            (false, true) => Some(core.now.plus_us(SHRINK_CHECK_US)),
            (false, false) => None,
        };
    }
}
