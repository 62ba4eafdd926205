//! Samples of the node's counters over the last 15 minutes.

use std::collections::VecDeque;
use std::sync::MutexGuard;

use comb_storage::io::{Clock, Usage};
use comb_storage::meters::{Event, Meters};
use comb_storage::sync::Mutex;

pub(crate) const MINUTE_US: u64 = 60_000_000;
pub(crate) const RECENT_MINUTES: u64 = 15;
/// `Recent::record` is called every second, so this keeps every fifth call.
const MIN_SAMPLE_US: u64 = 4_500_000;

pub(crate) const RATES: [Event; 3] = [Event::PushMessages, Event::Processed, Event::AckFailed];

/// A number of events and their total duration in microseconds.
#[derive(Clone, Copy)]
pub(crate) struct Timed(pub(crate) u64, u64);

impl Timed {
    pub(crate) fn mean_ms_since(self, earlier: Timed) -> Option<f64> {
        Some(self.1.wrapping_sub(earlier.1).checked_div(self.0 - earlier.0)? as f64 / 1e3)
    }
}

/// The counters at one instant.
pub(crate) struct Sample {
    pub(crate) boot_us: u64,
    cpu_us: u64,
    pub(crate) events: [u64; RATES.len()],
    pub(crate) deliveries: Timed,
    pub(crate) commits: Timed,
}

/// Samples of the node's counters.
#[derive(Default)]
pub(crate) struct Recent(Mutex<VecDeque<Sample>>);

impl Recent {
    pub(crate) fn samples(&self) -> MutexGuard<'_, VecDeque<Sample>> {
        self.0.lock()
    }

    /// Takes a sample if one is due.
    pub(crate) fn record(&self, meters: &Meters, clock: &Clock) {
        let mut samples = self.samples();
        let boot_us = clock.boot_us();
        if samples.back().is_some_and(|last| boot_us - last.boot_us < MIN_SAMPLE_US) {
            return;
        }
        samples.retain(|sample| boot_us - sample.boot_us <= RECENT_MINUTES * MINUTE_US);
        let (usage, commits) = (Usage::now(), &meters.commits.sync_us);
        samples.push_back(Sample {
            boot_us,
            cpu_us: usage.user_us + usage.system_us,
            events: RATES.map(|event| meters.flow.get(event)),
            deliveries: Timed(meters.flow.get(Event::PopMessages), meters.flow.lag_us.get()),
            commits: Timed(commits.buckets().map(|(_, count)| count).sum(), commits.sum()),
        });
    }

    pub(crate) fn cpu_percent(&self) -> Option<u64> {
        let mut samples = self.samples();
        let [before, last] = samples.make_contiguous().last_chunk()?;
        Some(100 * last.cpu_us.saturating_sub(before.cpu_us) / (last.boot_us - before.boot_us))
    }
}
