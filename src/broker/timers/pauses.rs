//! Notices when the daemon has stood still, for example because its machine was suspended or its container was paused.
//!
//! A run of a schedule cannot finish during a pause, so `skipIfUnfinished` must not hold that time against it. While such a
//! schedule exists, the storage thread wakes up at short intervals. A step that comes too late follows a pause.

use std::collections::VecDeque;

/// The interval between wake-ups.
const SLOW_US: u64 = 1_000_000;

/// The interval shortly before a timer is due, where even a short pause can include an occurrence.
const FAST_US: u64 = 100_000;

/// A step may be this late without a pause.
const TOLERANCE_US: u64 = 200_000;

/// Beyond this number, the oldest pauses are combined.
const PAUSES_MAX: usize = 64;

/// All times are on the timer clock.
pub(super) struct PauseWatch {
    opened_us: u64,
    observed_us: u64,
    wake_us: Option<u64>,
    /// The end and the length of each pause, oldest first.
    pauses: VecDeque<(u64, u64)>,
}

impl PauseWatch {
    pub(super) fn new(opened_us: u64) -> PauseWatch {
        PauseWatch { opened_us, observed_us: opened_us, wake_us: None, pauses: VecDeque::new() }
    }

    /// The start of this daemon or leader.
    pub(super) fn opened_us(&self) -> u64 {
        self.opened_us
    }

    /// The end of the last pause, or that start.
    pub(super) fn resumed_us(&self) -> u64 {
        self.pauses.back().map_or(self.opened_us, |(end_us, _)| *end_us)
    }

    /// For how much of the last `span_us` the daemon is known to have worked. Nothing is known about the time before its start.
    pub(super) fn awake_us(&self, span_us: u64, now_us: u64) -> u64 {
        let since_us = now_us.saturating_sub(span_us).max(self.opened_us);
        let paused =
            self.pauses.iter().map(|(end_us, length_us)| end_us.saturating_sub(since_us).min(*length_us));
        now_us.saturating_sub(since_us).saturating_sub(paused.sum())
    }

    /// When `observe` must be called again.
    pub(super) fn wake_us(&self) -> Option<u64> {
        self.wake_us
    }

    /// `next_us` is when the next timer is due, or `None` if no schedule depends on pauses.
    pub(super) fn observe(&mut self, now_us: u64, next_us: Option<u64>) {
        if self.wake_us.is_some_and(|wake_us| now_us > wake_us + TOLERANCE_US) {
            if self.pauses.len() == PAUSES_MAX
                && let Some((_, oldest_us)) = self.pauses.pop_front()
                && let Some((_, length_us)) = self.pauses.front_mut()
            {
                *length_us += oldest_us;
            }
            self.pauses.push_back((now_us, now_us - self.observed_us));
        }
        self.observed_us = now_us;
        let interval_us = |next_us| if next_us < now_us + 2 * SLOW_US { FAST_US } else { SLOW_US };
        self.wake_us = next_us.map(|next_us| now_us + interval_us(next_us));
    }
}
