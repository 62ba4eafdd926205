//! Tells the maintenance thread which Bloom filters of transaction ids this node needs and how much memory they may
//! use. Raises a problem if deduplication is slow because filters are missing.

use comb_storage::engine::{Engine, Needs, Slow};
use comb_storage::io::Ring;
use comb_storage::problems::Code;
use comb_storage::types::LogTime;

use crate::memory::{Budget, Shares, mib};
use crate::state::State;

/// The filters' budget in bytes if the broker has no memory limit.
const UNLIMITED: u64 = 1 << 50;

/// The length of the periods over which `FilterBudget` takes its minimum.
const PERIOD_SECONDS: u64 = 15;

/// The memory available for filters. It is the minimum over the current and the previous period, because the memory for
/// the active segment's index rows rises and falls with every segment.
#[derive(Debug, Default)]
pub(super) struct FilterBudget {
    lowest: Option<u64>,
    lowest_before: Option<u64>,
    period_end: LogTime,
    /// The budget that was last sent to the maintenance thread.
    sent_bytes: u64,
    due: LogTime,
}

impl FilterBudget {
    pub(super) fn limit(&mut self, shares: &Shares) {
        let bytes = *self.lowest.insert(shares.for_filters().min(self.lowest.unwrap_or(UNLIMITED)));
        if bytes + shares.limit.bytes / 32 < self.sent_bytes {
            self.due = LogTime(0);
        }
    }

    /// Sends the required filters and their budget to the maintenance thread, at most once a second unless the budget
    /// has dropped.
    #[inline]
    pub(super) fn tend(
        &mut self,
        now: LogTime,
        budget: &Budget,
        state: &mut State,
        engine: &mut Engine<impl Ring>,
    ) {
        if now < self.due {
            return;
        }
        if self.period_end <= now {
            (self.lowest_before, self.period_end) = (self.lowest.take(), now.plus_seconds(PERIOD_SECONDS));
        }
        let shares = budget.shares().inspect(|shares| self.limit(shares));
        self.sent_bytes = self.lowest.into_iter().chain(self.lowest_before).min().unwrap_or(UNLIMITED);
        self.due = now.plus_seconds(1);
        if state.index().segments().all(|(_, segment)| !segment.is_indexed()) && !state.index().has_filters()
        {
            state.index_mut().demand.measure(now);
        } else {
            engine.set_filter_needs(needs(state, now, self.sent_bytes));
        }
        let problems = &engine.meters().problems;
        match (engine.filter_status().slow.clone(), shares) {
            (Some(Slow::Memory { ids, bytes }), Some(shares)) => {
                let cause = format!(
                    "pushes read from disk to find duplicates: the filters of {ids} transaction ids need {}, and {} are \
                     available",
                    mib(bytes),
                    mib(self.sent_bytes)
                );
                // Recommend a quarter more than is needed now, because the deduplication window may still be filling.
                let limit = mib(shares.limit_for_filters(bytes + bytes / 4, self.sent_bytes));
                let origin = shares.limit.origin();
                let remedy =
                    format!("raise {origin} to {limit}, lower dedupWindowSeconds, or send UUIDv7 ids");
                problems.raise(Code::DedupSlow.because(cause).remedy(remedy));
            }
            (Some(Slow::Rebuilding { ids }), _) => {
                let cause = format!("pushes are slow until {ids} more transaction ids are in id maps");
                problems.raise(Code::DedupSlow.because(cause).remedy("wait until the maps are built"));
            }
            (Some(Slow::Failed(error)), _) => {
                let cause = format!("pushes are slow because an id map cannot be written: {error}");
                problems.raise(
                    Code::DedupSlow
                        .because(cause)
                        .remedy("check the free space and the permissions of the directory"),
                );
            }
            _ => problems.clear(Code::DedupSlow),
        }
    }
}

fn needs(state: &mut State, now: LogTime, bytes: u64) -> Needs {
    // Queues without a name hold the cold ledger. Its ids are searched for its whole retention period.
    let (window, ledger) =
        state.queues().values().fold((0, 0), |(window, ledger), queue| match queue.name.is_empty() {
            true => (window, queue.options.retention_seconds.max(ledger)),
            false => (queue.options.dedup_window_seconds.max(window), ledger),
        });
    #[cfg(feature = "sim")]
    let bytes = if super::sim::RESIDENT.get() == Some(1) { 0 } else { bytes };
    let [window, ledger] = [window, ledger].map(|seconds| now.minus_seconds(seconds.into()));
    Needs { window, ledger, reach: state.index_mut().demand.measure(now), bytes }
}

/// Returns the needs at a start, and the number of segments without an id map at which one is built.
pub(super) fn first_needs(budget: &Budget, state: &mut State, now: LogTime) -> (Needs, usize) {
    let needs = needs(state, now, budget.shares().map_or(UNLIMITED, |shares| shares.for_filters()));
    let batch = 16;
    #[cfg(feature = "sim")]
    let batch = super::sim::RESIDENT.get().map_or(batch, |resident| 1 + resident % 2);
    (needs, batch)
}
