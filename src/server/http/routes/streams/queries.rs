//! Registers, lists, inspects and deletes queries.

use hyper::StatusCode;
use serde::Serialize;

use super::{check_length, id_text, required};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_status, json_value};
use crate::http::routes::targets;
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope};
use crate::service::Error;
use crate::service::json::schema::ExactTimestamp;
use crate::service::json::{Text, envelope, given, parse};
use crate::service::names::check_names;
use crate::service::permissions::denied;
use crate::service::streams::{
    GATE_WARNING, ListPartitions, ListStreams, QUERIES_MAX, Register, Registration, Stream,
};

/// Maximum length of a query's name or hash.
const TEXT_BYTES_MAX: usize = 256;
const PAGE_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/streams/v1/queries", register).rules(Level::ReadWrite, Scope::Named, Audit::As("stream.register"), Limit::Normal)
            .id("registerStream")
            .summary("Register or reset a stream query")
            .details(
                "The name and the hash have up to 256 bytes. The response's `query_id` survives a \
                 reset. State is freed in the background after a reset or deletion, and about a minute \
                 after the source queue is deleted. A scoped token sees only queries whose source is in \
                 its scope, and writes only to sinks in its scope. Keep an old encryption key until the \
                 state written with it is replaced; `combctl keys` counts it under the source queue.",
            )
            .body::<StreamRegistration>()
            .returns::<StreamRegistered>()
            .responds::<StreamConflict>(StatusCode::CONFLICT, "The query has another `config_hash`.")
            .example_body(r#"{"name":"totals","source_queue":"orders","sink_queue":"order-totals","config_hash":"v1","reset":false}"#),
        Route::get("/api/v1/streams", list).rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listStreams")
            .summary("List stream queries")
            .query::<StreamFilter>()
            .returns::<StreamList>()
            .example_query("prefix=t&after=t&limit=100"),
        Route::get("/api/v1/streams/{name}", inspect).rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .revises(targets::stream)
.id("getStream")
            .summary("Show a stream query and the size of its state")
            .returns::<StreamDetail>(),
        Route::delete("/api/v1/streams/{name}", delete).rules(Level::Admin, Scope::ById, Audit::As("stream.delete"), Limit::Drain)
            .revises(targets::stream)
.id("deleteStream")
            .summary("Delete a stream query and its state")
            .details(
                "Its consumer group stays.",
            )
            .returns::<StreamDeleted>(),
    ]
}

envelope!(
    /// A query. Runners that use the same name share its state.
    StreamRegistration {
        /// At most 256 bytes.
        "name" name: Text<'a> [required] => {"minLength": 1},
        /// The queue that it consumes.
        "source_queue" source: Text<'a> [required] => {"minLength": 1},
        /// The queue that it writes to.
        "sink_queue" sink: Option<Text<'a>>,
        /// Identifies the operator chain. Changing it requires `reset`.
        "config_hash" config_hash: Text<'a> [required] => {"minLength": 1},
        /// Deletes the state. The consumer group keeps its position.
        "reset" reset: Option<bool>,
    }
);

parameters!(StreamFilter {
    /// Only queries whose name starts with this.
    "prefix" prefix: Option<String>,
    /// Only queries after this name.
    "after" after: Option<String>,
    /// Maximum queries, up to 1000. The default is 100.
    "limit" limit: Option<usize>,
});

/// A successful registration.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamRegistered<'a> {
    success: bool,
    query_id: String,
    name: &'a str,
    config_hash: &'a str,
    /// The query is new.
    fresh: bool,
    /// The state of an existing query was deleted.
    reset: bool,
    /// Set if the source has `maxDeliveries`. Expired leases stop
    /// counting towards `maxDeliveries` once the group has sent a partial ack or stored state under the partition's
    /// id, and while the default group reads state and has completed nothing yet. Then only cycles with a failure
    /// status count.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// A registration that needs `reset`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamConflict<'a> {
    success: bool,
    query_id: String,
    name: &'a str,
    code: &'static str,
    error: &'static str,
}

/// A registered query.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct StreamSummary<'a> {
    name: &'a str,
    query_id: String,
    source_queue: &'a str,
    sink_queue: Option<&'a str>,
    config_hash: &'a str,
    /// When it was last changed or reset.
    updated_at: ExactTimestamp,
}

/// A page of queries.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct StreamList<'a> {
    streams: Vec<StreamSummary<'a>>,
    /// Null on the last page.
    next_after: Option<&'a str>,
}

/// A query and the size of its state.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct StreamDetail<'a> {
    #[serde(flatten)]
    summary: StreamSummary<'a>,
    state_partitions: usize,
    state_rows: u64,
    /// Its share of `streams.memory_bytes`.
    state_bytes: u64,
}

/// The result of a deletion.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamDeleted {
    /// False if there was no such query.
    deleted: bool,
}

fn summary<'a>(request: &Request, stream: &'a Stream) -> StreamSummary<'a> {
    let query = stream.query();
    StreamSummary {
        name: stream.name(),
        query_id: id_text(query.state.query),
        source_queue: query.source,
        sink_queue: Some(query.sink).filter(|sink| !sink.is_empty() && request.app.check_queue(sink).is_ok()),
        config_hash: query.config_hash,
        updated_at: ExactTimestamp(stream.updated()),
    }
}

async fn register(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let body: StreamRegistration<'_> = parse(&received.bytes, app.config.limits.json_depth, "query")?;
    let (name, source) = (required("name", &body.name)?, required("source_queue", &body.source)?);
    let (config_hash, sink) = (required("config_hash", &body.config_hash)?, given(&body.sink));
    check_length("name", name, TEXT_BYTES_MAX)?;
    check_length("config_hash", config_hash, TEXT_BYTES_MAX)?;
    for queue in std::iter::once(source).chain(sink) {
        app.check_queue(queue)?;
        check_names(queue, "", "", app.config.limits.name_bytes)?;
    }
    let (reset, sink) = (body.reset.flatten().unwrap_or(false), sink.unwrap_or_default().into());
    let task =
        Register { name: name.into(), source: source.into(), sink, config_hash: config_hash.into(), reset };
    match app.register_stream(task).await? {
        Registration::Done { id, is_fresh: fresh } => {
            let (query_id, reset) = (id_text(id), reset && !fresh);
            let warning = app.limits_stream(source).await?.then(|| GATE_WARNING.to_owned());
            if warning.is_some() {
                // The published clients do not show the response to their users.
                tracing::warn!(query = name, queue = source, "{GATE_WARNING}");
            }
            Ok(json_value(&StreamRegistered {
                success: true,
                query_id,
                name,
                config_hash,
                fresh,
                reset,
                warning,
            }))
        }
        Registration::HashDiffers { id } => {
            let error = "config_hash mismatch: the state belongs to another operator chain; send reset: true to delete it, \
                         or use another name";
            let conflict = StreamConflict {
                success: false,
                query_id: id_text(id),
                name,
                code: "config_hash_mismatch",
                error,
            };
            Ok(json_status(StatusCode::CONFLICT, &conflict))
        }
        Registration::Foreign => {
            Err(denied("scope", "a query outside the token's scope has this name; use another one".into())
                .into())
        }
        Registration::TooMany => {
            let text =
                format!("{QUERIES_MAX} queries are registered, which is the maximum; delete unused ones");
            Err(Error::forbidden("streams_quota_exceeded", text).into())
        }
        Registration::Full(full) => Err(full.into()),
    }
}

async fn list(request: &mut Request) -> Reply {
    let StreamFilter { prefix, after, limit } = StreamFilter::read(&request.query()?)?;
    let limit = limit.unwrap_or(100).clamp(1, PAGE_MAX);
    let found = request
        .app
        .streams(ListStreams { prefix: prefix.unwrap_or_default(), after, limit: limit + 1 })
        .await?;
    let streams: Vec<_> = found.iter().take(limit).map(|stream| summary(request, stream)).collect();
    let next_after = found.get(limit).and(streams.last()).map(|last| last.name);
    Ok(json_value(&StreamList { streams, next_after }))
}

async fn inspect(request: &mut Request) -> Reply {
    let name = request.param("name")?;
    let first = request.app.streams(ListStreams { prefix: name.clone(), after: None, limit: 1 }).await?.pop();
    let stream = first.filter(|stream| stream.name() == name);
    let stream = stream.ok_or_else(|| Error::missing("stream_not_found", "no stream query has this name"))?;
    let mut detail = StreamDetail {
        summary: summary(request, &stream),
        state_partitions: 0,
        state_rows: 0,
        state_bytes: 0,
    };
    let mut after = None;
    loop {
        let page = request
            .app
            .stream_partitions(ListPartitions::new(stream.query().state.query, after, 0, PAGE_MAX))
            .await?;
        for partition in &page {
            detail.state_partitions += 1;
            detail.state_rows += partition.rows;
            detail.state_bytes += partition.bytes;
            after = Some(partition.id);
        }
        if page.len() < PAGE_MAX {
            return Ok(json_value(&detail));
        }
    }
}

async fn delete(request: &mut Request) -> Reply {
    let name = request.param("name")?;
    Ok(json_value(&StreamDeleted { deleted: request.app.delete_stream(name).await? }))
}
