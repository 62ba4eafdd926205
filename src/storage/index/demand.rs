//! Measures how far back in time searches for transaction ids go, so that memory goes to the filters that are used.
//!
//! Searches are counted in buckets by the logarithm of the age that they reach. The counts decay with a time constant
//! of 32 seconds, so each is about 32 times a rate per second. Only the storage thread writes them; they are atomic
//! because `Index` has to stay `Sync`.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::types::LogTime;

/// The decayed count for about 100 searches per second. Less frequent searches can afford to read files.
const FREQUENT: u64 = 3_000;

/// How far back in log time recent searches for transaction ids have gone.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reach {
    /// The time beyond which at most one search in 16 goes. It is `None` while there are few searches.
    pub(crate) usual: Option<LogTime>,
    /// The time beyond which searches are too rare to need filters. It is `None` while there are few searches.
    pub(crate) frequent: Option<LogTime>,
    /// Whether more than one search in 100 reads a file without finding the id.
    pub(crate) is_slow: bool,
}

/// One bucket of searches that went back by a similar age.
#[derive(Debug, Default)]
struct Searches {
    count: AtomicU64,
    /// The highest age that a search in this bucket has reached, in microseconds.
    age: AtomicU64,
    /// The log time of the last search. `age` is measured from it, so that a pause in traffic does not release the
    /// oldest filters.
    last: AtomicU64,
}

#[derive(Debug, Default)]
pub struct SearchDemand {
    by_age: [Searches; 32],
    /// The decayed count of searches that read a file and found nothing.
    pub useless_reads: u64,
    /// The log time of the last call of `measure`.
    measured: LogTime,
}

impl SearchDemand {
    #[inline]
    pub(super) fn count(&self, ids: usize, since: LogTime) {
        let age = self.measured.0.saturating_sub(since.0);
        if let Some(Searches { count, age: highest, last }) =
            self.by_age.get((age >> 20 | 1).ilog2() as usize)
        {
            highest
                .store(if count.load(Relaxed) == 0 { age } else { age.max(highest.load(Relaxed)) }, Relaxed);
            count.store(count.load(Relaxed) + ids as u64, Relaxed);
            last.store(self.measured.0, Relaxed);
        }
    }

    pub fn measure(&mut self, now: LogTime) -> Reach {
        let seconds = now.0.saturating_sub(std::mem::replace(&mut self.measured, now).0) as f64 / 1e6;
        let decayed = |count: u64| (count as f64 * (-seconds / 32.0).exp()) as u64;
        // This count decays eight times as fast as the others, so that `is_slow` clears soon after its cause ends.
        self.useless_reads = (self.useless_reads as f64 * (-seconds / 4.0).exp()) as u64;
        self.by_age
            .iter()
            .for_each(|Searches { count, .. }| count.store(decayed(count.load(Relaxed)), Relaxed));
        let total: u64 = self.by_age.iter().map(|Searches { count, .. }| count.load(Relaxed)).sum();
        let reached_by = |searches: u64| {
            let mut sum = 0;
            let Searches { age, last, .. } = self.by_age.iter().rfind(|Searches { count, .. }| {
                sum += count.load(Relaxed);
                sum >= searches
            })?;
            Some(LogTime(last.load(Relaxed).saturating_sub(age.load(Relaxed))))
        };
        Reach {
            usual: reached_by(FREQUENT.max(total / 16)),
            frequent: reached_by(FREQUENT),
            is_slow: 8 * self.useless_reads > FREQUENT.max(total / 100),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_does_not_shorten_the_reach() {
        let (mut demand, at) = (SearchDemand::default(), |seconds| LogTime(0).plus_seconds(seconds));
        demand.measure(at(60));
        demand.count(1_000_000, at(0));
        assert_eq!([61, 75, 90].map(|second| demand.measure(at(second)).usual), [Some(at(0)); 3]);
    }

    #[test]
    fn the_reach_ignores_rare_searches_and_fades() {
        let (mut demand, at) = (SearchDemand::default(), |seconds| LogTime(0).plus_seconds(seconds));
        demand.measure(at(10_000));
        for (ids, since) in [(1_000_000, 9_995), (10_000, 6_400), (10, 0)] {
            demand.count(ids, at(since));
        }
        let reach = demand.measure(at(10_001));
        assert_eq!((reach.usual, reach.frequent, reach.is_slow), (Some(at(9_995)), Some(at(6_400)), false));
        demand.useless_reads = 20_000;
        assert!(demand.measure(at(10_002)).is_slow);
        let reach = (10_003..10_300).fold(reach, |_, second| demand.measure(at(second)));
        assert_eq!((reach.usual, reach.frequent, reach.is_slow), (None, None, false));
    }
}
