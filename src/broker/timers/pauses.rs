//! Notices when the daemon has stood still, for example because its machine was suspended or its container was paused.
//!
//! A run of a schedule cannot finish during a pause, so `skipIfUnfinished` must not hold that time against it. While such a
//! schedule exists, the storage thread wakes up at short intervals. A step that comes too late follows a pause.

/// The interval between wake-ups.
const SLOW_US: u64 = 1_000_000;

/// The interval shortly before a timer is due, where even a short pause can include an occurrence.
const FAST_US: u64 = 100_000;

/// A step may be this late without a pause.
const TOLERANCE_US: u64 = 200_000;

/// All times are on the timer clock.
pub(super) struct PauseWatch {
    wake_us: Option<u64>,
    resumed_us: u64,
}

impl PauseWatch {
    pub(super) fn new(opened_us: u64) -> PauseWatch {
        PauseWatch { wake_us: None, resumed_us: opened_us }
    }

    /// The end of the last pause, or the start of this daemon or leader.
    pub(super) fn resumed_us(&self) -> u64 {
        self.resumed_us
    }

    /// When `observe` must be called again.
    pub(super) fn wake_us(&self) -> Option<u64> {
        self.wake_us
    }

    /// `next_us` is when the next timer is due, or `None` if no schedule depends on pauses.
    pub(super) fn observe(&mut self, now_us: u64, next_us: Option<u64>) {
        if self.wake_us.is_some_and(|wake_us| now_us > wake_us + TOLERANCE_US) {
            self.resumed_us = now_us;
        }
        let interval_us = |next_us| if next_us < now_us + 2 * SLOW_US { FAST_US } else { SLOW_US };
        self.wake_us = next_us.map(|next_us| now_us + interval_us(next_us));
    }
}
