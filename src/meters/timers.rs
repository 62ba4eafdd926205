//! Counters and gauges of timers.

use arc_swap::ArcSwap;

use super::Number;
use crate::problems::Problem;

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
    /// The schedules that are blocked or ambiguous. It is out of date on a node that no longer leads.
    pub(crate) problems: ArcSwap<Vec<Problem>>,
}
