//! Rejects queue options that do nothing, or that expire messages before they can be delivered.
//!
//! Only what a request changes is checked. A stored queue may have such options already: they keep their meaning, and its
//! other options can still be changed.

use comb_storage::types::QueueOptions;

use crate::protocol::{OptionsPatch, Patch};
use crate::state::age::Cutoffs;

/// Checks a request that results in the options `after`.
///
/// A retention period does not turn retention on, because programs configure their queues at every start, and one that
/// has always sent a period without effect would then delete messages.
pub fn check_retention(request: &OptionsPatch, after: &QueueOptions) -> Result<(), String> {
    if after.retention_enabled || matches!(request.retention_enabled, Patch::Set(_)) {
        return Ok(());
    }
    let periods = [
        ("completedRetentionSeconds", &request.completed_retention_seconds),
        ("retentionSeconds", &request.retention_seconds),
    ];
    match periods.into_iter().find(|(_, period)| matches!(period, Patch::Set(1..))) {
        Some((name, _)) => Err(format!(
            "{name} has no effect while retention is off; also set retentionEnabled to true, which deletes older messages"
        )),
        None => Ok(()),
    }
}

/// Checks that messages can be delivered before they expire. `before` is `None` for a new queue.
pub fn check_delay(before: Option<&QueueOptions>, after: &QueueOptions) -> Result<(), String> {
    let longest_hold = |options: &QueueOptions| {
        let window = if options.window_buffer_seconds > 0 { options.longest_window_seconds() } else { 0 };
        (options.delayed_processing_seconds, "delayedProcessing").max((window, "windowBuffer"))
    };
    let ages = |options: &QueueOptions| (Cutoffs::limits(options).0, longest_hold(options));
    match ages(after) {
        (Some(limit), (delay, hold)) if limit <= delay && before.map(ages) != Some(ages(after)) => {
            let name =
                if after.max_wait_seconds == limit { "maxWaitTimeSeconds" } else { "retentionSeconds" };
            Err(format!(
                "{name} would delete messages after {limit} s, but {hold} holds them back for up to {delay} s; raise \
                 {name}, or lower {hold}"
            ))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_conflict_allows_other_changes_but_no_new_conflict() {
        let stored = QueueOptions {
            delayed_processing_seconds: 60,
            max_wait_seconds: 30,
            ..QueueOptions::configured()
        };
        let allows = |after: QueueOptions| check_delay(Some(&stored), &after).is_ok();
        assert!(allows(QueueOptions { lease_seconds: 5, ..stored.clone() }));
        assert!(allows(QueueOptions { max_wait_seconds: 61, ..stored.clone() }));
        assert!(!allows(QueueOptions { max_wait_seconds: 40, ..stored.clone() }));
        assert!(!allows(QueueOptions { max_wait_seconds: 80, window_buffer_seconds: 40, ..stored.clone() }));
    }
}
