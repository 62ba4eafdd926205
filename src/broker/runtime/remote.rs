//! The tasks and background lookups that wait for the archive, and the storage thread's side of offloading.
//!
//! They take none of the slots of local reads, so an outage of the store cannot block other requests.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::broker::evidence::archive::archive_partitions;
use crate::broker::state::State;
use crate::engine::commit::Engine;
use crate::engine::lookup::{Answer, remote_cause};
use crate::engine::tier::Tier;
use crate::engine::tier::offload::{Seen, Survey};
use crate::index::{Found, Lookup};
use crate::io::{Ring, Unavailable};
use crate::types::{LogTime, PartitionId};

/// Waiting work is tried again after each fetch, and at this interval.
const RETRY_US: u64 = 100_000;

/// How often the storage thread checks for finished fetches while work waits.
const POLL: Duration = Duration::from_millis(2);

/// Work that waits for a fetch.
pub(super) struct AwaitingFetch<Job> {
    /// Each with the lookups to repeat.
    pub(super) jobs: Vec<(Job, Vec<Lookup>)>,
    /// The partitions whose background lookups are to be repeated.
    pub(super) partitions: BTreeSet<PartitionId>,
    /// The number of finished fetches at the last retry.
    fetches: u64,
    due: LogTime,
}

impl<Job> Default for AwaitingFetch<Job> {
    fn default() -> Self {
        AwaitingFetch { jobs: Vec::new(), partitions: BTreeSet::new(), fetches: 0, due: LogTime(0) }
    }
}

impl<Job> AwaitingFetch<Job> {
    pub(super) fn timeout(&self) -> Option<Duration> {
        (!self.jobs.is_empty() || !self.partitions.is_empty()).then_some(POLL)
    }

    /// Notes that work found its data missing when this many fetches had finished.
    pub(super) fn missed_at(&mut self, fetches: u64) {
        self.fetches = self.fetches.min(fetches);
    }

    pub(super) fn fetches(&self) -> u64 {
        self.fetches
    }

    pub(super) fn is_due(&mut self, tier: &Tier, now: LogTime) -> bool {
        if self.timeout().is_none() {
            return false;
        }
        let fetches = tier.fetcher.finished();
        let is_due = fetches != self.fetches || self.due <= now;
        if is_due {
            (self.fetches, self.due) = (fetches, now.plus_us(RETRY_US));
        }
        is_due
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
    engine.answer_offloader(|is_read| {
        let now = engine.log_time();
        let sealed = state.index.segments().filter(|(_, segment)| segment.is_indexed());
        let seen = sealed.map(|(number, segment)| Seen {
            number,
            age_seconds: now.0.saturating_sub(segment.last_logged().0) / 1_000_000,
            is_sparse: segment.live() * 4 < segment.messages() && !segment.has_survivors(),
            is_read: is_read(number),
        });
        let segments: Vec<Seen> = seen.collect();
        let windows = state.queues.values().filter(|queue| !queue.name.is_empty());
        let dedup_seconds = windows.map(|queue| queue.options.dedup_window_seconds).max().unwrap_or(0).into();
        // Counts and listings estimate what only a remote index knows.
        for seen in
            segments.iter().filter(|it| it.age_seconds > dedup_seconds && engine.tier().is_remote(it.number))
        {
            state.index.set_unreadable(seen.number);
        }
        Survey { segments, dedup_seconds, ledger: archive_partitions(state).collect() }
    });
}
