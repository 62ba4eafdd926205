//! Traces: `POST /api/v1/traces` and the reads of them.

use comb_storage::types::{PartitionId, QUEUE_MODE_GROUP, TraceId};
use hyper::StatusCode;
use serde_json::value::RawValue;

use crate::http::App;
use crate::http::codec::page::{PageQuery, put_end, put_row, respond};
use crate::http::codec::query::Query;
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::model::messages::{TraceFields, TraceName, TraceNamePage, TraceRecorded};
use crate::http::model::rendered::TracePage;
use crate::http::model::{PageInfo, Pagination};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::json::schema::Timestamp;
use crate::service::json::{Items, Text, envelope, from_text, given, parse};
use crate::service::names::{Reference, check_names, partition_reference};
use crate::service::traces::{NamesWork, NewTrace, TraceQuery, TraceRow, TracesOf};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/traces", record)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("recordTrace")
            .summary("Record an event about a message")
            .details(
                "The message need not exist. There can be 64 `traceNames`; each name and the \
                 transaction id have up to 511 bytes. A trace above `limits.trace_bytes` gets 413. \
                 Traces outlive their partition, and `queue_name` and `partition_name` are then null. \
                 In an encrypted queue `data` is encrypted, and listed as null without its key.",
            )
            .body::<TraceRequest>()
            .responds::<TraceRecorded>(StatusCode::CREATED, "The trace is recorded.")
            .example_body(RECORD_EXAMPLE)
            .strictness(Strictness::Lenient),
        Route::get("/api/v1/traces/names", names_list)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listTraceNames")
            .summary("Names of traces, newest first")
            .details(
                "`limit` is at most 1000. Its default is 1000 for a message, 100 by name, and 50 for \
                 the names. A page ends early at `limits.pop_bytes_max`.",
            )
            .query::<PageQuery>()
            .returns::<TraceNamePage>()
            .example_query("limit=50&offset=0"),
        Route::get("/api/v1/traces/by-name/{name}", by_name)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listTracesByName")
            .summary("Traces with a name, oldest first")
            .details(
                "`limit` is at most 1000. Its default is 1000 for a message, 100 by name, and 50 for \
                 the names. A page ends early at `limits.pop_bytes_max`.",
            )
            .query::<PageQuery>()
            .returns::<TracePage>()
            .example_query("limit=100&offset=0"),
        Route::get("/api/v1/traces/{partition}/{transaction}", of_message)
            .rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("listMessageTraces")
            .summary("Traces of a message, oldest first")
            .details(
                "`limit` is at most 1000. Its default is 1000 for a message, 100 by name, and 50 for \
                 the names. A page ends early at `limits.pop_bytes_max`.",
            )
            .query::<PageQuery>()
            .returns::<TracePage>()
            .example_query("limit=100&offset=0"),
    ]
}

const RECORD_EXAMPLE: &str = r#"{"transactionId":"order-4711","partitionId":"17","consumerGroup":"billing","eventType":"info",
    "traceNames":["customer-42"],"data":{"text":"invoice sent"}}"#;

/// Longest name and longest transaction id of a trace in bytes.
const KEY_BYTES: usize = 511;
/// Most names of a trace.
const NAMES_MAX: usize = 64;
/// What happened, where nobody says.
const EVENT_DEFAULT: &str = "info";
/// Most rows of a page.
const LIMIT_MAX: u32 = 1000;
/// Rows of a page of traces with a name where the request does not say.
const TRACES_DEFAULT: u32 = 100;
/// Rows of a page of names where the request does not say.
const NAMES_DEFAULT: u32 = 50;

envelope!(
    /// An event about a message.
    TraceRequest {
        /// The message's transaction id.
        "transactionId" transaction_id: Option<Text<'a>> [required] => {"minLength": 1},
        /// The `partitionId` of the delivery.
        "partitionId" partition_id: Option<Text<'a>> [required] => {"pattern": "^(0|[1-9][0-9]{0,18})$"},
        /// The consumer group. Omit it for queue mode.
        "consumerGroup" group: Option<Text<'a>>,
        /// The kind of event. The default is `info`.
        "eventType" event: Option<Text<'a>>,
        /// One or more names by which the trace can be found.
        "traceNames" names: &'a RawValue
            => {"anyOf": [{"type": "array", "items": {"type": "string", "minLength": 1}}, {"type": "string"}, {"type": "null"}]},
        /// Any JSON value.
        "data" data: &'a RawValue [required],
    }
);

/// The fields of a listed trace, apart from what it stores.
const ROW_BYTES: u64 = 1024;

/// Keeps a trace: 201 with its id.
async fn record(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let body: TraceRequest<'_> = parse(&received.bytes, limits.json_depth, "trace")?;
    let required = |field: &str| ApiError::bad_request(format!("{field} is required"));
    let transaction_id = given(&body.transaction_id).ok_or_else(|| required("transactionId"))?;
    let partition = given(&body.partition_id).ok_or_else(|| required("partitionId"))?;
    let data = body.data.ok_or_else(|| required("data"))?;
    let group = given(&body.group).unwrap_or(QUEUE_MODE_GROUP);
    check_key("transactionId", transaction_id)?;
    check_names("", "", group, limits.name_bytes)?;
    let trace = NewTrace {
        id: TraceId(app.new_id()?.0),
        partition: partition_id(partition)?,
        transaction_id: transaction_id.to_owned(),
        group: group.to_owned(),
        event: given(&body.event).unwrap_or(EVENT_DEFAULT).to_owned(),
        names: body.names.map(names).transpose()?.unwrap_or_default(),
        data: data.get().to_owned(),
    };
    let bytes = trace.bytes();
    if bytes > u64::from(limits.trace_bytes) {
        return Err(ApiError::trace_too_large(bytes, limits.trace_bytes));
    }
    let id = trace.id;
    app.record_trace(trace).await?;
    Ok(json_status(StatusCode::CREATED, &TraceRecorded { success: true, trace_id: id.text() }))
}

fn check_key(field: &str, text: &str) -> Result<(), ApiError> {
    if text.len() > KEY_BYTES {
        return Err(ApiError::trace_key_too_long(field, text.len(), KEY_BYTES));
    }
    Ok(())
}

fn partition_id(text: &str) -> Result<PartitionId, ApiError> {
    match partition_reference(Some(text)) {
        Reference::Id(partition) => Ok(partition),
        _ => Err(ApiError::bad_request(
            "partitionId is invalid: it must be the decimal number returned by a pop",
        )),
    }
}

/// The names of a trace: one string, or a list of them, or null. Ascending, each once.
fn names(raw: &RawValue) -> Result<Vec<String>, ApiError> {
    let text = raw.get();
    let refused = |error: String| ApiError::bad_body(format!("bad trace body: traceNames: {error}"));
    let mut names: Vec<String> = match text.as_bytes().first() {
        Some(b'[') => {
            let Items(names) =
                from_text::<Items<Text<'_>>>(text, NAMES_MAX).map_err(|error| refused(error.to_string()))?;
            names.into_iter().map(|name| name.0.into_owned()).collect()
        }
        _ => {
            let name = serde_json::from_str::<Option<Text<'_>>>(text)
                .map_err(|_| refused("it must be a string, a list of strings or null".to_owned()))?;
            name.into_iter().map(|name| name.0.into_owned()).filter(|name| !name.is_empty()).collect()
        }
    };
    if names.len() > NAMES_MAX {
        return Err(refused(format!("there are {} or more, the limit is {NAMES_MAX}", names.len())));
    }
    for (index, name) in names.iter().enumerate() {
        if name.is_empty() {
            return Err(refused(format!("[{index}] is empty")));
        }
        check_key(&format!("traceNames[{index}]"), name)?;
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// `GET /api/v1/traces/{partition}/{transaction}`
async fn of_message(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let (partition, transaction_id) = (&request.param("partition")?, request.param("transaction")?);
    list(app, TracesOf::Message(partition_id(partition)?, transaction_id), query, LIMIT_MAX).await
}

/// `GET /api/v1/traces/by-name/{name}`
async fn by_name(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let name = request.param("name")?;
    list(app, TracesOf::Name(name), query, TRACES_DEFAULT).await
}

/// Limit and offset of a page.
fn page(query: &Query<'_>, default: u32) -> Result<(usize, usize), ApiError> {
    let PageQuery { limit, offset } = PageQuery::read(query)?;
    Ok((limit.unwrap_or(default.into()).min(LIMIT_MAX.into()) as usize, offset.unwrap_or(0) as usize))
}

fn page_info(limit: usize, offset: usize, total: usize) -> PageInfo {
    PageInfo { pagination: Pagination { limit: limit as u64, offset: offset as u64 }, total: total as u64 }
}

async fn list(app: &App, of: TracesOf, query: &Query<'_>, default: u32) -> Reply {
    let (limit, offset) = page(query, default)?;
    let page = app.traces(TraceQuery { of, limit, offset }).await?;
    let bytes = page.rows.iter().map(|row| row.trace.bytes() + ROW_BYTES).sum::<u64>() + ROW_BYTES;
    let room = app.room(bytes).await?;
    let mut out = Vec::with_capacity(bytes as usize);
    out.extend_from_slice(b"{\"traces\":[");
    for (index, row) in page.rows.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        put_trace(&mut out, app, row);
    }
    // A page that ended early for its size says so: what it holds is the limit that was in effect.
    let rows = page.rows.len();
    let limit = if offset.saturating_add(rows) < page.total { rows } else { limit };
    put_end(&mut out, &page_info(limit, offset, page.total));
    Ok(respond(out, room))
}

fn put_trace(out: &mut Vec<u8>, app: &App, row: &TraceRow) {
    let trace = row.trace.def();
    let fields = TraceFields {
        id: trace.id.text(),
        event_type: trace.event,
        consumer_group: trace.group,
        worker_id: None,
        created_at: Timestamp(trace.created),
        transaction_id: trace.transaction_id,
        partition_id: trace.partition.to_string(),
        queue_name: row.queue.as_deref(),
        partition_name: row.partition.as_deref(),
        message_payload: None,
        trace_names: trace.names,
    };
    let data = app.keys().try_decrypt_text(trace.id.0, trace.data);
    put_row(out, &fields, &["data"], Some(data.as_deref().unwrap_or("null").as_bytes()));
}

/// `GET /api/v1/traces/names`
async fn names_list(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let (limit, offset) = page(query, NAMES_DEFAULT)?;
    let page = app.trace_names(NamesWork::new(limit, offset)).await?;
    let rows = page.rows.iter().map(|row| TraceName {
        trace_name: &row.name,
        trace_count: row.traces,
        message_count: row.messages,
        last_seen: Timestamp(row.last),
    });
    Ok(json_value(&TraceNamePage { trace_names: rows.collect(), page: page_info(limit, offset, page.total) }))
}
