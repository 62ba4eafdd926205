//! Dead letters.

use serde::Serialize;

use super::queue::PushResult;
use crate::service::json::schema::{ExactTimestamp, Timestamp};

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeadLetterFields<'a> {
    pub(crate) id: String,
    pub(crate) message_id: Option<String>,
    pub(crate) transaction_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) is_encrypted: Option<bool>,
    /// The key that encrypted the payload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_id: Option<String>,
    /// The authenticated subject that pushed the message.
    pub(crate) producer_sub: Option<&'a str>,
    /// False if the message is unreadable or cannot be decrypted. The payload is then null.
    pub(crate) payload_available: bool,
    /// Why the payload could not be decrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_error: Option<&'static str>,
    pub(crate) partition_id: String,
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) consumer_group: &'a str,
    pub(crate) error_message: &'a str,
    pub(crate) retry_count: u32,
    pub(crate) offset: u64,
    pub(crate) created_at: Timestamp,
    pub(crate) failed_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) operation_id: Option<String>,
}

/// The result of deleting dead letters by filter.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeadLettersPurged {
    pub(crate) success: bool,
    pub(crate) deleted: u64,
    pub(crate) queue: Option<String>,
    pub(crate) consumer_group: Option<String>,
}

/// The result of a request about the dead letters of one message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageOutcome<'a> {
    pub(crate) success: bool,
    pub(crate) partition_id: &'a str,
    pub(crate) transaction_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<&'static str>,
    pub(crate) message: &'a str,
}

/// The dead letter does not exist, or was already replayed or deleted.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeadLetterGone<'a> {
    pub(crate) success: bool,
    #[cfg_attr(test, schemars(extend("enum" = ["gone"])))]
    pub(crate) result: &'static str,
    pub(crate) dlq_id: &'a str,
    pub(crate) error: &'static str,
    pub(crate) message: &'static str,
}

/// The result of replaying one dead letter.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeadLetterReplayed<'a> {
    pub(crate) success: bool,
    #[cfg_attr(test, schemars(extend("enum" = ["moved", "duplicate"])))]
    pub(crate) result: &'static str,
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) consumer_group: &'a str,
    pub(crate) dlq_id: String,
    pub(crate) original_transaction_id: &'a str,
    pub(crate) replayed_as: PushResult<'a>,
    pub(crate) dlq_row_removed: bool,
    /// Set if no worker may get the replayed messages, or if a group that gets them conflates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

/// The result of replaying dead letters by filter.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeadLettersReplayed {
    pub(crate) success: bool,
    /// Why the replay stopped after some dead letters had been moved.
    pub(crate) error: Option<String>,
    pub(crate) queue: String,
    #[cfg_attr(test, schemars(extend("enum" = ["queue", "group"])))]
    pub(crate) scope: &'static str,
    pub(crate) dry_run: bool,
    /// With `error` or `errorHash`, or with both `partition` and `consumerGroup`, the search ends soon after `limit`
    /// matches, so this and `remaining` can be too low. A dry run counts all matches.
    pub(crate) matched: u64,
    pub(crate) replayed: u64,
    pub(crate) duplicates: u64,
    /// Dead letters of lost messages. They cannot be replayed, and stay until they are purged.
    pub(crate) lost: u64,
    /// Matching dead letters that this request did not reach. Repeat it to continue.
    pub(crate) remaining: u64,
    /// When the first of those failed. Pass it as `from`, so that the next request does not search the same ones again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next_from: Option<ExactTimestamp>,
    /// Set if no worker may get the replayed messages, if a group that gets them conflates, or if `lost` is not 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}
