//! Retries the tasks and lookups that wait for data from the archive, and describes segments to the offload thread.
//!
//! Such work does not count against the limit of local reads, so an outage of the archive cannot block other requests.
//! When any fetch finishes, it wakes the storage thread, which retries all waiting work. The thread compares counts of
//! finished fetches, so it also notices a fetch that finished between a cache miss and the start of the wait.

use std::collections::BTreeSet;

use comb_storage::engine::{Answer, Engine, ReadError, SegmentSurvey, SurveyedSegment, Tier};
use comb_storage::index::Found;
use comb_storage::io::{Ring, Unavailable};
use comb_storage::types::{LogTime, PartitionId};

use crate::evidence::archive::archive_partitions;
use crate::state::State;

/// Waiting work is tried again after each fetch, and at this interval.
const RETRY_US: u64 = 100_000;

/// Tracks when the work that waits for a fetch must be retried.
#[derive(Default)]
pub(super) struct AwaitingFetch {
    /// The partitions whose background lookups are to be repeated.
    pub(super) partitions: BTreeSet<PartitionId>,
    /// The number of finished fetches at the last retry.
    fetches: u64,
    due: LogTime,
}

impl AwaitingFetch {
    /// The time of the next retry, if anything waits.
    pub(super) fn due(&self, tier: &Tier, has_tasks: bool) -> Option<LogTime> {
        let is_waiting = has_tasks || !self.partitions.is_empty();
        is_waiting.then(|| if tier.fetcher.finished() == self.fetches { self.due } else { LogTime(0) })
    }

    /// Records a cache miss that occurred when `fetches` fetches had finished. Any later fetch makes a retry due.
    pub(super) fn missed_at(&mut self, fetches: u64) {
        self.fetches = self.fetches.min(fetches);
    }

    pub(super) fn fetches(&self) -> u64 {
        self.fetches
    }

    pub(super) fn begin_retry(&mut self, tier: &Tier, now: LogTime) {
        (self.fetches, self.due) = (tier.fetcher.finished(), now.plus_us(RETRY_US));
    }
}

/// Returns why the result of a lookup must wait for the archive: its index rows, or the messages that a pop has
/// requested, are not local yet.
pub(super) fn obstacle(tier: &Tier, (_, found): &Answer) -> Option<Unavailable> {
    match found {
        Ok(Found::Runs(runs)) => tier.awaited(runs.first()?).err(),
        Err(ReadError::Remote(cause)) => Some(cause.clone()),
        Ok(_) | Err(ReadError::Failed(_)) => None,
    }
}

/// Describes the sealed segments to the offload thread, if it has requested that.
pub(super) fn answer_offloader(state: &mut State, engine: &Engine<impl Ring>) {
    engine.answer_offloader(|is_read| {
        let now = engine.log_time();
        let sealed = state.index().segments().filter(|(_, segment)| segment.is_indexed());
        let seen = sealed.map(|(number, segment)| SurveyedSegment {
            number,
            age_seconds: now.0.saturating_sub(segment.last_logged().0) / 1_000_000,
            is_sparse: segment.live() * 4 < segment.messages() && !segment.has_survivors(),
            is_read: is_read(number),
        });
        let segments: Vec<SurveyedSegment> = seen.collect();
        let windows = state.queues().values().filter(|queue| !queue.name.is_empty());
        let dedup_seconds = windows.map(|queue| queue.options.dedup_window_seconds).max().unwrap_or(0).into();
        // Mark old offloaded segments as unreadable, so that counts and listings use estimates instead of fetching
        // their index files.
        for seen in
            segments.iter().filter(|it| !it.is_within(dedup_seconds) && engine.tier().is_remote(it.number))
        {
            state.index_mut().set_unreadable(seen.number);
        }
        SegmentSurvey { segments, dedup_seconds, ledger: archive_partitions(state).collect() }
    });
}
