//! Queues, partitions, namespaces and tasks.

use comb_broker::query::{Counts, QueueRow};
use serde::Serialize;

use super::Pagination;
use crate::service::configure::QueueSettings;
use crate::service::configure::effective::EffectiveOptions;
use crate::service::evidence::model::EndedContracts;
use crate::service::json::schema::Timestamp;

/// Retained messages by state.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageCounts {
    pub(crate) total: u64,
    pub(crate) pending: u64,
    /// Messages under a lease.
    pub(crate) processing: u64,
    pub(crate) completed: u64,
    pub(crate) dead_letter: u64,
}

impl From<&Counts> for MessageCounts {
    fn from(counts: &Counts) -> Self {
        MessageCounts {
            total: counts.total,
            pending: counts.pending,
            processing: counts.processing,
            completed: counts.completed(),
            dead_letter: counts.dead_letters,
        }
    }
}

/// Retained messages by state. `completed` counts retained messages that the slowest group has passed, `processing`
/// other messages under a live lease of any group, and `pending` the rest, or all if the queue has no group. A group
/// without a cursor counts at its start position. Counts are computed from offsets on request; each partition is
/// consistent, but a list is no snapshot. The age of unread messages is exact in partition lists, and accurate to a
/// part of a segment elsewhere.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MessageStats {
    #[serde(flatten)]
    pub(crate) counts: MessageCounts,
    /// Null or 0: a failed message is either pending again or a dead letter.
    pub(crate) failed: Option<u64>,
}

impl From<&Counts> for MessageStats {
    fn from(counts: &Counts) -> Self {
        MessageStats { counts: counts.into(), failed: None }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueIdentity<'a> {
    pub(crate) id: String,
    pub(crate) name: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) task: &'a str,
    pub(crate) created_at: Timestamp,
}

impl<'a> From<&'a QueueRow> for QueueIdentity<'a> {
    fn from(row: &'a QueueRow) -> Self {
        QueueIdentity {
            id: row.id.to_string(),
            name: &row.name,
            namespace: &row.namespace,
            task: &row.task,
            created_at: Timestamp(row.created),
        }
    }
}

/// A queue and its message counts.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueSummary<'a> {
    #[serde(flatten)]
    pub(crate) queue: QueueIdentity<'a>,
    pub(crate) partitions: u64,
    pub(crate) messages: MessageCounts,
}

impl<'a> From<&'a QueueRow> for QueueSummary<'a> {
    fn from(row: &'a QueueRow) -> Self {
        QueueSummary { queue: row.into(), partitions: row.partitions, messages: (&row.counts).into() }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueStorage {
    /// Bytes that its messages and dead letters take in segments. Deleting the queue releases them.
    pub(crate) retained_bytes: u64,
    /// The part of `retainedBytes` that every consumer group has consumed.
    pub(crate) consumed_bytes: u64,
    /// The part of `retainedBytes` that its dead letters take.
    pub(crate) dead_letter_bytes: u64,
    /// Bytes of its settled operations, which are kept until their horizon. Not part of `retainedBytes`.
    pub(crate) evidence_bytes: u64,
    /// Present if the queue has no retention and keeps much consumed data. It names the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
    pub(crate) segments: SegmentCounts,
}

/// Stored ranges of consecutive messages, and the messages in them.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SegmentCounts {
    pub(crate) segments: u64,
    pub(crate) messages: u64,
}

/// A queue with its message counts and storage use.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ListedQueue<'a> {
    #[serde(flatten)]
    pub(crate) summary: QueueSummary<'a>,
    #[serde(flatten)]
    pub(crate) storage: QueueStorage,
    /// With `own`: the index of its options in `ownOptions`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) own: Option<usize>,
}

/// The options that some queues would have without any policy. The labels are empty, because each queue has its own.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct OwnOptions<'a> {
    pub(crate) own: QueueSettings<'a>,
    /// The names of the options that a policy forces.
    pub(crate) forced: &'a [&'static str],
}

/// All queues.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueList<'a, Rows> {
    pub(crate) queues: Rows,
    /// With `own`: each distinct set of options.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) own_options: Option<Vec<OwnOptions<'a>>>,
    /// With `own`: the defaults without any policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) own_defaults: Option<QueueSettings<'a>>,
}

/// A page of queues.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueuePage<Rows> {
    pub(crate) queues: Rows,
    pub(crate) pagination: Pagination,
}

/// A queue with its options and partitions.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueDetail<'a> {
    #[serde(flatten)]
    pub(crate) queue: QueueIdentity<'a>,
    pub(crate) options: QueueSettings<'a>,
    /// The value in force of every option, including those that are not set.
    #[serde(rename = "effectiveOptions")]
    pub(crate) effective_options: EffectiveOptions,
    pub(crate) partitions: Vec<PartitionDetail<'a>>,
    pub(crate) totals: MessageStats,
    #[serde(flatten)]
    pub(crate) storage: QueueStorage,
}

/// A partition and its message counts.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PartitionDetail<'a> {
    pub(crate) id: String,
    pub(crate) name: &'a str,
    pub(crate) created_at: Timestamp,
    pub(crate) stats: MessageStats,
    pub(crate) oldest_message: Option<Timestamp>,
    pub(crate) newest_message: Option<Timestamp>,
}

/// The backlog of a queue, or of one consumer group in it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueDepth<'a> {
    pub(crate) queue: &'a str,
    pub(crate) group: Option<String>,
    /// Unfinished messages: the sum of `ready` and `processing`.
    pub(crate) pending: u64,
    /// Those that are not leased. They include messages that wait for a delay or behind a lease.
    pub(crate) ready: u64,
    /// Those under a live lease.
    pub(crate) processing: u64,
    /// Partitions that have pending messages.
    pub(crate) partitions_pending: u64,
    pub(crate) conflation: bool,
    /// Messages that will be delivered: with conflation, one per partition.
    pub(crate) effective_pending: u64,
    pub(crate) partitions: Vec<PartitionDepth<'a>>,
}

/// The backlog of a partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PartitionDepth<'a> {
    pub(crate) partition: &'a str,
    pub(crate) pending: u64,
    pub(crate) ready: u64,
    pub(crate) processing: u64,
}

/// Partitions, most pending messages first.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PartitionList<'a> {
    pub(crate) partitions: Vec<ListedPartition<'a>>,
}

/// A partition and its backlog.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListedPartition<'a> {
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) id: String,
    pub(crate) pending: u64,
    pub(crate) processing: u64,
    /// Age of the oldest unconsumed message.
    pub(crate) lag_seconds: Option<u64>,
}

/// Totals over all queues.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Overview {
    pub(crate) queues: usize,
    pub(crate) partitions: u64,
    pub(crate) namespaces: usize,
    pub(crate) tasks: usize,
    pub(crate) messages: MessageStats,
    pub(crate) lag: GroupLag,
    pub(crate) throughput: Throughput,
    pub(crate) timestamp: Timestamp,
    /// Maximum age of the counts, in seconds. It is 0 unless the request has `recent`.
    pub(crate) stats_age: u64,
    /// Warnings about the ten queues without retention that keep the most consumed data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// The lag of all consumer groups.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupLag {
    /// In seconds.
    pub(crate) time: Distribution,
    /// In messages.
    pub(crate) offset: Distribution,
}

/// Statistics of a set of values; null if it is empty.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Distribution {
    pub(crate) avg: Option<u64>,
    pub(crate) median: Option<u64>,
    pub(crate) min: Option<u64>,
    pub(crate) max: Option<u64>,
}

impl From<Vec<u64>> for Distribution {
    fn from(mut values: Vec<u64>) -> Self {
        values.sort();
        Distribution {
            avg: values.iter().sum::<u64>().checked_div(values.len() as u64),
            median: values.get(values.len() / 2).copied(),
            min: values.first().copied(),
            max: values.last().copied(),
        }
    }
}

/// Message rates over the last five minutes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Throughput {
    pub(crate) ingested_per_second: Option<f64>,
    pub(crate) processed_per_second: Option<f64>,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LabelTotals {
    pub(crate) queues: u64,
    pub(crate) partitions: u64,
    pub(crate) messages: LabelMessages,
}

/// Retained messages of a namespace or task.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LabelMessages {
    pub(crate) total: u64,
    pub(crate) pending: u64,
}

/// All namespaces.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NamespaceList<'a> {
    pub(crate) namespaces: Vec<NamespaceSummary<'a>>,
}

/// Totals over the queues of a namespace.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NamespaceSummary<'a> {
    pub(crate) namespace: &'a str,
    #[serde(flatten)]
    pub(crate) totals: LabelTotals,
}

/// All tasks.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TaskList<'a> {
    pub(crate) tasks: Vec<TaskSummary<'a>>,
}

/// Totals over the queues of a task.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TaskSummary<'a> {
    pub(crate) task: &'a str,
    #[serde(flatten)]
    pub(crate) totals: LabelTotals,
}

/// A queue and the progress in its partitions.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueStatus<'a> {
    pub(crate) queue: QueueWithConfig<'a>,
    pub(crate) partitions: Vec<PartitionStatus<'a>>,
    pub(crate) totals: MessageStats,
}

/// A queue and its options.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueWithConfig<'a> {
    #[serde(flatten)]
    pub(crate) queue: QueueIdentity<'a>,
    pub(crate) config: QueueSettings<'a>,
}

/// The progress in a partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PartitionStatus<'a> {
    pub(crate) id: String,
    pub(crate) name: &'a str,
    pub(crate) messages: MessageCounts,
    pub(crate) stats: MessageStats,
    pub(crate) cursor: ConsumedCounts,
    pub(crate) last_activity: Option<Timestamp>,
    pub(crate) oldest_message: Option<Timestamp>,
    pub(crate) newest_message: Option<Timestamp>,
}

/// What has been consumed from a partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumedCounts {
    /// Always 0: batches are not counted.
    pub(crate) batches_consumed: u64,
    pub(crate) total_consumed: u64,
}

/// A queue after its options were set.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueConfigured<'a> {
    pub(crate) configured: bool,
    pub(crate) queue_id: String,
    /// Always null: options apply to the whole queue.
    pub(crate) partition_id: Option<&'a str>,
    pub(crate) queue: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) task: &'a str,
    pub(crate) storage: &'static str,
    pub(crate) options: QueueSettings<'a>,
    /// Options that are accepted but probably do not have the intended effect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// The result of deleting a queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueDeleted<'a> {
    pub(crate) deleted: bool,
    pub(crate) queue: String,
    pub(crate) existed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) message: Option<&'static str>,
    #[serde(flatten)]
    pub(crate) contracts: EndedContracts<'a>,
    #[serde(flatten)]
    pub(crate) recreation: Recreation,
}

/// What happens if a deleted queue is used again.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Recreation {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) recreated_by: Option<RecreatedBy>,
    /// For an encrypted queue: whether the next queue of this name is encrypted too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption_kept: Option<bool>,
    /// One sentence per problem, with its remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// What creates a deleted queue again. Any push does too.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct RecreatedBy {
    /// Up to 20 streams that have the queue as their source or sink.
    pub(crate) streams: Vec<String>,
    /// Up to 20 consumer groups that read the queue. A pop of its name creates it.
    pub(crate) consumer_groups: Vec<String>,
}
