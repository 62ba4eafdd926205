//! Dead letters: listed, removed, moved back.
//!
//! A move takes two commands: one says where the copy is, which is read and encoded anew here, the other stores it and
//! removes the dead letter as one. Whoever was quicker with the same one wins.

mod bulk;

pub(crate) use bulk::replay_matching;

use std::time::Duration;

use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use super::App;
use super::body::{Answer, Received};
use super::error::{ApiError, clip};
use super::evidence::admission::asked_before;
use super::json::{Text, envelope, parse, wire_time};
use super::names::{check_names, partition_reference, uuid};
use super::page;
use super::query::Query;
use super::read;
use crate::broker::command::{PushGroup, PushItem, PushVerdict, Reference};
use crate::broker::dead_letters::{
    DeadLetterQuery, DeadLetterRow, LetterFilter, Replay, ReplayScope, Replayed,
};
use crate::format::entry::Entry;
use crate::format::id_hash;
use crate::types::{DeadLetterId, MessageId};

/// Rows of a page that does not say.
const LIMIT_DEFAULT: u64 = 100;

/// Characters of the id of a dead letter. One that is longer is none, and is not repeated in whole.
const ID_CHARACTERS: usize = 36;

/// The error of whatever names a dead letter that is not there.
const NOT_FOUND: &str = "Message not found";

/// Which dead letters a query means.
fn filter(app: &App, query: &Query<'_>) -> Result<LetterFilter, ApiError> {
    let log = app.handle()?.log();
    let text = |key: &str| query.text(key).map(str::to_owned);
    Ok(LetterFilter {
        queue: text("queue"),
        group: text("consumerGroup"),
        partition: text("partition"),
        from: page::time(query, "from")?,
        to: page::time(query, "to")?,
        error: text("error"),
        transaction: query.text("transactionId").map(|id| id_hash(log, id)),
        ..LetterFilter::default()
    })
}

/// `GET /api/v1/dlq`, newest first.
pub(crate) async fn list(app: &App, query: &Query<'_>) -> Result<Response<Answer>, ApiError> {
    let limit = page::whole(query, "limit", LIMIT_DEFAULT)?.min(u64::from(page::ROWS_MAX));
    let offset = page::whole(query, "offset", 0)?;
    let asked = DeadLetterQuery {
        filter: filter(app, query)?,
        limit: u32::try_from(limit).unwrap_or(page::ROWS_MAX),
        offset,
    };
    let found = app.within(Duration::ZERO, app.handle()?.dead_letters(asked)).await?;
    let pieces = found.rows.iter().map(|row| row.copy.clone()).collect();
    let (loaded, room) = page::load(app, pieces, 1).await?;
    let mut out = b"{\"messages\":[".to_vec();
    for (index, (row, loaded)) in found.rows.iter().zip(&loaded).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        page::rows(loaded, |_, entry| {
            page::put_row(&mut out, &fields(row, entry), &["data"], entry.map(|entry| entry.payload));
        });
    }
    // A page that ended early for its size says so: what it holds is the limit that was in effect.
    let rows = found.rows.len() as u64;
    let limit = if offset.saturating_add(rows) < found.total { rows } else { limit };
    let envelope = json!({"pagination": {"limit": limit, "offset": offset}, "total": found.total});
    out.extend_from_slice(b"],");
    out.extend_from_slice(envelope.to_string().strip_prefix('{').unwrap_or_default().as_bytes());
    Ok(page::respond(out, room))
}

fn fields(row: &DeadLetterRow, entry: Option<&Entry<'_>>) -> Value {
    json!({
        "id": row.id.text(),
        "messageId": entry.map(|entry| entry.id.text()),
        "transactionId": entry.map(|entry| &*entry.transaction_id),
        "producerSub": entry.and_then(|entry| entry.producer),
        "payloadAvailable": entry.is_some(),
        "partitionId": row.partition.to_string(),
        "queue": &*row.queue,
        "partition": &*row.partition_name,
        "consumerGroup": &*row.group,
        "errorMessage": &*row.error,
        "retryCount": row.retries_used,
        "offset": row.offset.0,
        "createdAt": wire_time(row.created),
        "failedAt": wire_time(row.failed),
    })
}

/// `DELETE /api/v1/dlq`: removes all that match. It takes the filters of the list, so that none is passed over.
pub(crate) async fn purge(app: &App, query: &Query<'_>) -> Result<Response<Answer>, ApiError> {
    let filter = filter(app, query)?;
    if filter.queue.is_none() {
        return Err(ApiError::bad_request("queue is required"));
    }
    if let Some(key) = ["limit", "offset"].into_iter().find(|key| query.get(key).is_some()) {
        return Err(ApiError::bad_request(format!(
            "{key} is not supported here: every matching dead letter is removed"
        )));
    }
    let (queue, group) = (filter.queue.clone(), filter.group.clone());
    let deleted = app.within(Duration::ZERO, app.handle()?.remove_letters(filter)).await?;
    Ok(super::json_value(
        &json!({"success": true, "deleted": deleted, "queue": queue, "consumerGroup": group}),
    ))
}

/// The dead letters of a message; nothing if the address can be none.
fn at(app: &App, partition: &str, transaction: &str) -> Result<Option<LetterFilter>, ApiError> {
    let hash = id_hash(app.handle()?.log(), transaction);
    let Reference::Id(place) = partition_reference(Some(partition)) else { return Ok(None) };
    Ok(Some(LetterFilter { transaction: Some(hash), place: Some(place), ..LetterFilter::default() }))
}

fn not_found(partition: &str, transaction: &str, message: &str) -> Response<Answer> {
    let body = json!({
        "success": false,
        "partitionId": partition,
        "transactionId": transaction,
        "error": NOT_FOUND,
        "message": message,
    });
    super::json_response(StatusCode::NOT_FOUND, body.to_string().into_bytes())
}

/// `DELETE /api/v1/messages/{partition}/{transaction}`: removes the dead letters of a message, never the message.
pub(crate) async fn delete(
    app: &App,
    partition: &str,
    transaction: &str,
) -> Result<Response<Answer>, ApiError> {
    let deleted = match at(app, partition, transaction)? {
        Some(filter) => app.within(Duration::ZERO, app.handle()?.remove_letters(filter)).await?,
        None => 0,
    };
    if deleted == 0 {
        let message = "it has no dead letter; ordinary messages are removed only by retention or by deleting their queue";
        return Ok(not_found(partition, transaction, message));
    }
    Ok(super::json_value(&json!({
        "success": true,
        "partitionId": partition,
        "transactionId": transaction,
        "message": format!("dead letters removed: {deleted}"),
    })))
}

envelope!(
    /// Where a dead letter is to go.
    Target { "queue" queue: Option<Text<'a>>, "partition" partition: Option<Text<'a>>, "scope" scope: Option<Text<'a>> }
);

/// Where replayed messages go. The default is the partition that they came from.
#[derive(Default)]
struct Destination {
    queue: Option<String>,
    partition: Option<String>,
    scope: ReplayScope,
}

/// The destination in a body, which may be empty.
fn target(app: &App, received: &Received) -> Result<Destination, ApiError> {
    if received.bytes.trim_ascii().is_empty() {
        return Ok(Destination::default());
    }
    let target: Target<'_> = parse(&received.bytes, app.config.limits.json_depth, "replay")?;
    let name = |key: &str, field: Option<Option<Text<'_>>>| {
        let text = field.flatten().map(|text| text.as_str().trim().to_owned());
        match text {
            Some(text) if text.is_empty() => Err(ApiError::bad_request(format!("{key} is blank"))),
            text => Ok(text),
        }
    };
    let scope = match name("scope", target.scope)?.as_deref() {
        None | Some("queue") => ReplayScope::Queue,
        Some("group") => ReplayScope::Group,
        Some(other) => {
            let text = format!("scope is {:?}, it must be \"queue\" or \"group\"", clip(other, 100));
            return Err(ApiError::bad_option("scope", text));
        }
    };
    Ok(Destination {
        queue: name("queue", target.queue)?,
        partition: name("partition", target.partition)?,
        scope,
    })
}

/// `POST /api/v1/messages/{partition}/{transaction}/retry`: moves the newest dead letter of a message.
pub(crate) async fn retry(
    app: &App,
    partition: &str,
    transaction: &str,
    received: Received,
) -> Result<Response<Answer>, ApiError> {
    let target = target(app, &received)?;
    let moved = match at(app, partition, transaction)? {
        Some(filter) => move_one(app, filter, target).await?,
        None => None,
    };
    let message = "it has no dead letter, and only dead letters can be moved";
    Ok(moved.unwrap_or_else(|| not_found(partition, transaction, message)))
}

/// `POST /api/v1/dlq/{id}/replay`
pub(crate) async fn replay(app: &App, id: &str, received: Received) -> Result<Response<Answer>, ApiError> {
    let target = target(app, &received)?;
    let moved = match uuid(id) {
        Some(uuid) => {
            let filter = LetterFilter { id: Some(DeadLetterId(uuid)), ..LetterFilter::default() };
            move_one(app, filter, target).await?
        }
        None => None,
    };
    Ok(moved.unwrap_or_else(|| {
        let body = json!({
            "success": false,
            "result": "gone",
            "dlqId": clip(id, ID_CHARACTERS),
            "error": NOT_FOUND,
            "message": "there is no such dead letter; it may have been moved or removed before",
        });
        super::json_response(StatusCode::NOT_FOUND, body.to_string().into_bytes())
    }))
}

/// A replay, with the message's old and new transaction id.
struct Prepared {
    replay: Replay,
    original: String,
    transaction: String,
}

/// Reads a dead letter's payload and encodes it as a new message.
async fn prepare(app: &App, row: &DeadLetterRow, destination: &Destination) -> Result<Prepared, ApiError> {
    let handle = app.handle()?;
    let queue = destination.queue.clone().unwrap_or_else(|| row.queue.to_string());
    let partition = destination.partition.clone().unwrap_or_else(|| row.partition_name.to_string());
    check_names(&queue, &partition, "", app.config.limits.name_bytes)?;
    let (id, transaction) = (handle.ids().message_id(), format!("dlq:{}", row.id.text()));
    let hash = id_hash(handle.log(), &transaction);
    let copied = read::one(app, row.copy.clone(), |entry| {
        let mut entries = Vec::new();
        Entry { id, hash, transaction_id: (&*transaction).into(), ..entry.clone() }.encode(&mut entries);
        (entries, entry.transaction_id.to_string(), entry.payload.to_vec())
    });
    let (entries, original, payload) = copied.await?;
    let end = u32::try_from(entries.len())
        .map_err(|_| ApiError::internal("a stored message exceeds the maximum message size"))?;
    let item = PushItem { id, hash, minted: false, repeat_of: None, end };
    let group = PushGroup { queue: queue.clone(), partition, items: vec![item], entries, packed: None };
    let asked = if *row.queue == *queue {
        asked_before(app, row, (&original, &transaction), &payload).await?
    } else {
        Vec::new()
    };
    Ok(Prepared { replay: Replay { letter: row.id, group, asked }, original, transaction })
}

/// Moves the newest dead letter that matches; nothing if there is none.
async fn move_one(
    app: &App,
    filter: LetterFilter,
    destination: Destination,
) -> Result<Option<Response<Answer>>, ApiError> {
    let handle = app.handle()?;
    let asked = DeadLetterQuery { filter, limit: 1, offset: 0 };
    let found = app.within(Duration::ZERO, handle.dead_letters(asked)).await?;
    let Some(row) = found.rows.into_iter().next() else { return Ok(None) };
    let Prepared { replay, original, transaction } = prepare(app, &row, &destination).await?;
    let (queue, partition) = (replay.group.queue.clone(), replay.group.partition.clone());
    let replayed = app.within(Duration::ZERO, handle.replay_checked(replay, destination.scope)).await??;
    let (verdict, moved) = match replayed {
        Replayed::Moved(verdict) => (verdict, true),
        // Whose message it is does not matter here, only that nothing was stored.
        Replayed::Duplicate(verdict) => (PushVerdict { id: MessageId(0), ..verdict }, false),
        Replayed::Gone => return Ok(None),
    };
    Ok(Some(super::json_value(&json!({
        "success": true,
        "result": if moved { "moved" } else { "duplicate" },
        "queue": queue,
        "partition": partition,
        "consumerGroup": &*row.group,
        "dlqId": row.id.text(),
        "originalTransactionId": original,
        "replayedAs": {
            "index": 0,
            "message_id": verdict.id.text(),
            "transaction_id": transaction,
            "queueName": queue,
            "status": if moved { "queued" } else { "duplicate" },
            "offset": verdict.offset.0,
        },
        "dlqRowRemoved": moved,
    }))))
}
