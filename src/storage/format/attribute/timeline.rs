//! The attribute from which a point-in-time restore derives the wall time of each group commit.

use super::attribute;
use crate::types::{LogTime, WallTime};

/// Maps log time to wall time, from the commit that contains this record until the next such record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The log time at which the wall clock was read.
    pub log_time: LogTime,
    /// The reading of the wall clock.
    pub wall_time: WallTime,
    /// The daemon's `log.recovery_window_seconds`.
    pub window_seconds: u64,
}

impl Timeline {
    /// The wall time of a frame with this log time.
    #[must_use]
    pub fn wall_time_at(&self, log_time: LogTime) -> WallTime {
        WallTime(self.wall_time.0.saturating_add(log_time.0).saturating_sub(self.log_time.0))
    }
}

attribute!(Timeline = 88, "timeline" { log_time, wall_time, window_seconds });
