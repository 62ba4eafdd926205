//! Counters and gauges of timers.

use super::Number;

#[derive(Debug, Default)]
pub(crate) struct TimerMeters {
    pub(crate) pending: Number,
    pub(crate) fired: Number,
    /// Fired timers whose transaction id was already stored.
    pub(crate) duplicates: Number,
    /// Occurrences of schedules that stored no message.
    pub(crate) skipped: Number,
    pub(crate) failed_attempts: Number,
    pub(crate) oldest_late_us: Number,
}
