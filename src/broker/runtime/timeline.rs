//! Keeps the `Timeline` attribute current, so that every group commit has a wall time.
//!
//! Log time and wall time advance together, so a record is needed only after a restart or a step of the wall clock.

use crate::broker::staging::Staging;
use crate::broker::state::journal::Fit;
use crate::format::attribute::Owner;
use crate::format::attribute::timeline::Timeline;

/// Maximum error of a commit's wall time, in microseconds.
const TOLERANCE_US: u64 = 100;

/// Maximum size of the encoded record.
const RECORD_BYTES: u64 = 40;

/// Adds the record to commits that need it. Only a changed recovery window causes a commit of its own.
#[derive(Debug, Default)]
pub(super) struct TimelineRecorder {
    pub(super) window_seconds: u64,
    has_run: bool,
}

impl TimelineRecorder {
    /// Call before the open group commit is submitted.
    pub(super) fn record(&mut self, cx: &mut Staging<'_>) {
        let stored = || cx.state.attributes.get::<Timeline>(Owner::Log);
        let is_new_window = !std::mem::replace(&mut self.has_run, true)
            && stored().map_or(0, |timeline| timeline.window_seconds) != self.window_seconds;
        if !cx.journal.engine().has_open() && !is_new_window {
            return;
        }
        // In this order, a delay between the two readings cannot date the commit after its submission.
        let wall_time = cx.wall_of(cx.now);
        let log_time = cx.journal.engine().log_time();
        let is_current = stored().is_some_and(|timeline| {
            timeline.window_seconds == self.window_seconds
                && timeline.wall_time_at(log_time).0.abs_diff(wall_time.0) <= TOLERANCE_US
        });
        if !is_current && cx.journal.fits(0, RECORD_BYTES) == Fit::Now {
            cx.set_attribute(
                Owner::Log,
                Timeline { log_time, wall_time, window_seconds: self.window_seconds },
            );
        }
    }
}
