//! Delays a commit so that a contracted claim and its admission share it (`docs/adr/0032`).
//!
//! Any new command ends the delay. For a single worker, that command is the admission.

use std::time::Duration;

use crate::types::{LogTime, Seq};

/// Maximum delay, in microseconds.
const HOLD_US: u64 = 1000;

/// The results that an ack-and-pop has waiting when it claims: steps and acks.
const OWN_RESULTS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct CommitHold {
    /// The last commit that was held. None is held twice.
    commit: Seq,
    until: LogTime,
}

impl CommitHold {
    /// Holds the open commit, unless another is in flight or more results wait than one request has.
    pub(super) fn begin(&mut self, open: Seq, durable: Seq, waiting: usize, now: LogTime) {
        if open == durable.next() && open != self.commit && waiting <= OWN_RESULTS {
            *self = CommitHold { commit: open, until: now.plus_us(HOLD_US) };
        }
    }

    pub(super) fn end(&mut self) {
        self.until = LogTime(0);
    }

    /// How much longer the commit is held, if it is.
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
