//! Push, pop and ack on ephemeral queues.

use comb_broker::ephemeral::{Name, Outcome, Pop};
use comb_storage::problems::Code;
use comb_storage::types::{DEFAULT_PARTITION, QUEUE_MODE_GROUP};
use hyper::StatusCode;
use serde::Serialize;
use serde_json::value::RawValue;

use super::{checked_queue, invalid, parse_body, required};
use crate::http::codec::page;
use crate::http::codec::parameters::{Milliseconds, non_negative, parameters};
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::routes::queue::ack::check_status;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope, Strictness, mistakes};
use crate::service::Error;
#[cfg(test)]
use crate::service::headers::Headers;
use crate::service::headers::{self};
use crate::service::inflight::ResponseMemory as _;
use crate::service::json::{ITEM_BYTES, Items, Text, envelope, given, put_json, text_bytes};

/// Maximum messages in a push, a pop or an ack.
const MAX_BATCH: usize = 10_000;
const MAX_WAIT_MS: u64 = 300_000;
/// The size of a message in a response, without its payload and partition.
const ENVELOPE_BYTES: usize = 100;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/ephemeral/push", push)
            .rules(Level::WriteOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("ephemeralPush")
            .summary("Push messages to an ephemeral queue")
            .details(
                "A push, pop or ack has at most 10,000 messages. With `dropOldest`, even leased \
                 messages are dropped, and only a message larger than `maxBytes` gets 429. Ephemeral \
                 payloads are never written to a file, so they are not encrypted.",
            )
            .body::<EphemeralPushRequest>()
            .responds::<EphemeralPushResponse>(StatusCode::CREATED, "All messages are in memory.")
            .example_body(r#"{"queue":"orders","partition":"eu","messages":[{"payload":{"online":true}}]}"#)
            .strictness(Strictness::Lenient),
        Route::get("/api/v1/ephemeral/pop", pop)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Claim)
            .id("ephemeralPop")
            .summary("Pop messages from an ephemeral queue")
            .details(
                "Each partition is delivered in order, redeliveries first, and a pop without \
                 `partition` takes them in turn. A group's first pop subscribes it to the named \
                 partition or the whole queue, from the oldest stored message. A queue can have 16,384 \
                 subscriptions and 100,000 pairs of a non-empty partition and a group. At these limits \
                 it first removes subscriptions that are idle or to an empty partition and have no long \
                 poll, and then responds 403 `ephemeral_quota_exceeded`. A group that returns misses \
                 the messages that were freed meanwhile.",
            )
            .query::<EphemeralPopQuery>()
            .checks_own_query()
            .returns::<EphemeralPopResponse>()
            .example_query(POP_EXAMPLE),
        Route::post("/api/v1/ephemeral/ack", ack)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Drain)
            .id("ephemeralAck")
            .summary("Acknowledge ephemeral messages")
            .body::<EphemeralAckRequest>()
            .returns::<EphemeralAckResponse>()
            .example_body(ACK_EXAMPLE)
            .strictness(Strictness::Lenient),
    ]
}

const POP_EXAMPLE: &str = "queue=orders&partition=eu&group=billing&batch=10&wait=false&timeout=1000&autoAck=false&commitOnDelivery=false";
const ACK_EXAMPLE: &str =
    r#"{"queue":"orders","group":"billing","acks":[{"id":"e:5f3a9c0e12d47b68:eu:0","status":"completed"}]}"#;

fn batch<'a, T>(field: &str, items: Option<&'a Items<T>>) -> Result<&'a [T], Error> {
    let Items(items) = required(field, items)?;
    if items.len() > MAX_BATCH {
        return Err(invalid(format!("{field} has too many items: send at most {MAX_BATCH} per request")));
    }
    Ok(items)
}

envelope!(
    /// Messages for one partition. Either all are stored or none.
    EphemeralPushRequest {
        /// The queue, which is created if it does not exist.
        "queue" queue: Option<Text<'a>> [required] => {"minLength": 1},
        /// The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// The messages, in order.
        "messages" messages: Items<EphemeralPushItem<'a>> [required] => {"maxItems": MAX_BATCH},
    }
);

envelope!(
    /// A message to push.
    EphemeralPushItem {
        /// Any JSON value.
        "payload" payload: &'a RawValue [required],
        /// Up to 64 strings and 8 KiB that are delivered with the message.
        "headers" headers: &'a RawValue as Option<Headers>,
    }
);

/// Encloses the headers at the start of a queued payload. It does not occur in JSON.
const HEADERS_MARK: &str = "\0";

/// The result of an ephemeral push.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralPushResponse {
    pushed: usize,
}

async fn push(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let body: EphemeralPushRequest<'_> = parse_body(app, &received.bytes, "push")?;
    let partition = given(&body.partition);
    let queue = checked_queue(app, given(&body.queue), partition, None)?;
    let mut payloads = Vec::new();
    for (index, item) in batch("messages", body.messages.as_ref())?.iter().enumerate() {
        let payload = required(format_args!("messages[{index}].payload"), item.payload)?.get();
        let headers = headers::compact(headers::sent(item.headers), format_args!("messages[{index}]"))?;
        payloads.push(match headers.is_empty() {
            true => payload.into(),
            false => {
                [HEADERS_MARK, &String::from_utf8_lossy(&headers), HEADERS_MARK, payload].concat().into()
            }
        });
    }
    let pushed = payloads.len();
    let stored = app.ephemeral.get(app)?.push(queue, partition.unwrap_or(DEFAULT_PARTITION), payloads).await;
    if stored.as_ref().is_err_and(|error| error.code() == "queue_full") {
        let cause =
            format!("ephemeral queue {queue:?} was full and rejected a push in the last five minutes");
        app.meters().problems.note(Code::BacklogFull.because(cause).queue(queue).subject("ephemeral"));
    }
    stored?;
    Ok(json_status(StatusCode::CREATED, &EphemeralPushResponse { pushed }))
}

parameters!(EphemeralPopQuery<'a> {
    /// The queue, which is created if it does not exist.
    "queue" queue: Option<&'a str> [required] => {"minLength": 1},
    /// Reads only this partition.
    "partition" partition: Option<&'a str>,
    /// The consumer group. Consumers without one compete with each other.
    "group" group: Option<&'a str>,
    /// Maximum number of messages. The default is 1, and values are clamped to 1 to 10,000.
    "batch" batch: Option<u64>,
    /// Waits for messages.
    "wait" wait: bool,
    /// Maximum wait in milliseconds, clamped to 300,000.
    "timeout" timeout: Milliseconds => {"minimum": 0},
    /// Completes the messages on delivery.
    "autoAck" auto_ack: bool,
    /// Another name for `autoAck`.
    "commitOnDelivery" commit_on_delivery: bool,
});

/// The result of an ephemeral pop, which can be empty.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralPopResponse<'a> {
    queue: &'a str,
    messages: Vec<EphemeralMessage<'a>>,
}

/// A delivered ephemeral message.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralMessage<'a> {
    /// An opaque id for the ack.
    id: String,
    partition: &'a str,
    payload: &'a RawValue,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<Headers>"))]
    headers: Option<&'a RawValue>,
    /// Deliveries to this group, including this one.
    attempts: u64,
}

async fn pop(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, request.query()?);
    let read = EphemeralPopQuery::read(&query).map_err(invalid)?;
    mistakes::check_query(request, &query).map_err(invalid)?;
    let query = read;
    let queue = checked_queue(app, query.queue, query.partition, query.group)?;
    let (ephemeral, limits) = (app.ephemeral.get(app)?, &app.config.limits);
    let timeout = non_negative("timeout", query.timeout.0).map_err(invalid)?;
    let timeout =
        timeout.unwrap_or(limits.poll_ms_default.into()).min(limits.poll_ms_max.into()).min(MAX_WAIT_MS);
    let pop = Pop {
        partition: query.partition.map(Name::from),
        group: query.group.unwrap_or(QUEUE_MODE_GROUP).into(),
        batch: query.batch.unwrap_or(1).clamp(1, MAX_BATCH as u64).min(app.inflight.messages().into()),
        bytes: app.inflight.message_bytes().clamp(1, limits.pop_bytes_max.into()),
        auto_ack: query.auto_ack || query.commit_on_delivery,
        // The clock rounds down, and a poll must not end early.
        deadline: if query.wait { ephemeral.now() + timeout + 1 } else { 0 },
    };
    let delivered = ephemeral.pop(queue, &pop).await?;
    let sizes = delivered
        .iter()
        .map(|message| message.payload.len() + 2 * text_bytes(&message.partition) + ENVELOPE_BYTES);
    let bytes = sizes.sum::<usize>();
    let permit = app.room_for_done((bytes + delivered.len() * ITEM_BYTES) as u64).await;
    let messages = delivered.iter().map(|message| {
        let parts = message.payload.strip_prefix(HEADERS_MARK).and_then(|rest| rest.split_once(HEADERS_MARK));
        let (headers, payload) = parts.unzip();
        let raw = |json| serde_json::from_str(json).expect("the push validated it");
        EphemeralMessage {
            id: ephemeral.message_id(message),
            partition: &message.partition,
            payload: raw(payload.unwrap_or(&message.payload)),
            headers: headers.map(raw),
            attempts: message.attempts,
        }
    });
    let mut body = Vec::with_capacity(bytes);
    put_json(&mut body, &EphemeralPopResponse { queue, messages: messages.collect() });
    Ok(page::respond(body, permit))
}

envelope!(
    /// Acks of one consumer group.
    EphemeralAckRequest {
        /// The queue.
        "queue" queue: Option<Text<'a>> [required] => {"minLength": 1},
        /// The group of the pop.
        "group" group: Option<Text<'a>>,
        /// Each ack affects only its own message.
        "acks" acks: Items<EphemeralAckItem<'a>> [required] => {"maxItems": MAX_BATCH},
    }
);

envelope!(
    /// The ack of one message.
    EphemeralAckItem {
        /// The id from the pop.
        "id" id: Text<'a> [required],
        /// `completed` (the default), `success`, `acked` and `ok` complete the message. Any other value is a failure.
        "status" status: Option<Text<'a>>,
    }
);

/// One result per ack, in request order.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralAckResponse<'a> {
    results: Vec<EphemeralAckResult<'a>>,
}

/// The result of one ack.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct EphemeralAckResult<'a> {
    id: &'a str,
    /// `stale` means that the id predates a restart, and `unknown` that the group holds no lease on the message.
    /// `acked` also means dropped after the last retry.
    #[cfg_attr(test, schemars(extend("enum" = ["acked", "redelivered", "stale", "unknown"])))]
    outcome: &'static str,
}

async fn ack(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let body: EphemeralAckRequest<'_> = parse_body(app, &received.bytes, "ack")?;
    let group = given(&body.group);
    let queue = checked_queue(app, given(&body.queue), None, group)?;
    let mut acks = Vec::new();
    for (index, item) in batch("acks", body.acks.as_ref())?.iter().enumerate() {
        let id = required(format_args!("acks[{index}].id"), item.id.as_ref())?;
        let status = item.status.as_ref().and_then(Option::as_ref).map(Text::as_str);
        check_status(status);
        acks.push((id.as_str(), matches!(status, None | Some("completed" | "success" | "acked" | "ok"))));
    }
    let outcomes = app.ephemeral.get(app)?.ack(queue, group.unwrap_or(QUEUE_MODE_GROUP), &acks).await;
    let results = acks.into_iter().zip(outcomes).map(|((id, _), outcome)| EphemeralAckResult {
        id,
        outcome: match outcome {
            Outcome::Acked => "acked",
            Outcome::Redelivered => "redelivered",
            Outcome::Stale => "stale",
            Outcome::Unknown => "unknown",
        },
    });
    Ok(json_value(&EphemeralAckResponse { results: results.collect() }))
}
