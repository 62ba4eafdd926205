//! Detects and reports jumps of the wall clock, and keeps the stored relation between the clocks up to date
//! (`docs/adr/0060`).

use comb_storage::format::attribute::RECORD_BYTES;
use comb_storage::format::row::Space;
use comb_storage::types::LogTime;

use crate::protocol::step::NoRoom;
use crate::staging::feature::Feature;
use crate::staging::{Staging, View};
use crate::state::journal::DELTA_BYTES;

/// While a key or a timer has a deadline, an idle daemon compares the clocks at this interval.
const CHECK_US: u64 = 1_000_000;

/// Minimum size of a clock jump, or of the lead of stored timestamps over the wall clock, that is reported.
const REPORTED_US: u64 = 1_000_000;

pub(crate) struct ClockWatch {
    next_check: LogTime,
    /// Whether the clocks were already compared at the start of this step.
    pub(super) has_observed: bool,
    is_ahead: bool,
}

fn has_deadlines(cx: View<'_>) -> bool {
    cx.state.rows(Space::KeyValue).next_deadline().is_some() || !cx.state.rows(Space::Timers).is_empty()
}

impl ClockWatch {
    /// Compares the clocks and reports a jump. Call it before the tasks of a step, so that none of them computes an age
    /// across an undetected jump.
    pub(super) fn observe(&mut self, cx: &mut Staging<'_>) {
        let ((step_us, ahead_us), meters) = (cx.observe_clocks(), &cx.meters.all.clock);
        if step_us.unsigned_abs() >= REPORTED_US {
            meters.jumps.add(1);
            tracing::warn!(
                seconds = step_us as f64 / 1e6,
                "the wall clock jumped; TTLs, timers, leases and ages are not affected. If the jump was not intended, \
                 check the time service"
            );
        }
        meters.ahead_us.set(if ahead_us >= REPORTED_US { ahead_us } else { 0 });
        if !self.is_ahead && ahead_us >= REPORTED_US {
            tracing::warn!(
                seconds = ahead_us / 1_000_000,
                "timestamps in the log are ahead of the wall clock, which is wrong now or was wrong earlier. New timestamps \
                 stay ahead until the clock catches up, so seeks and searches by time can return too much"
            );
        }
        self.is_ahead = ahead_us >= if self.is_ahead { 1 } else { REPORTED_US };
    }
}

impl Feature for ClockWatch {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> ClockWatch {
        ClockWatch { next_check: cx.now, has_observed: false, is_ahead: false }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        has_deadlines(cx).then_some(self.next_check)
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        if !self.has_observed {
            self.observe(cx);
        }
        self.has_observed = false;
        let steady = &cx.stamps.steady;
        if !steady.is_saved && (steady.has_history || has_deadlines(cx.view())) {
            cx.room(DELTA_BYTES + RECORD_BYTES)?;
            cx.anchor_clocks();
        }
        if self.next_check <= cx.now {
            self.next_check = cx.now.plus_us(CHECK_US);
        }
        Ok(())
    }
}
