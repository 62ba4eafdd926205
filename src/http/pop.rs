//! `GET /api/v1/pop…`: three routes, one answer.
//!
//! An answer that has to say something about newest messages has a body always, also when it is empty: clients that asked for
//! conflation and are told nothing take the broker for one that does not know it.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::time::Instant;

use super::App;
use super::ack::put_flag;
use super::binary;
use super::body::Answer;
use super::damage::{Depth, leave_out, messages};
use super::error::ApiError;
use super::evidence::admission::{Operations, admit};
use super::json::{put_number, put_text, put_uuid, wire_time};
use super::names::check_names;
use super::query::Query;
use super::read;
use super::subscription::start;
use crate::broker::command::{Autopilot, Open, Piece, Pop, PopReply, PopTarget, StartRequest};
use crate::broker::deliveries::Delivered;
use crate::broker::registration::IsRegistered;
use crate::config::Config;
use crate::config::parse::timestamp;
use crate::types::{Offset, QUEUE_MODE_GROUP, WallTime};

/// The default poll timeout of the published clients.
const CLIENT_TIMEOUT_MS: u32 = 30_000;

/// A pop as its parameters say it, free of the request that it came in.
pub(crate) struct Asked {
    target: PopTarget,
    wanted: Wanted,
}

impl Asked {
    /// Reads the parameters.
    ///
    /// # Errors
    /// 400, 413, or 503 while there is no broker; nothing was claimed.
    pub(crate) fn read(app: &App, target: PopTarget, query: &Query<'_>) -> Result<Asked, ApiError> {
        app.handle()?;
        let wanted = Wanted::parse(&target, query, &app.config).map_err(|refusal| match refusal {
            Refusal::Parameter(text) => ApiError::bad_pop(text),
            Refusal::Other(error) => error,
        })?;
        Ok(Asked { target, wanted })
    }
}

/// Delivers messages: 200 with a body, or 204 where there is nothing to say.
pub(crate) async fn pop(app: &App, asked: Asked) -> Result<Response<Answer>, ApiError> {
    let Wanted { auto_ack, client_timeout_ms, .. } = asked.wanted;
    let response = pin!(deliver(app, asked));
    if auto_ack {
        // Its messages cannot be handed back, so a late response is better than none.
        return response.await;
    }
    super::before_client_gives_up(Duration::from_millis(client_timeout_ms.into()), response).await
}

async fn deliver(app: &App, asked: Asked) -> Result<Response<Answer>, ApiError> {
    let handle = app.handle()?;
    let Asked { target, wanted } = asked;
    let queue = match &target {
        PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } => queue.clone(),
        PopTarget::Discovery { .. } => String::new(),
    };
    let (group, frames, reserve) = (wanted.group.clone(), wanted.frames, wanted.reserve);
    if let Some(error) = wanted.start_error {
        let task = IsRegistered { queue: queue.clone(), group: group.clone() };
        // Boxed, so that this rare case does not enlarge every waiting poll.
        if !Box::pin(app.within(Duration::ZERO, handle.run(task))).await? {
            return Err(ApiError::bad_pop(error));
        }
    }
    let (ticket, presence) = handle.pop_identity();
    let call = pin!(handle.pop(Pop {
        ticket,
        target,
        group: wanted.group,
        batch: wanted.batch,
        partitions: wanted.partitions,
        open: wanted.open,
        conflation: wanted.conflation,
        auto_ack: wanted.auto_ack,
        wait_us: wanted.wait_us,
        lease_seconds: wanted.lease_seconds,
        start: wanted.start,
        presence,
        looks: 0,
    }));
    let began = Instant::now();
    let delivery = app.within(Duration::from_micros(wanted.wait_us), call).await?;
    if !delivery.reply.waited {
        app.took(&app.meters().requests.pop_us, began);
    }
    // From here on every way out drops the guard, armed, until the answer takes it.
    let (mut reply, guard) = delivery.split();
    if reply.claims.is_empty() {
        return match reply.conflation.is_said() {
            true => {
                let body = answer(&queue, &group, &reply, &[], Operations::default(), &mut Vec::new())?;
                Ok(super::json_response(StatusCode::OK, body))
            }
            false => Ok(super::no_content()),
        };
    }
    let bytes = read::bytes(reply.claims.iter().flat_map(|claim| &claim.pieces));
    let permit = if wanted.auto_ack { app.room_for_done(bytes).await? } else { app.room(bytes).await? };
    let pieces = reply.claims.iter().flat_map(|claim| claim.pieces.iter().cloned()).collect();
    let mut loaded = leave_out(app, &mut reply, read::load(pieces).await?, Depth::Runs).await?;
    let form = Form { queue: &queue, group: &group, frames, reserve };
    let rendered = match render_answer(app, &form, &reply, &loaded).await {
        Ok(rendered) => rendered,
        Err(error) => {
            // It may be damage that shows only where messages are read one by one.
            let before = messages(&loaded);
            let again = loaded.into_iter().map(|(piece, bytes)| (piece, Ok(bytes))).collect();
            loaded = leave_out(app, &mut reply, again, Depth::Messages).await?;
            if messages(&loaded) == before {
                return Err(error);
            }
            render_answer(app, &form, &reply, &loaded).await?
        }
    };
    drop(loaded);
    let Some(Rendered { body, content_type, delivered }) = rendered else { return Ok(super::no_content()) };
    if let Some(lease) = reply.lease {
        app.handle()?.deliveries().remember(lease, &delivered);
    }
    let mut response = Response::new(Answer::with_claims(body.into(), guard, Some(permit)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(response)
}

/// What an answer with messages says beside them.
struct Form<'a> {
    queue: &'a str,
    group: &'a str,
    frames: bool,
    reserve: bool,
}

/// An answer with messages.
struct Rendered {
    body: Vec<u8>,
    content_type: &'static str,
    delivered: Vec<Delivered>,
}

/// Enters what is under a contract into the ledger, and renders the messages. `None`: there is nothing left to deliver.
async fn render_answer(
    app: &App,
    &Form { queue, group, frames, reserve }: &Form<'_>,
    reply: &PopReply,
    loaded: &[(Piece, Bytes)],
) -> Result<Option<Rendered>, ApiError> {
    let Some(operations) = admit(app, group, reply, loaded, reserve).await? else { return Ok(None) };
    // Frames have no room for what conflation and the ledger say.
    let is_plain = !reply.conflation.is_said() && reply.claims.iter().all(|claim| claim.contract.is_none());
    let mut delivered = Vec::new();
    let (body, content_type) = if frames && is_plain {
        let head = head(reply);
        let body = binary::pop::answer(queue, group, reply, loaded, head.as_deref(), &mut delivered)?;
        (body, binary::POP_CONTENT_TYPE)
    } else {
        (answer(queue, group, reply, loaded, operations, &mut delivered)?, "application/json")
    };
    Ok(Some(Rendered { body, content_type, delivered }))
}

/// What a pop's parameters say.
#[derive(Debug, PartialEq, Eq)]
struct Wanted {
    group: String,
    batch: u32,
    partitions: u32,
    open: Open,
    conflation: bool,
    auto_ack: bool,
    wait_us: u64,
    /// The poll timeout that the client bases its own deadline on, with or without `wait`.
    client_timeout_ms: u32,
    lease_seconds: Option<u32>,
    start: StartRequest,
    /// Why the requested start is invalid. That matters only if this pop could register the group.
    start_error: Option<String>,
    /// Answer with frames.
    frames: bool,
    /// Own the operations that the messages ask for.
    reserve: bool,
}

/// Why not.
enum Refusal {
    Parameter(String),
    Other(ApiError),
}

impl From<String> for Refusal {
    fn from(text: String) -> Refusal {
        Refusal::Parameter(text)
    }
}

impl Wanted {
    fn parse(target: &PopTarget, query: &Query<'_>, config: &Config) -> Result<Wanted, Refusal> {
        let limits = &config.limits;
        let group = query.text("consumerGroup").unwrap_or(QUEUE_MODE_GROUP);
        let (queue, partition) = match target {
            PopTarget::Queue(queue) => (queue.as_str(), ""),
            PopTarget::Partition { queue, partition } => (queue.as_str(), partition.as_str()),
            PopTarget::Discovery { namespace: None, task: None } => {
                return Err(Refusal::Parameter("namespace or task is required".to_owned()));
            }
            PopTarget::Discovery { .. } => ("", ""),
        };
        check_names(queue, partition, group, limits.name_bytes).map_err(Refusal::Other)?;
        let conflation = query.flag("conflation")?;
        let auto_ack = query.flag("autoAck")? || query.flag("commitOnDelivery")?;
        if conflation && group == QUEUE_MODE_GROUP {
            let text = "conflation requires consumerGroup: the policy belongs to a group";
            return Err(Refusal::Parameter(text.to_owned()));
        }
        if conflation && auto_ack {
            let text = "conflation cannot be combined with autoAck: the newest message would be lost with its client";
            return Err(Refusal::Parameter(text.to_owned()));
        }
        let bounded = |wish: Option<i64>, default: u32, limit: u32| match wish {
            None => default.min(limit),
            Some(wish) => u32::try_from(wish.max(1)).unwrap_or(u32::MAX).min(limit),
        };
        let (batch, partitions) = (query.number("batch")?, query.number("partitions")?);
        let open = Open {
            batch: batch.is_none(),
            partitions: partitions.is_none(),
            autopilot: query.flag("autopilot")?,
        };
        let batch = bounded(batch, limits.pop_batch_default, limits.pop_batch_max);
        let partitions = bounded(partitions, 1, limits.pop_partitions_max);
        let timeout = query.duration("timeout", Duration::from_millis(1))?;
        let client_timeout_ms = bounded(timeout, limits.poll_ms_default.max(CLIENT_TIMEOUT_MS), u32::MAX);
        let timeout_ms = bounded(timeout, limits.poll_ms_default, limits.poll_ms_max);
        let (start, start_error) = match start(group, query, config.groups.default_subscription) {
            Ok(start) => (start, None),
            Err(error) if matches!(target, PopTarget::Discovery { .. }) => return Err(error.into()),
            // If the group is deleted during this pop, it starts again without skipping a message.
            Err(error) => (StartRequest::All, Some(error)),
        };
        Ok(Wanted {
            group: group.to_owned(),
            batch,
            partitions: if matches!(target, PopTarget::Partition { .. }) { 1 } else { partitions },
            open,
            conflation,
            auto_ack,
            client_timeout_ms,
            wait_us: if query.flag("wait")? { u64::from(timeout_ms) * 1000 } else { 0 },
            lease_seconds: lease_seconds(
                query.duration("leaseSeconds", Duration::from_secs(1))?,
                limits.lease_seconds_max,
            )?,
            start,
            start_error,
            frames: query.flag("frames")?,
            reserve: query.flag("reserve")?,
        })
    }
}

fn lease_seconds(wish: Option<i64>, limit: u32) -> Result<Option<u32>, String> {
    match wish {
        None | Some(0) => Ok(None),
        Some(seconds) => u32::try_from(seconds).ok().filter(|seconds| *seconds <= limit).map(Some).ok_or_else(|| {
            format!("leaseSeconds is {seconds}, it must be from 1 to {limit} (limits.lease_seconds_max), or 0 for the queue's own")
        }),
    }
}

/// An absolute time in a request. A `+` that was decoded as a space is put back.
pub(crate) fn instant(text: &str) -> Option<WallTime> {
    timestamp(text).ok().or_else(|| {
        let (time, zone) = text.rsplit_once(' ')?;
        timestamp(&format!("{time}+{zone}")).ok()
    })
}

/// The body of an answer with messages, and with the operations of those that are under a contract. `delivered` gets what stands where.
fn answer(
    queue: &str,
    group: &str,
    reply: &PopReply,
    loaded: &[(Piece, Bytes)],
    mut operations: Operations,
    delivered: &mut Vec<Delivered>,
) -> Result<Vec<u8>, ApiError> {
    let lease = reply.lease.map(|lease| lease.text()).unwrap_or_default();
    let payloads: usize = loaded.iter().map(|(_, bytes)| bytes.len()).sum();
    let messages: u64 = loaded.iter().map(|(piece, _)| piece.last.0 - piece.first.0 + 1).sum();
    let head = if reply.claims.iter().any(|claim| claim.contract.is_some()) { 700 } else { 400 };
    let heads = usize::try_from(messages).unwrap_or(usize::MAX).saturating_mul(head);
    let mut out = Vec::with_capacity(payloads.saturating_add(heads).min(1 << 26));
    let (name, id) = reply
        .claims
        .first()
        .map_or(("", String::new()), |claim| (&*claim.partition_name, claim.partition.to_string()));
    out.extend_from_slice(b"{\"success\":true,\"queue\":");
    put_text(&mut out, queue);
    out.extend_from_slice(b",\"partition\":");
    put_text(&mut out, name);
    out.extend_from_slice(b",\"partitionId\":");
    put_text(&mut out, &id);
    out.extend_from_slice(b",\"leaseId\":");
    put_text(&mut out, &lease);
    out.extend_from_slice(b",\"consumerGroup\":");
    put_text(&mut out, group);
    out.extend_from_slice(b",\"messages\":[");
    let mut loaded = loaded.iter();
    let mut first = true;
    for claim in &reply.claims {
        // What every message of the claim ends with.
        let mut tail = b",\"partitionId\":".to_vec();
        put_text(&mut tail, &claim.partition.to_string());
        tail.extend_from_slice(b",\"partition\":");
        put_text(&mut tail, &claim.partition_name);
        tail.extend_from_slice(b",\"leaseId\":");
        put_text(&mut tail, &lease);
        tail.extend_from_slice(b",\"consumerGroup\":");
        put_text(&mut tail, group);
        tail.extend_from_slice(b",\"deliveryAttempt\":");
        put_number(&mut tail, u64::from(claim.attempt));
        tail.extend_from_slice(b",\"offset\":");
        for (piece, bytes) in loaded.by_ref().take(claim.pieces.len()) {
            let created = wire_time(piece.run.created);
            read::entries(piece, bytes, |offset, entry| {
                delivered.push((claim.partition, entry.hash, Offset(offset)));
                let operation = match &claim.contract {
                    None => None,
                    Some(_) => match operations.next() {
                        None => return, // it waits elsewhere
                        operation => operation,
                    },
                };
                if !std::mem::take(&mut first) {
                    out.push(b',');
                }
                out.extend_from_slice(b"{\"id\":");
                put_uuid(&mut out, entry.id.0);
                out.extend_from_slice(b",\"transactionId\":");
                put_text(&mut out, &entry.transaction_id);
                out.extend_from_slice(b",\"traceId\":");
                match entry.trace {
                    Some(trace) => put_uuid(&mut out, trace),
                    None => out.extend_from_slice(b"null"),
                }
                out.extend_from_slice(b",\"data\":");
                put_payload(&mut out, entry.payload);
                out.extend_from_slice(b",\"producerSub\":");
                put_optional(&mut out, entry.producer);
                out.extend_from_slice(b",\"createdAt\":");
                put_text(&mut out, &created);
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
    let loaded: Result<Vec<_>, ApiError> =
        read::load_now(pieces).into_iter().map(|(piece, bytes)| Ok((piece, bytes?))).collect();
    loaded
        .and_then(|loaded| answer("q", "", reply, &loaded, Operations::default(), &mut Vec::new()))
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

/// Appends a payload as it was pushed.
pub(crate) fn put_payload(out: &mut Vec<u8>, payload: &[u8]) {
    out.extend_from_slice(if payload.is_empty() { b"null" } else { payload });
}

/// Appends a JSON string or null.
pub(crate) fn put_optional(out: &mut Vec<u8>, text: Option<&str>) {
    match text {
        Some(text) => put_text(out, text),
        None => out.extend_from_slice(b"null"),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn wanted(query: &str) -> Result<Wanted, String> {
        let query = Query::parse(Some(query)).unwrap();
        Wanted::parse(&PopTarget::Queue("q".to_owned()), &query, &Config::defaults()).map_err(|refusal| {
            match refusal {
                Refusal::Parameter(text) => text,
                Refusal::Other(_) => "other".to_owned(),
            }
        })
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
        assert!(!wanted("wait=true").unwrap().frames && wanted("frames=true").unwrap().frames);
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
            ("", StartRequest::New),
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

    #[test]
    fn instants() {
        let noon = Some("2026-11-30T12:00:00.000Z");
        let (first, last) = (Some("1970-01-01T00:00:00.000Z"), Some("9999-12-30T22:00:00.999Z"));
        for (text, shown) in [
            ("2026-11-30T12:00:00Z", noon),
            ("2026-11-30 12:00:00", noon),
            ("2026-11-30T12:00", noon),
            ("20261130T120000Z", noon),
            ("2026-11-30T14:00:00+02:00", noon),
            ("2026-11-30T14:00:00 02:00", noon),
            ("2026-11-30 14:00:00 02:00", noon),
            ("2026-11-30T06:30:00-05:30", noon),
            ("2026-12-01T02:00:00+14:00", noon),
            ("2026-11-30T13:00:00+01:00[Europe/Berlin]", noon),
            ("2026-11-30", Some("2026-11-30T00:00:00.000Z")),
            ("2026-11-30T12:00:00.123456789Z", Some("2026-11-30T12:00:00.123Z")),
            ("2016-12-31T23:59:60Z", Some("2016-12-31T23:59:59.000Z")),
            ("9999-12-30T21:59:59Z", Some("9999-12-30T21:59:59.000Z")),
            ("9999-12-31T23:59:59Z", last),
            ("9999-12-31T23:59:59.999999", last),
            ("9999-12-31T23:59:59-23:00", last),
            ("1970-01-01T00:00:00+01:00", first),
            ("1960-01-01T00:00:00Z", first),
            ("0001-01-01T00:00:00Z", first),
            ("-009999-01-01T00:00:00+23:00", first),
            ("2026-11-30T12:00:00[Europe/Berlin]", None),
            ("2026-02-29T00:00:00Z", None),
            ("2026-11-30T25:00:00Z", None),
            ("2026-11-30T12:00:61Z", None),
            ("+010000-01-01T00:00:00Z", None),
            ("yesterday", None),
            ("", None),
        ] {
            assert_eq!(instant(text).map(wire_time).as_deref(), shown, "{text:?}");
        }
    }
}
