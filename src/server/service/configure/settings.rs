//! The JSON form of a queue's options.

use comb_broker::queue::Configuration;
use comb_storage::format::attribute::EACH;
use comb_storage::types::{BacklogLimit, QueueOptions, RetryScope, UNLIMITED};
use serde::Serialize;
use serde_json::Number;
#[cfg(test)]
use serde_json::Value;

#[cfg(test)]
use super::time_unit;
#[cfg(test)]
use crate::service::json::schema::NumberOrDuration;
use crate::service::json::schema::inline_schema;

/// A number of partitions, or `each`.
struct AutoPartitions(u32);

inline_schema!(AutoPartitions, {"anyOf": [{"type": "integer", "minimum": 0, "maximum": 65_536}, {"const": "each"}]});

impl Serialize for AutoPartitions {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0 == EACH { serializer.serialize_str("each") } else { serializer.serialize_u32(self.0) }
    }
}

/// A number of retries, or `unlimited`.
struct RetryLimit(u32);

inline_schema!(RetryLimit, {"anyOf": [{"type": "integer", "minimum": 0, "maximum": i32::MAX}, {"const": "unlimited"}]});

impl Serialize for RetryLimit {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0 == UNLIMITED {
            serializer.serialize_str("unlimited")
        } else {
            serializer.serialize_u32(self.0)
        }
    }
}

/// The options of a queue. Those that are not required appear only when in use.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueSettings<'a> {
    /// A label by which pops can select queues.
    namespace: &'a str,
    /// A label by which pops can select queues.
    task: &'a str,
    /// Lease duration in seconds.
    #[cfg_attr(test, schemars(range(min = 1)))]
    lease_time: u32,
    /// Redeliveries of each message after `failed` acks. The next failure dead-letters it. A request that fails several
    /// messages uses the retries of their batch, and then they are delivered one at a time. If a transaction or cycle was
    /// rejected for a temporary cause (a full backlog, disk, memory or table, or changed stream state), a `failed` ack
    /// under the same lease uses no retry, and delays the partition for a second.
    retry_limit: RetryLimit,
    /// Keep a message that runs out of retries as a dead letter.
    dead_letter_queue: bool,
    /// The same as `deadLetterQueue`. Messages are dropped only if both are false.
    dlq_after_max_retries: bool,
    /// Seconds after its push before a message can be delivered. Downtime counts towards it and `windowBuffer`. A
    /// wall clock that is ahead at startup can end them early.
    delayed_processing: u32,
    /// Seconds without a push before a partition's messages can be delivered.
    window_buffer: u32,
    /// How long a repeated transaction id is a duplicate. 0 disables deduplication.
    dedup_window_seconds: u32,
    /// Enables `retentionSeconds` and `completedRetentionSeconds`.
    retention_enabled: bool,
    /// Maximum age of any message. 0 is unlimited. The messages of one push to one partition expire together.
    retention_seconds: u32,
    /// Maximum age of a message that every group has acknowledged. 0 is unlimited.
    completed_retention_seconds: u32,
    /// While the queue stores more than this many bytes, its oldest messages are removed if every group has acknowledged
    /// them. It applies regardless of `retentionEnabled`. A request may also give a size such as `10GiB`; 0 is unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<crate::service::json::Scalar>"))]
    completed_retention_bytes: Option<u64>,
    /// Maximum age of any message, regardless of `retentionEnabled`. 0 is unlimited.
    max_wait_time_seconds: u32,
    /// Encrypts payloads at rest, which needs a key. `false` turns that off only as the sole option of a request, or with
    /// the mode `replace`.
    encryption_enabled: bool,
    /// Stored for compatibility; has no effect.
    min_pop_wait_time: u32,
    /// Stored for compatibility; has no effect.
    priority: i64,
    /// Milliseconds before a redelivery after a `failed` ack, if a request has set it and there is no `retryBackoff`.
    /// Otherwise the first retry is immediate, and later ones wait a second. Up to seven days; 0 turns all delays off. A program that reads all options and sends them back should leave it out
    /// unless it is enforced.
    retry_delay: i64,
    /// Stored for compatibility; has no effect.
    ttl: i64,
    /// Stored for compatibility; has no effect.
    max_size: i64,
    /// The name of an archive hold. Up to 64 characters of `A-Za-z0-9._-`. `retentionSinkHoldMaxSeconds` is from 60
    /// to 31536000.
    #[cfg_attr(test, schemars(regex(pattern = "^[A-Za-z0-9._-]{0,64}$")))]
    retention_sink_hold: &'a str,
    /// With a hold, the minimum retention time.
    #[cfg_attr(test, schemars(range(min = 60, max = 31_536_000)))]
    retention_sink_hold_max_seconds: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_backoff: Option<RetryBackoff>,
    /// Stored for compatibility; has no effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("enum" = ["batch", "message"])))]
    retry_scope: Option<&'static str>,
    /// The number of expired leases and undelayed `retry` acks after which a message is dead-lettered. 0 is unlimited. If
    /// it is not set, only expired leases count, up to 20, and streams, queues without dead letters and those with an
    /// unlimited `retryLimit` have no limit. The expiries of a batch count for none of its messages. A
    /// delivery does not count if Comb rejected a transaction or cycle under its lease, or a stream's gate held it
    /// back; every fifth uncounted delivery that blocks a partition is logged. Under a contract,
    /// `terminal.afterAttempts` applies instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_deliveries: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_backlog: Option<MaxBacklog>,
    /// An empty partition is removed this long after its last push, or earlier under memory pressure. The default is
    /// 30 days. 0 never removes it. Under memory pressure it drops to a second, unless it is 0, or is unset and a
    /// client has fetched from the queue since the daemon started. Under a contract or on a full disk, an empty
    /// partition stays for the longest of `dedupWindowSeconds`, `completedRetentionSeconds` and 15 minutes. It also
    /// stays until a group's start time in the future, for the full time if it has position metadata, and while eight
    /// removed predecessors are within the deduplication window. Raising `dedupWindowSeconds` may not extend the
    /// deduplication of a removed partition. A late ack never affects the partition's successor: a repeated
    /// completion succeeds while its id is remembered and then fails with `no partition`, and a transaction rolls
    /// back.
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_idle_seconds: Option<u32>,
    /// Messages without a partition are spread over this many, by their transaction id. 0 keeps them in `Default`,
    /// and `each` gives every one its own. It applies to messages that name no partition or `Default`, in pushes,
    /// transactions, stream output and timers when they fire. The partitions are created on first use and count
    /// towards quotas, and `windowBuffer` and conflation apply to each. A replayed dead letter returns to its
    /// partition. For one `dedupWindowSeconds` after a change, a push also checks the partitions where its id could
    /// have gone before.
    #[serde(skip_serializing_if = "Option::is_none")]
    auto_partitions: Option<AutoPartitions>,
    /// `windowBuffer` ends when the oldest waiting message is this many seconds old. 0 selects twice `windowBuffer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    window_buffer_max: Option<u32>,
    /// Whether `retryDelay` applies. Setting `retryDelay` turns it on.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_delay_enforced: Option<bool>,
}

/// The delay before a redelivery after a `failed` ack. The delay after the n-th failure is `initialMs` ×
/// `multiplier`^(n−1), up to `maxMs`. Both times are from 1 ms to 7 days, and a default yields to the other time if
/// they conflict; `multiplier` is from 1 to 1000. Downtime counts towards a delay, and changing the option does not
/// shorten it. It also applies under a contract; without one, it ends when its message expires.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
#[serde(deny_unknown_fields)]
pub(crate) struct RetryBackoff {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(range(min = 1, max = 604_800_000), with = "Option<NumberOrDuration>"))]
    initial_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(range(min = 1, max = 604_800_000), with = "Option<NumberOrDuration>"))]
    max_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(range(min = 1, max = 1000)))]
    multiplier: Option<Number>,
    /// Each delay is shortened by a random fraction up to this.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(range(min = 0, max = 1)))]
    jitter: Option<Number>,
}

/// The unacknowledged backlog above which pushes are rejected. Bytes are uncompressed and include each message's
/// header and transaction id; a partly consumed push counts by its mean message size. A rejected request stores
/// nothing in any queue. A full backlog removes expired messages without waiting for the sweep. A transaction may use
/// the capacity that its own acks free, even at up to twice the limit. Due timers get free capacity before other
/// requests, except transactions that ack in the same queue; if those keep it full, timers can take it to twice the
/// limit. After a restart or a change, the first push to the queue waits until the backlog is measured, which for a
/// byte limit reads its index entries.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct MaxBacklog {
    #[serde(skip_serializing_if = "Option::is_none")]
    messages: Option<u64>,
    /// A request may also give a size such as `64MiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<crate::service::json::Scalar>"))]
    bytes: Option<u64>,
}

impl<'a> QueueSettings<'a> {
    pub(crate) fn of(Configuration { namespace, task, options }: &'a Configuration) -> Self {
        QueueSettings::new(namespace, task, options)
    }

    pub(crate) fn new(namespace: &'a str, task: &'a str, options: &'a QueueOptions) -> Self {
        let decimal = |permille: u32| match permille % 1000 {
            0 => Some(Number::from(permille / 1000)),
            _ => Number::from_f64(f64::from(permille) / 1000.0),
        };
        let limit = |limit: u64| (limit > 0).then_some(limit);
        QueueSettings {
            namespace,
            task,
            lease_time: options.lease_seconds,
            retry_limit: RetryLimit(options.retry_limit),
            dead_letter_queue: options.dead_letter_queue,
            dlq_after_max_retries: options.dlq_after_max_retries,
            delayed_processing: options.delayed_processing_seconds,
            window_buffer: options.window_buffer_seconds,
            dedup_window_seconds: options.dedup_window_seconds,
            retention_enabled: options.retention_enabled,
            retention_seconds: options.retention_seconds,
            completed_retention_seconds: options.completed_retention_seconds,
            completed_retention_bytes: limit(options.completed_retention_bytes),
            max_wait_time_seconds: options.max_wait_seconds,
            encryption_enabled: options.encryption_enabled,
            min_pop_wait_time: options.min_pop_wait_ms,
            priority: options.priority,
            retry_delay: options.retry_delay_ms,
            ttl: options.ttl_seconds,
            max_size: options.max_size,
            retention_sink_hold: &options.retention_sink_hold,
            retention_sink_hold_max_seconds: options.retention_sink_hold_max_seconds,
            retry_backoff: options.backoff.map(|backoff| RetryBackoff {
                initial_ms: Some(backoff.initial_ms),
                max_ms: Some(backoff.max_ms),
                multiplier: decimal(backoff.multiplier_permille),
                jitter: decimal(backoff.jitter_permille),
            }),
            retry_scope: (options.retry_scope == RetryScope::Message).then_some("message"),
            max_deliveries: (options.max_deliveries > 0).then_some(if options.max_deliveries == UNLIMITED {
                0
            } else {
                options.max_deliveries
            }),
            max_backlog: (options.max_backlog != BacklogLimit::default()).then(|| MaxBacklog {
                messages: limit(options.max_backlog.messages),
                bytes: limit(options.max_backlog.bytes),
            }),
            partition_idle_seconds: options.partition_idle_seconds,
            auto_partitions: Some(options.auto_partitions).filter(|count| *count > 0).map(AutoPartitions),
            window_buffer_max: Some(options.window_max_seconds).filter(|seconds| *seconds > 0),
            retry_delay_enforced: options.enforces_retry_delay.then_some(true),
        }
    }
}

/// Documents the options in a request. The parser takes its list of names from [`QueueSettings`] too.
#[cfg(test)]
pub(super) enum QueueSettingsPatch {}

#[cfg(test)]
impl schemars::JsonSchema for QueueSettingsPatch {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "QueueSettingsPatch".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        use serde_json::json;
        let mut options = QueueSettings::json_schema(generator).remove("properties").unwrap_or_default();
        for (name, option) in options.as_object_mut().into_iter().flatten() {
            if let Some(Value::Array(forms)) = option.get_mut("anyOf") {
                forms.push(match &**name {
                    "retryLimit" | "completedRetentionBytes" => json!({"type": "null"}),
                    _ => json!({"type": "boolean", "const": false, "description": "Off."}),
                });
            } else if let Some(kind @ Value::String(_)) = option.get_mut("type") {
                *kind = match time_unit(name) {
                    Some(_) => json!([kind, "string", "null"]),
                    None => json!([kind, "null"]),
                };
            }
        }
        schemars::json_schema!({
            "description": "Options to change. Null restores the default. A duration may have units, such as `30s`.",
            "type": "object",
            "properties": options,
            "additionalProperties": false,
        })
    }
}
