//! Pushes, leases, transactions and reads by offset.

use comb_broker::protocol::PushVerdict;
use serde::Serialize;

use crate::service::json::schema::{ExactTimestamp, Timestamp};

/// `duplicate`: the partition already has this transaction id, so nothing was stored.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum PushStatus {
    Queued,
    Duplicate,
}

/// The result for one pushed message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PushResult<'a> {
    /// Its position in the request.
    pub(crate) index: usize,
    pub(crate) message_id: String,
    pub(crate) transaction_id: &'a str,
    #[serde(rename = "queueName")]
    pub(crate) queue_name: &'a str,
    /// The partition that holds the message, if `autoPartitions` chose it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partition: Option<&'a str>,
    pub(crate) status: PushStatus,
    /// For a duplicate, that of the original, or null if that is a pending timer.
    pub(crate) offset: Option<u64>,
    /// For a duplicate: whether the original has another payload, or null if it is gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "payloadDiffers")]
    pub(crate) payload_differs: Option<bool>,
}

impl<'a> PushResult<'a> {
    /// The result of a request that stores a single message.
    pub(crate) fn single(queue_name: &'a str, transaction_id: &'a str, verdict: PushVerdict) -> Self {
        let status = if verdict.duplicate { PushStatus::Duplicate } else { PushStatus::Queued };
        PushResult {
            index: 0,
            message_id: verdict.id.text(),
            transaction_id,
            queue_name,
            partition: None,
            status,
            offset: verdict.stored_at().map(|offset| offset.0),
            payload_differs: None,
        }
    }
}

/// How a push would treat one message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PushCheck {
    /// A stored message or a pending timer has this transaction id.
    pub(crate) duplicate: bool,
    /// It is a duplicate whose original has another payload. Null if the original is gone.
    pub(crate) payload_differs: Option<bool>,
    /// The queue has a deduplication window.
    pub(crate) deduplicates: bool,
    /// False if `autoPartitions` chooses the partition.
    pub(crate) keeps_order: bool,
}

/// The short response to a binary push.
#[derive(Serialize)]
pub(crate) struct PushCounts {
    pub(crate) count: usize,
    pub(crate) duplicate: usize,
    /// Always 0: no item fails alone.
    pub(crate) error: usize,
    /// The duplicates whose original has another payload, if there are any.
    #[serde(rename = "payloadDiffers", skip_serializing_if = "Option::is_none")]
    pub(crate) payload_differs: Option<usize>,
    pub(crate) queued: usize,
}

/// The short response to a binary transaction.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TransactionCounts<'a> {
    pub(crate) transaction_id: &'a str,
    pub(crate) success: bool,
    pub(crate) results: [(); 0],
    pub(crate) pushed: usize,
    pub(crate) duplicate: usize,
    pub(crate) acked: usize,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct TransactionOutcome<'a, Results> {
    pub(crate) transaction_id: &'a str,
    /// False if the transaction was rolled back.
    pub(crate) success: bool,
    /// A stable identifier for the cause of a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// One result per ack and pushed message, in order. Empty after a rollback.
    pub(crate) results: Results,
}

/// The result of extending a lease. The three expiry fields are equal.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct LeaseExtension<'a> {
    pub(crate) lease_id: &'a str,
    pub(crate) success: bool,
    /// Partitions whose lease was extended.
    pub(crate) renewed: u32,
    pub(crate) new_expires_at: Option<Timestamp>,
    pub(crate) expires_at: Option<Timestamp>,
    #[serde(rename = "lease_expires_at")]
    pub(crate) lease_expires_at: Option<Timestamp>,
    /// Why a contract refused the extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Extensions that the contract still allows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) extensions_left: Option<u32>,
    /// Lease time that the contract still allows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seconds_left: Option<u64>,
}

/// One entry per entry of the request.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct OffsetsResponse<'a> {
    pub(crate) entries: Vec<OffsetAtTime<'a>>,
}

/// The first message stored at or after a time. `offset` and `ts` are null if there is none.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct OffsetAtTime<'a> {
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) offset: Option<u64>,
    pub(crate) ts: Option<ExactTimestamp>,
    /// The offset of the next message to be pushed.
    pub(crate) high_watermark: u64,
    /// The oldest retained offset.
    pub(crate) log_start_offset: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("enum" = ["UNKNOWN_TOPIC_OR_PARTITION"])))]
    pub(crate) error: Option<&'static str>,
}

/// One entry per entry of the request.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ChangesResponse<'a> {
    /// No further write can appear with an earlier time. Use it as the next `since`.
    pub(crate) safe_time: ExactTimestamp,
    pub(crate) safe_time_degraded: bool,
    pub(crate) entries: Vec<QueueChanges<'a>>,
}

/// A page of the changed partitions of a queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct QueueChanges<'a> {
    pub(crate) queue: &'a str,
    pub(crate) partitions: Vec<PartitionChange<'a>>,
    /// The `after` of the next page, or null on the last one.
    pub(crate) next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("enum" = ["UNKNOWN_TOPIC_OR_PARTITION", "BAD_CURSOR"])))]
    pub(crate) error: Option<&'static str>,
}

/// A partition that was written to.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct PartitionChange<'a> {
    pub(crate) name: &'a str,
    pub(crate) id: String,
    /// The newest offset, or -1 if there never was a message.
    pub(crate) last_offset: i64,
    pub(crate) log_start: u64,
    pub(crate) last_write_at: ExactTimestamp,
}

/// Why the pop failed after the steps and acks were committed.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PopFailure {
    pub(crate) status: u16,
    pub(crate) code: &'static str,
    pub(crate) error: String,
}
