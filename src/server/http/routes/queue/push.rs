//! `POST /api/v1/push` and `POST /api/v1/push/check`

use comb_broker::config::Limits;
use hyper::StatusCode;

use crate::http::App;
use crate::http::app::combiner;
use crate::http::codec::binary::push::Push;
use crate::http::codec::binary::{Kind, Room};
use crate::http::codec::message::{PushRequest, RESULT_BYTES, put_result, scan_push};
use crate::http::codec::response::{Reply, json_response, json_response_in, json_value};
use crate::http::model::queue::{PushCheck, PushCounts, PushResult};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::http::wire::body::ReceivedBody;
use crate::service::batch::{Item, Part, Place, PushBatch, results_bytes};
use crate::service::inflight::account::{charge, grow, refund};
use crate::service::json::{parse_borrowed, put_json};
use crate::service::push::{PushGroup, Stored, verdict};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/push", push)
            .rules(Level::WriteOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("push")
            .summary("Store messages")
            .details(
                "An empty queue name gets 400. Transaction ids are compared by a 128-bit hash, and \
                 repeats within one request are always deduplicated. A push to several partitions can \
                 get 507 or 500 after some of them were stored; resend it with the same transaction \
                 ids. A duplicate has `payloadDiffers`, which compares the payloads as JSON values, without their \
                 headers. The id of a pending timer is a duplicate too, and has no offset.\n\n\
                 Binary form: the first four bytes identify a binary body whatever its content type, \
                 and `application/x-queen-push` must be binary. Flag 1: the rest is one zstd frame of \
                 exactly `raw_len` bytes. Flag 2: the response is only `count`, `queued`, `duplicate` \
                 and `error`, and the number of `payloadDiffers` if there are any. Flag 4: each message has a transaction id, which may be empty. Flag 8: \
                 groups contain frames, and flag 4 has no effect. Flag 32, without frames: each message \
                 has headers, as a JSON object or empty. `index` counts in wire order, several groups \
                 for one partition are stored together, and empty groups are valid. A frame's message \
                 id is any 16 bytes and need not be unique; its text form is the default transaction \
                 id.\n\n\
                 A compressed group is stored as received if its messages are all new, have transaction \
                 ids and no white space around their payloads, it is the only group for its partition, \
                 its zstd window is at most 8 MiB, and it saves at least an eighth. It is never stored \
                 so for an encrypted queue or a token with a subject. Unknown flags, a wrong length or \
                 count, trailing bytes, a name that is not UTF-8, anything but one zstd frame of the \
                 declared size, and a payload that is not one JSON document or is nested deeper than \
                 `limits.json_depth` minus 3 get 400 `bad_body`. A body that decompresses to more than \
                 `limits.inflate_bytes` gets 413.\n\n\
                 Under a contract, a duplicate whose encryption key is missing gets 503 \
                 `encryption_key_missing`, because the payloads cannot be compared; the request's new \
                 messages are stored. With an authenticated subject, batches that the client compressed \
                 are stored uncompressed.",
            )
            .body::<PushRequest>()
            .responds::<Vec<PushResult>>(StatusCode::CREATED, "The messages are durable.")
            .example_body(PUSH_EXAMPLE)
            .strictness(Strictness::Lenient),
        Route::post("/api/v1/push/check", check)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("checkPush")
            .summary("Find the duplicates among messages without storing any")
            .details(
                "It does not check backlog limits or quotas, and a repeat within the request is no \
                 duplicate. The ledger records a differing payload as it does for a push.",
            )
            .body::<PushRequest>()
            .returns::<Vec<PushCheck>>()
            .example_body(PUSH_EXAMPLE)
            .strictness(Strictness::Lenient),
    ]
}

const PUSH_EXAMPLE: &str = r#"{"items":[{"queue":"orders","partition":"eu","payload":{"total":19.99},"transactionId":"order-4711",
    "headers":{"tenant":"acme"},"traceId":"0193aaaa-0000-4000-8000-000000000001"}]}"#;

/// A body that is at least so long goes once its messages are encoded: they may wait for the disk for long.
const LONG_BYTES: usize = 256 << 10;

/// Stores messages: 201 with one element per item or with counts, or an error and nothing is stored.
async fn push(request: &mut Request) -> Reply {
    let (binary, received) = request.body(Some(Kind::Push)).await?;
    if binary {
        return Box::pin(push_binary(&request.app, &received)).await;
    }
    request.clear_head();
    if let Some(body) = combiner::try_push(&request.app, &received.bytes).await? {
        return Ok(json_response_in(std::mem::take(&mut request.parts.headers), StatusCode::CREATED, body));
    }
    Box::pin(push_json(&request.app, received)).await
}

async fn push_json(app: &App, received: ReceivedBody) -> Reply {
    let limits = &app.config.limits;
    let mut parsed = None;
    let items = items(&received.bytes, limits, &mut parsed)?;
    let mut frees_body = received.bytes.len() >= LONG_BYTES;
    let (groups, places) = encoded(&items, app.push_batch()?, frees_body)?;
    // A repeat within the request has no entry, so its comparison needs the body.
    if frees_body && groups.iter().flat_map(|group| &group.items).any(|item| item.repeat_of.is_some()) {
        charge(received.bytes.len())?;
        frees_body = false;
    }
    if !frees_body {
        let payloads = || Ok(items.iter().map(|item| item.payload).collect());
        return created(&places, &app.push(groups, &places, payloads).await?, false);
    }
    let places: Vec<Place<'static>> = places.into_iter().map(Place::detached).collect();
    let freed = size_of_val(items.as_slice());
    drop(items);
    drop(parsed);
    drop(received);
    refund(freed);
    created(&places, &app.push(groups, &places, || Ok(Vec::new())).await?, false)
}

async fn push_binary(app: &App, received: &ReceivedBody) -> Reply {
    let room = Room::new(&app.config.limits);
    let push = Push::read(&received.bytes, room)?;
    let mut groups = app.push_batch()?;
    groups.reserve(push.section.messages())?;
    push.section.each(|part, at| groups.take(part, at))?;
    let payloads = || {
        let mut payloads = Vec::new();
        push.section.each(|part, _| {
            if let Part::Message(item) = part {
                payloads.push(item.payload);
            }
            Ok(())
        })?;
        Ok(payloads)
    };
    let (groups, places) = groups.finish();
    created(&places, &app.push(groups, &places, payloads).await?, push.short)
}

async fn check(request: &mut Request) -> Reply {
    let (_, received) = request.body(None).await?;
    let (app, mut parsed) = (&*request.app, None);
    let items = items(&received.bytes, &app.config.limits, &mut parsed)?;
    let (groups, places) = encoded(&items, app.push_batch()?, false)?;
    let payloads: Vec<_> = items.iter().map(|item| item.payload).collect();
    let (handling, Stored { verdicts, differences, .. }) = app.check_push(groups, &places, &payloads).await?;
    let mut results = Vec::with_capacity(places.len());
    for (index, place) in places.iter().enumerate() {
        let handling = handling.get(place.group).expect("every batch is described");
        let duplicate = verdict(&verdicts, place)?.duplicate;
        results.push(PushCheck {
            duplicate,
            payload_differs: if duplicate { differences.get(index) } else { Some(false) },
            deduplicates: handling.deduplicates,
            keeps_order: handling.keeps_order,
        });
    }
    Ok(json_value(&results))
}

/// The items of a JSON body. If the body needs the full parser, `parsed` holds their unescaped names.
pub(crate) fn items<'a, 'b>(
    body: &'b [u8],
    limits: &Limits,
    parsed: &'a mut Option<PushRequest<'b>>,
) -> Result<Vec<Item<'a>>, ApiError> {
    match scan_push(body, limits.json_depth)? {
        Some(items) => Ok(items),
        None => Ok(parsed.insert(parse_borrowed(body, limits.json_depth, "push")?).to_items()?),
    }
}

/// The groups that items of a JSON body make.
pub(crate) fn encoded<'a>(
    items: &[Item<'a>],
    mut groups: PushBatch<'a>,
    frees_body: bool,
) -> Result<(Vec<PushGroup>, Vec<Place<'a>>), ApiError> {
    groups.replaces_body = frees_body;
    groups.reserve(items.len())?;
    for (index, item) in items.iter().enumerate() {
        groups.put(*item, format_args!("items[{index}]"))?;
    }
    Ok(groups.finish())
}

/// The 201 response: one element per message, or only counts if `short`.
fn created(places: &[Place<'_>], stored: &Stored, short: bool) -> Reply {
    let body = if short { counts(places, stored)? } else { answer(places, stored)? };
    Ok(json_response(StatusCode::CREATED, body))
}

/// `{"count","queued","duplicate","error"}`. No item ever fails alone, so `error` is 0.
fn counts(places: &[Place<'_>], stored: &Stored) -> Result<Vec<u8>, ApiError> {
    let mut duplicates = 0_usize;
    for place in places {
        duplicates += usize::from(verdict(&stored.verdicts, place)?.duplicate);
    }
    let count = places.len();
    let mut out = Vec::new();
    let payload_differs = Some(stored.differences.count()).filter(|count| *count > 0);
    put_json(
        &mut out,
        &PushCounts { count, queued: count - duplicates, duplicate: duplicates, error: 0, payload_differs },
    );
    Ok(out)
}

/// One element per message.
pub(crate) fn answer(places: &[Place<'_>], stored: &Stored) -> Result<Vec<u8>, ApiError> {
    let (verdicts, differ) = (&stored.verdicts, &stored.differences);
    let mut out = Vec::with_capacity(2 + results_bytes(places, RESULT_BYTES));
    out.push(b'[');
    for (index, place) in places.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        let names = (&*place.queue, stored.partition(place), &place.transaction_id);
        grow(&mut out, RESULT_BYTES / 2);
        put_result(&mut out, index, names, &verdict(verdicts, place)?, differ.get(index));
    }
    out.push(b']');
    Ok(out)
}
