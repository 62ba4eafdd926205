//! Messages looked at without being consumed: `GET /api/v1/messages` and `GET /api/v1/messages/{partition}/{transaction}`

use std::time::Duration;

use hyper::header::HeaderValue;
use serde_json::{Value, json};

use crate::broker::protocol::Reference;
use crate::broker::query::browse::standing::{Reader, Status};
use crate::broker::query::browse::{BrowseQuery, Mode, Slice};
use crate::encryption::KeyId;
use crate::format::entry::Entry;
use crate::format::id_hash;
use crate::http::codec::page;
use crate::http::codec::query::Query;
use crate::http::codec::response::Reply;
use crate::http::routes::evidence::links::put_operations;
use crate::http::routes::evidence::operations::put_unresolved;
use crate::http::routing::{ApiError, Level, Request, Route};
use crate::service::configure::options_with_policy;
use crate::service::error::clip;
use crate::service::json::wire_time;
use crate::service::names::partition_reference;
use crate::service::read;
use crate::types::Offset;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/messages", Level::ReadOnly, list)
            .summary("List messages without consuming them")
            .example_query(LIST_EXAMPLE),
        Route::get("/api/v1/messages/{partition}/{transaction}", Level::ReadOnly, detail)
            .summary("A message and how far groups got"),
    ]
}

const LIST_EXAMPLE: &str = "queue=orders&partition=eu&namespace=shop&task=billing&status=pending&from=2026-11-30T12:00:00Z\
    &to=2026-11-30T13:00:00Z&limit=100&offset=0";

/// Rows of a page that does not say.
const LIMIT_DEFAULT: i64 = 200;

/// The keys under which a row shows its payload.
const PAYLOAD: [&str; 2] = ["data", "payload"];

const STATUSES: [(&str, Status); 4] = [
    ("pending", Status::Pending),
    ("processing", Status::Processing),
    ("completed", Status::Completed),
    ("dead_letter", Status::DeadLetter),
];

fn word(status: Status) -> &'static str {
    STATUSES.iter().find(|(_, known)| *known == status).map_or("", |(word, _)| word)
}

fn status(query: &Query<'_>) -> Result<Option<Status>, ApiError> {
    let Some(text) = query.text("status") else { return Ok(None) };
    match STATUSES.iter().find(|(word, _)| *word == text) {
        Some((_, status)) => Ok(Some(*status)),
        None => {
            let words = STATUSES.map(|(word, _)| word).join(", ");
            Err(ApiError::bad_request(format!("status is {:?}, it must be one of {words}", clip(text, 100))))
        }
    }
}

/// `GET /api/v1/messages`
async fn list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let text = |key: &str| query.text(key).map(str::to_owned);
    let limit = query.number("limit").map_err(ApiError::bad_request)?.unwrap_or(LIMIT_DEFAULT);
    let offset = page::whole(query, "offset", 0)?;
    let most = app.config.limits.page_offset;
    if offset > u64::from(most) {
        return Err(ApiError::bad_request(format!(
            "offset is {offset}, the limit is {most} (limits.page_offset); end the window earlier with `to` instead"
        )));
    }
    let asked = BrowseQuery {
        queue: text("queue"),
        partition: text("partition"),
        namespace: text("namespace").or_else(|| text("ns")),
        task: text("task"),
        status: status(query)?,
        from: page::time(query, "from")?,
        to: page::time(query, "to")?,
        limit: u32::try_from(limit.max(1)).unwrap_or(u32::MAX).min(page::ROWS_MAX),
        offset,
    };
    let found = app.within(Duration::ZERO, app.handle()?.browse(asked)).await?;
    let pieces = found.slices.iter().map(|slice| slice.piece.clone()).collect();
    let (loaded, room) = page::load(app, pieces, PAYLOAD.len() as u64).await?;
    let mut out = b"{\"messages\":[".to_vec();
    let mut total = 0;
    for (slice, loaded) in found.slices.iter().zip(&loaded) {
        let mut rows: Vec<Vec<u8>> = Vec::new();
        page::rows(app.keys(), loaded, |offset, entry, stored| {
            let mut row = Vec::new();
            page::put_row(
                &mut row,
                &stored.describe(fields(slice, Offset(offset), entry)),
                &PAYLOAD,
                entry.map(|entry| entry.payload),
            );
            rows.push(row);
        });
        for row in rows.iter().rev() {
            if total > 0 {
                out.push(b',');
            }
            out.extend_from_slice(row);
            total += 1;
        }
    }
    let envelope = json!({"mode": mode(found.mode), "total": total});
    out.extend_from_slice(b"],");
    out.extend_from_slice(envelope.to_string().strip_prefix('{').unwrap_or_default().as_bytes());
    let mut response = page::respond(out, room);
    if found.truncated {
        response.headers_mut().insert("x-comb-truncated", HeaderValue::from_static("true"));
    }
    Ok(response)
}

fn fields(slice: &Slice, offset: Offset, entry: Option<&Entry<'_>>) -> Value {
    let status = word(slice.status(offset));
    let (consumed_by, groups) = slice.standing.read_by(offset);
    let run = &slice.piece.run;
    let mut fields = json!({
        "txnHash": entry.map(|entry| format!("{:032x}", entry.hash.0)),
        "partitionId": run.partition.to_string(),
        "queuePath": format!("{}/{}", slice.queue, slice.partition),
        "queue": &*slice.queue,
        "partition": &*slice.partition,
        "namespace": slice.namespace,
        "task": slice.task,
        "status": status,
        "queueStatus": status,
        "busStatus": {"consumedBy": consumed_by, "totalGroups": groups},
        "payloadAvailable": entry.is_some(),
        "segment": {"seq": run.base.0, "frameIdx": offset.0 - run.base.0},
        "createdAt": wire_time(run.created),
        "leaseExpiresAt": slice.standing.leased_until(offset).map(wire_time),
    });
    put_unresolved(&mut fields, &slice.standing, offset);
    put_entry(&mut fields, entry);
    fields
}

/// What is known of a message from itself; null if it cannot be read.
fn put_entry(fields: &mut Value, entry: Option<&Entry<'_>>) {
    let Some(fields) = fields.as_object_mut() else { return };
    let mut put = |key: &str, value: Option<String>| fields.insert(key.to_owned(), Value::from(value));
    put("id", entry.map(|entry| entry.id.text()));
    put("transactionId", entry.map(|entry| entry.transaction_id.to_string()));
    put("traceId", entry.and_then(|entry| entry.trace).map(|trace| uuid::Uuid::from_u128(trace).to_string()));
    put("producerSub", entry.and_then(|entry| entry.producer).map(str::to_owned));
    fields.insert("isEncrypted".to_owned(), Value::Bool(false));
}

fn mode(mode: Mode) -> Value {
    let kind = match (mode.queue_mode, mode.groups) {
        (false, 0) => "none",
        (true, 0) => "queue",
        (false, _) => "bus",
        (true, _) => "hybrid",
    };
    json!({"hasQueueMode": mode.queue_mode, "busGroupsCount": mode.groups, "type": kind})
}

/// `GET /api/v1/messages/{partition}/{transaction}`
async fn detail(request: &mut Request) -> Reply {
    let app = &*request.app;
    let (partition, transaction) = (&request.param("partition")?, &request.param("transaction")?);
    let handle = app.handle()?;
    let not_found = || ApiError::not_found("Message not found");
    let Reference::Id(id) = partition_reference(Some(partition)) else { return Err(not_found()) };
    let hash = id_hash(handle.log(), transaction);
    let found = app.within(Duration::ZERO, handle.message(id, hash)).await?.ok_or_else(not_found)?;
    let policy = app.within(Duration::ZERO, handle.policy(&found.queue)).await?;
    let (loaded, room) = page::load(app, vec![found.piece.clone()], PAYLOAD.len() as u64).await?;
    let (reason, retries) = match &found.letter {
        Some((reason, retries)) => (Some(&**reason), *retries),
        None => (None, 0),
    };
    let readers = &found.standing.readers;
    let queue_mode = readers.iter().any(Reader::is_queue_mode);
    let groups = readers.len() as u64 - u64::from(queue_mode);
    let consumer_groups: Vec<Value> = readers
        .iter()
        .map(|reader| {
            json!({
                "name": &*reader.group,
                "group": &*reader.group,
                "consumed": found.standing.is_consumed_by(reader, found.offset),
                "leaseExpiresAt": reader.leased_until(found.offset).map(wire_time),
            })
        })
        .collect();
    let mut fields = json!({
        "partitionId": partition,
        "partition": &*found.partition,
        "queue": &*found.queue,
        "queuePath": format!("{}/{}", found.queue, found.partition),
        "namespace": found.namespace,
        "task": found.task,
        "status": word(found.status),
        "createdAt": wire_time(found.created),
        "retryCount": retries,
        "errorMessage": reason,
        "leaseExpiresAt": found.standing.leased_until(found.offset).map(wire_time),
        "offset": found.offset.0,
        "queueConfig": options_with_policy(&found.namespace, &found.task, &found.options, &policy),
        "consumerGroups": consumer_groups,
        "mode": mode(Mode { queue_mode, groups }),
    });
    put_unresolved(&mut fields, &found.standing, found.offset);
    put_operations(app, &mut fields, &found.queue, (id, found.offset), &loaded).await?;
    let mut out = Vec::new();
    for (piece, bytes) in loaded {
        let (bytes, mut stored) = (bytes?, page::Stored::default());
        read::stored_entries(&piece, &bytes, |_, entry| stored.key = KeyId::of_payload(entry.payload))?;
        read::entries(app.keys(), &piece, &bytes, |_, entry| {
            put_entry(&mut fields, Some(entry));
            page::put_row(&mut out, &stored.describe(fields.take()), &PAYLOAD, Some(entry.payload));
        })?;
    }
    Ok(page::respond(out, room))
}
