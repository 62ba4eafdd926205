//! The tasks and background lookups that wait for the archive, and the storage thread's side of offloading.
//!
//! They take none of the slots of local reads, so an outage of the store cannot block other requests. The end
//! of a fetch wakes the storage thread, which then retries all of them. It compares counts of finished fetches, so a
//! fetch that ends between a miss and the start of the wait is not overlooked.

use crate::broker::evidence::archive::archive_partitions;
use crate::broker::state::State;
use crate::engine::commit::Engine;
use crate::engine::lookup::{Answer, remote_cause};
use crate::engine::tier::Tier;
use crate::engine::tier::offload::{SegmentSurvey, SurveyedSegment};
use crate::index::Found;
use crate::io::{Ring, Unavailable};
use crate::sorted::SortedSet;
use crate::types::{LogTime, PartitionId};

/// Waiting work is tried again after each fetch, and at this interval.
const RETRY_US: u64 = 100_000;

/// When work that waits for a fetch is retried.
#[derive(Default)]
pub(super) struct AwaitingFetch {
    /// The partitions whose background lookups are to be repeated.
    pub(super) partitions: SortedSet<PartitionId>,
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

    /// Notes that work found its data missing when this many fetches had finished.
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

/// Why an answer has to wait for the archive: for its index rows, or for the messages that a pop has requested.
pub(super) fn obstacle(tier: &Tier, (_, found): &Answer) -> Option<Unavailable> {
    match found {
        Ok(Found::Runs(runs)) => tier.awaited(runs.first()?).err(),
        Ok(_) => None,
        Err(error) => remote_cause(error),
    }
}

/// Describes the sealed segments to the offloader, if it has asked.
pub(super) fn answer_offloader(state: &mut State, engine: &Engine<impl Ring>) {
    engine.reads.answer_offloader(|is_read| {
        let now = engine.log_time();
        let sealed = state.index.segments().filter(|(_, segment)| segment.is_indexed());
        let seen = sealed.map(|(number, segment)| SurveyedSegment {
            number,
            age_seconds: now.0.saturating_sub(segment.last_logged().0) / 1_000_000,
            is_sparse: segment.live() * 4 < segment.messages() && !segment.has_survivors(),
            is_read: is_read(number),
        });
        let segments: Vec<SurveyedSegment> = seen.collect();
        let windows = state.queues.values().filter(|queue| !queue.name.is_empty());
        let dedup_seconds = windows.map(|queue| queue.options.dedup_window_seconds).max().unwrap_or(0).into();
        // Counts and listings estimate what only a remote index knows.
        for seen in
            segments.iter().filter(|it| it.age_seconds > dedup_seconds && engine.tier().is_remote(it.number))
        {
            state.index.set_unreadable(seen.number);
        }
        SegmentSurvey { segments, dedup_seconds, ledger: archive_partitions(state).collect() }
    });
}
