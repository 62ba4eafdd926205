//! Dead letters: listed, removed, moved back.

mod bulk;

use comb_storage::format::entry::Entry;
use comb_storage::types::{DeadLetterId, MessageId};
use hyper::{Response, StatusCode};

use crate::http::App;
use crate::http::codec::page;
use crate::http::codec::page::PageQuery;
use crate::http::codec::parameters::{Time, Verbatim, parameters};
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::model::dead_letters::{
    DeadLetterFields, DeadLetterGone, DeadLetterReplayed, DeadLettersPurged, DeadLettersReplayed,
    MessageOutcome,
};
use crate::http::model::queue::PushResult;
use crate::http::model::rendered::DeadLetterPage;
use crate::http::model::{PageInfo, Pagination};
use crate::http::routes::evidence::links::LetterLinks;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::http::wire::body::{ReceivedBody, ResponseBody};
use crate::service::Error;
use crate::service::dead_letters::{
    DeadLetterRow, Destination, LetterFilter, Prepared, ReplayScope, Replayed, error_hash, prepare,
    replay_one, warn_of_absent_group, warn_of_conflation,
};
use crate::service::error::clip;
use crate::service::json::schema::Timestamp;
use crate::service::json::{Text, envelope, parse};
use crate::service::names::{Reference, partition_reference, uuid};
use crate::service::push::PushVerdict;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::delete("/api/v1/messages/{partition}/{transaction}", delete)
            .rules(Level::ReadWrite, Scope::ById, Audit::As("dlq.delete"), Limit::Drain)
            .id("deleteMessageDeadLetters")
            .summary("Remove the dead letters of a message")
            .returns::<MessageOutcome>()
            .responds::<MessageOutcome>(StatusCode::NOT_FOUND, "The message has no dead letter."),
        Route::post("/api/v1/messages/{partition}/{transaction}/retry", retry)
            .rules(Level::ReadWrite, Scope::ById, Audit::As("dlq.replay"), Limit::Normal)
            .id("retryMessage")
            .summary("Move the newest dead letter of a message back to a queue")
            .optional_body::<ReplayRequest>()
            .returns::<DeadLetterReplayed>()
            .responds::<MessageOutcome>(StatusCode::NOT_FOUND, "The message has no dead letter.")
            .example_body(MOVE_EXAMPLE)
            .strictness(Strictness::Replay),
        Route::get("/api/v1/dlq", list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listDeadLetters")
            .summary("List dead letters")
            .details(
                "`error` is a case-sensitive substring, `from` is inclusive and `to` exclusive. `limit` \
                 is 100 by default and at most 1000, and `total` counts all matches. Reasons count \
                 towards `limits.page_bytes`. If a long reason cannot be read from disk, only its first \
                 200 characters are shown and searched.\n\n\
                 An encrypted row has `isEncrypted` and `keyId`. If its key is missing, it has a null \
                 payload, `payloadAvailable: false` and `payloadError`; the message's detail and its \
                 replay get 503 `encryption_key_missing`.",
            )
            .query::<FilterQuery>()
            .query::<PageQuery>()
            .returns::<DeadLetterPage>()
            .example_query(LIST_EXAMPLE),
        Route::delete("/api/v1/dlq", purge)
            .rules(Level::Admin, Scope::Named, Audit::As("dlq.purge"), Limit::Drain)
            .id("purgeDeadLetters")
            .summary("Remove the dead letters of a queue")
            .details(
                "It needs `queue`, rejects `limit` and `offset`, and keeps dead letters that are \
                 created while it runs.",
            )
            .query::<FilterQuery>()
            .requires("queue")
            .returns::<DeadLettersPurged>()
            .example_query(PURGE_EXAMPLE),
        Route::post("/api/v1/dlq/{id}/replay", replay)
            .rules(Level::ReadWrite, Scope::ById, Audit::As("dlq.replay"), Limit::Normal)
            .id("replayDeadLetter")
            .summary("Move a dead letter back to a queue")
            .details(
                "`queue` and `partition` change the destination. The message gets a new id and time. A \
                 second replay gets 404, so resending is safe. The dead letter stays if its replay id \
                 already exists (`duplicate`) or the disk is full. With the scope `group`, other groups \
                 skip the message even after a seek, and it is not part of their lag; a group that does \
                 not read the destination is subscribed from that message on. Such a message counts \
                 towards `maxBacklog` until its group has acknowledged it and all groups have \
                 acknowledged the earlier ones, never replaces an unread value of a conflating group, \
                 and is included in fetches, lists and exports.",
            )
            .optional_body::<ReplayRequest>()
            .returns::<DeadLetterReplayed>()
            .responds::<DeadLetterGone>(StatusCode::NOT_FOUND, "There is no such dead letter.")
            .example_body(MOVE_EXAMPLE)
            .strictness(Strictness::Replay),
        Route::post("/api/v1/dlq/replay", bulk::replay_matching)
            .rules(Level::Admin, Scope::Filtered, Audit::As("dlq.replay"), Limit::Normal)
            .id("replayDeadLetters")
            .summary("Move the dead letters that match a filter back to a queue")
            .details(
                "The filter is in the query; `queue` and `partition` in the body change the destination. \
                 It replays the oldest failures first, up to 10,000 or for about 10 seconds. Repeat it \
                 while `remaining` is above 0, with a fixed `to` so that messages that fail again are \
                 left alone. After an error partway, the status is 200 and `success` is false. An \
                 unreadable message is skipped and reported in the same way.",
            )
            .query::<FilterQuery>()
            .requires("queue")
            .query::<bulk::ReplayQuery>()
            .partial_body::<ReplayRequest>(&[])
            .returns::<DeadLettersReplayed>()
            .example_query(REPLAY_MATCHING_EXAMPLE)
            .example_body(MOVE_EXAMPLE),
    ]
}

const MOVE_EXAMPLE: &str = r#"{"queue":"orders","partition":"eu","scope":"group"}"#;

const LIST_EXAMPLE: &str = "queue=orders&partition=eu&consumerGroup=billing&transactionId=order-4711&error=customer\
    &from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&limit=100&offset=0\
    &id=0193aaaa-0000-7000-8000-000000000001&errorHash=99aa06d3014798d86001c324468d497f";

const PURGE_EXAMPLE: &str = "queue=orders&partition=eu&consumerGroup=billing&transactionId=order-4711&error=customer\
    &from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z\
    &id=0193aaaa-0000-7000-8000-000000000001&errorHash=99aa06d3014798d86001c324468d497f";

const REPLAY_MATCHING_EXAMPLE: &str = "queue=orders&partition=eu&consumerGroup=billing&transactionId=order-4711&error=customer\
    &from=2026-11-30T12:00:00Z&to=2026-11-30T13:00:00Z&limit=10000&dryRun=false\
    &id=0193aaaa-0000-7000-8000-000000000001&errorHash=99aa06d3014798d86001c324468d497f";

/// Rows of a page that does not say.
const LIMIT_DEFAULT: u64 = 100;

/// Characters of the id of a dead letter. One that is longer is none, and is not repeated in whole.
const ID_CHARACTERS: usize = 36;

/// The error of whatever names a dead letter that is not there.
const NOT_FOUND: &str = "Message not found";

parameters!(FilterQuery<'a> {
    /// Only the dead letter with this id.
    "id" id: Verbatim<'a> => {"format": "uuid"},
    /// Only this queue.
    "queue" queue: Option<String>,
    /// Only this consumer group.
    "consumerGroup" consumer_group: Option<String>,
    /// Only the partition with this name.
    "partition" partition: Option<String>,
    /// Earliest time of failure.
    "from" from: Time,
    /// Latest time of failure.
    "to" to: Time,
    /// Only errors that contain this text.
    "error" error: Option<String>,
    /// Only errors with exactly the text that has this hash in `GET /api/v1/console/dead-letters`.
    "errorHash" error_hash: Verbatim<'a> => {"pattern": "^[0-9a-fA-F]{1,32}$"},
    /// Only this transaction id.
    "transactionId" transaction_id: Option<String>,
});

/// Which dead letters a query means.
fn filter(app: &App, query: &Query<'_>) -> Result<LetterFilter, ApiError> {
    app.check_ready()?;
    let query = FilterQuery::read(query)?;
    let id = |id| {
        uuid(id).map(DeadLetterId).ok_or_else(|| ApiError::bad_request("id must be that of a dead letter"))
    };
    Ok(LetterFilter {
        id: query.id.0.map(id).transpose()?,
        error_hash: query.error_hash.0.map(error_hash).transpose()?,
        queue: query.queue,
        group: query.consumer_group,
        partition: query.partition,
        from: query.from.0,
        to: query.to.0,
        error: query.error,
        transaction: query.transaction_id.map(|id| app.id_hash(&id)).transpose()?,
        ..LetterFilter::default()
    })
}

/// `GET /api/v1/dlq`, newest first.
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let PageQuery { limit, offset } = PageQuery::read(query)?;
    let (limit, offset) = (limit.unwrap_or(LIMIT_DEFAULT).min(page::ROWS_MAX.into()), offset.unwrap_or(0));
    let found =
        app.dead_letters(filter(app, query)?, u32::try_from(limit).unwrap_or(page::ROWS_MAX), offset).await?;
    let pieces: Vec<_> = found.rows.iter().map(|row| row.copy.clone()).collect();
    let reason_bytes = found.rows.iter().map(|row| row.error.len() as u64).sum();
    let room = page::reserve(app, &pieces, 1, reason_bytes).await?;
    let loaded = crate::service::read::load_despite_loss(app, pieces).await?;
    let links = LetterLinks::find(app, &found.rows, &loaded).await?;
    let mut out = b"{\"messages\":[".to_vec();
    for (index, (row, loaded)) in found.rows.iter().zip(&loaded).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        page::rows(app.keys(), loaded, |_, entry, stored| {
            page::put_message(
                &mut out,
                &fields(row, entry.map(|it| it.entry), stored, links.operation_id(index)),
                &["data"],
                entry,
            );
        });
    }
    // A page that ended early for its size says so: what it holds is the limit that was in effect.
    let rows = found.rows.len() as u64;
    let limit = if offset.saturating_add(rows) < found.total { rows } else { limit };
    page::put_end(&mut out, &PageInfo { pagination: Pagination { limit, offset }, total: found.total });
    Ok(page::respond(out, room))
}

fn fields<'a>(
    row: &'a DeadLetterRow,
    entry: Option<&'a Entry<'_>>,
    stored: page::Stored,
    operation_id: Option<String>,
) -> DeadLetterFields<'a> {
    DeadLetterFields {
        id: row.id.text(),
        message_id: entry.map(|entry| entry.id.text()),
        transaction_id: entry.map(|entry| &*entry.transaction_id),
        producer_sub: entry.and_then(|entry| entry.producer),
        payload_available: entry.is_some() && stored.error.is_none(),
        payload_error: stored.error.map(|error| error.code()),
        is_encrypted: stored.key.map(|_| true),
        key_id: stored.key.map(|key| key.to_string()),
        partition_id: row.partition.to_string(),
        queue: &row.queue,
        partition: &row.partition_name,
        consumer_group: &row.group,
        error_message: &row.error,
        retry_count: row.retries_used,
        offset: row.offset.0,
        created_at: Timestamp(row.created),
        failed_at: Timestamp(row.failed),
        operation_id,
    }
}

/// `DELETE /api/v1/dlq`: removes all that match. It takes the filters of the list, so that none is passed over.
async fn purge(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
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
    let deleted = app.remove_letters(filter).await?;
    Ok(json_value(&DeadLettersPurged { success: true, deleted, queue, consumer_group: group }))
}

/// The dead letters of a message; nothing if the address can be none.
fn at(app: &App, partition: &str, transaction: &str) -> Result<Option<LetterFilter>, ApiError> {
    let hash = app.id_hash(transaction)?;
    let Reference::Id(place) = partition_reference(Some(partition)) else { return Ok(None) };
    Ok(Some(LetterFilter { transaction: Some(hash), place: Some(place), ..LetterFilter::default() }))
}

fn not_found(partition: &str, transaction: &str, message: &str) -> Response<ResponseBody> {
    let body = MessageOutcome {
        success: false,
        partition_id: partition,
        transaction_id: transaction,
        error: Some(NOT_FOUND),
        message,
    };
    json_status(StatusCode::NOT_FOUND, &body)
}

/// `DELETE /api/v1/messages/{partition}/{transaction}`: removes the dead letters of a message, never the message.
async fn delete(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (partition, transaction) = (&request.param("partition")?, &request.param("transaction")?);
    let deleted = match at(app, partition, transaction)? {
        Some(filter) => app.remove_letters(filter).await?,
        None => 0,
    };
    if deleted == 0 {
        let message = "it has no dead letter; ordinary messages are removed only by retention or by deleting their queue";
        return Ok(not_found(partition, transaction, message));
    }
    Ok(json_value(&MessageOutcome {
        success: true,
        partition_id: partition,
        transaction_id: transaction,
        error: None,
        message: &format!("dead letters removed: {deleted}"),
    }))
}

envelope!(
    /// The destination of replayed dead letters.
    ReplayRequest {
        /// The default is the original queue.
        "queue" queue: Option<Text<'a>> => {"minLength": 1},
        /// The default is the original partition.
        "partition" partition: Option<Text<'a>> => {"minLength": 1},
        /// Deliver only to the consumer group that failed (`group`, the default), or to every group (`queue`, the default
        /// for another queue).
        "scope" scope: Option<Text<'a>> => {"enum": ["queue", "group"]},
    }
);

/// The destination in a body, which may be empty.
fn target(app: &App, received: &ReceivedBody) -> Result<Destination, ApiError> {
    if received.bytes.trim_ascii().is_empty() {
        return Ok(Destination::default());
    }
    let target: ReplayRequest<'_> = parse(&received.bytes, app.config.limits.json_depth, "replay")?;
    let name = |key: &str, field: Option<Option<Text<'_>>>| {
        let text = field.flatten().map(|text| text.as_str().trim().to_owned());
        match text {
            Some(text) if text.is_empty() => Err(ApiError::bad_request(format!("{key} is blank"))),
            text => Ok(text),
        }
    };
    let named = name("scope", target.scope)?;
    let scope = match named.as_deref() {
        None => None,
        Some("queue") => Some(ReplayScope::Queue),
        Some("group") => Some(ReplayScope::Group),
        Some(other) => {
            let text = format!("scope is {:?}, it must be \"queue\" or \"group\"", clip(other, 100));
            return Err(Error::bad_option("scope", text).into());
        }
    };
    let queue = name("queue", target.queue)?;
    queue.iter().try_for_each(|queue| app.check_queue(queue))?;
    Ok(Destination { queue, partition: name("partition", target.partition)?, scope })
}

/// `POST /api/v1/messages/{partition}/{transaction}/retry`: moves the newest dead letter of a message.
async fn retry(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let (partition, transaction) = (&request.param("partition")?, &request.param("transaction")?);
    let target = target(app, &received)?;
    let moved = match at(app, partition, transaction)? {
        Some(filter) => move_one(app, filter, target).await?,
        None => None,
    };
    let message = "it has no dead letter, and only dead letters can be moved";
    Ok(moved.unwrap_or_else(|| not_found(partition, transaction, message)))
}

/// `POST /api/v1/dlq/{id}/replay`
async fn replay(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let id = &request.param("id")?;
    let target = target(app, &received)?;
    let moved = match uuid(id) {
        Some(uuid) => {
            let filter = LetterFilter { id: Some(DeadLetterId(uuid)), ..LetterFilter::default() };
            move_one(app, filter, target).await?
        }
        None => None,
    };
    Ok(moved.unwrap_or_else(|| {
        let body = DeadLetterGone {
            success: false,
            result: "gone",
            dlq_id: clip(id, ID_CHARACTERS),
            error: NOT_FOUND,
            message: "there is no such dead letter; it may have been moved or removed before",
        };
        json_status(StatusCode::NOT_FOUND, &body)
    }))
}

fn joined(warnings: [Option<String>; 2]) -> Option<String> {
    warnings.into_iter().flatten().reduce(|first, second| format!("{first}. Also, {second}"))
}

/// Moves the newest dead letter that matches; nothing if there is none.
async fn move_one(
    app: &App,
    filter: LetterFilter,
    destination: Destination,
) -> Result<Option<Response<ResponseBody>>, ApiError> {
    let found = app.dead_letters(filter, 1, 0).await?;
    let Some(row) = found.rows.into_iter().next() else { return Ok(None) };
    let Prepared { replay, original, transaction } = prepare(app, &row, &destination).await?;
    let (queue, partition) = (replay.group.queue.clone(), replay.group.partition.clone());
    let replayed = replay_one(app, replay, destination.scope(&row.queue)).await?;
    let (verdict, moved) = match replayed {
        Replayed::Moved(verdict) => (verdict, true),
        // Whose message it is does not matter here, only that nothing was stored.
        Replayed::Duplicate(verdict) => (PushVerdict { id: MessageId(0), ..verdict }, false),
        Replayed::Gone => return Ok(None),
    };
    let recipients = destination.recipient(&row).into_iter().collect();
    let conflation = if moved { warn_of_conflation(app, &queue, &recipients).await } else { None };
    let absent = warn_of_absent_group(app, &destination, recipients).await;
    Ok(Some(json_value(&DeadLetterReplayed {
        success: true,
        result: if moved { "moved" } else { "duplicate" },
        queue: &queue,
        partition: &partition,
        consumer_group: &row.group,
        dlq_id: row.id.text(),
        original_transaction_id: &original,
        replayed_as: PushResult::single(&queue, &transaction, PushVerdict { duplicate: !moved, ..verdict }),
        dlq_row_removed: moved,
        warning: joined([absent, conflation]),
    })))
}
