//! Time series. A value that was not measured is null.

use std::collections::BTreeSet;

use serde::Serialize;

use super::resources::MessageCounts;
use crate::service::json::schema::Timestamp;

/// The period that a report covers.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TimeRange {
    pub(crate) from: Timestamp,
    pub(crate) to: Timestamp,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Buckets {
    pub(crate) time_range: TimeRange,
    /// The length of each point of the series.
    pub(crate) bucket_minutes: u64,
}

/// Requests and messages in a period. Lag is the age of messages at delivery.
#[derive(Clone, Copy, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Activity {
    pub(crate) push_requests: u64,
    pub(crate) push_messages: u64,
    pub(crate) pop_requests: u64,
    pub(crate) pop_messages: u64,
    pub(crate) pop_empty: u64,
    pub(crate) ack_requests: u64,
    pub(crate) ack_messages: u64,
    pub(crate) ack_success: u64,
    pub(crate) ack_failed: u64,
    pub(crate) ack_refused: u64,
    pub(crate) processed_messages: u64,
    pub(crate) dlq_count: u64,
    pub(crate) conflated_messages: u64,
    pub(crate) transactions: u64,
    pub(crate) push_per_second: Option<f64>,
    pub(crate) pop_per_second: Option<f64>,
    pub(crate) ack_per_second: Option<f64>,
    pub(crate) avg_lag_ms: Option<u64>,
    pub(crate) max_lag_ms: Option<u64>,
    pub(crate) lag_count: u64,
}

/// Activity and scheduler delay in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkerPoint {
    pub(crate) timestamp: Timestamp,
    #[serde(flatten)]
    pub(crate) activity: Activity,
    /// Always null: there is no database.
    pub(crate) db_errors: Option<u64>,
    pub(crate) avg_event_loop_lag_ms: Option<f64>,
    pub(crate) max_event_loop_lag_ms: Option<f64>,
}

/// Statistics of the per-minute samples in a bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Samples {
    pub(crate) avg: Option<u64>,
    pub(crate) min: Option<u64>,
    pub(crate) max: Option<u64>,
    pub(crate) last: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ResourceUse {
    pub(crate) cpu: CpuSamples,
    pub(crate) memory: MemorySamples,
    pub(crate) uptime_seconds: Samples,
    /// Always null.
    pub(crate) threadpool: Option<u64>,
}

/// CPU use in hundredths of a percent of one core.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CpuSamples {
    pub(crate) user_us: Samples,
    pub(crate) system_us: Samples,
}

/// Resident memory.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MemorySamples {
    pub(crate) rss_bytes: Samples,
}

/// The broker process. There is one, with id 0.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Worker {
    pub(crate) hostname: String,
    pub(crate) worker_id: u32,
}

/// The activity of the broker process.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct WorkerActivity {
    #[serde(flatten)]
    pub(crate) worker: Worker,
    #[serde(flatten)]
    pub(crate) activity: Activity,
}

/// Activity and resource use in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ThroughputPoint {
    #[serde(flatten)]
    pub(crate) point: WorkerPoint,
    #[serde(flatten)]
    pub(crate) resources: ResourceUse,
}

/// Activity over time and the current backlog.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct StatusReport {
    #[serde(flatten)]
    pub(crate) buckets: Buckets,
    pub(crate) point_count: usize,
    /// Always 0: the figures are counted for each request.
    pub(crate) stats_age: u64,
    pub(crate) throughput: Vec<ThroughputPoint>,
    pub(crate) workers: [WorkerActivity; 1],
    pub(crate) queues: QueueTotals,
    pub(crate) messages: MessageCounts,
    pub(crate) leases: LeaseTotals,
    pub(crate) dead_letter_queue: DeadLetterTotals,
    pub(crate) errors: AckErrors,
}

/// Queues and their partitions.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueTotals {
    pub(crate) total: usize,
    pub(crate) partitions: u64,
}

/// Active leases and their messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LeaseTotals {
    pub(crate) active: u64,
    pub(crate) messages: u64,
}

/// Stored dead letters, and those added in the period.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DeadLetterTotals {
    pub(crate) total: u64,
    pub(crate) added: u64,
}

/// Acks that reported a failure, and acks that were rejected.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct AckErrors {
    pub(crate) ack_failed: u64,
    pub(crate) ack_refused: u64,
}

/// Pushed messages over time.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PushHistory<'a> {
    pub(crate) data_points: Vec<PushPoint>,
    pub(crate) interval: &'a str,
    #[serde(flatten)]
    pub(crate) range: TimeRange,
}

/// Messages pushed in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PushPoint {
    pub(crate) timestamp: Timestamp,
    pub(crate) messages: u64,
}

/// CPU and memory use over time.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct SystemMetrics {
    #[serde(flatten)]
    pub(crate) buckets: Buckets,
    pub(crate) point_count: usize,
    pub(crate) replicas: Vec<ReplicaMetrics>,
}

/// The resource use of the broker process.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReplicaMetrics {
    #[serde(flatten)]
    pub(crate) worker: Worker,
    pub(crate) time_series: Vec<ResourcePoint>,
}

/// Resource use in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ResourcePoint {
    pub(crate) timestamp: Timestamp,
    #[serde(flatten)]
    pub(crate) resources: ResourceUse,
}

/// Activity over time and by queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkerMetrics<'a> {
    #[serde(flatten)]
    pub(crate) buckets: Buckets,
    pub(crate) point_count: usize,
    pub(crate) time_series: Vec<WorkerPoint>,
    pub(crate) workers: [WorkerActivity; 1],
    pub(crate) queues: Vec<QueueActivity<'a>>,
    pub(crate) summary: Activity,
}

/// The activity of a queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueActivity<'a> {
    pub(crate) queue_name: &'a str,
    #[serde(flatten)]
    pub(crate) activity: Activity,
}

/// The age at delivery of a queue's messages in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueLagPoint<'a> {
    pub(crate) queue_name: &'a str,
    pub(crate) pop_count: u64,
    pub(crate) avg_lag_ms: u64,
    pub(crate) max_lag_ms: u64,
    pub(crate) bucket_minutes: u64,
    pub(crate) bucket_time: Timestamp,
}

/// The activity of each queue over time.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueHistory<'a> {
    #[serde(flatten)]
    pub(crate) buckets: Buckets,
    pub(crate) series: Vec<QueueHistoryPoint<'a>>,
    pub(crate) queues: BTreeSet<&'a str>,
}

/// The activity of a queue in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueHistoryPoint<'a> {
    pub(crate) bucket: Timestamp,
    #[serde(flatten)]
    pub(crate) activity: QueueActivity<'a>,
    pub(crate) partitions_created: u64,
    pub(crate) partitions_deleted: u64,
    pub(crate) partition_count: u64,
    pub(crate) empty_per_second: Option<f64>,
    /// Waiting long polls.
    pub(crate) parked_count: u64,
}

/// Waiting long polls of each queue over time.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PollHistory<'a> {
    #[serde(flatten)]
    pub(crate) buckets: Buckets,
    pub(crate) series: Vec<PollPoint<'a>>,
    pub(crate) replicas: [Worker; 1],
}

/// Waiting long polls of a queue in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PollPoint<'a> {
    #[serde(flatten)]
    pub(crate) worker: Worker,
    pub(crate) bucket: Timestamp,
    pub(crate) queue_name: &'a str,
    pub(crate) parked_count: u64,
}

/// Expired messages by cause.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ExpiredCounts {
    pub(crate) retention_msgs: u64,
    pub(crate) completed_retention_msgs: u64,
    /// Expired by `maxWaitTimeSeconds`.
    pub(crate) eviction_msgs: u64,
    pub(crate) total_msgs: u64,
    pub(crate) event_count: u64,
}

/// Expired messages over time.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RetentionHistory {
    #[serde(flatten)]
    pub(crate) buckets: Buckets,
    pub(crate) series: Vec<RetentionPoint>,
    pub(crate) totals: ExpiredCounts,
    /// Present with `groupBy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rows: Option<Box<[RetentionGroup]>>,
}

/// Messages that expired in one bucket.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RetentionPoint {
    pub(crate) bucket: Timestamp,
    #[serde(flatten)]
    pub(crate) expired: ExpiredCounts,
}

/// Expired messages of a queue, namespace or task.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RetentionGroup {
    pub(crate) key: String,
    pub(crate) queues: usize,
    #[serde(flatten)]
    pub(crate) expired: ExpiredCounts,
}
