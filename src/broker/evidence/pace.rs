//! When settled operations move to the archive.
//!
//! They normally stay in memory for a minute. When too many settle for that, they are archived in small batches while they
//! are still in the processor's cache, until the load falls.

use comb_storage::types::LogTime;

/// How long a settled operation stays in memory, in microseconds. Most duplicates arrive soon.
const REST_US: u64 = 60_000_000;

/// More settled operations than this start early archiving.
const RESTING_MAX: usize = 100_000;

/// Early archiving walks whenever this many more have settled. It ends when that takes longer than `WALK_US`.
/// A commit that archives writes a second file, so most commits must not. A walk still fits one step.
const EARLY_BATCH: usize = 768;

/// Maximum time between two walks over the settled operations, in microseconds.
const WALK_US: u64 = 1_000_000;

/// The schedule of the walks.
#[derive(Debug, Default)]
pub(super) struct Pace {
    next_walk: LogTime,
    is_walking: bool,
    is_early: bool,
    /// Settled operations that the last walk left in memory.
    kept: usize,
}

impl Pace {
    /// Whether a walk is in progress or starts now, given the number of settled operations in memory.
    pub(super) fn walks(&mut self, settled: usize, now: LogTime) -> bool {
        // A walk visits the operations that must stay again, so it waits for at least as many new ones.
        let is_crowded = settled > if self.is_early { 2 * self.kept + EARLY_BATCH } else { RESTING_MAX };
        if !self.is_walking && (is_crowded || self.next_walk <= now) {
            (self.is_walking, self.is_early, self.next_walk) = (true, is_crowded, now);
        }
        self.is_early |= settled > RESTING_MAX;
        self.is_walking
    }

    /// Memory is short: archives early, as if too many had settled.
    pub(super) fn hurry(&mut self) {
        self.is_early = true;
    }

    pub(super) fn end_walk(&mut self, kept: usize, now: LogTime) {
        (self.is_walking, self.kept, self.next_walk) = (false, kept, now.plus_us(WALK_US));
    }

    pub(super) fn next_walk(&self) -> LogTime {
        self.next_walk
    }

    /// How long a settled operation stays in memory at present, in microseconds.
    pub(super) fn rest_us(&self) -> u64 {
        if self.is_early { 0 } else { REST_US }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_archiving_starts_at_the_limit_and_ends_with_the_load() {
        let (mut pace, now) = (Pace::default(), LogTime(0));
        pace.end_walk(0, now);
        for limit in [RESTING_MAX, EARLY_BATCH, EARLY_BATCH] {
            assert!(!pace.walks(limit, now));
            assert!(pace.walks(limit + 1, now) && pace.walks(1, now));
            assert_eq!((pace.rest_us(), pace.next_walk()), (0, now));
            pace.end_walk(0, now);
        }
        assert!(pace.walks(EARLY_BATCH, now.plus_us(WALK_US)));
        assert_eq!(pace.rest_us(), REST_US);
    }

    #[test]
    fn operations_that_must_stay_do_not_cause_continuous_walks() {
        let (mut pace, stuck) = (Pace::default(), 2 * RESTING_MAX);
        for now in [LogTime(0), LogTime(WALK_US)] {
            assert!(pace.walks(stuck, now));
            assert_eq!(pace.rest_us(), 0);
            pace.end_walk(stuck, now);
            assert!(!pace.walks(stuck + 2 * EARLY_BATCH, now));
        }
    }
}
