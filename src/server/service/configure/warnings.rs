//! Warnings about queue options that have no effect or defeat each other.

use comb_storage::format::attribute::EACH;
use comb_storage::types::{Backoff, MAX_DELAY_MS, QueueOptions, UNLIMITED};

/// One sentence per problem, naming the remedy.
pub(super) fn warnings(options: &QueueOptions) -> Vec<String> {
    let mut warnings = inert(options);
    warnings.extend(overridden(options).map(str::to_owned));
    warnings.extend(expiring(options));
    warnings
}

fn inert(options: &QueueOptions) -> Vec<String> {
    let default = QueueOptions::configured();
    [
        ("maxSize", options.max_size != default.max_size, "maxBacklog to limit the queue"),
        (
            "ttl",
            options.ttl_seconds != default.ttl_seconds,
            "maxWaitTimeSeconds, or retentionSeconds with retentionEnabled",
        ),
        (
            "priority",
            options.priority != default.priority,
            "a separate queue per priority, and pop the urgent one first",
        ),
        (
            "minPopWaitTime",
            options.min_pop_wait_ms != default.min_pop_wait_ms,
            "windowBuffer to collect larger batches",
        ),
    ]
    .into_iter()
    .filter(|(_, is_set, _)| *is_set)
    .map(|(name, _, remedy)| format!("{name} is stored but has no effect; use {remedy}"))
    .collect()
}

fn hold_seconds(options: &QueueOptions) -> u32 {
    if options.retention_sink_hold.is_empty() { 0 } else { options.retention_sink_hold_max_seconds }
}

fn overridden(options: &QueueOptions) -> impl Iterator<Item = &'static str> {
    let (enabled, all, completed) =
        (options.retention_enabled, options.retention_seconds, options.completed_retention_seconds);
    let delay_ms = options.retry_delay_ms;
    let keeps_messages = options.max_wait_seconds == 0
        && options.completed_retention_bytes == 0
        && !(enabled && all.max(completed) > 0);
    let has_own_delay = delay_ms > 0 && delay_ms != QueueOptions::configured().retry_delay_ms;
    [
        (has_own_delay && options.backoff.is_some(), "retryDelay has no effect while retryBackoff is set; remove one of them"),
        (
            has_own_delay && options.backoff.is_none() && !options.enforces_retry_delay,
            "retryDelay is stored but not enforced; set it again, or use retryBackoff",
        ),
        (options.enforces_retry_delay && delay_ms > MAX_DELAY_MS.into(), "retryDelay is limited to 7 days; its unit is milliseconds"),
        (options.window_max_seconds > 0 && options.window_buffer_seconds == 0, "windowBufferMax has no effect until windowBuffer is set"),
        (enabled && all == 0 && completed == 0 && options.completed_retention_bytes == 0, "retentionEnabled has no effect; set retentionSeconds or completedRetentionSeconds"),
        (
            options.dead_letter_queue != options.dlq_after_max_retries,
            "messages are still dead-lettered; to drop them, set both deadLetterQueue and dlqAfterMaxRetries to false",
        ),
        (
            enabled && [all, completed].iter().any(|seconds| (1..hold_seconds(options)).contains(seconds)),
            "retentionSinkHold extends retention to retentionSinkHoldMaxSeconds; lower that, or clear the hold",
        ),
        (options.retry_limit == 0 && options.backoff.is_some(), "retryBackoff has no effect while retryLimit is 0, except under a contract; raise retryLimit"),
        (
            options.auto_partitions == EACH && keeps_messages,
            "autoPartitions \"each\" removes a partition with its message, and this queue keeps its messages; set retentionEnabled and completedRetentionSeconds",
        ),
        (
            options.partition_idle_seconds > Some(0) && keeps_messages,
            "partitionIdleSeconds removes only empty partitions, and this queue keeps its messages; set retentionEnabled and completedRetentionSeconds",
        ),
        (
            options.partition_idle_seconds == Some(0),
            "partitionIdleSeconds 0 keeps empty partitions forever, even under memory pressure; set 1 to remove them as early as possible",
        ),
    ]
    .into_iter()
    .filter_map(|(applies, warning)| applies.then_some(warning))
}

/// The sum of the delays before `retries` retries, in milliseconds. It is a lower bound above 1,000 retries.
fn total_backoff_ms(backoff: &Backoff, retries: u32) -> u64 {
    let delay_ms = |failures| backoff.delay_us(failures, 0) / 1000;
    let summed = retries.min(1000);
    (1..=summed).map(delay_ms).sum::<u64>() + u64::from(retries - summed) * delay_ms(summed)
}

/// Options that need a message for longer than its age limit allows.
fn expiring(options: &QueueOptions) -> Vec<String> {
    let if_enabled = |seconds: u32| {
        if options.retention_enabled && seconds > 0 { seconds.max(hold_seconds(options)) } else { 0 }
    };
    let retention = if_enabled(options.retention_seconds);
    let limits = [(options.max_wait_seconds, "maxWaitTimeSeconds"), (retention, "retentionSeconds")];
    let Some((seconds, limit)) = limits.into_iter().filter(|(seconds, _)| *seconds > 0).min() else {
        return Vec::new();
    };
    let last_retry = match options.backoff {
        Some(_) => "retryBackoff allows their last retry",
        None => "retryDelay allows their last retry",
    };
    let backoff_ms = options
        .effective_backoff()
        .filter(|_| options.retry_limit != UNLIMITED)
        .map_or(0, |backoff| total_backoff_ms(&backoff, options.retry_limit));
    [
        (backoff_ms >= u64::from(seconds) * 1000, last_retry),
        (retention > seconds, "retentionSeconds is reached"),
        (options.max_wait_seconds > seconds, "maxWaitTimeSeconds is reached"),
        (if_enabled(options.completed_retention_seconds) > seconds, "completedRetentionSeconds is reached"),
    ]
    .into_iter()
    .filter(|(applies, _)| *applies)
    .map(|(_, event)| format!("{limit} deletes messages after {seconds} s, before {event}; raise {limit}"))
    .collect()
}
