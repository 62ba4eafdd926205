//! Metrics of timers.

use comb_storage::meters::TimerMeters;

use super::page::Page;

pub(super) fn write(page: &mut Page, timers: &TimerMeters) {
    page.gauge("queen_timers_pending", "Timers that have not fired.", timers.pending.get() as f64);
    page.gauge(
        "queen_timers_oldest_late_seconds",
        "How long the most overdue timer has been due.",
        timers.oldest_late_us.get() as f64 / 1e6,
    );
    for (name, help, counter) in [
        ("queen_timers_fired", "Timers that fired.", &timers.fired),
        (
            "queen_timers_duplicates",
            "Occurrences of schedules, and timers of releases up to 0.5.0, whose message was a duplicate.",
            &timers.duplicates,
        ),
        ("queen_timers_skipped", "Occurrences of schedules that were skipped.", &timers.skipped),
        (
            "queen_timers_failed_attempts",
            "Attempts to fire that the queue rejected.",
            &timers.failed_attempts,
        ),
    ] {
        page.counter(name, help, counter.get());
    }
}
