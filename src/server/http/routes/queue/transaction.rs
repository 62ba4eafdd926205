//! `POST /api/v1/transaction`: acks and pushes that stand or fall together.

mod riders;

use comb_storage::types::QUEUE_MODE_GROUP;
use hyper::{Response, StatusCode};
use serde_json::value::RawValue;

use super::ack::{Acknowledgement, put_error};
use crate::http::codec::binary::transaction::Transaction as Packed;
use crate::http::codec::binary::{Kind, Room};
use crate::http::codec::message::{Message, put_payload_differs};
use crate::http::codec::response::{Reply, json_response, json_value};
use crate::http::model::queue::{TransactionCounts, TransactionOutcome};
use crate::http::model::rendered::TransactionResponse;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::http::wire::body::ResponseBody;
use crate::service::ack::{AckSource as _, AckVerdict};
use crate::service::batch::{Part, Place, results_bytes};
use crate::service::duplicates::{Differences, has_duplicates};
use crate::service::error::{CROSS_SHARD, clip};
use crate::service::evidence::proof::Proof;
use crate::service::evidence::steps::{EvidenceStep, StepVerdict, requests, result};
#[cfg(test)]
use crate::service::headers::Headers;
use crate::service::ignored::check_beside_list;
use crate::service::inflight::account::{grow, reserve};
#[cfg(test)]
use crate::service::json::schema::NumberOrDuration;
use crate::service::json::{
    Items, Text, charge_copies, envelope, given, items, parse, parse_borrowed, put_flag, put_json,
    put_number, put_text, put_uuid,
};
use crate::service::kv::KvOperation;
use crate::service::names::{Reference, lease_reference};
use crate::service::push::{PushVerdict, verdict};
#[cfg(test)]
use crate::service::timers::TimerOperation;
#[cfg(test)]
use crate::service::transaction::PositionOperation;
use crate::service::transaction::{TransactionBatch, TransactionReply, rollback_code};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/transaction", transaction)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("transaction")
            .summary("Commit pushes, acks, state and timers atomically")
            .details(
                "All `requiredLeases` must be live. An unknown field gets 400. It can have up to 64 \
                 `kv` operations on 256 keys, without `getPrefix`, 4,096 `timers` and 16,384 \
                 `positions`, and may consist of these alone. Comb decides steps, acks, pushes, \
                 positions, keys and timers in that order, and reports the first rejection. `results` \
                 lists pushes and acks, then keys, timers and positions; `index` counts over all, and \
                 `opIndex` within its list. Results of attempts that got 503 `timeout` are kept for ten \
                 minutes, in at most 8 MiB. On a full disk, one that stores messages, values, timers or \
                 position metadata gets 507.\n\n\
                 Binary form: the head is empty, or the JSON body without pushes. Results list the \
                 head's operations and then the messages. With flag 2, `results` is empty and the \
                 response counts `acked`, `pushed` and `duplicate`, unless the transaction has keys, \
                 timers or positions.",
            )
            .body::<TransactionRequest>()
            .returns::<TransactionResponse>()
            .example_body(TRANSACTION_EXAMPLE)
            .strictness(Strictness::Lenient),
    ]
}

const TRANSACTION_EXAMPLE: &str = r#"{"operations":[{"type":"push","items":[{"queue":"invoices","partition":"eu","payload":{"order":4711},
    "transactionId":"invoice-4711","headers":{"tenant":"acme"},"traceId":"0193aaaa-0000-4000-8000-000000000001"}]},{"type":"ack",
    "transactionId":"order-4711","partitionId":"17","leaseId":"0193aaaa-0000-7000-8000-000000000001",
    "consumerGroup":"billing","status":"completed","error":null}],
    "requiredLeases":["0193aaaa-0000-7000-8000-000000000001"]}"#;

envelope!(
    /// Changes that commit together or not at all.
    strict TransactionRequest {
        /// The pushes and acks.
        "operations" operations: Option<Items<TransactionOperation<'a>>>,
        /// Leases that must still be valid.
        "requiredLeases" required: Option<Items<Option<Text<'a>>>>,
        /// Key-value operations, except `getPrefix`.
        "kv" kv: Option<Items<KvOperation<'a>>> => {"maxItems": 64},
        /// Timers to schedule or cancel.
        "timers" timers: Option<Items<&'a RawValue>> as Option<Items<TimerOperation<'a>>> => {"maxItems": 4096},
        /// Cursors to move, after the acks.
        "positions" positions: Option<Items<&'a RawValue>> as Option<Items<PositionOperation<'a>>> => {"maxItems": 16384},
        /// Evidence steps to commit with the operations.
        "steps" steps: Option<Items<EvidenceStep<'a>>>,
        /// The client has split its work by shard, so the parts must belong to this shard but need no common routing key.
        "shardLocal" is_split: Option<bool>,
    }
);

envelope!(
    /// A push or an ack. `type` selects the fields that apply.
    TransactionOperation {
        /// The kind of operation.
        "type" kind: Text<'a> [required] => {"enum": ["push", "ack"]},
        /// Several messages to push, instead of `queue` and `payload`.
        "items" items: Option<Items<Message<'a>>>,
        /// The queue, which is created if it does not exist.
        "queue" queue: Text<'a>,
        /// Messages of one partition are delivered in order. The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// Any JSON value.
        "payload" payload: &'a RawValue,
        /// Up to 64 strings and 8 KiB that are delivered with the message.
        "headers" headers: &'a RawValue as Option<Headers>,
        /// A UUID, stored only by transactions. Any other value is ignored.
        "traceId" trace: &'a RawValue,
        /// The message's transaction id.
        "transactionId" transaction_id: Option<Text<'a>>,
        /// The `partitionId` of the delivery.
        "partitionId" partition_id: Option<Text<'a>>,
        /// `completed` (default), `failed`, `retry` or `dlq`. An unknown status counts as `failed`.
        "status" status: Option<Text<'a>>,
        /// The consumer group. Omit it for queue mode.
        "consumerGroup" group: Option<Text<'a>>,
        /// The `leaseId` of the delivery.
        "leaseId" lease_id: Option<Text<'a>>,
        /// The reason for a failure, kept with the dead letter.
        "error" error: &'a RawValue,
        /// With `failed` or `retry`: the delay before redelivery.
        "retryAfterMs" retry_after_ms: Option<&'a RawValue> as Option<NumberOrDuration>,
        /// With `failed` and `retryAfterMs`: use no retry, for up to a day in total.
        "postpone" postpone: Option<bool>,
        /// Under a contract: the evidence of the message's effect.
        "evidence" evidence: Option<Proof<'a>>,
    }
);

impl TransactionRequest<'_> {
    /// The bytes of its payloads, which `PushBatch` charges.
    fn payload_bytes(&self) -> usize {
        let payloads = items(&self.operations).iter().flat_map(|operation| {
            items(&operation.items).iter().map(|message| message.payload).chain([operation.payload])
        });
        payloads.flatten().map(|payload| payload.get().len()).sum()
    }
}

/// The size of a result without its names.
const RESULT_BYTES: usize = 160;

/// An operation of known kind.
#[expect(clippy::large_enum_variant, reason = "boxing would add an allocation to every ack")]
enum Step<'a> {
    Push(Vec<Message<'a>>),
    Ack(String, Acknowledgement<'a>),
}

impl<'a> TransactionOperation<'a> {
    fn step(self, index: usize) -> Result<Step<'a>, ApiError> {
        match self.kind.as_ref().map(Text::as_str) {
            Some("push") => Ok(Step::Push(match self.items.flatten() {
                Some(_) if self.payload.is_some_and(|payload| payload.get() != "null") => {
                    return Err(ApiError::bad_request(format!(
                        "operations[{index}]: a push has items or a payload of its own, not both"
                    )));
                }
                Some(Items(items)) => {
                    let has_headers =
                        |headers: Option<&RawValue>| headers.is_some_and(|it| it.get() != "null");
                    let lacks = |has: &dyn Fn(&Message<'a>) -> bool| !items.iter().all(has);
                    check_beside_list([
                        (
                            "partition",
                            given(&self.partition).is_some() && lacks(&|it| given(&it.partition).is_some()),
                        ),
                        (
                            "transactionId",
                            given(&self.transaction_id).is_some()
                                && lacks(&|it| given(&it.transaction_id).is_some()),
                        ),
                        ("headers", has_headers(self.headers) && lacks(&|it| has_headers(it.headers))),
                    ])?;
                    items
                }
                None => vec![Message {
                    queue: self.queue,
                    partition: self.partition,
                    payload: self.payload,
                    transaction_id: self.transaction_id,
                    trace: self.trace,
                    headers: self.headers,
                }],
            })),
            Some("ack") => Ok(Step::Ack(
                given(&self.group).unwrap_or(QUEUE_MODE_GROUP).to_owned(),
                Acknowledgement {
                    transaction_id: self.transaction_id,
                    partition_id: self.partition_id,
                    status: self.status,
                    lease_id: self.lease_id,
                    error: self.error,
                    retry_after_ms: self.retry_after_ms,
                    postpone: self.postpone,
                    evidence: self.evidence,
                    group: None,
                },
            )),
            Some(other) => Err(ApiError::bad_request(format!(
                "operations[{index}]: type is {:?}, it must be push or ack; kv, timers and positions are top-level fields",
                clip(other, 100)
            ))),
            None => Err(ApiError::bad_body(format!(
                "bad transaction body: operations[{index}]: type is required"
            ))),
        }
    }
}

/// Runs a transaction: 200 whether it committed or rolled back.
async fn transaction(request: &mut Request) -> Reply {
    let (binary, received) = request.body(Some(Kind::Transaction)).await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let packed = match binary {
        true => Some(Packed::read(&received.bytes, Room::new(limits))?),
        false => None,
    };
    let body: TransactionRequest<'_> = match &packed {
        None => {
            let body: TransactionRequest<'_> =
                parse_borrowed(&received.bytes, limits.json_depth, "transaction")?;
            charge_copies(received.bytes.trim_ascii().len() - body.payload_bytes())?;
            body
        }
        Some(packed) if packed.head.is_empty() => TransactionRequest::default(),
        Some(packed) => parse(&packed.head, limits.json_depth, "transaction")?,
    };
    let own_id = app.new_id()?.text();
    let (riders, sent) = riders::read(app, &body).map_err(|error| riders::invalid(&own_id, error))?;
    let (Items(operations), mut steps) = (body.operations.flatten().unwrap_or_default(), Vec::new());
    reserve(&mut steps, operations.len())?;
    for (index, operation) in operations.into_iter().enumerate() {
        steps.push(operation.step(index)?);
    }
    let mut batch = TransactionBatch::new(app)?;
    for (index, step) in steps.iter().enumerate() {
        match step {
            Step::Push(_) if binary => {
                return Err(ApiError::bad_body(format!(
                    "bad transaction body: operations[{index}] of the head is a push; pushes of a binary transaction \
                     are in its groups"
                )));
            }
            Step::Push(messages) => {
                for (item, message) in messages.iter().enumerate() {
                    message.add_to(
                        &mut batch.pushes,
                        format_args!("operations[{index}]: items[{item}]"),
                        true,
                    )?;
                }
            }
            Step::Ack(group, item) => {
                batch.ack(group, item, format_args!("operations[{index}]: "))?;
            }
        }
    }
    if let Some(packed) = &packed {
        packed.section.each(|part, at| batch.pushes.take(part, at))?;
    }
    request.audit_transaction(&body.steps, &riders.positions)?;
    batch.steps = requests(&body.steps.flatten().unwrap_or_default(), limits)?;
    let required = body.required.flatten().unwrap_or_default().0;
    batch.required = required
        .iter()
        .map(|text| match text {
            // An entry that names nothing is a fence that cannot be met.
            None => Reference::Malformed,
            Some(text) => lease_reference(Some(text.as_str())),
        })
        .collect();
    let (reply, places) = match batch.commit(riders, || &received.bytes).await {
        Err(error) if error.code() == CROSS_SHARD => {
            return Ok(rolled_back(&own_id, CROSS_SHARD, format!("{error}; the transaction rolled back")));
        }
        committed => committed?,
    };
    let operations = places.len() + steps.iter().filter(|step| matches!(step, Step::Ack(..))).count();
    let (reply, rider_results) = match reply {
        Ok((reply, None)) => (reply, Vec::new()),
        Ok((reply, Some(results))) => {
            (reply, Box::pin(riders::results(app, &sent, &results, operations)).await?)
        }
        Err(rejection) => return riders::rejected(&own_id, operations, rejection),
    };
    let out = match reply {
        TransactionReply::Committed { acks, pushes, steps: _ }
            if rider_results.is_empty() && packed.as_ref().is_some_and(|packed| packed.short) =>
        {
            counted(&own_id, &places, &acks, &pushes)?
        }
        TransactionReply::Committed { acks, pushes, steps: taken } => {
            let mut differences = Differences::default();
            if has_duplicates(&pushes) {
                let payloads = payloads(&steps, packed.as_ref())?;
                differences = Box::pin(app.compare_pushes(&places, &pushes, &payloads)).await?;
            }
            committed(&own_id, &steps, &places, &acks, (&pushes, &differences), &taken, &rider_results)?
        }
        TransactionReply::RolledBack { reason, error } => {
            return Ok(rolled_back(&own_id, rollback_code(reason), error));
        }
    };
    Ok(json_response(StatusCode::OK, out))
}

/// The payloads of a transaction's pushes, in request order.
fn payloads<'a>(steps: &'a [Step<'_>], packed: Option<&'a Packed<'_>>) -> Result<Vec<&'a str>, ApiError> {
    let mut payloads = Vec::new();
    for step in steps {
        if let Step::Push(messages) = step {
            payloads.extend(messages.iter().map(|message| message.payload.map_or("", RawValue::get)));
        }
    }
    if let Some(packed) = packed {
        packed.section.each(|part, _| {
            if let Part::Message(item) = part {
                payloads.push(item.payload);
            }
            Ok(())
        })?;
    }
    Ok(payloads)
}

fn rolled_back(own_id: &str, reason: &'static str, error: String) -> Response<ResponseBody> {
    let (reason, error) = (Some(reason), Some(error));
    json_value(&TransactionOutcome {
        transaction_id: own_id,
        success: false,
        reason,
        error,
        results: [(); 0],
    })
}

/// The results of pushes and acks as counts; `duplicate` are those of the pushed that repeat another of the bundle.
fn counted(
    own_id: &str,
    places: &[Place<'_>],
    acks: &[AckVerdict],
    pushes: &[Vec<PushVerdict>],
) -> Result<Vec<u8>, ApiError> {
    let mut duplicates = 0_usize;
    for place in places {
        duplicates += usize::from(verdict(pushes, place)?.duplicate);
    }
    let counts = TransactionCounts {
        transaction_id: own_id,
        success: true,
        results: [],
        pushed: places.len(),
        duplicate: duplicates,
        acked: acks.len(),
    };
    let mut out = Vec::new();
    put_json(&mut out, &counts);
    Ok(out)
}

fn committed(
    own_id: &str,
    steps: &[Step<'_>],
    places: &[Place<'_>],
    acks: &[AckVerdict],
    (pushes, differences): (&[Vec<PushVerdict>], &Differences),
    taken: &[StepVerdict],
    rider_results: &[u8],
) -> Result<Vec<u8>, ApiError> {
    let mut out = Vec::with_capacity(results_bytes(places, RESULT_BYTES) + RESULT_BYTES * (1 + acks.len()));
    out.extend_from_slice(b"{\"transactionId\":");
    put_text(&mut out, own_id);
    out.extend_from_slice(b",\"success\":true,\"results\":[");
    let (mut places, mut acks) = (places.iter().enumerate(), acks.iter());
    let mut index = 0_u64;
    let missing = || ApiError::internal("the broker did not return a result for every operation");
    for step in steps {
        match step {
            Step::Push(messages) => {
                for _ in messages {
                    let (at, place) = places.next().ok_or_else(missing)?;
                    put_pushed(&mut out, &mut index, place, verdict(pushes, place)?, differences.get(at));
                }
            }
            Step::Ack(_, item) => {
                let verdict = acks.next().ok_or_else(missing)?;
                begin(&mut out, &mut index, "ack", verdict.success(), item.transaction_id());
                put_error(&mut out, verdict);
                put_flag(&mut out, "dlq", verdict.dead_lettered);
                put_flag(&mut out, "noop", verdict.noop);
                item.put_warning(&mut out);
                out.push(b'}');
            }
        }
    }
    // The groups of a binary transaction come behind its operations.
    for (at, place) in places {
        put_pushed(&mut out, &mut index, place, verdict(pushes, place)?, differences.get(at));
    }
    if index > 0 && !rider_results.is_empty() {
        out.push(b',');
    }
    grow(&mut out, rider_results.len() + 2);
    out.extend_from_slice(rider_results);
    out.push(b']');
    if !taken.is_empty() {
        out.extend_from_slice(b",\"steps\":");
        put_json(&mut out, &taken.iter().map(result).collect::<Vec<_>>());
    }
    out.push(b'}');
    Ok(out)
}

fn put_pushed(
    out: &mut Vec<u8>,
    index: &mut u64,
    place: &Place<'_>,
    verdict: PushVerdict,
    differs: Option<bool>,
) {
    begin(out, index, "push", true, &place.transaction_id);
    out.extend_from_slice(b",\"messageId\":");
    put_uuid(out, verdict.id.0);
    out.extend_from_slice(b",\"queueName\":");
    put_text(out, &place.queue);
    out.extend_from_slice(b",\"offset\":");
    put_number(out, verdict.offset.0);
    if verdict.duplicate {
        put_flag(out, "duplicate", true);
        put_payload_differs(out, differs);
    }
    out.push(b'}');
}

fn begin(out: &mut Vec<u8>, index: &mut u64, kind: &str, success: bool, transaction_id: &str) {
    grow(out, RESULT_BYTES / 2 + transaction_id.len());
    if *index > 0 {
        out.push(b',');
    }
    out.extend_from_slice(b"{\"index\":");
    put_number(out, *index);
    out.extend_from_slice(b",\"type\":");
    put_text(out, kind);
    put_flag(out, "success", success);
    out.extend_from_slice(b",\"transactionId\":");
    put_text(out, transaction_id);
    *index += 1;
}
