//! `POST /streams/v1/cycle`

use comb_storage::types::{LeaseId, MessageId};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{UNKNOWN_QUERY, check_length, id_text, partition_id, query_id, required};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routes::queue::ack::{Acknowledgement, check_status};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::ack::{AckSource as _, AckStatus};
use crate::service::batch::{Item, PushBatch};
use crate::service::duplicates::{Differences, has_duplicates};
use crate::service::evidence::model::StepResult;
use crate::service::evidence::steps::{EvidenceStep, RepeatAttempts, requests, result};
#[cfg(test)]
use crate::service::headers::Headers;
use crate::service::headers::{self};
use crate::service::ignored::hint;
use crate::service::json::{Count, Items, Text, envelope, given, items, parse};
use crate::service::names::uuid;
use crate::service::push::verdict;
use crate::service::streams::{Change, Changes, Cycle, Progress, Rejection, SourceAck};
use crate::service::transaction::{Transaction, rollback_code};
use crate::service::{Error, Service};

const STATE_OPS_MAX: usize = 65_536;
const KEY_BYTES_MAX: usize = 4096;
const VALUE_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/streams/v1/cycle", cycle).rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("commitStreamCycle")
            .summary("Commit state changes, sink messages and the source ack atomically")
            .details(
                "A cycle has up to 65,536 state operations with keys of 4096 bytes, and must fit \
                 `limits.atomic_group_bytes`, and its state a quarter of `log.cursor_file_bytes`. After \
                 a failure status, the state and output still commit. A duplicate sink message does not \
                 cause a rollback. A cycle without an ack commits again if it is resent, unless it \
                 deletes a row or sets `expect`. For a conflating group, `ack.transactionId` must name \
                 its one message. Under a contract, every completed message needs evidence, which the \
                 Queen MQ runners do not send.",
            )
            .body::<CycleRequest>()
            .returns::<CycleResponse>()
            .example_body(
                r#"{"query_id":"0193aaaa-0000-7000-8000-000000000001","partition_id":"17","consumer_group":"streams.totals",
                "state_ops":[{"type":"upsert","key":"sum","value":null,"expect":0},{"type":"delete","key":"closed","missing_ok":true}],
                "push_items":[{"queue":"order-totals","partition":"eu","payload":{"sum":30},"transactionId":"eu-1"}],
                "ack":{"transactionId":"order-4711","leaseId":"0193aaaa-0000-7000-8000-000000000002","status":"completed",
                "count":1},"release_lease":true}"#,
            )
            .strictness(Strictness::DryRun),
    ]
}

envelope!(
    /// The result of processing one batch. All of it commits, or nothing.
    strict CycleRequest {
        /// The id from the registration.
        "query_id" query: Text<'a> [required] => {"format": "uuid"},
        /// The `partitionId` of the source messages.
        "partition_id" partition: Text<'a> [required],
        /// The default is `streams.` followed by the query's name.
        "consumer_group" group: Option<Text<'a>>,
        /// State changes, applied in order.
        "state_ops" state_ops: Option<Items<CycleStateOperation<'a>>> => {"maxItems": STATE_OPS_MAX},
        /// Messages for the sink.
        "push_items" push_items: Option<Items<CycleMessage<'a>>>,
        /// Without an ack, the cycle needs no lease and moves no cursor.
        "ack" ack: Option<CycleAck<'a>>,
        /// True (default) completes the whole batch. False completes `ack.count` messages and keeps the rest leased.
        "release_lease" release_lease: Option<bool>,
        /// Evidence steps to commit with the cycle.
        "steps" steps: Option<Items<EvidenceStep<'a>>>,
    }
);

envelope!(
    /// A state change.
    CycleStateOperation {
        /// `upsert` or `delete`. Any other type fails the cycle.
        "type" kind: Text<'a> [required],
        /// At most 4096 bytes.
        "key" key: Text<'a> [required],
        /// For `upsert`: any JSON value of at most 1 MiB.
        "value" value: &'a RawValue,
        /// The cycle rolls back unless the row had this `version` before it; 0 means that there is no row.
        "expect" expect: Option<Count>,
        /// For `delete`: by default, the cycle rolls back if the row does not exist.
        "missing_ok" missing_ok: Option<bool>,
    }
);

envelope!(
    /// A message for the sink.
    CycleMessage {
        /// The queue.
        "queue" queue: Option<Text<'a>> [required],
        /// The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// Any JSON value.
        "payload" payload: &'a RawValue,
        /// Another name for `payload`.
        "data" data: &'a RawValue,
        /// Up to 64 strings and 8 KiB that are delivered with the message.
        "headers" headers: &'a RawValue as Option<Headers>,
        /// A UUID. By default the broker generates one.
        "messageId" id: Option<Text<'a>>,
        /// The deduplication key. The default is the message id.
        "transactionId" transaction_id: Option<Text<'a>>,
    }
);

envelope!(
    /// Acknowledges the source batch by position.
    CycleAck {
        /// Of the last processed message. A partial ack needs it, so that its resend is recognized.
        "transactionId" transaction_id: Option<Text<'a>>,
        /// The lease of the pop or claim.
        "leaseId" lease: Option<Text<'a>>,
        /// `completed` (default). After any failure status, the batch is delivered again.
        "status" status: Option<Text<'a>>,
        /// The number of processed messages. Required if `release_lease` is false.
        "count" count: Option<Count>,
    }
);

/// The result of a cycle, whether it committed or not.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct CycleResponse<'a> {
    success: bool,
    query_id: String,
    partition_id: String,
    /// The source queue; empty after a rollback.
    #[serde(rename = "queueName")]
    queue: &'a str,
    state_ops_applied: usize,
    push_results: Vec<CyclePushResult<'a>>,
    ack_result: Option<CycleAckResult>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<StepResult>,
    /// A stable identifier for the cause of a rollback. `rejected_ack`, `rejected_step`, `state_changed`,
    /// `too_large`, `query_not_found`, `partition_not_found` or `bad_request`. Even without `expect`, `state_changed`
    /// rejects a cycle without an ack that deletes a row that a cycle with an ack has written since it was read, and
    /// a cycle with an ack that writes a row that a cycle without one has deleted since it was read under this lease;
    /// the lease then ends within 3 seconds. Another client's read or a restart can hide such a conflict.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The result for one sink message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct CyclePushResult<'a> {
    queue_name: &'a str,
    message_id: String,
    transaction_id: &'a str,
    /// Null for the duplicate of a pending timer.
    offset: Option<u64>,
    /// For a duplicate: whether the original has another payload, or null if it is gone.
    #[serde(rename = "payloadDiffers", skip_serializing_if = "Option::is_none")]
    payload_differs: Option<Option<bool>>,
    /// `queued` or `duplicate`.
    status: &'static str,
}

/// What happened to the source batch.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct CycleAckResult {
    success: bool,
    /// The number of completed messages.
    count: usize,
    lease_released: bool,
    /// Always false.
    dlq: bool,
}

/// The last change to each key, or the index of an operation with an unknown type.
fn changes(operations: &[CycleStateOperation<'_>]) -> Result<Result<Changes, usize>, Error> {
    if operations.len() > STATE_OPS_MAX {
        return Err(Error::bad_request(format!(
            "state_ops has more than {STATE_OPS_MAX} elements; use smaller batches"
        )));
    }
    let mut changes = Changes::new();
    for (index, operation) in operations.iter().enumerate() {
        let missing = |field| Error::bad_request(format!("state_ops[{index}]: {field} is required"));
        let value = match operation.kind.as_ref().ok_or_else(|| missing("type"))?.as_str() {
            "upsert" => Some(operation.value.ok_or_else(|| missing("value"))?.get()),
            "delete" => None,
            _ => return Ok(Err(index)),
        };
        let key = operation.key.as_ref().ok_or_else(|| missing("key"))?.as_str();
        check_length(format_args!("state_ops[{index}]: key"), key, KEY_BYTES_MAX)?;
        check_length(format_args!("state_ops[{index}]: value"), value.unwrap_or_default(), VALUE_BYTES_MAX)?;
        let needs_row = value.is_none() && operation.missing_ok.flatten() != Some(true);
        let change = changes.entry(key.to_owned()).or_insert(Change { needs_row, ..Change::default() });
        change.value = value.map(str::to_owned);
        change.expect = change.expect.or(operation.expect.flatten().map(|Count(version)| version));
    }
    Ok(Ok(changes))
}

impl CycleRequest<'_> {
    /// Adds the sink messages to a batch, and returns their payloads.
    fn add_messages<'a>(&'a self, batch: &mut PushBatch<'a>) -> Result<Vec<&'a str>, Error> {
        let mut payloads = Vec::new();
        for (index, message) in items(&self.push_items).iter().enumerate() {
            let wrong = |text| Error::bad_request(format!("push_items[{index}]: {text}"));
            let queue = given(&message.queue).ok_or_else(|| wrong("queue is required; name the sink"))?;
            let id = given(&message.id).map(|id| uuid(id).ok_or_else(|| wrong("messageId must be a UUID")));
            let item = Item {
                queue,
                partition: given(&message.partition).unwrap_or_default(),
                transaction_id: given(&message.transaction_id).unwrap_or_default(),
                id: id.transpose()?.map(MessageId),
                trace: None,
                headers: headers::sent(message.headers),
                payload: message.payload.or(message.data).ok_or_else(|| wrong("payload is required"))?.get(),
            };
            batch.put(item, format_args!("push_items[{index}]"))?;
            payloads.push(item.payload);
        }
        Ok(payloads)
    }

    fn source_ack(&self, service: &Service) -> Result<Option<SourceAck>, Error> {
        let Some(Some(ack)) = &self.ack else { return Ok(None) };
        check_status(ack.status.as_ref().and_then(Option::as_ref).map(Text::as_str));
        let plain = Acknowledgement { status: ack.status.clone(), ..Acknowledgement::default() };
        let status = plain.item(service, format_args!("ack: "))?.status;
        if status == AckStatus::DeadLetter {
            return Err(Error::bad_request(
                "ack.status is dlq, but a cycle makes no dead letter; use POST /api/v1/ack",
            ));
        }
        let progress = match (self.release_lease.flatten(), ack.count.flatten()) {
            _ if status != AckStatus::Completed => Progress::Failed,
            (None | Some(true), _) => Progress::All,
            (Some(false), Some(Count(1..))) if given(&ack.transaction_id).is_none() => {
                return Err(Error::bad_request(
                    "ack.transactionId is required if release_lease is false; name the last processed message",
                ));
            }
            (Some(false), Some(Count(count))) => Progress::First(count),
            (Some(false), None) => {
                return Err(Error::bad_request("ack.count is required if release_lease is false"));
            }
        };
        Ok(Some(SourceAck {
            lease: given(&ack.lease).and_then(uuid).map(LeaseId),
            last: service.id_hash(given(&ack.transaction_id).unwrap_or_default())?,
            progress,
            relies_on_last: (ack.count.flatten().is_none() || progress != Progress::All)
                && given(&ack.transaction_id).is_some(),
        }))
    }
}

/// The reason and text of a rollback. Exceeded limits are errors, so that clients back off.
fn explain(rejection: Rejection) -> Result<(&'static str, String), Error> {
    let (reason, cause) = match rejection {
        Rejection::UnknownQuery => ("query_not_found", UNKNOWN_QUERY.to_owned()),
        Rejection::UnknownPartition => {
            ("partition_not_found", "no partition has this partition_id".to_owned())
        }
        Rejection::Lease => {
            let resend = "if this request was sent before, an earlier attempt may have committed";
            (
                "rejected_ack",
                format!("invalid or expired lease for this partition and consumer_group ({resend})"),
            )
        }
        Rejection::Repeated => {
            ("rejected_ack", "the message in ack.transactionId is already completed".to_owned())
        }
        Rejection::BeyondBatch(leased) => {
            ("rejected_ack", format!("ack.count exceeds the {leased} leased messages"))
        }
        Rejection::StateChanged { key, .. } => (
            "state_changed",
            format!(
                "another cycle, or an earlier attempt of this one, changed or deleted the state key {key:?} after it \
                 was read (read the state again; to delete a key that may not exist, set missing_ok)"
            ),
        ),
        Rejection::RolledBack(reason, error) => return Ok((rollback_code(reason), error)),
        Rejection::TableFull(full) => return Err(full.into()),
    };
    Ok((reason, format!("{cause}; the cycle rolled back")))
}

async fn cycle(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let (app, limits) = (&*request.app, &request.app.config.limits);
    let mut body: CycleRequest<'_> = parse(&received.bytes, limits.json_depth, "cycle")?;
    let query = query_id(&body.query)?;
    let partition = partition_id("partition_id", required("partition_id", &body.partition)?)?;
    let response = || CycleResponse {
        query_id: id_text(query),
        partition_id: partition.0.to_string(),
        ..CycleResponse::default()
    };
    let rolled_back = |(reason, error)| {
        json_value(&CycleResponse { reason: Some(reason), error: Some(error), ..response() })
    };
    request.audit_decisions(&body.steps)?;
    let mut steps = requests(&body.steps.take().flatten().unwrap_or_default(), limits)?;
    app.check_decisions(&mut steps).await?;
    let mut batch = app.push_batch()?;
    let (payloads, ack) = (body.add_messages(&mut batch)?, body.source_ack(app)?);
    let changes = match changes(items(&body.state_ops))? {
        Ok(changes) => changes,
        Err(index) => {
            return Ok(rolled_back((
                "bad_request",
                format!("state_ops[{index}]: type must be upsert or delete"),
            )));
        }
    };
    let ((pushes, places), has_ack) = (batch.finish(), ack.is_some());
    let group = given(&body.group).map(str::to_owned);
    let attempts = RepeatAttempts::among(&steps);
    let output = Transaction { pushes, steps, ..Transaction::default() };
    let cycle = Cycle::new(query, partition, group, changes, ack, output);
    let committed = match app.commit_cycle(cycle).await? {
        Ok(committed) => committed,
        Err(rejection) => return Ok(rolled_back(explain(rejection)?)),
    };
    app.meters().streams.committed.add_shared(1);
    app.repeat_attempts(attempts).await?;
    let mut differences = Differences::default();
    if has_duplicates(&committed.pushes) {
        differences = Box::pin(app.compare_pushes(&places, &committed.pushes, &payloads)).await?;
    }
    let push_results = places.iter().enumerate().map(|(index, place)| {
        verdict(&committed.pushes, place).map(|verdict| CyclePushResult {
            queue_name: &place.queue,
            message_id: verdict.id.text(),
            transaction_id: &place.transaction_id,
            offset: verdict.stored_at().map(|offset| offset.0),
            payload_differs: verdict.duplicate.then(|| differences.get(index)),
            status: if verdict.duplicate { "duplicate" } else { "queued" },
        })
    });
    let count = body.ack.as_ref().and_then(|ack| ack.as_ref()?.count.flatten());
    if count.is_some_and(|Count(count)| count < committed.completed as u64) {
        hint(
            "count",
            "is less than the batch, but the cycle has completed all of it; to complete a part, set \"release_lease\" to false",
        );
    }
    if committed.passes_last {
        hint(
            "transactionId",
            "is not the last message that the cycle has completed; to complete a part of the batch, set \"release_lease\" to false \
             and \"count\" to the number of messages since the previous cycle, and otherwise name its last message",
        );
    }
    let acked = CycleAckResult {
        success: true,
        count: committed.completed,
        lease_released: committed.is_released,
        dlq: false,
    };
    Ok(json_value(&CycleResponse {
        success: true,
        queue: &committed.queue,
        state_ops_applied: items(&body.state_ops).len(),
        push_results: push_results.collect::<Result<_, _>>()?,
        ack_result: has_ack.then_some(acked),
        steps: committed.steps.iter().map(result).collect(),
        ..response()
    }))
}
