//! `POST /api/v1/push`

use hyper::{Response, StatusCode};
use serde_json::json;
use serde_json::value::RawValue;

use super::App;
use super::ack::put_flag;
use super::binary::Room;
use super::binary::push::Push;
use super::body::{Answer, Received};
use super::error::ApiError;
use super::evidence::differing::{Repeated, differing};
use super::groups::{Groups, Message, Part, Place};
use super::json::{Items, envelope, parse, put_number, put_text, put_uuid};
use crate::broker::command::{PushGroup, PushVerdict};
use crate::broker::handle::Handle;
use crate::config::Limits;

envelope!(
    /// The body.
    Body { "items" items: Items<Message<'a>> }
);

/// A body that is at least so long goes once its messages are encoded: they may wait for the disk for long.
const LONG_BYTES: usize = 256 << 10;

/// Stores messages: 201 with one element per item or with counts, or an error and nothing is stored.
pub(crate) async fn push(app: &App, binary: bool, received: Received) -> Result<Response<Answer>, ApiError> {
    let handle = app.handle()?;
    let limits = &app.config.limits;
    if binary {
        let room = Room::new(limits, &app.inflight, received.bytes.len());
        let push = Push::read(&received.bytes, room)?;
        let mut groups = Groups::new(handle, limits);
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
        return store(app, handle, groups, &places, push.short, payloads).await;
    }
    let body: Body<'_> = parse(&received.bytes, limits.json_depth, "push")?;
    let Some(Items(items)) = body.items else {
        return Err(ApiError::bad_body("bad push body: items is required"));
    };
    let (groups, places) = encoded(&items, handle, limits)?;
    // Under a contract a repeated message is compared with the stored one, so its body stays.
    if received.bytes.len() < LONG_BYTES || app.meters().contracts.get() > 0 {
        let payloads = || Ok(items.iter().map(|message| message.payload.map_or("", RawValue::get)).collect());
        return store(app, handle, groups, &places, false, payloads).await;
    }
    let places: Vec<Place<'static>> = places.into_iter().map(Place::detached).collect();
    drop(items);
    let _room = received.into_room(groups.iter().map(|group| group.entries.len()).sum());
    store(app, handle, groups, &places, false, || Ok(Vec::new())).await
}

/// The groups that items of a JSON body make.
fn encoded<'a>(
    items: &'a [Message<'a>],
    handle: &'a Handle,
    limits: &'a Limits,
) -> Result<(Vec<PushGroup>, Vec<Place<'a>>), ApiError> {
    let mut groups = Groups::new(handle, limits);
    for (index, message) in items.iter().enumerate() {
        groups.add(message, format_args!("items[{index}]"), false)?;
    }
    Ok(groups.finish())
}

/// A JSON push as it comes and the verdicts on it as they are answered, for benchmarks.
#[cfg(feature = "sim")]
pub struct JsonPush;

#[cfg(feature = "sim")]
impl JsonPush {
    /// Reads a body and encodes its messages; what is to be stored. Nothing where it is refused.
    #[must_use]
    pub fn read(handle: &Handle, limits: &Limits, body: &[u8]) -> Vec<PushGroup> {
        let body = parse::<Body<'_>>(body, limits.json_depth, "push").ok();
        let items = body.and_then(|body| body.items).map(|Items(items)| items).unwrap_or_default();
        encoded(&items, handle, limits).map(|(groups, _)| groups).unwrap_or_default()
    }

    /// Renders the answer to one partition's messages.
    #[must_use]
    pub fn render(queue: &str, verdicts: &[PushVerdict]) -> Vec<u8> {
        let place = |item| Place { group: 0, item, queue: queue.into(), transaction_id: queue.into() };
        let places: Vec<Place<'_>> = (0..verdicts.len()).map(place).collect();
        answer(&places, &[verdicts.to_vec()], &[]).unwrap_or_default()
    }
}

/// `payloads`: those of all messages, in the order of the request, if somebody has to look at them again.
async fn store<'a>(
    app: &App,
    handle: &Handle,
    groups: Vec<PushGroup>,
    places: &[Place<'_>],
    short: bool,
    payloads: impl FnOnce() -> Result<Vec<&'a str>, ApiError>,
) -> Result<Response<Answer>, ApiError> {
    let verdicts = match groups.is_empty() {
        true => Vec::new(),
        false => app.timed(&app.meters().requests.push_us, handle.push_checked(groups)).await??,
    };
    let is_contracted = verdicts.iter().flatten().any(|verdict| verdict.contracted.is_some());
    let differ = match is_contracted {
        true => differing(app, &repeated(places, &verdicts, &payloads()?)?).await?,
        false => Vec::new(),
    };
    let body = if short { counts(places, &verdicts)? } else { answer(places, &verdicts, &differ)? };
    Ok(super::json_response(StatusCode::CREATED, body))
}

/// Duplicates on contracted queues.
fn repeated<'a>(
    places: &'a [Place<'_>],
    verdicts: &[Vec<PushVerdict>],
    payloads: &[&'a str],
) -> Result<Vec<Repeated<'a>>, ApiError> {
    let mut repeated = Vec::new();
    for (index, (place, payload)) in places.iter().zip(payloads).enumerate() {
        let verdict = verdict(verdicts, place)?;
        if let Some(partition) = verdict.contracted {
            let (queue, transaction_id) = (&*place.queue, &*place.transaction_id);
            repeated.push(Repeated { index, queue, transaction_id, payload, partition, verdict });
        }
    }
    Ok(repeated)
}

/// `{"count","queued","duplicate","error"}`. No item ever fails alone, so `error` is 0.
fn counts(places: &[Place<'_>], verdicts: &[Vec<PushVerdict>]) -> Result<Vec<u8>, ApiError> {
    let mut duplicates = 0_usize;
    for place in places {
        duplicates += usize::from(verdict(verdicts, place)?.duplicate);
    }
    let count = places.len();
    let body = json!({"count": count, "queued": count - duplicates, "duplicate": duplicates, "error": 0});
    Ok(body.to_string().into_bytes())
}

/// `differ`: duplicates whose payload is another than the stored one's.
fn answer(
    places: &[Place<'_>],
    verdicts: &[Vec<PushVerdict>],
    differ: &[usize],
) -> Result<Vec<u8>, ApiError> {
    let mut out = Vec::with_capacity(2 + places.len() * 200);
    out.push(b'[');
    for (index, place) in places.iter().enumerate() {
        let verdict = verdict(verdicts, place)?;
        if index > 0 {
            out.push(b',');
        }
        out.extend_from_slice(b"{\"index\":");
        put_number(&mut out, index as u64);
        out.extend_from_slice(b",\"message_id\":");
        put_uuid(&mut out, verdict.id.0);
        out.extend_from_slice(b",\"transaction_id\":");
        put_text(&mut out, &place.transaction_id);
        out.extend_from_slice(b",\"queueName\":");
        put_text(&mut out, &place.queue);
        let status: &[u8] = if verdict.duplicate { b"duplicate" } else { b"queued" };
        out.extend_from_slice(b",\"status\":\"");
        out.extend_from_slice(status);
        out.extend_from_slice(b"\",\"offset\":");
        put_number(&mut out, verdict.offset.0);
        if differ.contains(&index) {
            put_flag(&mut out, "payloadDiffers", true);
        }
        out.push(b'}');
    }
    out.push(b']');
    Ok(out)
}

/// The verdict of one item.
///
/// # Errors
/// 500 when the broker answered fewer verdicts than there are items, which is a fault of the daemon.
pub(crate) fn verdict(verdicts: &[Vec<PushVerdict>], place: &Place<'_>) -> Result<PushVerdict, ApiError> {
    verdicts
        .get(place.group)
        .and_then(|group| group.get(place.item))
        .copied()
        .ok_or_else(|| ApiError::internal("the broker did not return a result for every item"))
}
