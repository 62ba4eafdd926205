//! `POST /api/v1/fetch`, `POST /api/v1/fetch/offsets`, `POST /api/v1/partitions/changed`

use std::sync::Arc;
use std::time::Duration;

use comb_broker::config::Limits;
use comb_storage::types::{DEFAULT_PARTITION, Offset, PartitionId, WallTime};

use crate::http::App;
use crate::http::codec::page;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::queue::{
    ChangesResponse, OffsetAtTime, OffsetsResponse, PartitionChange, QueueChanges,
};
use crate::http::model::rendered::FetchResponse;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::http::wire::conn::HalfClosePolicy;
use crate::service::headers::put_headers;
use crate::service::inflight::ResponseMemory as _;
use crate::service::inflight::account::keep_only;
use crate::service::json::schema::ExactTimestamp;
use crate::service::json::{
    Count, Items, Scalar, Text, envelope, exact_time, given, parse, put_number, put_optional, put_payload,
    put_text, put_uuid, text_bytes,
};
use crate::service::messages::{
    Bounds, ChangedEntry, ChangedPartition, ChangedQuery, Fetch, FetchEntry, Fetched, PopTicket, ReadFault,
    Recipients, TimeQuery,
};
use crate::service::names::{Reference, check_names, partition_reference};
use crate::service::pop::before_client_gives_up;
use crate::service::read;
use crate::service::read::Loaded;
use crate::service::time::{bad_time, instant};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/fetch", fetch)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("fetch")
            .summary("Read messages by offset")
            .details(
                "It takes up to 1024 entries, creates nothing and ignores delivery delays. A partition \
                 that was never written has 0 for `highWatermark` and `logStartOffset`. An entry's \
                 `error` is `UNKNOWN_TOPIC_OR_PARTITION`, `OFFSET_OUT_OF_RANGE`, `CORRUPT_MESSAGE`, \
                 `ENCRYPTION_KEY_MISSING` or `DECRYPTION_FAILED`. `maxBytes` is 1 MiB per entry by \
                 default and at most 8 MiB; a response is limited by `limits.pop_bytes_max` and \
                 `limits.pop_batch_max`, but has at least one message. `maxWaitMs` is at most 30000; an \
                 append wakes the request, and if that is not enough it checks again after 100 ms plus \
                 0.4 ms per entry. A queue that is created again restarts at offset 0, and its \
                 partitions have new ids. Once a queue has been fetched from, a removed partition \
                 continues its offsets, and a new one can start above 0, because names share 4,096 \
                 counters; after `OFFSET_OUT_OF_RANGE`, continue at `logStartOffset`.\n\n\
                 If an encryption key is missing, it returns the records before that message, or the \
                 error `ENCRYPTION_KEY_MISSING`.",
            )
            .query::<FetchQuery>()
            .body::<FetchRequest>()
            .returns::<FetchResponse>()
            .example_body(FETCH_EXAMPLE)
            .strictness(Strictness::Lenient)
            .when_closed(HalfClosePolicy::RespondSoon),
        Route::post("/api/v1/fetch/offsets", offsets)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("findOffsets")
            .summary("Find offsets by time")
            .body::<OffsetsRequest>()
            .returns::<OffsetsResponse>()
            .example_body(OFFSETS_EXAMPLE)
            .strictness(Strictness::Lenient),
        Route::post("/api/v1/partitions/changed", changed)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .id("listChangedPartitions")
            .summary("Partitions that were written to")
            .details(
                "Partitions are listed in creation order, up to 1000 per entry and `limits.list_rows` \
                 in total. Pass a full page's `next` as `after`; an invalid value gets `BAD_CURSOR`. \
                 Only writes advance `safeTime`.",
            )
            .body::<ChangesRequest>()
            .returns::<ChangesResponse>()
            .example_body(CHANGED_EXAMPLE)
            .strictness(Strictness::Lenient),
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
const RECORD_BYTES: u64 = 192;
/// What is kept of an entry while it waits, beside its names.
const ENTRY_BYTES: usize = 128;

envelope!(
    /// A partition and offset to read from.
    strict FetchPlace {
        /// The queue's name.
        "queue" queue: Text<'a> [required],
        /// The partition's name. The default is `Default`.
        "partition" partition: Option<Scalar<'a>>,
        /// The first offset to read.
        "offset" offset: Count [required],
        /// Maximum bytes of messages to return.
        "maxBytes" max_bytes: Option<i64>,
    }
);

envelope!(
    /// Reads messages without a lease or cursor.
    strict FetchRequest {
        /// What to look up.
        "entries" entries: Items<FetchPlace<'a>> [required] => {"maxItems": ENTRIES_MAX},
        /// Maximum wait for `minBytes`. The default is 0.
        "maxWaitMs" max_wait_ms: Option<Count>,
        /// Respond as soon as this many bytes are available. The default is 1.
        "minBytes" min_bytes: Option<Count>,
        /// Maximum bytes of messages to return.
        "maxBytes" max_bytes: Option<i64>,
    }
);

envelope!(
    /// A partition and a time to find in it.
    strict TimePlace {
        /// The queue's name.
        "queue" queue: Text<'a> [required],
        /// The partition's name. The default is `Default`.
        "partition" partition: Option<Scalar<'a>>,
        /// An RFC 3339 time, or a number of milliseconds since the Unix epoch.
        "timestamp" timestamp: Scalar<'a> [required] => {"format": "date-time"},
    }
);

envelope!(
    /// Finds offsets by time.
    strict OffsetsRequest {
        /// What to look up.
        "entries" entries: Items<TimePlace<'a>> [required] => {"maxItems": ENTRIES_MAX},
    }
);

envelope!(
    /// A queue whose changed partitions to list.
    strict ChangedPlace {
        /// The queue's name.
        "queue" queue: Text<'a> [required],
        /// List only partitions written to since this time.
        "since" since: Option<Text<'a>> => {"format": "date-time"},
        /// The `next` of the previous page.
        "after" after: Option<Text<'a>>,
        /// Maximum number of partitions, up to 1000.
        "limit" limit: Option<i64>,
    }
);

envelope!(
    /// Lists changed partitions.
    strict ChangesRequest {
        /// What to look up.
        "entries" entries: Items<ChangedPlace<'a>> [required] => {"maxItems": ENTRIES_MAX},
    }
);

parameters!(FetchQuery {
    /// The client stores no offsets, so the queue goes on removing its idle partitions. The records then have `onlyForGroup`.
    "inspect" inspect: bool,
});

/// The entries of a body: there, and not too many.
fn entries<T>(entries: Option<Items<T>>, what: &str) -> Result<Vec<T>, ApiError> {
    let Some(Items(entries)) = entries else {
        return Err(ApiError::bad_body(format!("bad {what} body: entries is required")));
    };
    if entries.len() > ENTRIES_MAX {
        return Err(ApiError::bad_request(format!(
            "there are {} entries or more, the limit is {ENTRIES_MAX}",
            entries.len()
        )));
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
    let FetchQuery { inspect } = FetchQuery::read(&request.query()?)?;
    let received = request.json_body().await?;
    let app = &*request.app;
    let mut fetch = read_fetch(&received.bytes, app.fetch_ticket()?, &app.config.limits)?;
    fetch.bytes = fetch.bytes.min(app.inflight.message_bytes()).max(1);
    fetch.messages = fetch.messages.min(app.inflight.messages());
    let entries = Arc::clone(&fetch.entries);
    entries.iter().try_for_each(|entry| app.check_queue(&entry.queue))?;
    let names = |entry: &FetchEntry| ENTRY_BYTES + entry.queue.len() + entry.partition.len();
    drop(received);
    keep_only(entries.iter().map(names).sum());
    let wait = Duration::from_micros(fetch.wait_us);
    let call = std::pin::pin!(app.fetch(fetch, inspect));
    let found =
        if wait.is_zero() { call.await? } else { before_client_gives_up(wait, Duration::MAX, call).await? };
    let pieces = || found.iter().flat_map(|found| &found.pieces);
    let recipients =
        if inspect && pieces().next().is_some() { app.recipients(&found).await? } else { Vec::new() };
    let heads =
        entries.iter().map(|entry| 4 * ENTRY_BYTES + text_bytes(&entry.queue) + text_bytes(&entry.partition));
    let bytes =
        read::bytes(pieces()) + (read::messages(pieces()) + 1) * RECORD_BYTES + heads.sum::<usize>() as u64;
    let permit = app.room(read::memory_bytes(app.keys(), pieces()) + bytes).await?;
    let loaded = read::load(pieces().cloned().collect()).await?;
    let body = fetched(app, &entries, (&found, &recipients), loaded, bytes as usize);
    Ok(page::respond(body, permit))
}

fn read_fetch(body: &[u8], ticket: PopTicket, limits: &Limits) -> Result<Fetch, ApiError> {
    let body: FetchRequest<'_> = parse(body, limits.json_depth, "fetch")?;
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
fn fetched(
    app: &App,
    entries: &[FetchEntry],
    (found, recipients): (&[Fetched], &[Recipients]),
    loaded: Vec<Loaded>,
    bytes: usize,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes);
    out.extend_from_slice(b"{\"entries\":[");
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
            let mut put = |offset, entry: &read::Message<'_>| {
                let group = recipients.get(index).and_then(|ranges| {
                    let (range, group) =
                        ranges.get(ranges.partition_point(|(range, _)| range.end.0 <= offset))?;
                    (range.start.0 <= offset).then_some(group.as_str())
                });
                let names = entry.producer.into_iter().chain(group).map(text_bytes).sum();
                page::reserve_entry(&mut out, entry, names);
                if !std::mem::take(&mut first) {
                    out.push(b',');
                }
                out.extend_from_slice(b"{\"offset\":");
                put_number(&mut out, offset);
                out.extend_from_slice(b",\"transactionId\":");
                put_text(&mut out, &entry.transaction_id);
                out.extend_from_slice(b",\"messageId\":");
                put_uuid(&mut out, entry.id.0);
                out.extend_from_slice(b",\"producerSub\":");
                put_optional(&mut out, entry.producer);
                out.extend_from_slice(b",\"payload\":");
                put_payload(&mut out, entry.payload);
                put_headers(&mut out, entry);
                if let Some(group) = group {
                    out.extend_from_slice(b",\"onlyForGroup\":");
                    put_text(&mut out, group);
                }
                out.extend_from_slice(b",\"ts\":");
                put_text(&mut out, &stored);
                out.push(b'}');
            };
            let result = bytes.and_then(|bytes| read::entries(app.keys(), &piece, &bytes, &mut put));
            failure = result.err().map(|error| (error, piece));
        }
        out.extend_from_slice(b"],\"highWatermark\":");
        put_number(&mut out, found.bounds.next.0);
        out.extend_from_slice(b",\"logStartOffset\":");
        put_number(&mut out, found.bounds.start.0);
        let failure = failure.map(|(error, piece)| {
            if error.is_encryption() || error.is_remote() {
                return error.code().to_ascii_uppercase();
            }
            let problem = comb_storage::problems::Code::UnreadableMessage.generic();
            app.status
                .note_corruption(&piece.source, problem.queue(&entry.queue).partition(&entry.partition));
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
    let limits = &app.config.limits;
    let body: OffsetsRequest<'_> = parse(&received.bytes, limits.json_depth, "offsets")?;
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
    let found = app.offsets_at(queries.clone()).await?;
    let rows = queries.iter().zip(&found).map(|(query, found)| OffsetAtTime {
        queue: &query.queue,
        partition: &query.partition,
        offset: found.first.map(|(offset, _)| offset.0),
        ts: found.first.map(|(_, stored)| ExactTimestamp(stored)),
        high_watermark: found.bounds.next.0,
        log_start_offset: found.bounds.start.0,
        error: found.fault.map(fault_word),
    });
    Ok(json_value(&OffsetsResponse { entries: rows.collect() }))
}

/// Lists partitions that were written to, with a time up to which nothing can appear any more.
async fn changed(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let body: ChangesRequest<'_> = parse(&received.bytes, limits.json_depth, "partitions/changed")?;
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
    let changed = app.changed_partitions(query).await?;
    let rows = names.iter().zip(&changed.queues).map(|(queue, found)| QueueChanges {
        queue,
        partitions: found.partitions.iter().map(partition).collect(),
        next: found.next.map(cursor),
        error: found.fault.map(fault_word),
    });
    Ok(json_value(&ChangesResponse {
        safe_time: ExactTimestamp(changed.until),
        safe_time_degraded: false,
        entries: rows.collect(),
    }))
}

fn partition(row: &ChangedPartition) -> PartitionChange<'_> {
    let Bounds { start, next } = row.bounds;
    PartitionChange {
        name: &row.name,
        id: row.id.to_string(),
        last_offset: i64::try_from(next.0).unwrap_or(i64::MAX) - 1,
        log_start: start.0,
        last_write_at: ExactTimestamp(row.last_created),
    }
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
