//! Decides when the storage thread polls for the next event instead of sleeping (`docs/adr/0016`).
//!
//! Polling helps only if a single client sends its next request at once, the disk is fast, and a core is free. The
//! policy keeps a score. Small batches of responses at short intervals raise it, while large batches, long intervals
//! and polls that time out lower it. The thread polls while the score is at least `START`.

/// Maximum number of results in a batch that can belong to one request. An ack-and-pop has two.
const RESPONSES_MAX: usize = 2;

/// The interval between batches is short if it is below this multiple of the polling time. One polling time is allowed
/// for the request, two for its commit, and one for the wake-ups that polling would save.
const INTERVAL: u64 = 4;

/// Score at which polling starts. A fast, small batch adds 1.
const START: u64 = 64;

/// Maximum score, which lets polling continue after an occasional slow commit.
const FULL: u64 = 2 * START;

/// Subtracted from the score for a large batch, and for each whole `INTERVAL` since the previous batch.
const PENALTY: u64 = 8;

/// Subtracted from the score for a poll that timed out. It limits useless polls to one in this many requests.
const TIMEOUT_PENALTY: u64 = 24;

pub(super) struct SpinPolicy {
    spin_us: u32,
    last_us: u64,
    score: u64,
}

impl SpinPolicy {
    pub(super) fn new(spin_us: u32) -> SpinPolicy {
        SpinPolicy { spin_us, last_us: 0, score: 0 }
    }

    /// Records a batch of responses, and returns how long to poll for the next request. `is_spinning` says that the
    /// storage thread has polled since the last batch without timing out.
    pub(super) fn spin_us(&mut self, now_us: u64, responses: usize, is_spinning: bool) -> u32 {
        let gap_us = now_us.saturating_sub(std::mem::replace(&mut self.last_us, now_us));
        let misses =
            gap_us / (INTERVAL * u64::from(self.spin_us)).max(1) + u64::from(responses > RESPONSES_MAX);
        let timed_out = self.score >= START && !is_spinning;
        self.score = match misses.saturating_mul(PENALTY).max(u64::from(timed_out) * TIMEOUT_PENALTY) {
            0 => (self.score + 1).min(FULL),
            penalty => self.score.saturating_sub(penalty),
        };
        if self.score >= START { self.spin_us } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 batches are followed by polling. `succeeds`: whether polls end before their timeout.
    fn spins(spin_us: u32, gaps_us: &[u64], responses: usize, succeeds: bool) -> usize {
        let (mut policy, mut now_us, mut polls) = (SpinPolicy::new(spin_us), 0, false);
        let batches = gaps_us.iter().cycle().take(1000).filter(|gap_us| {
            now_us += *gap_us;
            polls = policy.spin_us(now_us, responses, polls && succeeds) > 0;
            polls
        });
        batches.count()
    }

    #[test]
    fn only_a_single_fast_client_causes_polling() {
        assert_eq!(spins(250, &[100], 1, true), 937);
        assert_eq!(spins(250, &[600], 1, true), 937, "a request and its commit each have their own time");
        assert_eq!(spins(250, &[100], 8, true), 0, "many clients");
        assert_eq!(spins(250, &[1000], 1, true), 0, "a slow disk or client");
        assert_eq!(spins(250, &[100, 100, 100, 3000], 1, true), 0, "no free core");
        assert_eq!(spins(0, &[0], 1, true), 0, "disabled");
    }

    #[test]
    fn polls_that_time_out_are_rarely_repeated() {
        assert_eq!(spins(250, &[600], 1, false), 38);
    }
}
