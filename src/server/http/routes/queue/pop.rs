//! `GET /api/v1/pop…`: three routes, one answer.
//!
//! An answer that has to say something about newest messages has a body always, also when it is empty: clients that asked for
//! conflation and are told nothing take the broker for one that does not know it.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::config::Config;
use comb_broker::encryption::Keyring;
use comb_storage::types::{Offset, QUEUE_MODE_GROUP};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};

use super::subscription::{check_time, start};
use crate::http::App;
use crate::http::codec::binary;
use crate::http::codec::page::reserve_entry;
use crate::http::codec::parameters::{Milliseconds, Parameters as _, Seconds, Verbatim, parameters};
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_response, no_content};
use crate::http::model::rendered::PopResponse;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, mistakes};
use crate::http::wire::body::ResponseBody;
use crate::service::evidence::admission::Operations;
use crate::service::headers::put_headers;
use crate::service::json::{
    put_flag, put_number, put_optional, put_payload, put_text, put_transaction_id, put_uuid, wire_time_bytes,
};
use crate::service::pop::{
    Autopilot, Claimed, Delivered, Piece, PopParams, PopReply, PopRequest, PopTarget, Popped, Replayed,
    before_client_gives_up, clamp, response_bytes,
};
use crate::service::{Error, read};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/pop", pop)
            .rules(Level::ReadWrite, Scope::Filtered, Audit::Exempt, Limit::Claim)
            .id("popMatching")
            .summary("Deliver messages of a namespace or task")
            .details(
                "It creates no queue, and neither does a pop of one partition. It reports `conflation` \
                 only if the group conflates in every queue.\n\n\
                 With a scoped token, the group remembers when it subscribed, and receives all messages \
                 of later queues. Until it has polled such a queue, it does not count towards that \
                 queue's lag or completed retention. Only an unscoped deletion of the whole group \
                 forgets that time.",
            )
            .query::<DiscoveryQuery>()
            .query::<PopQuery>()
            .query::<DeliveryQuery>()
            .returns::<PopResponse>()
            .returns_media(binary::POP_CONTENT_TYPE)
            .responds_empty("No message is available.")
            .checks_own_query()
            .example_query(DISCOVER_EXAMPLE),
        Route::get("/api/v1/pop/queue/{queue}", pop)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Claim)
            .id("pop")
            .summary("Deliver messages of a queue")
            .details(
                "Long polls wake whenever a message becomes deliverable, and one that has disconnected \
                 receives nothing. Invalid parameters get \
                 `{\"success\":false,\"error\":…,\"messages\":[]}`. Under a contract the response is \
                 always JSON, `autoAck` gets 409 `contracted_group`, and a pop that overlaps a change \
                 of the contract is empty; without one, `reserve` gets 409 `no_contract`.\n\n\
                 Binary form: with `frames=true` the response is `application/x-queen-pop`; an empty \
                 pop is 204 and errors are JSON. With codec 0 the frames are uncompressed and are \
                 exactly the claimed messages. With codec 1 they are the producer's zstd frame, of \
                 which only the offsets `first` to `last`, at least half of it, count as delivered. \
                 Frames have headers only with `headers=true`. With `autopilot`, the version byte is 1 \
                 and is followed by a u32 length and a JSON object with that key.",
            )
            .query::<PopQuery>()
            .query::<DeliveryQuery>()
            .returns::<PopResponse>()
            .returns_media(binary::POP_CONTENT_TYPE)
            .responds_empty("No message is available.")
            .ignores(DiscoveryQuery::NAMES)
            .checks_own_query()
            .example_query(POP_EXAMPLE),
        Route::get("/api/v1/pop/queue/{queue}/partition/{partition}", pop)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Claim)
            .id("popPartition")
            .summary("Deliver messages of a partition")
            .query::<PopQuery>()
            .query::<DeliveryQuery>()
            .returns::<PopResponse>()
            .returns_media(binary::POP_CONTENT_TYPE)
            .responds_empty("No message is available.")
            .ignores(DiscoveryQuery::NAMES)
            .checks_own_query()
            .example_query(POP_EXAMPLE),
    ]
}

const DISCOVER_EXAMPLE: &str = "namespace=shop&task=billing&batch=10&partitions=2&wait=true&timeout=100&consumerGroup=billing\
                        &leaseSeconds=30&autoAck=false&commitOnDelivery=false&subscriptionMode=all&subscriptionFrom=now\
                        &frames=false&headers=false&autopilot=true&conflation=false&reserve=false";

const POP_EXAMPLE: &str = "batch=10&partitions=2&wait=true&timeout=100&consumerGroup=billing&leaseSeconds=30&autoAck=false\
                   &commitOnDelivery=false&subscriptionMode=all&subscriptionFrom=now&frames=false&headers=false&autopilot=true\
                   &conflation=false&reserve=false";

parameters!(PopQuery<'a> {
    /// The consumer group. Omit it for queue mode, where all consumers share one cursor.
    "consumerGroup" consumer_group: Verbatim<'a>,
    /// Deliver only the newest message of each partition. Needs `consumerGroup`. Unless the pop sets `partitions`, it
    /// claims `batch` partitions, up to 64. Completing a message completes none that was pushed after the pop.
    /// Failures count against the partition; when retries run out, the newest message is dead-lettered and the older
    /// ones are skipped. It cannot be combined with `autoAck`, which could lose the latest value. A group that a seek
    /// registered does not conflate. An omitted parameter means false, and a response with `conflation` or
    /// `conflationConflict` is always 200 and JSON. If transaction ids repeat, an ack with a lease refers to the
    /// message delivered under it, and one without completes an older delivered message.
    "conflation" conflation: bool,
    /// Maximum number of messages. The default is 200.
    "batch" batch: Option<i64>,
    /// Maximum number of partitions to lease.
    "partitions" partitions: Option<i64>,
    /// Let the broker choose `batch` and `partitions` if they are omitted. `partitions` becomes the ready partitions
    /// divided among the group's waiting or working consumers, from 1 to 64. `batch` becomes a fifth of the messages
    /// that the group completed in about the last second, from 100 to 1000. The response's `waitMs` suggests a pause
    /// of 10 to 100 ms between empty polls. It chooses nothing for a conflating group, and only the batch for a pop
    /// of one partition.
    "autopilot" autopilot: bool,
    /// With `wait`: the maximum wait in milliseconds.
    "timeout" timeout: Milliseconds,
    /// Wait for messages if none is available (long poll).
    "wait" wait: bool,
    /// The lease duration. The default is the queue's `leaseTime`.
    "leaseSeconds" lease_seconds: Seconds,
    /// Under a contract: also reserve the operation of each message.
    "reserve" reserve: bool,
    /// Where a new consumer group starts: `new` or `all`; by default it skips only what every other group has finished.
    /// `new-only` means `new`, and `from_beginning` and `earliest`
    /// mean `all`. `subscriptionFrom` overrides it. An invalid value of either is ignored if the group is already
    /// registered in the named queue, and otherwise gets 400. So is `existing`, which applies without `consumerGroup` too.
    "subscriptionMode" subscription_mode: Verbatim<'a>,
    /// Where a new consumer group starts: `now` or a time.
    "subscriptionFrom" subscription_from: Option<&'a str>,
});

parameters!(DeliveryQuery {
    /// Acknowledge on delivery, without a lease (at most once).
    "autoAck" auto_ack: bool,
    /// The same as `autoAck`.
    "commitOnDelivery" commit_on_delivery: bool,
    /// Respond in the binary form where possible.
    "frames" frames: bool,
    /// With `frames`: the client can read frames that have headers. JSON always has them. OpenAPI Generator's
    /// native Java client needs `--parameter-name-mappings headers=withHeaders`.
    "headers" headers: bool,
});

parameters!(DiscoveryQuery {
    /// Pop from the queues of this namespace. This or `task` is required.
    "namespace" namespace: Option<String>,
    /// Pop from the queues of this task.
    "task" task: Option<String>,
});

/// The default poll timeout of the published clients.
const CLIENT_TIMEOUT_MS: u32 = 30_000;

/// A pop as its query describes it. It borrows nothing from the request.
pub(super) struct Asked {
    pub(super) pop: PopRequest,
    /// The poll timeout that the client bases its own deadline on, with or without `wait`.
    client_timeout_ms: u32,
    /// Respond in the binary form.
    pub(super) frames: bool,
    /// Include headers in the binary form.
    headers: bool,
}

impl Asked {
    /// Validates the parameters without claiming anything.
    pub(super) fn read(app: &App, target: PopTarget, query: &Query<'_>) -> Result<Asked, ApiError> {
        app.check_ready()?;
        Asked::parse(target, query, &app.config)
            .inspect(|it| check_time(app, it.pop.start))
            .map_err(ApiError::of_pop)
    }

    pub(super) fn parse(target: PopTarget, query: &Query<'_>, config: &Config) -> Result<Asked, Error> {
        let (delivery, limits) = (DeliveryQuery::read(query)?, &config.limits);
        let (has_registration, query) = (|| query.get("registration").is_some(), PopQuery::read(query)?);
        // The worker libraries name the default group with an empty value, and a start or a registration.
        if query.consumer_group.0 == Some("") && query.subscription_mode.0.is_none() && !has_registration() {
            crate::service::ignored::hint(
                "consumerGroup",
                "is empty, so the pop uses the default group; name a group, or leave it out",
            );
        }
        let params = params(&query, &delivery, config);
        Ok(Asked {
            client_timeout_ms: clamp(
                params.timeout_ms,
                limits.poll_ms_default.max(CLIENT_TIMEOUT_MS),
                u32::MAX,
            ),
            pop: PopRequest::new(target, params, limits)?,
            frames: delivery.frames,
            headers: delivery.headers,
        })
    }

    /// The body of a response without messages, if it needs one.
    pub(super) fn render_empty(&self, reply: &PopReply) -> Result<Option<Vec<u8>>, Error> {
        let render = || {
            answer(
                &Keyring::default(),
                self.pop.queue(),
                &self.pop.group,
                reply,
                &[],
                Operations::default(),
                (&mut Vec::new(), &mut Vec::new()),
            )
        };
        reply.conflation.is_said().then(render).transpose()
    }

    /// The response body and its content type.
    pub(super) fn render(&self, claimed: Claimed<'_>) -> Result<(Vec<u8>, HeaderValue), Error> {
        let Claimed { keys, reply, loaded, operations, delivered, replays } = claimed;
        let (queue, group) = (self.pop.queue(), &self.pop.group);
        // Frames have no fields for conflation or operations.
        let is_plain =
            !reply.conflation.is_said() && reply.claims.iter().all(|claim| claim.contract.is_none());
        if self.frames && is_plain {
            let body = binary::pop::answer(
                binary::pop::Framing { keys, headers: self.headers },
                queue,
                group,
                reply,
                loaded,
                head(reply).as_deref(),
                delivered,
            )?;
            return Ok((body, const { HeaderValue::from_static(binary::POP_CONTENT_TYPE) }));
        }
        let body = answer(keys, queue, group, reply, loaded, operations, (delivered, replays))?;
        Ok((body, const { HeaderValue::from_static("application/json") }))
    }
}

fn params<'a>(query: &PopQuery<'a>, delivery: &DeliveryQuery, config: &Config) -> PopParams<'a> {
    let group = query.consumer_group.0.filter(|name| !name.is_empty()).unwrap_or(QUEUE_MODE_GROUP);
    PopParams {
        group,
        conflation: query.conflation,
        auto_ack: delivery.auto_ack || delivery.commit_on_delivery,
        batch: query.batch,
        partitions: query.partitions,
        autopilot: query.autopilot,
        timeout_ms: query.timeout.0,
        start: start(group, query, config.groups.default_subscription),
        wait: query.wait,
        lease_seconds: query.lease_seconds.0,
        reserve: query.reserve,
    }
}

/// The queue or partition in the path, or else the namespace and task in the query.
pub(super) fn target(request: &Request, query: &Query<'_>) -> Result<PopTarget, ApiError> {
    Ok(match (request.optional_param("queue")?, request.optional_param("partition")?) {
        (Some(queue), Some(partition)) => PopTarget::Partition { queue, partition },
        (Some(queue), None) => PopTarget::Queue(queue),
        (None, _) => {
            let DiscoveryQuery { namespace, task } = DiscoveryQuery::read(query)?;
            PopTarget::Discovery { namespace, task }
        }
    })
}

/// Delivers messages: 200 with a body, or 204 if there is nothing to report.
async fn pop(request: &mut Request) -> Reply {
    let mut asked = {
        let query = request.query()?;
        let asked = Asked::read(&request.app, target(request, &query)?, &query);
        mistakes::check_query(request, &query).map_err(ApiError::of_pop)?;
        asked?
    };
    asked.pop.peer = request.audit.peer;
    if asked.pop.wait_us > 0 {
        request.forget_head()
    } else {
        request.clear_head()
    }
    let app = &*request.app;
    let poll = pin!(app.pop(&asked.pop, |claimed| asked.render(claimed)));
    let popped = if asked.pop.auto_ack {
        // Its messages cannot be handed back, so a late response is better than none.
        poll.await
    } else {
        let claim_limit = app.patience() + Duration::from_micros(asked.pop.wait_us);
        before_client_gives_up(Duration::from_millis(asked.client_timeout_ms.into()), claim_limit, poll).await
    };
    Ok(match popped.map_err(ApiError::of_pop)? {
        Popped::Messages { rendered: (body, content_type), guard, permit } => {
            let mut response = Response::new(ResponseBody::with_claims(body, guard, permit));
            *response.headers_mut() = std::mem::take(&mut request.parts.headers);
            response.headers_mut().insert(CONTENT_TYPE, content_type);
            response
        }
        Popped::Empty(reply) => {
            asked.render_empty(&reply)?.map_or_else(no_content, |body| json_response(StatusCode::OK, body))
        }
    })
}

/// The body of an answer with messages, and with the operations of those that are under a contract. `delivered` gets what stands where.
fn answer(
    keys: &Keyring,
    queue: &str,
    group: &str,
    reply: &PopReply,
    loaded: &[(Piece, Bytes)],
    mut operations: Operations,
    (delivered, replays): (&mut Vec<Delivered>, &mut Vec<Replayed>),
) -> Result<Vec<u8>, Error> {
    let mut out = Vec::with_capacity(response_bytes(group, reply) as usize);
    out.extend_from_slice(b"{\"success\":true,\"queue\":");
    put_text(&mut out, queue);
    out.extend_from_slice(b",\"partition\":");
    put_text(&mut out, reply.claims.first().map_or("", |claim| &claim.partition_name));
    out.extend_from_slice(b",\"partitionId\":\"");
    if let Some(claim) = reply.claims.first() {
        put_number(&mut out, claim.partition.0);
    }
    out.push(b'"');
    let start = out.len();
    out.extend_from_slice(b",\"leaseId\":");
    match reply.lease {
        Some(lease) => put_uuid(&mut out, lease.0),
        None => put_text(&mut out, ""),
    }
    out.extend_from_slice(b",\"consumerGroup\":");
    put_text(&mut out, group);
    let lease_and_group = start..out.len();
    out.extend_from_slice(b",\"messages\":[");
    let mut loaded = loaded.iter();
    let mut first = true;
    // What every message of a claim ends with.
    let mut tail = Vec::with_capacity(out.len() + 32);
    for claim in &reply.claims {
        tail.clear();
        tail.extend_from_slice(b",\"partitionId\":\"");
        put_number(&mut tail, claim.partition.0);
        tail.extend_from_slice(b"\",\"partition\":");
        put_text(&mut tail, &claim.partition_name);
        tail.extend_from_slice(out.get(lease_and_group.clone()).unwrap_or_default());
        tail.extend_from_slice(b",\"deliveryAttempt\":");
        put_number(&mut tail, u64::from(claim.attempt));
        tail.extend_from_slice(b",\"offset\":");
        for (piece, bytes) in loaded.by_ref().take(claim.pieces.len()) {
            let created = wire_time_bytes(piece.run.created);
            read::entries(keys, piece, bytes, |offset, entry| {
                delivered.push((claim.partition, entry.hash, Offset(offset)));
                if !entry.original_id.is_empty() {
                    replays.extend(
                        serde_json::from_slice(entry.original_id)
                            .map(|id| (claim.partition, id, Offset(offset))),
                    );
                }
                let operation = match &claim.contract {
                    None => None,
                    Some(_) => match operations.next() {
                        None => return, // it waits elsewhere
                        operation => operation,
                    },
                };
                reserve_entry(&mut out, entry, tail.len());
                if !std::mem::take(&mut first) {
                    out.push(b',');
                }
                out.extend_from_slice(b"{\"id\":");
                put_uuid(&mut out, entry.id.0);
                out.extend_from_slice(b",\"transactionId\":");
                put_transaction_id(&mut out, &entry.transaction_id);
                out.extend_from_slice(b",\"traceId\":");
                match entry.trace {
                    Some(trace) => put_uuid(&mut out, trace),
                    None => out.extend_from_slice(b"null"),
                }
                out.extend_from_slice(b",\"data\":");
                put_payload(&mut out, entry.payload);
                put_headers(&mut out, entry);
                out.extend_from_slice(b",\"producerSub\":");
                put_optional(&mut out, entry.producer);
                out.extend_from_slice(b",\"createdAt\":\"");
                out.extend_from_slice(&created);
                out.push(b'"');
                out.extend_from_slice(&tail);
                put_number(&mut out, offset);
                if let Some(operation) = operation {
                    out.extend_from_slice(b",\"operation\":");
                    operation.put(&mut out);
                }
                out.push(b'}');
            })?;
        }
    }
    out.extend_from_slice(b"],\"partitionsClaimed\":");
    put_number(&mut out, reply.claims.len() as u64);
    if reply.conflation.applied {
        put_flag(&mut out, "conflation", true);
    }
    if reply.conflation.conflict {
        put_flag(&mut out, "conflationConflict", true);
    }
    if let Some(autopilot) = &reply.autopilot {
        out.push(b',');
        put_autopilot(&mut out, autopilot);
    }
    out.push(b'}');
    Ok(out)
}

/// Reads the messages of an answer and renders it as JSON, for benchmarks. Nothing where they cannot be read.
#[cfg(feature = "sim")]
#[must_use]
pub fn render(reply: &PopReply) -> Vec<u8> {
    let pieces = reply.claims.iter().flat_map(|claim| claim.pieces.iter().cloned()).collect();
    let loaded: Result<Vec<_>, Error> =
        read::load_now(pieces).into_iter().map(|(piece, bytes)| Ok((piece, bytes?))).collect();
    loaded
        .and_then(|loaded| {
            answer(
                &Keyring::default(),
                "q",
                "",
                reply,
                &loaded,
                Operations::default(),
                (&mut Vec::new(), &mut Vec::new()),
            )
        })
        .unwrap_or_default()
}

/// What goes before the frames, if anything does.
fn head(reply: &PopReply) -> Option<Vec<u8>> {
    let mut out = b"{".to_vec();
    put_autopilot(&mut out, reply.autopilot.as_ref()?);
    out.push(b'}');
    Some(out)
}

fn put_autopilot(out: &mut Vec<u8>, autopilot: &Autopilot) {
    let Autopilot { partitions, batch, wait_ms } = *autopilot;
    let text =
        format!("\"autopilot\":{{\"partitions\":{partitions},\"batch\":{batch},\"waitMs\":{wait_ms}}}");
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use comb_broker::protocol::{Open, StartRequest};
    use comb_storage::types::WallTime;

    use super::*;

    fn asked(query: &str) -> Result<Asked, String> {
        let query = Query::parse(Some(query)).unwrap();
        Asked::parse(PopTarget::Queue("q".to_owned()), &query, &Config::defaults()).map_err(Error::into_text)
    }

    fn wanted(query: &str) -> Result<PopRequest, String> {
        asked(query).map(|asked| asked.pop)
    }

    #[test]
    fn defaults() {
        let wanted = wanted("wait=true").unwrap();
        assert_eq!(wanted.group, QUEUE_MODE_GROUP);
        assert_eq!((wanted.batch, wanted.partitions, wanted.wait_us), (200, 1, 30_000_000));
        assert_eq!((wanted.auto_ack, wanted.lease_seconds, wanted.start), (false, None, StartRequest::All));
        assert_eq!(wanted.open, Open { batch: true, partitions: true, autopilot: false });
    }

    #[test]
    fn ranges() {
        for (query, batch, partitions, wait_us) in [
            ("batch=0&partitions=0&wait=true&timeout=0", 1, 1, 1000),
            ("batch=-5&partitions=-1&wait=true&timeout=-1", 1, 1, 1000),
            ("batch=10000&partitions=64&wait=true&timeout=60000", 10_000, 64, 60_000_000),
            ("batch=10001&partitions=65&wait=true&timeout=60001", 10_000, 64, 60_000_000),
            ("batch=9223372036854775807&wait=false&timeout=5", 10_000, 1, 0),
        ] {
            let wanted = wanted(query).unwrap();
            assert_eq!(
                (wanted.batch, wanted.partitions, wanted.wait_us),
                (batch, partitions, wait_us),
                "{query}"
            );
        }
        for (query, seconds) in [("leaseSeconds=0", None), ("leaseSeconds=604800", Some(604_800))] {
            assert_eq!(wanted(query).unwrap().lease_seconds, seconds, "{query}");
        }
        for query in [
            "batch=abc",
            "batch=1.5",
            "batch=",
            "batch=9223372036854775808",
            "wait=maybe",
            "autoAck=yes",
            "timeout=NaN",
            "leaseSeconds=-1",
            "leaseSeconds=604801",
            "leaseSeconds=1.5",
            "partitions=x",
            "conflation=x",
            "autopilot=x",
            "frames=x",
        ] {
            let key = query.split('=').next().unwrap();
            assert!(wanted(query).unwrap_err().contains(key), "{query}");
        }
        assert!(wanted("autopilot=true&frames=true&conflation=false").is_ok());
        let open = wanted("autopilot=true&batch=0").unwrap().open;
        assert_eq!(
            open,
            Open { batch: false, partitions: true, autopilot: true },
            "0 is a value that was sent"
        );
        assert!(!asked("wait=true").unwrap().frames && asked("frames=true").unwrap().frames);
        assert!(wanted("commitOnDelivery=true").unwrap().auto_ack);
    }

    #[test]
    fn conflation_needs_a_group_and_a_lease() {
        assert!(wanted("conflation=true&consumerGroup=g").unwrap().conflation);
        for group in ["", "&consumerGroup=", "&consumerGroup=__QUEUE_MODE__", "&autoAck=true"] {
            let text = wanted(&format!("conflation=true{group}")).unwrap_err();
            assert!(text.starts_with("conflation requires consumerGroup"), "{group}: {text}");
        }
        for key in ["autoAck", "commitOnDelivery"] {
            let text = wanted(&format!("conflation=true&consumerGroup=g&{key}=true")).unwrap_err();
            assert!(text.starts_with("conflation cannot be combined with autoAck"), "{key}: {text}");
        }
    }

    #[test]
    fn subscriptions() {
        let time = StartRequest::From(WallTime(1_796_040_000_000_000));
        for (query, start) in [
            ("", StartRequest::Unfinished(None)),
            ("subscriptionMode=%20NEW-only%20", StartRequest::New),
            ("subscriptionMode=from_beginning", StartRequest::All),
            ("subscriptionMode=all&subscriptionFrom=NOW", StartRequest::New),
            ("subscriptionFrom=2026-11-30T12:00:00Z", time),
            ("subscriptionFrom=2026-11-30T12:00:00.000000", time),
            ("subscriptionFrom=2026-11-30T13:00:00%2B01:00", time),
            ("subscriptionFrom=2026-11-30T13:00:00+01:00", time),
            ("subscriptionFrom=2026-11-30%2012:00:00", time),
            ("subscriptionFrom=2026/11/30+12:00", time),
            ("subscriptionMode=timestamp&subscriptionFrom=1796040000", time),
            ("subscriptionMode=all&subscriptionFrom=", StartRequest::All),
        ] {
            assert_eq!(wanted(&format!("consumerGroup=g&{query}")).unwrap().start, start, "{query}");
        }
        assert_eq!(wanted("subscriptionMode=new").unwrap().start, StartRequest::All, "queue mode has no say");
    }
}
