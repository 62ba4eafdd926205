//! Messages, operations, acks and steps as they are sent and received.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde::ser::{Error as _, SerializeStruct};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::ids;
use crate::shards::Map;

/// The daemon's maximum for delays and leases.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The headers of a message, by name.
pub type Headers = BTreeMap<String, String>;

/// A message to store. Pushing its id again within the queue's deduplication window stores nothing, and is an
/// error with the code `payload_differs` if the data differs.
///
/// It serializes as an item of a push, or as a timer operation if it is delayed.
#[derive(Clone, Debug)]
#[must_use]
pub struct Push<T> {
    pub(crate) queue: String,
    pub(crate) partition: Cow<'static, str>,
    pub(crate) transaction_id: String,
    is_id_generated: bool,
    payload: T,
    pub(crate) headers: Headers,
    pub(crate) delay: Option<Duration>,
    pub(crate) at: Option<SystemTime>,
}

impl<T: Serialize> Serialize for Push<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_for(&Map::default(), serializer)
    }
}

impl<T: Serialize> Push<T> {
    pub(crate) fn serialize_for<S: Serializer>(&self, map: &Map, serializer: S) -> Result<S::Ok, S::Error> {
        let tagged = || map.tagged_id(&self.queue, &self.partition, &self.transaction_id);
        let tagged = self.is_id_generated.then(tagged).flatten();
        let count = 4 + 2 * usize::from(self.is_delayed()) + usize::from(!self.headers.is_empty());
        let mut fields = serializer.serialize_struct("Push", count)?;
        fields.serialize_field("queue", &self.queue)?;
        fields.serialize_field("partition", self.requested_partition())?;
        let (id, payload) = if self.is_delayed() { ("txn", "data") } else { ("transactionId", "payload") };
        fields.serialize_field(id, tagged.as_ref().unwrap_or(&self.transaction_id))?;
        fields.serialize_field(payload, &self.payload)?;
        if !self.headers.is_empty() {
            fields.serialize_field("headers", &self.headers)?;
        }
        if self.is_delayed() {
            fields.serialize_field("op", "push")?;
        }
        if let Some(at) = self.at {
            fields.serialize_field(
                "at",
                &jiff::Timestamp::try_from(at).map_err(S::Error::custom)?.to_string(),
            )?;
        } else if let Some(delay) = self.delay {
            let millis = u64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
            fields.serialize_field("delayMs", &millis)?;
        }
        fields.end()
    }
}

impl<T> Push<T> {
    /// A message for the partition `Default`, with a new UUIDv7 as its transaction id.
    ///
    /// On a spread queue, that id is sent with the message's routing key as a tag.
    pub fn new(queue: impl Into<String>, data: T) -> Push<T> {
        Push {
            queue: queue.into(),
            partition: Cow::Borrowed("Default"),
            transaction_id: ids::generate(),
            is_id_generated: true,
            payload: data,
            headers: Headers::new(),
            delay: None,
            at: None,
        }
    }

    /// Sets the partition. Its messages are processed one at a time.
    pub fn partition(self, partition: impl Into<String>) -> Push<T> {
        Push { partition: Cow::Owned(partition.into()), ..self }
    }

    /// Identifies the message for deduplication and as an operation.
    pub fn transaction_id(self, id: impl Into<String>) -> Push<T> {
        Push { transaction_id: id.into(), is_id_generated: false, ..self }
    }

    /// Sets a header, which is stored and delivered with the message.
    pub fn header(self, name: impl Into<String>, value: impl Into<String>) -> Push<T> {
        self.headers([(name, value)])
    }

    /// Sets several headers, and keeps the others.
    pub fn headers(
        mut self,
        headers: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Push<T> {
        self.headers.extend(headers.into_iter().map(|(name, value)| (name.into(), value.into())));
        self
    }

    /// Makes the daemon append the message to its queue after this time, unless it is [cancelled](crate::Client::cancel).
    pub fn delay(self, delay: Duration) -> Push<T> {
        Push { delay: Some(delay), ..self }
    }

    /// Like [`Push::delay`], with a point in time on the daemon's clock.
    pub fn at(self, time: impl Into<SystemTime>) -> Push<T> {
        Push { at: Some(time.into()), ..self }
    }

    /// A push takes an empty name for `Default`, but a timer operation does not.
    pub(crate) fn requested_partition(&self) -> &str {
        if self.partition.is_empty() { "Default" } else { &self.partition }
    }

    pub(crate) fn is_delayed(&self) -> bool {
        self.delay.is_some() || self.at.is_some()
    }

    pub(crate) fn borrowed(&self) -> Push<&T> {
        Push {
            queue: self.queue.clone(),
            partition: self.partition.clone(),
            transaction_id: self.transaction_id.clone(),
            is_id_generated: self.is_id_generated,
            payload: &self.payload,
            headers: self.headers.clone(),
            delay: self.delay,
            at: self.at,
        }
    }
}

/// A stored message.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct PushResult {
    /// The id that the daemon assigned.
    pub message_id: String,
    /// The id given to the push, or generated for it.
    pub transaction_id: String,
    /// The position in its partition, or `u64::MAX` for a delayed message and its duplicates.
    #[serde(deserialize_with = "offset_or_max")]
    pub offset: u64,
    /// The partition that was used. For a delayed message it is the requested one, before `autoPartitions` applies.
    #[serde(default)]
    pub partition: String,
    /// When a delayed message is due. A duplicate may have no such time.
    #[serde(skip)]
    pub deliver_at: Option<SystemTime>,
    /// It is a duplicate with different data, which the caller gets as an error.
    #[serde(rename = "payloadDiffers")]
    pub(crate) payload_differs: Option<bool>,
    pub(crate) status: PushStatus,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PushStatus {
    Duplicate,
    #[serde(other)]
    Stored,
}

fn offset_or_max<'de, D: serde::Deserializer<'de>>(field: D) -> std::result::Result<u64, D::Error> {
    Ok(Option::<u64>::deserialize(field)?.unwrap_or(u64::MAX))
}

impl PushResult {
    /// Whether the partition already had this transaction id, so that nothing was stored.
    #[must_use]
    pub fn is_duplicate(&self) -> bool {
        self.status == PushStatus::Duplicate
    }
}

/// A delivered message.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Message<T> {
    /// The payload.
    pub data: T,
    /// The id that the daemon assigned.
    pub id: String,
    /// The id that the producer assigned, even after a replay.
    pub transaction_id: String,
    /// The name of its partition.
    pub partition: String,
    /// The position in its partition.
    pub offset: u64,
    /// The number of deliveries that started at the first message of this batch.
    pub delivery_attempt: u32,
    /// The name of its queue.
    pub queue: String,
    /// The headers that it was pushed with.
    pub headers: Headers,
}

/// A message whose payload is not decoded yet, so that an invalid one affects no other.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Delivery {
    data: Box<RawValue>,
    #[serde(default)]
    pub(crate) headers: Headers,
    /// Taken from the subscription.
    #[serde(skip)]
    pub(crate) queue: String,
    pub(crate) id: String,
    /// The id for acks, which is `dlq:…` after a replay.
    pub(crate) transaction_id: String,
    original_transaction_id: Option<String>,
    pub(crate) partition: String,
    pub(crate) partition_id: String,
    offset: u64,
    /// A message that is read without a lease lacks these two.
    #[serde(default)]
    pub(crate) lease_id: String,
    #[serde(default)]
    pub(crate) delivery_attempt: u32,
    pub(crate) operation: Option<Operation>,
}

impl Delivery {
    /// The transaction id that the producer assigned.
    pub(crate) fn original_id(&self) -> &str {
        self.original_transaction_id.as_deref().unwrap_or(&self.transaction_id)
    }

    /// The message, or the ack that dead-letters it.
    pub(crate) fn decode<T: DeserializeOwned>(&self) -> Result<Message<T>, Ack> {
        self.parse().map_err(|error| {
            self.log_failure(self.delivery_attempt, &error.to_string(), "cannot decode a payload");
            // The error quotes payload values, which must stay out of the ledger.
            let reason = format!("invalid payload (line {}, column {})", error.line(), error.column());
            self.ack(Status::Dlq).reason(&reason)
        })
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> serde_json::Result<Message<T>> {
        serde_json::from_str(self.data.get()).map(|data| self.with_data(data))
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.data.get().len()
    }

    /// Logs one line. A text in a field is escaped.
    pub(crate) fn log_failure(&self, attempt: u32, error: &str, summary: &str) {
        let operation = self.operation.as_ref().map(|operation| &operation.id);
        tracing::warn!(
            queue = self.queue,
            transaction_id = self.original_id(),
            operation,
            attempt,
            error,
            "{summary}"
        );
    }

    pub(crate) fn undecoded(&self) -> Message<Box<RawValue>> {
        self.with_data(self.data.clone())
    }

    fn with_data<T>(&self, data: T) -> Message<T> {
        Message {
            data,
            id: self.id.clone(),
            transaction_id: self.original_id().to_owned(),
            partition: self.partition.clone(),
            offset: self.offset,
            delivery_attempt: self.delivery_attempt,
            queue: self.queue.clone(),
            headers: self.headers.clone(),
        }
    }

    /// Returns this message and the later ones. With a delay, the delivery does not count towards `maxDeliveries`.
    pub(crate) fn hand_back(&self) -> Ack {
        self.ack(Status::Retry).delay(Some(Duration::ZERO))
    }

    pub(crate) fn ack(&self, status: Status) -> Ack {
        Ack {
            transaction_id: self.transaction_id.clone(),
            partition_id: self.partition_id.clone(),
            lease_id: self.lease_id.as_str().into(),
            status,
            error: None,
            retry_after_ms: None,
            postpone: false,
            message_ids: vec![self.id.clone()],
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Completed,
    Failed,
    Retry,
    Dlq,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Ack {
    transaction_id: String,
    pub(crate) partition_id: String,
    lease_id: Box<str>,
    pub(crate) status: Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) postpone: bool,
    /// The messages that it stands for.
    #[serde(skip)]
    pub(crate) message_ids: Vec<String>,
}

impl Ack {
    /// Makes a `completed` ack name the next message of its partition, which completes the earlier ones too.
    pub(crate) fn advance(&mut self, next: &Delivery) {
        self.transaction_id.clone_from(&next.transaction_id);
        self.message_ids.push(next.id.clone());
    }

    pub(crate) fn reason(self, text: &str) -> Ack {
        Ack { error: Some(text.chars().take(4096).collect()), ..self }
    }

    pub(crate) fn delay(self, delay: Option<Duration>) -> Ack {
        Ack {
            retry_after_ms: delay.and_then(|delay| delay.min(MAX_DURATION).as_millis().try_into().ok()),
            ..self
        }
    }
}

/// The difference between two of the daemon's timestamps, unless it is negative.
pub(crate) fn time_between(start: &str, end: &str) -> Option<Duration> {
    end.parse::<jiff::Timestamp>().ok()?.duration_since(start.parse().ok()?).try_into().ok()
}

/// An operation's record. A delivery has only some of the fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Operation {
    pub(crate) id: String,
    pub(crate) state: String,
    pub(crate) verdict: String,
    pub(crate) fence: u64,
    pub(crate) provider_key: String,
    pub(crate) owner_token: Option<String>,
    pub(crate) handoff: Option<String>,
    pub(crate) in_lane: bool,
    pub(crate) attempts: u32,
    pub(crate) attempt: Option<Attempt>,
    pub(crate) evidence: Option<Evidence>,
    pub(crate) reason: String,
    pub(crate) anomalies: Vec<Evidence>,
    pub(crate) decided_by: Option<String>,
    pub(crate) local_commit_required: bool,
    pub(crate) step_in_doubt: bool,
    pub(crate) local_commit_failures: usize,
    pub(crate) local_committed_at: Option<String>,
    pub(crate) failure_step_due: bool,
    pub(crate) failure_step_failures: usize,
    pub(crate) reserved_at: String,
    pub(crate) effect_at: String,
    pub(crate) lookup_until: String,
    pub(crate) history: Vec<Event>,
    /// It waits for a release after a restore.
    pub(crate) held: bool,
    pub(crate) lookup_first: Option<LookupFirst>,
}

/// The daemon was restored, so the effect may exist although the record does not show it.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LookupFirst {
    pub(crate) seconds_since_restore: u64,
}

#[derive(Deserialize)]
pub(crate) struct Event {
    pub(crate) event: String,
    pub(crate) reason: Option<String>,
}

impl Operation {
    pub(crate) fn step(&self, action: Action) -> Step {
        Step { owner_token: self.owner_token.clone(), fence: Some(self.fence), ..self.unowned_step(action) }
    }

    pub(crate) fn unowned_step(&self, action: Action) -> Step {
        let operation_id = self.id.clone();
        Step {
            operation_id,
            owner_token: None,
            fence: None,
            require_local_commit: false,
            require_failure_step: false,
            action,
        }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self.state.as_str(), "effect_confirmed" | "ack_pending" | "acknowledged")
    }

    /// An owner makes one attempt, and every owner has a new fence.
    pub(crate) fn own_attempt_id(&self) -> String {
        format!("fence-{}", self.fence)
    }

    /// Whether `callBefore` was still ahead when the daemon returned this record.
    pub(crate) fn may_be_running(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.call_before.is_some())
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Attempt {
    pub(crate) id: String,
    pub(crate) opened_at: String,
    call_before: Option<String>,
}

impl Attempt {
    /// The time from its start to `callBefore`, unless that has passed.
    pub(crate) fn window(&self) -> Option<Duration> {
        time_between(&self.opened_at, self.call_before.as_ref()?)
    }
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Step {
    pub(crate) operation_id: String,
    pub(crate) owner_token: Option<String>,
    pub(crate) fence: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) require_local_commit: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) require_failure_step: bool,
    #[serde(flatten)]
    pub(crate) action: Action,
}

#[derive(Clone, Serialize)]
#[serde(tag = "step", rename_all = "lowercase", rename_all_fields = "camelCase")]
pub(crate) enum Action {
    Attempt {
        attempt_id: String,
        attempt_seconds: u64,
    },
    Heartbeat,
    Handoff {
        reference: String,
    },
    Confirm(Evidence),
    Commit,
    Conclude {
        result_id: Option<String>,
        reason: Option<String>,
    },
    Deny {
        attempt_id: Option<String>,
        reason: String,
    },
    Postpone {
        attempt_id: Option<String>,
        reason: String,
    },
    Lookup {
        lookup_id: String,
        seconds: u64,
        attempt_seconds: u64,
        finished: bool,
    },
    Found {
        reconciler: String,
        #[serde(flatten)]
        evidence: Evidence,
    },
    Unknown {
        attempt_id: String,
        reason: String,
    },
    Reconcile {
        attempt_id: Option<String>,
        reconciler: String,
        outcome: &'static str,
        reason: String,
        lookup_id: String,
    },
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Evidence {
    pub(crate) result_id: String,
    pub(crate) source: Option<String>,
}

/// The result of a step, an ack or a lease extension.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Verdict {
    pub(crate) success: bool,
    #[serde(default)]
    pub(crate) code: String,
    #[serde(default)]
    pub(crate) lease_released: bool,
    pub(crate) error: Option<String>,
    pub(crate) transaction_id: Option<String>,
    pub(crate) operation: Option<Operation>,
}
