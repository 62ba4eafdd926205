//! The rates to plan for, which are read from the latency curves.

use serde::Serialize;

use super::disk::Disk;
use super::loads::{Curve, Load};
use crate::stats::Sample;

/// The limit on p99, unless `FSYNCS` median fsyncs of the disk take longer.
const P99_LIMIT_US: u64 = 20_000;
const FSYNCS: u64 = 10;
/// A point that achieves less of its offered rate has fallen behind.
const MIN_ACHIEVED: f64 = 0.95;

/// The highest rate at which a load met the limit on p99.
#[derive(Serialize)]
pub(super) struct Capacity {
    pub(super) load: Load,
    /// `None` if even the lowest rate of the curve failed.
    pub(super) messages_per_s: Option<f64>,
    pub(super) p99_limit_ms: u64,
}

impl Capacity {
    pub(super) fn of(Curve { load, points, .. }: &Curve, disk: &Disk) -> Capacity {
        let p99_limit_ms = P99_LIMIT_US.max(FSYNCS * disk.fsync_us.p50).div_ceil(1000);
        Capacity { load: *load, messages_per_s: sustained_rate(points, 1000 * p99_limit_ms), p99_limit_ms }
    }
}

/// The last offered rate before the first point that fails. A later point that passes does not count, because the host
/// has shown that it cannot be relied on at a lower rate.
fn sustained_rate(points: &[(f64, Sample)], p99_limit_us: u64) -> Option<f64> {
    let passed = points.iter().take_while(|(offered, sample)| {
        sample.latency_us.p99 <= p99_limit_us && sample.messages_per_s >= MIN_ACHIEVED * offered
    });
    passed.last().map(|(offered, _)| *offered)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::stats::Tally;

    /// The result for offered rates of 100, 200 and so on, each with its achieved rate and its latency in milliseconds.
    fn rate(points: &[(u64, u64)]) -> Option<f64> {
        let points = points.iter().zip(1..).map(|(&(messages, ms), number)| {
            let mut tally = Tally { messages, ..Tally::new() };
            tally.latency.record(Duration::from_millis(ms));
            (f64::from(100 * number), tally.report(Duration::from_secs(1)).sample())
        });
        sustained_rate(&Vec::from_iter(points), P99_LIMIT_US)
    }

    #[test]
    fn the_rate_ends_before_the_first_point_that_is_slow_or_falls_behind() {
        assert_eq!(rate(&[(100, 1), (199, 19)]), Some(200.0));
        assert_eq!(rate(&[(100, 1), (200, 21), (300, 1)]), Some(100.0));
        assert_eq!(rate(&[(100, 1), (180, 1), (300, 1)]), Some(100.0));
        assert_eq!(rate(&[(100, 21), (200, 1)]), None);
    }
}
