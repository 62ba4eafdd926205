//! Counters and gauges of timers.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::Number;
use crate::problems::Problem;

/// A queue whose first timer is overdue.
#[derive(Debug)]
pub(crate) struct LateQueue {
    pub(crate) queue: Arc<str>,
    /// Set if that timer is a schedule.
    pub(crate) schedule: Option<String>,
    pub(crate) seconds: u64,
}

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
    /// It is current only while `oldest_late_us` is at least a second.
    pub(crate) late: ArcSwap<Vec<LateQueue>>,
    /// The schedules that are blocked or ambiguous. It is out of date on a node that no longer leads.
    pub(crate) problems: ArcSwap<Vec<Problem>>,
}
