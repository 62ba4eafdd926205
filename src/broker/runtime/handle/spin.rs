//! Decides when to poll instead of sleeping (`docs/adr/0016`).
//!
//! Polling pays only if one client sends its next request at once, the disk is fast and a core is free. All three show
//! in the same way: small batches of responses that follow each other within the polling time.

/// Responses of one request: an ack-and-pop has two.
const RESPONSES_MAX: usize = 2;

/// Score at which polling starts. A fast, small batch adds 1.
const START: u64 = 64;

/// Maximum score, which lets polling continue after an occasional slow commit.
const FULL: u64 = 2 * START;

/// Subtracted for a large batch, and for each polling time that a batch is late.
const PENALTY: u64 = 8;

pub(super) struct SpinPolicy {
    spin_us: u32,
    last_us: u64,
    score: u64,
}

impl SpinPolicy {
    pub(super) fn new(spin_us: u32) -> SpinPolicy {
        SpinPolicy { spin_us, last_us: 0, score: 0 }
    }

    /// Notes a batch of responses, and returns how long to poll for the next request and its commit.
    pub(super) fn spin_us(&mut self, now_us: u64, responses: usize) -> u32 {
        let gap_us = now_us.saturating_sub(std::mem::replace(&mut self.last_us, now_us));
        self.score = match gap_us / u64::from(self.spin_us.max(1)) + u64::from(responses > RESPONSES_MAX) {
            0 => (self.score + 1).min(FULL),
            misses => self.score.saturating_sub(misses.saturating_mul(PENALTY)),
        };
        if self.score >= START { self.spin_us } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 batches are followed by polling.
    fn spins(spin_us: u32, gaps_us: &[u64], responses: usize) -> usize {
        let (mut policy, mut now_us) = (SpinPolicy::new(spin_us), 0);
        let batches = gaps_us.iter().cycle().take(1000).filter(|gap_us| {
            now_us += *gap_us;
            policy.spin_us(now_us, responses) > 0
        });
        batches.count()
    }

    #[test]
    fn only_a_single_fast_client_causes_polling() {
        assert_eq!(spins(250, &[100], 1), 937);
        assert_eq!(spins(250, &[100], 8), 0, "many clients");
        assert_eq!(spins(250, &[1000], 1), 0, "a slow disk or client");
        assert_eq!(spins(250, &[100, 100, 100, 3000], 1), 0, "no free core");
        assert_eq!(spins(0, &[0], 1), 0, "disabled");
    }
}
