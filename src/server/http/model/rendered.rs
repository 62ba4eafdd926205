//! The schemas of responses that are written directly as bytes, for speed and to copy payloads without parsing them.
//!
//! The tests validate responses against them, and `tests/api/openapi.rs` provokes the optional fields.
#![expect(dead_code, reason = "these types only describe what the renderers write")]

use serde_json::Value;

use super::PageInfo;
use super::dead_letters::DeadLetterFields;
use super::kv::{KvPrecondition, KvResult};
use super::messages::{ListedMessageFields, MessageDetailFields, MessagePageInfo, TraceFields};
use super::queue::{PopFailure, TransactionOutcome};
use super::timers::TimerResult;
use crate::service::evidence::model::{LookupFirst, OperationState, Progress, StepResponse, StepResult};
use crate::service::headers::Headers;
use crate::service::json::schema::{ExactTimestamp, Timestamp};

/// Delivered messages. `partition` and `partitionId` are those of the first one.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct PopResponse {
    success: bool,
    queue: String,
    partition: String,
    partition_id: String,
    /// Empty with `autoAck`.
    lease_id: String,
    consumer_group: String,
    messages: Vec<DeliveredMessage>,
    partitions_claimed: u32,
    /// Only the newest message of each partition is delivered.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    conflation: Option<bool>,
    /// The request's `conflation` differs from the group's setting, which applies.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    conflation_conflict: Option<bool>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    autopilot: Option<Autopilot>,
}

/// A delivered message. An ack needs its `transactionId`, `partitionId` and `leaseId`.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct DeliveredMessage {
    id: String,
    transaction_id: String,
    trace_id: Option<String>,
    /// The payload.
    data: Value,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    headers: Option<Headers>,
    /// For a replayed dead letter: the transaction id that it was pushed with.
    #[cfg_attr(test, serde(rename = "originalTransactionId", skip_serializing_if = "Option::is_none"))]
    original_id: Option<String>,
    /// The authenticated subject that pushed the message.
    producer_sub: Option<String>,
    created_at: Timestamp,
    partition_id: String,
    partition: String,
    lease_id: String,
    consumer_group: String,
    /// 1 for the first delivery. Counts the deliveries that start at the same message. After a partial ack it is 1
    /// again, even for redelivered messages.
    delivery_attempt: u32,
    offset: u64,
    /// Present if the consumer group has a contract.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    operation: Option<DeliveredOperation>,
}

/// The operation that a delivered message belongs to.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct DeliveredOperation {
    id: String,
    state: OperationState,
    fence: u64,
    /// The idempotency key to send to the provider.
    provider_key: String,
    #[cfg_attr(test, serde(flatten))]
    progress: Progress,
    /// Present during the lookup period or for an operation that was open at a power cut, if an attempt or the failure step would follow.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    lookup_first: Option<LookupFirst>,
    /// Present if this pop reserved the operation.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    owner_token: Option<String>,
}

/// The results of the steps and acks, and the next batch.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct AckAndPopResponse {
    steps: Vec<StepResult>,
    acks: Vec<AckResult>,
    pop: Option<PopResponse>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    pop_error: Option<PopFailure>,
    /// With `hints`: the leases of these messages keep expiring, and they may be killing their workers,
    /// so run nothing else in the process beside them.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    alone: Option<bool>,
    /// With `hints`, unless `alone` is true: a lease of these messages has expired once, so give them a head start.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    expired: Option<bool>,
    /// With `hints`: the group has a rate limit, so each message needs an attempt or a permit.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    limited: Option<bool>,
}

/// The pop parameters that the broker chose.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct Autopilot {
    partitions: u32,
    batch: u32,
    wait_ms: u32,
}

/// The result of one ack. A rejected ack does not fail the request, so check `success`.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct AckResult {
    index: usize,
    transaction_id: String,
    success: bool,
    error: Option<String>,
    /// `no_cursor` if the ack was rejected because its group has no cursor in the partition.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    code: Option<String>,
    lease_released: bool,
    /// The message became a dead letter.
    dlq: bool,
    /// The ack changed nothing, for example because it was repeated.
    noop: bool,
    /// Under a contract: the cursor waits for an earlier message.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    pending: Option<bool>,
    /// Older messages that were skipped by conflation.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    conflated: Option<u64>,
    /// The ack probably did not have the intended effect.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    warning: Option<String>,
}

/// The result of a transaction. A rollback also has status 200, so check `success`. The `reason` of a rollback is
/// `rejected_ack`, `rejected_step`, `duplicate`, `kv_precondition`, `cross_shard`; `queue_not_found`, `bad_request`
/// or `skips_messages` for a position in an unknown queue, after the end of its partition or past unproven messages;
/// `too_large` if the records exceed a quarter of `log.cursor_file_bytes` or the messages exceed
/// `limits.atomic_group_bytes`.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TransactionResponse {
    #[cfg_attr(test, serde(flatten))]
    outcome: TransactionOutcome<'static, Vec<TransactionElement>>,
    #[cfg_attr(test, serde(flatten))]
    precondition: Option<KvPrecondition>,
    #[cfg_attr(test, serde(skip_serializing_if = "Vec::is_empty"))]
    steps: Vec<StepResult>,
}

/// An element of a transaction's `results`.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(untagged))]
pub(crate) enum TransactionElement {
    Operation(Box<TransactionResult>),
    Rider(Box<RiderResult>),
}

/// The result of an entry of `kv`, `timers` or `positions`. `type` selects the fields that apply.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct RiderResult {
    index: u64,
    #[cfg_attr(test, serde(rename = "type"))]
    #[cfg_attr(test, schemars(extend("enum" = ["kv", "timer", "position"])))]
    kind: String,
    /// The entry's index in its own list.
    op_index: u64,
    /// Present for a position.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    success: Option<bool>,
    #[cfg_attr(test, serde(flatten))]
    kv: Option<KvResult>,
    #[cfg_attr(test, serde(flatten))]
    timer: Option<TimerResult<'static>>,
}

/// The result of one ack or pushed message in a transaction.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct TransactionResult {
    index: usize,
    #[cfg_attr(test, serde(rename = "type"))]
    #[cfg_attr(test, schemars(extend("enum" = ["push", "ack"])))]
    kind: String,
    success: bool,
    transaction_id: String,
    /// Present for a push.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    message_id: Option<String>,
    /// Present for a push.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    queue_name: Option<String>,
    /// Present for a push.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    offset: Option<u64>,
    /// The push repeats another in this transaction.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    duplicate: Option<bool>,
    /// For such a repeat: whether its payload differs from the first.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    payload_differs: Option<bool>,
    /// Present for an ack.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    error: Option<String>,
    /// Present for an ack.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    dlq: Option<bool>,
    /// Present for an ack.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    noop: Option<bool>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    warning: Option<String>,
}

/// One entry per entry of the request.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FetchResponse {
    entries: Vec<FetchedPartition>,
}

/// Consecutive messages of a partition.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct FetchedPartition {
    queue: String,
    partition: String,
    records: Vec<FetchedRecord>,
    /// The offset of the next message to be pushed.
    high_watermark: u64,
    /// The oldest retained offset.
    log_start_offset: u64,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    #[cfg_attr(test, schemars(extend("enum" = ["UNKNOWN_TOPIC_OR_PARTITION", "OFFSET_OUT_OF_RANGE", "CORRUPT_MESSAGE", "ENCRYPTION_KEY_MISSING", "DECRYPTION_FAILED"])))]
    error: Option<String>,
}

/// A message read by offset.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct FetchedRecord {
    offset: u64,
    transaction_id: String,
    /// Tells messages with the same transaction id apart.
    message_id: String,
    /// The subject of the producer's token.
    producer_sub: Option<String>,
    payload: Value,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    headers: Option<Headers>,
    /// For a replayed dead letter: the transaction id that it was pushed with.
    #[cfg_attr(test, serde(rename = "originalTransactionId", skip_serializing_if = "Option::is_none"))]
    original_id: Option<String>,
    /// With `inspect`: the only consumer group that receives it, if it was replayed to one group.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    only_for_group: Option<String>,
    /// When it was stored.
    ts: ExactTimestamp,
}

/// A page of dead letters, newest first.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DeadLetterPage {
    messages: Vec<DeadLetter>,
    #[cfg_attr(test, serde(flatten))]
    page: PageInfo,
}

/// A message that a consumer group failed to process. `originalTransactionId` survives any number of replays; an ack
/// still needs `transactionId`. Exports carry it as the reserved header `comb-original-id`, which is exempt from the
/// header limits, and `combctl` imports the message under it if the queue has a contract. It is missing if it exceeds
/// 64 KiB together with the headers.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct DeadLetter {
    #[cfg_attr(test, serde(flatten))]
    fields: DeadLetterFields<'static>,
    /// The payload.
    data: Value,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    headers: Option<Headers>,
    /// For a replayed dead letter: the transaction id that it was pushed with.
    #[cfg_attr(test, serde(rename = "originalTransactionId", skip_serializing_if = "Option::is_none"))]
    original_id: Option<String>,
}

/// A page of messages, newest first.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MessagePage {
    messages: Vec<ListedMessage>,
    #[cfg_attr(test, serde(flatten))]
    page: MessagePageInfo<'static>,
}

/// A stored message. `data` and `payload` are equal.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ListedMessage {
    #[cfg_attr(test, serde(flatten))]
    fields: ListedMessageFields<'static>,
    data: Value,
    payload: Value,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    headers: Option<Headers>,
    /// For a replayed dead letter: the transaction id that it was pushed with.
    #[cfg_attr(test, serde(rename = "originalTransactionId", skip_serializing_if = "Option::is_none"))]
    original_id: Option<String>,
}

/// A stored message and each consumer group's progress with it. `data` and `payload` are equal.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MessageDetail {
    #[cfg_attr(test, serde(flatten))]
    fields: MessageDetailFields<'static>,
    data: Value,
    payload: Value,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    headers: Option<Headers>,
    /// For a replayed dead letter: the transaction id that it was pushed with.
    #[cfg_attr(test, serde(rename = "originalTransactionId", skip_serializing_if = "Option::is_none"))]
    original_id: Option<String>,
}

/// A page of traces, oldest first.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TracePage {
    traces: Vec<Trace>,
    #[cfg_attr(test, serde(flatten))]
    page: PageInfo,
}

/// An event that a consumer recorded about a message.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Trace {
    #[cfg_attr(test, serde(flatten))]
    fields: TraceFields<'static>,
    data: Value,
}

// The keys that `Error::with` may add.
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, serde(rename_all = "camelCase"))]
pub(crate) struct ErrorDetails {
    /// The rejected parameter, field or option.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    invalid: Option<String>,
    /// A more specific identifier than `code`.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    reason: Option<String>,
    /// Which permission is missing.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    detail: Option<String>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    queue: Option<String>,
    /// With `contract_applies`: the operation that needs a decision.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    operation_id: Option<String>,
    /// With status 429: the request is too large for the limit, so send it in parts.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    oversized: Option<bool>,
    /// With `quota_exceeded`: the policy whose `quota` has this `limit`, of which so much is `used`.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    policy: Option<String>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    quota: Option<String>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    limit: Option<u64>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    used: Option<u64>,
    /// With `wrong_shard`: the number of this shard, its `map`, and the `shard` and `urls` of the `owner`.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    shard: Option<u8>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    map: Option<comb_storage::shards::ShardMap>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    owner: Option<serde_json::Value>,
    /// With `backlog_full`: the consumer group that holds most of the backlog.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    group: Option<String>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    partition: Option<String>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    partition_id: Option<String>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    offset: Option<u64>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    dlq_id: Option<String>,
    /// Empty, when a read of stream state fails.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    rows: Option<Vec<serde_json::Value>>,
    /// Unsettled operations that prevent the change.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    open_operations: Option<u64>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    horizon_seconds: Option<u64>,
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    redelivery_seconds: Option<u64>,
    /// Present if a transaction has an invalid rider.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    transaction_id: Option<String>,
    /// Empty, if a transaction has an invalid rider.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    results: Option<Vec<TransactionElement>>,
    /// The operation after a rejected step.
    #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
    operation: Option<StepResponse>,
}
