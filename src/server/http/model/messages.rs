//! Stored messages and their traces.

use comb_broker::encryption::KeyId;
use comb_broker::query::{Mode, Status};
use comb_storage::format::entry::Entry;
use serde::Serialize;

use super::PageInfo;
use super::timers::TimerRow;
use crate::service::configure::QueueSettings;
use crate::service::controls::Diagnosis;
use crate::service::evidence::model::OperationLink;
use crate::service::json::schema::Timestamp;

pub(crate) const STATUSES: [(&str, Status); 7] = [
    ("pending", Status::Pending),
    ("processing", Status::Processing),
    ("completed", Status::Completed),
    ("dead_letter", Status::DeadLetter),
    ("dead_letter_removed", Status::DeadLetterRemoved),
    ("terminated", Status::Terminated),
    ("uncertain", Status::Uncertain),
];

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct EntryFields {
    pub(crate) id: Option<String>,
    pub(crate) transaction_id: Option<String>,
    pub(crate) trace_id: Option<String>,
    /// The authenticated subject that pushed the message.
    pub(crate) producer_sub: Option<String>,
    pub(crate) is_encrypted: bool,
    /// The key that encrypted the payload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_id: Option<String>,
}

impl EntryFields {
    pub(crate) fn new(entry: &Entry<'_>, key: Option<KeyId>) -> Self {
        EntryFields {
            id: Some(entry.id.text()),
            transaction_id: Some(entry.transaction_id.to_string()),
            trace_id: entry.trace.map(|trace| uuid::Uuid::from_u128(trace).to_string()),
            producer_sub: entry.producer.map(str::to_owned),
            is_encrypted: key.is_some(),
            key_id: key.map(|key| key.to_string()),
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageFields<'a> {
    #[serde(flatten)]
    pub(crate) entry: EntryFields,
    pub(crate) partition_id: String,
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) queue_path: String,
    pub(crate) namespace: &'a str,
    pub(crate) task: &'a str,
    pub(crate) offset: u64,
    /// The state that needs attention most, among all groups and the replays of its dead letters. A group that started
    /// after the message does not count. `dead_letter_removed` means that it failed and no replay was found,
    /// `terminated` that its operation ended in a terminal failure, and `uncertain` that it may not have been completed.
    /// Comb keeps no record of seeks or deleted groups. A message is therefore `completed` if a seek
    /// skipped it, or if only a deleted group lost it.
    #[cfg_attr(test, schemars(extend("enum" = STATUSES.map(|(word, _)| word))))]
    pub(crate) status: &'static str,
    /// The reasons why the status is not certain. For example, the queue keeps no dead letters, a group conflates, or
    /// the space of removed dead letters was reclaimed. Replays are searched for up to five seconds, and in a list
    /// through about 16 MiB of later messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) caveats: Vec<&'static str>,
    pub(crate) created_at: Timestamp,
    pub(crate) lease_expires_at: Option<Timestamp>,
    /// Parked operations that this message is waiting for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) unresolved_operations: Vec<OperationLink>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListedMessageFields<'a> {
    #[serde(flatten)]
    pub(crate) message: MessageFields<'a>,
    /// The hash of the transaction id.
    pub(crate) txn_hash: Option<String>,
    /// The same as `status`.
    pub(crate) queue_status: &'static str,
    pub(crate) bus_status: BusStatus,
    /// False if the message is unreadable or cannot be decrypted. The payload is then null.
    pub(crate) payload_available: bool,
    /// Why the payload could not be decrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_error: Option<&'static str>,
    pub(crate) segment: MessagePosition,
    /// Only in the results of a search.
    #[serde(flatten)]
    pub(crate) progress: Option<MessageProgress<'a>>,
}

/// How many consumer groups have consumed a message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct BusStatus {
    pub(crate) consumed_by: usize,
    pub(crate) total_groups: usize,
}

/// The message's offset is the sum of these.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessagePosition {
    pub(crate) seq: u64,
    pub(crate) frame_idx: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageDetailFields<'a> {
    #[serde(flatten)]
    pub(crate) message: MessageFields<'a>,
    #[serde(flatten)]
    pub(crate) progress: MessageProgress<'a>,
    pub(crate) queue_config: QueueSettings<'a>,
    pub(crate) mode: ConsumptionMode,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageProgress<'a> {
    /// The retries of its newest dead letter, or else its most `failed` acks in a group that has not consumed it.
    pub(crate) retry_count: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) operations: Vec<OperationLink>,
    pub(crate) error_message: Option<String>,
    pub(crate) consumer_groups: Vec<MessageReader<'a>>,
    /// The replays of its dead letters. The status and the groups' states take them into account.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replays: Vec<MessageReplay<'a>>,
}

/// A message that the replay of a dead letter has stored.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageReplay<'a> {
    pub(crate) transaction_id: &'a str,
    pub(crate) queue: &'a str,
    pub(crate) partition: &'a str,
    pub(crate) partition_id: String,
    pub(crate) offset: u64,
    pub(crate) created_at: Timestamp,
    /// The status of a message, or `replayed` if a later replay continues it.
    pub(crate) status: &'static str,
    /// Only its payload and its time link it to the message, because a release before 0.4.0 stored it.
    pub(crate) inferred: bool,
}

/// A consumer group's progress with a message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageReader<'a> {
    pub(crate) name: &'a str,
    pub(crate) group: &'a str,
    pub(crate) consumed: bool,
    /// Like the `status` of the message, for this group alone.
    #[cfg_attr(test, schemars(extend("enum" = STATUSES.map(|(word, _)| word))))]
    pub(crate) state: &'static str,
    /// The reasons why the state is not certain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) caveats: Vec<&'static str>,
    /// The transaction id of the replay that the state refers to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replayed_as: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead_letter_id: Option<String>,
    /// The state of the partition, unless the group has consumed the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delivery: Option<Diagnosis>,
    pub(crate) lease_expires_at: Option<Timestamp>,
}

/// Whether messages are consumed without a group (`queue`), by groups (`bus`) or both (`hybrid`).
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumptionMode {
    pub(crate) has_queue_mode: bool,
    pub(crate) bus_groups_count: u64,
    #[serde(rename = "type")]
    #[cfg_attr(test, schemars(extend("enum" = ["none", "queue", "bus", "hybrid"])))]
    pub(crate) kind: &'static str,
}

impl From<Mode> for ConsumptionMode {
    fn from(mode: Mode) -> Self {
        let kind = match (mode.queue_mode, mode.groups) {
            (false, 0) => "none",
            (true, 0) => "queue",
            (false, _) => "bus",
            (true, _) => "hybrid",
        };
        ConsumptionMode { has_queue_mode: mode.queue_mode, bus_groups_count: mode.groups, kind }
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MessagePageInfo<'a> {
    pub(crate) mode: ConsumptionMode,
    /// Messages on this page.
    pub(crate) total: usize,
    /// Present if the `status` filter stopped after about 10,000 messages with another status, or five seconds. Older
    /// matches may be missing; narrow the list by partition or time. For `pending`, `processing` and `dead_letter`, it
    /// continues without the messages that have that status only through a replay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) incomplete: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) search: Option<SearchProgress<'a>>,
}

/// How far a search by `transactionId` or `pointer` got.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SearchProgress<'a> {
    /// Payloads read, or partitions checked for the transaction id.
    pub(crate) scanned: u64,
    /// Payloads that could not be read or decrypted.
    pub(crate) unreadable: u64,
    /// If false, there may be more matches, even if this page has none.
    pub(crate) complete: bool,
    /// Present if the search for replays ran out of time or met an unreadable message, so a status may be out of date.
    #[serde(rename = "replaysIncomplete", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replays_incomplete: bool,
    /// The `cursor` that continues the search.
    pub(crate) next: Option<String>,
    /// Up to `limit` pending timers and delayed pushes with the transaction id. Only the first page of a search
    /// without `status` has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) timers: Vec<TimerRow<'a>>,
}

/// The result of recording a trace.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct TraceRecorded {
    pub(crate) success: bool,
    pub(crate) trace_id: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TraceFields<'a> {
    pub(crate) id: String,
    pub(crate) event_type: &'a str,
    pub(crate) consumer_group: &'a str,
    /// Always null: consumers do not register.
    pub(crate) worker_id: Option<&'a str>,
    pub(crate) created_at: Timestamp,
    pub(crate) transaction_id: &'a str,
    pub(crate) partition_id: String,
    pub(crate) queue_name: Option<&'a str>,
    pub(crate) partition_name: Option<&'a str>,
    /// Always null: a trace holds no copy of its message.
    pub(crate) message_payload: Option<&'a str>,
    pub(crate) trace_names: Vec<&'a str>,
}

/// A page of trace names, most recently used first.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TraceNamePage<'a> {
    pub(crate) trace_names: Vec<TraceName<'a>>,
    #[serde(flatten)]
    pub(crate) page: PageInfo,
}

/// A trace name and its use.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TraceName<'a> {
    pub(crate) trace_name: &'a str,
    pub(crate) trace_count: u64,
    pub(crate) message_count: u64,
    pub(crate) last_seen: Timestamp,
}
