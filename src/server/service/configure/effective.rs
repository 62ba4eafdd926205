//! The values that govern a queue, which can differ from the options that were set.

use std::collections::BTreeMap;

use comb_storage::format::attribute::EACH;
use comb_storage::types::{DEFAULT_IDLE_SECONDS, LATER_RETRY_MS, QueueOptions, UNLIMITED};
use serde::Serialize;
use serde_json::{Value, json};

use super::QueueSettings;
use crate::service::json::schema::to_map;

/// The value of a queue option that is in force: the one that was set, its default, or what another option makes of it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct EffectiveOption {
    /// In the option's own unit. It is never null. Setting it can differ from leaving the option unset.
    value: Value,
    /// False if the value has no effect.
    applies: bool,
    /// Why it has no effect, or what the value alone does not say.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<&'static str>,
}

/// Every option by its name.
pub(crate) type EffectiveOptions = BTreeMap<String, EffectiveOption>;

pub(crate) fn effective_options(namespace: &str, task: &str, options: &QueueOptions) -> EffectiveOptions {
    let mut all: EffectiveOptions = unset_values(options)
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .chain(to_map(&QueueSettings::new(namespace, task, options)))
        .map(|(name, value)| (name, EffectiveOption { value, applies: true, note: None }))
        .collect();
    for (name, value, note) in adjusted(options) {
        all.insert(name.to_owned(), EffectiveOption { value, applies: true, note: Some(note) });
    }
    for (name, cause) in without_effect(options) {
        if let Some(option) = all.get_mut(name) {
            (option.applies, option.note) = (false, Some(cause));
        }
    }
    all
}

/// The values of the options that `QueueSettings` leaves out while they are not set.
fn unset_values(options: &QueueOptions) -> [(&'static str, Value); 9] {
    [
        ("autoPartitions", json!(0)),
        ("completedRetentionBytes", json!(0)),
        ("maxBacklog", json!(false)),
        ("maxDeliveries", json!(options.delivery_limit().unwrap_or(0))),
        ("partitionIdleSeconds", json!(DEFAULT_IDLE_SECONDS)),
        ("retryBackoff", json!(false)),
        ("retryDelayEnforced", json!(false)),
        ("retryScope", json!("batch")),
        ("windowBufferMax", json!(options.longest_window_seconds())),
    ]
}

/// The options whose value in force depends on others, with that value and the reason.
fn adjusted(options: &QueueOptions) -> impl Iterator<Item = (&'static str, Value, &'static str)> {
    const EITHER: &str = "messages are dropped only if deadLetterQueue and dlqAfterMaxRetries are both false";
    const HELD: &str = "extended to retentionSinkHoldMaxSeconds";
    let hold = options.retention_sink_hold_max_seconds;
    let is_held = |seconds| {
        options.retention_enabled && !options.retention_sink_hold.is_empty() && (1..hold).contains(&seconds)
    };
    let (delay_ms, window) = (options.retry_delay_us(2, || 0) / 1000, options.capped_window_seconds());
    let is_clamped = options.backoff.is_none() && i64::try_from(delay_ms) != Ok(options.retry_delay_ms);
    let (has_default_limit, limit) = (options.max_deliveries == 0, options.delivery_limit());
    [
        (is_clamped, "retryDelay", json!(delay_ms), "limited to the range from 0 to 7 days"),
        (
            !options.sets_retry_delay(),
            "retryDelay",
            json!(LATER_RETRY_MS),
            "the default while no delay is enforced; the first retry is immediate",
        ),
        (!options.dead_letter_queue && options.dead_letters(), "deadLetterQueue", json!(true), EITHER),
        (!options.dlq_after_max_retries && options.dead_letters(), "dlqAfterMaxRetries", json!(true), EITHER),
        (
            has_default_limit && limit.is_some(),
            "maxDeliveries",
            json!(limit),
            "the default, which counts only expired leases and does not limit streams",
        ),
        (
            has_default_limit && options.retry_limit == UNLIMITED,
            "maxDeliveries",
            json!(0),
            "unlimited by default, because retryLimit is",
        ),
        (
            has_default_limit && !options.dead_letters(),
            "maxDeliveries",
            json!(0),
            "unlimited by default, because the queue keeps no dead letters",
        ),
        (window < options.window_buffer_seconds, "windowBuffer", json!(window), "limited by windowBufferMax"),
        (is_held(options.retention_seconds), "retentionSeconds", json!(hold), HELD),
        (is_held(options.completed_retention_seconds), "completedRetentionSeconds", json!(hold), HELD),
        (
            options.partition_idle_seconds.is_none() && options.auto_partitions == EACH,
            "partitionIdleSeconds",
            json!(1),
            "the default with autoPartitions \"each\"; longer under a contract, or after a fetch by offset",
        ),
    ]
    .into_iter()
    .filter_map(|(holds, name, value, note)| holds.then_some((name, value, note)))
}

/// The options that have no effect, each with the cause.
fn without_effect(options: &QueueOptions) -> impl Iterator<Item = (&'static str, &'static str)> {
    const DISABLED: &str = "retentionEnabled is false";
    const REPLACED: &str = "retryBackoff applies instead";
    let (is_disabled, has_backoff) = (!options.retention_enabled, options.backoff.is_some());
    let inert = ["maxSize", "minPopWaitTime", "priority", "retryScope", "ttl"];
    [
        (has_backoff, "retryDelay", REPLACED),
        (has_backoff && options.enforces_retry_delay, "retryDelayEnforced", REPLACED),
        (is_disabled && options.retention_seconds > 0, "retentionSeconds", DISABLED),
        (is_disabled && options.completed_retention_seconds > 0, "completedRetentionSeconds", DISABLED),
        (options.window_buffer_seconds == 0, "windowBufferMax", "windowBuffer is 0"),
        (
            options.retention_sink_hold.is_empty(),
            "retentionSinkHoldMaxSeconds",
            "retentionSinkHold is not set",
        ),
    ]
    .into_iter()
    .filter_map(|(holds, name, cause)| holds.then_some((name, cause)))
    .chain(inert.map(|name| (name, "stored for compatibility")))
}

#[cfg(test)]
mod tests {
    use comb_storage::types::{Backoff, MAX_DELAY_MS};
    use schemars::{JsonSchema as _, SchemaGenerator};

    use super::*;

    #[test]
    fn every_option_has_a_value() {
        let schema = QueueSettings::json_schema(&mut SchemaGenerator::default());
        let mut names: Vec<_> =
            schema.get("properties").and_then(Value::as_object).expect("an object").keys().collect();
        names.sort();
        let effective = effective_options("", "", &QueueOptions::configured());
        assert_eq!(Vec::from_iter(effective.keys()), names);
        assert!(effective.values().all(|option| !option.value.is_null()));
    }

    #[test]
    fn values_follow_the_options_that_they_depend_on() {
        type Change = fn(&mut QueueOptions);
        let cases: [(Change, &str, Value, bool); 14] = [
            (|_| {}, "maxDeliveries", json!(20), true),
            (|it| it.retry_limit = UNLIMITED, "maxDeliveries", json!(0), true),
            (|it| it.max_deliveries = UNLIMITED, "maxDeliveries", json!(0), true),
            (
                |it| (it.retry_delay_ms, it.enforces_retry_delay) = (5000, true),
                "retryDelay",
                json!(5000),
                true,
            ),
            (|it| it.retry_delay_ms = 5000, "retryDelay", json!(1000), true),
            (|it| it.retry_delay_ms = -1, "retryDelay", json!(0), true),
            (
                |it| (it.retry_delay_ms, it.enforces_retry_delay) = (i64::MAX, true),
                "retryDelay",
                json!(MAX_DELAY_MS),
                true,
            ),
            (|it| it.backoff = Some(Backoff::default()), "retryDelay", json!(1000), false),
            (|it| it.dead_letter_queue = false, "deadLetterQueue", json!(true), true),
            (|it| it.window_buffer_seconds = 5, "windowBufferMax", json!(10), true),
            (|it| (it.window_buffer_seconds, it.window_max_seconds) = (5, 2), "windowBuffer", json!(2), true),
            (|it| it.retention_seconds = 60, "retentionSeconds", json!(60), false),
            (
                |it| {
                    (it.retention_enabled, it.retention_seconds, it.retention_sink_hold) =
                        (true, 60, "a".into())
                },
                "retentionSeconds",
                json!(604_800),
                true,
            ),
            (|it| it.auto_partitions = EACH, "partitionIdleSeconds", json!(1), true),
        ];
        for (change, name, value, applies) in cases {
            let mut options = QueueOptions::configured();
            change(&mut options);
            let option = effective_options("", "", &options).remove(name).expect("a known option");
            assert_eq!((option.value, option.applies), (value, applies), "{name} of {options:?}");
        }
    }
}
