//! `POST /api/v1/fetch`, `POST /api/v1/fetch/offsets`, `POST /api/v1/partitions/changed`

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::pop::before_client_gives_up;
use crate::broker::command::{PopTicket, Reference};
use crate::broker::reads::{
    Bounds, ChangedEntry, ChangedPartition, ChangedQuery, ChangedQueue, Fetch, FetchEntry, Fetched,
    ReadFault, TimeFound, TimeQuery,
};
use crate::config::Limits;
use crate::format::entry::Entry;
use crate::http::App;
use crate::http::codec::page;
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::http::server::conn::Closed;
use crate::service::json::{
    Count, Items, Scalar, Text, envelope, exact_time, given, parse, put_number, put_payload, put_text,
};
use crate::service::names::{check_names, partition_reference};
use crate::service::read;
use crate::service::read::Loaded;
use crate::service::time::{bad_time, instant};
use crate::types::{DEFAULT_PARTITION, Offset, PartitionId, WallTime};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/fetch", Level::ReadOnly, fetch)
            .summary("Read messages by offset")
            .example_body(FETCH_EXAMPLE)
            .strictness(Strictness::Lenient)
            .when_closed(Closed::Soon),
        Route::post("/api/v1/fetch/offsets", Level::ReadOnly, offsets)
            .summary("Find offsets by time")
            .example_body(OFFSETS_EXAMPLE)
            .strictness(Strictness::Lenient),
        Route::post("/api/v1/partitions/changed", Level::ReadOnly, changed)
            .summary("Partitions that were written to")
            .example_body(CHANGED_EXAMPLE)
            .strictness(Strictness::Lenient)
            .listing(),
    ]
}

const FETCH_EXAMPLE: &str = r#"{"entries":[{"queue":"orders","partition":"eu","offset":0,"maxBytes":1048576}],"maxWaitMs":100,"minBytes":1,
    "maxBytes":8388608}"#;

const OFFSETS_EXAMPLE: &str =
    r#"{"entries":[{"queue":"orders","partition":"eu","timestamp":"2026-11-30T12:00:00Z"}]}"#;

const CHANGED_EXAMPLE: &str =
    r#"{"entries":[{"queue":"orders","since":"2026-11-30T12:00:00Z","after":null,"limit":1000}]}"#;

/// Most entries of a call.
const ENTRIES_MAX: usize = 1024;
/// Bytes of an entry of a fetch that does not say.
const BYTES_DEFAULT: i64 = 1 << 20;
/// Most bytes of an entry of a fetch.
const BYTES_MAX: i64 = 8 << 20;
/// Longest wait of a fetch.
const WAIT_MS_MAX: u32 = 30_000;
/// Partitions of a page that does not say; also the most.
const PAGE_MAX: i64 = 1000;
/// What an answer takes for a message beside its stored bytes.
const RECORD_BYTES: u64 = 128;
/// What is kept of an entry while it waits, beside its names.
const ENTRY_BYTES: usize = 128;

envelope!(
    /// Where to read from.
    strict FetchPlace {
        "queue" queue: Text<'a>,
        "partition" partition: Option<Scalar<'a>>,
        "offset" offset: Count,
        "maxBytes" max_bytes: Option<i64>,
    }
);

envelope!(
    /// The body of a fetch.
    strict FetchBody {
        "entries" entries: Items<FetchPlace<'a>>,
        "maxWaitMs" max_wait_ms: Option<Count>,
        "minBytes" min_bytes: Option<Count>,
        "maxBytes" max_bytes: Option<i64>,
    }
);

envelope!(
    /// Where to look for a time.
    strict TimePlace {
        "queue" queue: Text<'a>,
        "partition" partition: Option<Scalar<'a>>,
        "timestamp" timestamp: Scalar<'a>,
    }
);

envelope!(
    /// The body of a search by time.
    strict TimesBody { "entries" entries: Items<TimePlace<'a>> }
);

envelope!(
    /// What is asked of one queue.
    strict ChangedPlace {
        "queue" queue: Text<'a>,
        "since" since: Option<Text<'a>>,
        "after" after: Option<Text<'a>>,
        "limit" limit: Option<i64>,
    }
);

envelope!(
    /// The body of a question for changed partitions.
    strict ChangedBody { "entries" entries: Items<ChangedPlace<'a>> }
);

/// The entries of a body: there, and not too many.
fn entries<T>(entries: Option<Items<T>>, what: &str) -> Result<Vec<T>, ApiError> {
    let Some(Items(entries)) = entries else {
        return Err(ApiError::bad_body(format!("bad {what} body: entries is required")));
    };
    if entries.len() > ENTRIES_MAX {
        let count = entries.len();
        return Err(ApiError::bad_request(format!("there are {count} entries, the limit is {ENTRIES_MAX}")));
    }
    Ok(entries)
}

fn required<T>(field: Option<T>, name: &str, index: usize) -> Result<T, ApiError> {
    field.ok_or_else(|| ApiError::bad_body(format!("entries[{index}]: {name} is required")))
}

/// The names of a partition, in full.
fn place(queue: &str, partition: Option<&Scalar<'_>>, limits: &Limits) -> Result<(String, String), ApiError> {
    let partition = partition.map(|partition| partition.text.as_str()).filter(|name| !name.is_empty());
    let partition = partition.unwrap_or(DEFAULT_PARTITION);
    check_names(queue, partition, "", limits.name_bytes)?;
    Ok((queue.to_owned(), partition.to_owned()))
}

/// A number of bytes that is cut to what is allowed.
fn bounded(bytes: Option<i64>, default: u64, most: u64) -> u64 {
    bytes.map_or(default, |bytes| u64::try_from(bytes).unwrap_or(0).max(1)).min(most)
}

/// Reads messages by offset, or waits for some.
async fn fetch(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let handle = app.handle()?;
    let fetch = read_fetch(&received.bytes, handle.pop_identity().0, &app.config.limits)?;
    let entries = Arc::clone(&fetch.entries);
    entries.iter().try_for_each(|entry| app.check_queue(&entry.queue))?;
    let names = |entry: &FetchEntry| ENTRY_BYTES + entry.queue.len() + entry.partition.len();
    let _room = received.into_room(entries.iter().map(names).sum());
    let wait = Duration::from_micros(fetch.wait_us);
    let call = std::pin::pin!(app.within(wait, handle.fetch(fetch)));
    let found = if wait.is_zero() { call.await? } else { before_client_gives_up(wait, call).await? };
    let pieces = || found.iter().flat_map(|found| &found.pieces);
    let records: u64 = pieces().map(|piece| piece.last.0 - piece.first.0 + 1).sum();
    let permit = app.room(read::bytes(pieces()).saturating_add(records * RECORD_BYTES)).await?;
    let loaded = read::load(pieces().cloned().collect()).await?;
    let body = fetched(app, &entries, &found, loaded);
    Ok(page::respond(body, permit))
}

fn read_fetch(body: &[u8], ticket: PopTicket, limits: &Limits) -> Result<Fetch, ApiError> {
    let body: FetchBody<'_> = parse(body, limits.json_depth, "fetch")?;
    let read = |(index, entry): (usize, FetchPlace<'_>)| {
        let queue = required(entry.queue, "queue", index)?;
        let (queue, partition) = place(queue.as_str(), entry.partition.flatten().as_ref(), limits)?;
        let offset = Offset(required(entry.offset, "offset", index)?.0);
        let bytes = bounded(entry.max_bytes.flatten(), BYTES_DEFAULT as u64, BYTES_MAX as u64);
        Ok(FetchEntry { queue, partition, offset, bytes })
    };
    let entries = entries(body.entries, "fetch")?;
    let entries: Result<Arc<[FetchEntry]>, ApiError> = entries.into_iter().enumerate().map(read).collect();
    let most = u64::from(limits.pop_bytes_max);
    let wait_ms = u64::from(WAIT_MS_MAX.min(limits.poll_ms_max));
    let wait_ms = body.max_wait_ms.flatten().map_or(0, |wait| wait.0).min(wait_ms);
    Ok(Fetch {
        ticket,
        entries: entries?,
        messages: limits.pop_batch_max,
        bytes: bounded(body.max_bytes.flatten(), most, most),
        min_bytes: body.min_bytes.flatten().map_or(1, |bytes| bytes.0),
        wait_us: wait_ms * 1000,
    })
}

fn fault_word(fault: ReadFault) -> &'static str {
    match fault {
        ReadFault::UnknownQueue => "UNKNOWN_TOPIC_OR_PARTITION",
        ReadFault::OffsetOutOfRange => "OFFSET_OUT_OF_RANGE",
        ReadFault::BadCursor => "BAD_CURSOR",
    }
}

/// The body of an answer with messages.
fn fetched(app: &App, entries: &[FetchEntry], found: &[Fetched], loaded: Vec<Loaded>) -> Vec<u8> {
    let mut out = b"{\"entries\":[".to_vec();
    let mut loaded = loaded.into_iter();
    for (index, (entry, found)) in entries.iter().zip(found).enumerate() {
        if index > 0 {
            out.push(b',');
        }
        out.extend_from_slice(b"{\"queue\":");
        put_text(&mut out, &entry.queue);
        out.extend_from_slice(b",\"partition\":");
        put_text(&mut out, &entry.partition);
        out.extend_from_slice(b",\"records\":[");
        let (mut first, mut failure) = (true, None);
        for (piece, bytes) in loaded.by_ref().take(found.pieces.len()) {
            if failure.is_some() {
                continue;
            }
            let stored = exact_time(piece.run.created);
            let mut put = |offset, entry: &Entry<'_>| {
                if !std::mem::take(&mut first) {
                    out.push(b',');
                }
                out.extend_from_slice(b"{\"offset\":");
                put_number(&mut out, offset);
                out.extend_from_slice(b",\"transactionId\":");
                put_text(&mut out, &entry.transaction_id);
                out.extend_from_slice(b",\"payload\":");
                put_payload(&mut out, entry.payload);
                out.extend_from_slice(b",\"ts\":");
                put_text(&mut out, &stored);
                out.push(b'}');
            };
            failure = bytes.and_then(|bytes| read::entries(app.keys(), &piece, &bytes, &mut put)).err();
        }
        out.extend_from_slice(b"],\"highWatermark\":");
        put_number(&mut out, found.bounds.next.0);
        out.extend_from_slice(b",\"logStartOffset\":");
        put_number(&mut out, found.bounds.start.0);
        let failure = failure.map(|error| {
            if error.is_encryption() {
                return error.code().to_ascii_uppercase();
            }
            app.meters().corrupt_reads.add_shared(1);
            "CORRUPT_MESSAGE".to_owned()
        });
        // Behind whole messages it is told to the next one who asks.
        let error = found.fault.map(fault_word).or(failure.as_deref().filter(|_| first));
        if let Some(error) = error {
            out.extend_from_slice(b",\"error\":");
            put_text(&mut out, error);
        }
        out.push(b'}');
    }
    out.extend_from_slice(b"]}");
    out
}

/// Finds the first message that was stored at or after a time, partition by partition.
async fn offsets(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let handle = app.handle()?;
    let limits = &app.config.limits;
    let body: TimesBody<'_> = parse(&received.bytes, limits.json_depth, "offsets")?;
    let read = |(index, entry): (usize, TimePlace<'_>)| {
        let queue = required(entry.queue, "queue", index)?;
        let (queue, partition) = place(queue.as_str(), entry.partition.flatten().as_ref(), limits)?;
        let timestamp = required(entry.timestamp, "timestamp", index)?;
        let text = timestamp.text.as_str();
        let time = match timestamp.is_number {
            true => text.parse().ok().map(|ms: u64| WallTime(ms.saturating_mul(1000))),
            false => instant(text),
        };
        let time = time.ok_or_else(|| bad_time(&format!("entries[{index}]: timestamp"), text))?;
        Ok(TimeQuery { queue, partition, time })
    };
    let entries = entries(body.entries, "offsets")?.into_iter().enumerate();
    let queries: Vec<TimeQuery> = entries.map(read).collect::<Result<_, ApiError>>()?;
    queries.iter().try_for_each(|query| app.check_queue(&query.queue))?;
    let found = app.within(Duration::ZERO, handle.times(queries.clone())).await?;
    let row = |(query, found): (&TimeQuery, &TimeFound)| {
        let (offset, stored) = found.first.unzip();
        let mut row = json!({
            "queue": query.queue,
            "partition": query.partition,
            "offset": offset.map(|offset: Offset| offset.0),
            "ts": stored.map(exact_time),
            "highWatermark": found.bounds.next.0,
            "logStartOffset": found.bounds.start.0,
        });
        put_fault(&mut row, found.fault);
        row
    };
    let rows: Vec<Value> = queries.iter().zip(&found).map(row).collect();
    Ok(json_value(&json!({ "entries": rows })))
}

fn put_fault(row: &mut Value, fault: Option<ReadFault>) {
    if let (Some(fault), Some(row)) = (fault, row.as_object_mut()) {
        row.insert("error".to_owned(), Value::from(fault_word(fault)));
    }
}

/// Lists partitions that were written to, with a time up to which nothing can appear any more.
async fn changed(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let handle = app.handle()?;
    let limits = &app.config.limits;
    let body: ChangedBody<'_> = parse(&received.bytes, limits.json_depth, "partitions/changed")?;
    let read = |(index, entry): (usize, ChangedPlace<'_>)| {
        let queue = required(entry.queue, "queue", index)?.as_str().to_owned();
        check_names(&queue, "", "", limits.name_bytes)?;
        let since = entry.since.as_ref().and_then(Option::as_ref).map(Text::as_str);
        let since = since
            .map(|text| instant(text).ok_or_else(|| bad_time(&format!("entries[{index}]: since"), text)));
        let page = entry.limit.flatten().unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
        Ok(ChangedEntry {
            queue,
            since: since.transpose()?,
            behind: read_cursor(given(&entry.after)),
            partitions: page as usize,
        })
    };
    let entries = entries(body.entries, "partitions/changed")?.into_iter().enumerate();
    let queues: Vec<ChangedEntry> = entries.map(read).collect::<Result<_, ApiError>>()?;
    let names: Vec<String> = queues.iter().map(|entry| entry.queue.clone()).collect();
    names.iter().try_for_each(|queue| app.check_queue(queue))?;
    let query = ChangedQuery { queues, partitions: limits.list_rows as usize };
    let changed = app.within(Duration::ZERO, handle.changed(query)).await?;
    let row = |(queue, found): (&String, &ChangedQueue)| {
        let partitions: Vec<Value> = found.partitions.iter().map(partition).collect();
        let mut row = json!({"queue": queue, "partitions": partitions, "next": found.next.map(cursor)});
        put_fault(&mut row, found.fault);
        row
    };
    let rows: Vec<Value> = names.iter().zip(&changed.queues).map(row).collect();
    Ok(json_value(&json!({
        "safeTime": exact_time(changed.until),
        "safeTimeDegraded": false,
        "entries": rows,
    })))
}

fn partition(row: &ChangedPartition) -> Value {
    let Bounds { start, next } = row.bounds;
    json!({
        "name": &*row.name,
        "id": row.id.to_string(),
        "lastOffset": next.0.checked_sub(1).map_or(Value::from(-1), Value::from),
        "logStart": start.0,
        "lastWriteAt": exact_time(row.last_created),
    })
}

/// What a page ends with and the next one begins with. Clients may not read anything into it.
fn cursor(behind: PartitionId) -> String {
    format!("after-{behind}")
}

fn read_cursor(text: Option<&str>) -> Reference<PartitionId> {
    match text.map(|text| text.strip_prefix("after-")) {
        None => Reference::Absent,
        Some(None) => Reference::Malformed,
        Some(number) => partition_reference(number),
    }
}
