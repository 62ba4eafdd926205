//! Counters and gauges of timers.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::Number;
use crate::problems::Problem;

/// A queue whose first timer is overdue.
#[derive(Debug)]
pub struct LateQueue {
    pub queue: Arc<str>,
    /// Set if that timer is a schedule.
    pub schedule: Option<String>,
    pub seconds: u64,
}

#[derive(Debug, Default)]
pub struct TimerMeters {
    pub pending: Number,
    pub fired: Number,
    /// Fired timers whose transaction id was already stored.
    pub duplicates: Number,
    /// Occurrences of schedules that stored no message.
    pub skipped: Number,
    pub failed_attempts: Number,
    pub oldest_late_us: Number,
    /// It is current only while `oldest_late_us` is at least a second.
    pub late: ArcSwap<Vec<LateQueue>>,
    /// The schedules that are blocked or ambiguous. It is out of date on a node that no longer leads.
    pub problems: ArcSwap<Vec<Problem>>,
}
