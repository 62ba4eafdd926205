//! Consumer groups.

use serde::Serialize;
use serde_json::Value;

use crate::service::controls::{Diagnosis, GroupStatus};
use crate::service::evidence::model::EndedContracts;
#[cfg(test)]
use crate::service::json::Scalar;
use crate::service::json::schema::Timestamp;

/// `Lagging`: more than five minutes behind. `Dead`: has not consumed anything.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) enum GroupState {
    Lagging,
    Stable,
    Dead,
}

/// A consumer group in one queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroup<'a> {
    pub(crate) name: &'a str,
    pub(crate) topics: [&'a str; 1],
    pub(crate) queue_name: &'a str,
    /// The same as `partitionCursors`: consumers do not register.
    pub(crate) members: u64,
    pub(crate) partition_cursors: u64,
    pub(crate) partitions_with_lag: u64,
    /// Unconsumed messages.
    pub(crate) total_lag: u64,
    /// Age of the oldest unconsumed message, in seconds.
    pub(crate) max_time_lag: u64,
    pub(crate) state: GroupState,
    pub(crate) storage: &'static str,
    #[cfg_attr(test, schemars(extend("enum" = ["all", "new"])))]
    pub(crate) subscription_mode: &'static str,
    pub(crate) subscription_timestamp: Option<Timestamp>,
    pub(crate) subscription_created_at: Timestamp,
    pub(crate) conflation: bool,
    #[serde(flatten)]
    pub(crate) status: &'a GroupStatus,
}

/// A partition in which a consumer group is behind.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LaggingPartition<'a> {
    pub(crate) consumer_group: &'a str,
    pub(crate) queue_name: &'a str,
    pub(crate) partition_name: &'a str,
    pub(crate) partition_id: String,
    /// The id of the active lease.
    pub(crate) worker_id: Option<String>,
    pub(crate) offset_lag: u64,
    pub(crate) time_lag_seconds: u64,
    pub(crate) lag_hours: u64,
    pub(crate) oldest_unconsumed_at: Option<Timestamp>,
    /// Always null: it is not recorded.
    pub(crate) last_consumed_at: Option<Timestamp>,
    pub(crate) delivery: &'a Diagnosis,
}

/// A consumer group's cursors in one queue.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupCursors<'a> {
    pub(crate) conflation: bool,
    #[serde(flatten)]
    pub(crate) status: &'a GroupStatus,
    pub(crate) partitions: Vec<GroupCursor<'a>>,
}

/// A consumer group's position in a partition.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupCursor<'a> {
    pub(crate) partition: &'a str,
    /// The id of the active lease.
    pub(crate) worker_id: Option<String>,
    /// Always null: it is not recorded.
    pub(crate) last_consumed_at: Option<Timestamp>,
    pub(crate) total_consumed: u64,
    pub(crate) offset_lag: u64,
    pub(crate) time_lag_seconds: u64,
    pub(crate) lease_active: bool,
    #[serde(flatten)]
    pub(crate) delivery: &'a Diagnosis,
}

/// The result of changing where a consumer group starts.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct SubscriptionChanged {
    pub(crate) success: bool,
    pub(crate) consumer_group: String,
    /// The time as it was sent.
    pub(crate) new_timestamp: String,
    pub(crate) rows_updated: u32,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct SeekOutcome {
    pub(crate) success: bool,
    pub(crate) consumer_group: String,
    pub(crate) queue_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partition_name: Option<String>,
    /// Present for a seek in one partition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) updated: Option<bool>,
    /// Present for a seek in a whole queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partitions_updated: Option<u32>,
}

/// The result of moving cursors. The target is returned as it was sent.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct SeekResponse {
    #[serde(flatten)]
    pub(crate) outcome: SeekOutcome,
    pub(crate) seek_to_end: bool,
    pub(crate) target_timestamp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<Scalar>"))]
    pub(crate) target_offset: Option<Value>,
}

/// A seek that found no cursor to move.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SeekFailure {
    #[serde(flatten)]
    pub(crate) outcome: SeekOutcome,
    pub(crate) error: &'static str,
}

/// The result of deleting a consumer group.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupDeleted<'a> {
    pub(crate) success: bool,
    pub(crate) consumer_group: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queue_name: Option<String>,
    pub(crate) deleted_partitions: u32,
    pub(crate) metadata_deleted: bool,
    #[serde(flatten)]
    pub(crate) contracts: EndedContracts<'a>,
}
