//! Converts a due time on the timer clock to log time, in which deduplication windows are measured.
//!
//! The timer clock counts downtime and log time does not, so their difference changes at each start of a daemon or a leader.
//! While timers are pending, each start therefore records a reading of both. If a reading is missing, the result is too late
//! and never too early, so an id that had left the window cannot drop a timer.

use crate::broker::protocol::step::NoRoom;
use crate::broker::staging::{Staging, View};
use crate::broker::state::journal::DELTA_BYTES;
use crate::broker::state::rows::Row;
use crate::format::attribute::timer_clock::{ClockAnchor, STARTS_MAX, STARTS_SINCE_FORMAT};
use crate::format::attribute::{Key, Owner};
use crate::format::timer::Timer;
use crate::types::{LogTime, WallTime};

pub(super) struct Starts {
    /// The log time and the timer clock at earlier readings, oldest first.
    earlier: Vec<(LogTime, u64)>,
    current: ClockAnchor,
    is_saved: bool,
}

impl Starts {
    pub(super) fn open(cx: View<'_>) -> Starts {
        let readings = cx.state.attributes.of::<ClockAnchor>(Owner::Log);
        let mut earlier: Vec<_> = readings.map(|(_, it)| (it.log, it.timer_us)).collect();
        earlier.sort_unstable();
        Starts { earlier, current: cx.stamps.steady.timer_anchor(cx.now), is_saved: false }
    }

    /// Records the reading of this start once. It replaces the one that is `STARTS_MAX` starts older.
    pub(super) fn save(&mut self, cx: &mut Staging<'_>) -> Result<(), NoRoom> {
        if !self.is_saved && cx.allows_format(STARTS_SINCE_FORMAT) {
            cx.room(DELTA_BYTES)?;
            cx.set_attribute(Key::new(Owner::Log, (1 + cx.epoch().0 % STARTS_MAX).into()), self.current);
            self.is_saved = true;
        }
        Ok(())
    }

    /// When a timer became due. If the daemon was down then, it is the log time of the next start.
    pub(super) fn due_time(&self, cx: View<'_>, row: &Row, timer: &Timer<'_>) -> LogTime {
        let now_us = cx.stamps.steady.timer_us();
        // A timer with a negative delay is late only since it was scheduled.
        let late_us = now_us.saturating_sub(timer.due_us).min(cx.age_us(WallTime(row.version())));
        let due_us = now_us - late_us;
        if due_us >= self.current.timer_us {
            return LogTime(cx.now.0.saturating_sub(late_us));
        }
        let mut next = self.current.log;
        for (log, timer_us) in self.earlier.iter().rev() {
            if let Some(elapsed_us) = due_us.checked_sub(*timer_us) {
                return log.plus_us(elapsed_us).min(next);
            }
            next = *log;
        }
        next
    }
}
