//! The retry delays of a worker that sends `longRetries`, in a queue that sets none.
//!
//! The allowed retries span at least five minutes, so that a short outage makes no dead letter. The first comes after
//! a second, because most failures are brief.

use comb_storage::types::UNLIMITED;

const FIRST_SECONDS: u32 = 1;

/// The minimum sum of the delays, and the maximum of each.
const SPAN_SECONDS: u32 = 300;

/// The maximum delay if the retries are unlimited.
const UNLIMITED_SECONDS: u32 = 60;

/// The delay in milliseconds after the n-th failure, if this many retries are allowed.
pub(crate) fn delay_ms(failures: u32, retries: u32) -> u32 {
    let grown = |factor: u32, exponent: u32| FIRST_SECONDS.saturating_mul(factor.saturating_pow(exponent));
    let earlier = failures.saturating_sub(1);
    let seconds = match retries {
        UNLIMITED => grown(2, earlier).min(UNLIMITED_SECONDS),
        0 | 1 => SPAN_SECONDS,
        _ => {
            let is_enough = |factor: &u32| {
                let mut sum = 0;
                (0..retries).any(|exponent| {
                    sum += grown(*factor, exponent);
                    sum >= SPAN_SECONDS
                })
            };
            let factor = (2..SPAN_SECONDS).find(is_enough).unwrap_or(SPAN_SECONDS);
            grown(factor, earlier).min(SPAN_SECONDS)
        }
    };
    seconds * 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u32, retries: u32) -> Vec<u32> {
        (1..=count).map(|failures| delay_ms(failures, retries) / 1000).collect()
    }

    #[test]
    fn the_delays_grow_by_the_smallest_factor_that_spans_five_minutes() {
        assert_eq!(seconds(1, 1), [300]);
        assert_eq!(seconds(2, 2), [1, 299]);
        assert_eq!(seconds(3, 3), [1, 17, 289]);
        assert_eq!(seconds(5, 5), [1, 4, 16, 64, 256]);
        assert_eq!(seconds(11, 11), [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        for retries in 1..100 {
            let delays = seconds(retries, retries);
            assert!(delays.iter().sum::<u32>() >= 300 && delays.is_sorted(), "{delays:?}");
        }
        assert_eq!(delay_ms(u32::MAX, UNLIMITED - 1), 300_000);
    }

    #[test]
    fn without_a_limit_the_delays_double_up_to_a_minute() {
        assert_eq!(seconds(8, UNLIMITED), [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(delay_ms(u32::MAX, UNLIMITED), 60_000);
    }
}
