//! Delays a commit briefly, so that a pop under a contract needs one fsync instead of two (`docs/adr/0032`).
//!
//! Such a pop consists of two tasks: one claims messages, and one admits them to the ledger. The open commit is held
//! after the first, and any new task ends the delay. With a single worker, that task is the admission.

use std::time::Duration;

use comb_storage::types::{LogTime, Seq};

/// Maximum delay of a commit, in microseconds.
const HOLD_US: u64 = 1000;

/// The number of results of the same ack-and-pop request that can be waiting when it claims: those of its operation
/// steps and its acks.
const OWN_RESULTS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct CommitHold {
    /// The last commit that was held. No commit is held twice.
    commit: Seq,
    until: LogTime,
}

impl CommitHold {
    /// Holds the open commit, unless another commit is in flight or results of other requests are waiting.
    pub(super) fn begin(&mut self, open: Seq, durable: Seq, waiting: usize, now: LogTime) {
        if open == durable.next() && open != self.commit && waiting <= OWN_RESULTS {
            *self = CommitHold { commit: open, until: now.plus_us(HOLD_US) };
        }
    }

    pub(super) fn end(&mut self) {
        self.until = LogTime(0);
    }

    /// The remaining delay, or `None` if the commit is not held.
    pub(super) fn remaining(&self, now: LogTime) -> Option<Duration> {
        (now < self.until).then(|| Duration::from_micros(self.until.0 - now.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_is_held_once_for_a_limited_time_and_not_under_load() {
        let (mut hold, now) = (CommitHold::default(), LogTime(10));
        hold.begin(Seq(5), Seq(3), 0, now);
        hold.begin(Seq(5), Seq(4), OWN_RESULTS + 1, now);
        assert_eq!(hold.remaining(now), None);
        hold.begin(Seq(5), Seq(4), OWN_RESULTS, now);
        assert_eq!(hold.remaining(now), Some(Duration::from_micros(HOLD_US)));
        assert_eq!(hold.remaining(now.plus_us(HOLD_US)), None);
        hold.end();
        hold.begin(Seq(5), Seq(4), 0, now);
        assert_eq!(hold.remaining(now), None);
    }
}
