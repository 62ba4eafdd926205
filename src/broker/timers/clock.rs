//! The clock that timers run on. It follows the boot clock while the daemon runs, and the wall clock while it is down.
//!
//! Wherever two clocks are read, the order is such that a pause between the readings makes timers late, not early.

use crate::broker::staging::{Staging, View};
use crate::broker::state::journal::Journal;
use crate::format::attribute::Owner;
use crate::format::attribute::timer_clock::ClockAnchor;
use crate::io::Clock;
use crate::types::WallTime;

/// A larger change of the difference to the wall clock is recorded.
const TOLERANCE_US: u64 = 10_000;

pub(super) struct TimerClock {
    clock: Clock,
    opened_us: u64,
    opened_boot_us: u64,
}

impl TimerClock {
    pub(super) fn open(cx: View<'_>) -> TimerClock {
        let clock = cx.clock().clone();
        let wall_us = clock.wall_us();
        let opened_us = cx.state.attributes.get::<ClockAnchor>(Owner::Log).map_or(wall_us, |anchor| {
            // Log time is a lower bound, in case the wall clock was set back.
            let elapsed_us = wall_us.saturating_sub(anchor.wall.0).max(cx.now.0.saturating_sub(anchor.log.0));
            anchor.timer_us.saturating_add(elapsed_us)
        });
        TimerClock { opened_us, opened_boot_us: clock.boot_us(), clock }
    }

    pub(super) fn now_us(&self) -> u64 {
        self.opened_us.saturating_add(self.clock.boot_us().saturating_sub(self.opened_boot_us))
    }

    pub(super) fn wall(&self) -> WallTime {
        WallTime(self.clock.wall_us())
    }

    /// Records a step of the wall clock, so that the next start does not count it as downtime. Takes `DELTA_BYTES`.
    pub(super) fn anchor(&self, cx: &mut Staging<'_, impl Journal>) {
        let current = ClockAnchor { timer_us: self.now_us(), wall: self.wall(), log: cx.now };
        let skew = |anchor: &ClockAnchor| i128::from(anchor.wall.0) - i128::from(anchor.timer_us);
        let saved = cx.state.attributes.get::<ClockAnchor>(Owner::Log);
        if saved.is_none_or(|saved| skew(saved).abs_diff(skew(&current)) > TOLERANCE_US.into()) {
            cx.set_attribute(Owner::Log, current);
        }
    }
}
