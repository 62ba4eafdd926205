//! Keeps the `Timeline` attribute current, which maps the log time of every group commit to a wall time.
//!
//! Log time and wall time advance together, so a new record is needed only after a restart or a jump of the wall clock.

use comb_storage::format::attribute::{Owner, Timeline};

use crate::staging::Staging;
use crate::state::journal::Fit;

/// Maximum error of a commit's wall time, in microseconds.
const TOLERANCE_US: u64 = 100;

/// Maximum size of the encoded record.
const RECORD_BYTES: u64 = 40;

/// Adds a `Timeline` record to commits that need one. It causes a commit of its own only if the recovery window has
/// changed.
#[derive(Debug, Default)]
pub(super) struct TimelineRecorder {
    pub(super) window_seconds: u64,
    has_run: bool,
}

impl TimelineRecorder {
    /// Stages a record if the stored one is outdated. Call it before the open commit is submitted.
    pub(super) fn record(&mut self, cx: &mut Staging<'_>) {
        let stored = || cx.state.attributes().get::<Timeline>(Owner::Log);
        let is_new_window = !std::mem::replace(&mut self.has_run, true)
            && stored().map_or(0, |timeline| timeline.window_seconds) != self.window_seconds;
        if !cx.journal.has_open() && !is_new_window {
            return;
        }
        // In this order, a delay between the two readings cannot date the commit after its submission.
        let wall_time = cx.wall_of(cx.now);
        let log_time = cx.journal.log_time();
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
