//! Reads the state of a query.

use std::borrow::Cow;
use std::sync::Arc;

use comb_broker::tasks;
use comb_storage::format::stream::StateId;
use comb_storage::types::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{partition_id, query_id, required};
use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::json::schema::ExactTimestamp;
use crate::service::json::{Count, ITEM_BYTES, Items, Text, envelope, given, parse};
use crate::service::streams::{ListPartitions, Row, Selection, cipher_id};
use crate::service::{Error, Service};

/// Larger responses are rendered on a blocking thread.
const INLINE_BYTES: u64 = 256 << 10;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/streams/v1/state/get", get).rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("getStreamState")
            .summary("Read a query's state for one partition")
            .details(
                "An unknown query or partition reads as empty. A read of more than 1024 rows is a \
                 snapshot only under the partition's lease.",
            )
            .body::<StreamStateRequest>()
            .returns::<StreamState>()
            .example_body(
                r#"{"query_id":"0193aaaa-0000-7000-8000-000000000001","partition_id":"17","keys":["sum"],"key_prefix":"s",
                "ripe_at_or_before":1767225600000,"after":"a","limit":100}"#,
            )
            .strictness(Strictness::Lenient),
        Route::post("/streams/v1/state/partitions", partitions).rules(Level::ReadOnly, Scope::ById, Audit::Exempt, Limit::Normal)
            .id("listStreamPartitions")
            .summary("List the partitions for which a query has state")
            .body::<StreamPartitionsRequest>()
            .returns::<StreamPartitions>()
            .example_body(r#"{"query_id":"0193aaaa-0000-7000-8000-000000000001","untouched_for_ms":30000,"after":"17","limit":100}"#)
            .strictness(Strictness::Lenient),
    ]
}

envelope!(
    /// Selects state rows. A row must match all filters.
    StreamStateRequest {
        /// The id from the registration.
        "query_id" query: Text<'a> [required] => {"format": "uuid"},
        /// The `partitionId` of the source messages.
        "partition_id" partition: Text<'a> [required],
        /// Only these keys. An empty list selects all.
        "keys" keys: Option<Items<Text<'a>>>,
        /// Only keys that start with this.
        "key_prefix" prefix: Option<Text<'a>>,
        /// Only values with a numeric `windowEnd` that is at most this.
        "ripe_at_or_before" ripe: Option<f64>,
        /// The `next` of the previous page.
        "after" after: Option<Text<'a>>,
        /// Maximum rows to examine. The default is all.
        "limit" limit: Option<Count>,
    }
);

envelope!(
    /// Selects partitions that have state.
    StreamPartitionsRequest {
        /// The id from the registration.
        "query_id" query: Text<'a> [required] => {"format": "uuid"},
        /// Only partitions whose newest row has at least this age.
        "untouched_for_ms" idle_ms: Option<Count>,
        /// The `next` of the previous page.
        "after" after: Option<Text<'a>>,
        /// The page size. The default is 1000 and the maximum 10000.
        "limit" limit: Option<Count>,
    }
);

/// State rows in key order.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamState<'a> {
    success: bool,
    rows: Vec<StreamRow<'a>>,
    /// Present if `limit` cut the result short.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<Cow<'a, str>>,
}

/// A state row.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamRow<'a> {
    key: Cow<'a, str>,
    /// Any JSON value.
    #[cfg_attr(test, schemars(with = "Value"))]
    value: Box<RawValue>,
    /// Changes with every write. Send it as `expect` in a cycle.
    version: u64,
    updated_at: ExactTimestamp,
}

/// A page of partitions, by id.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamPartitions<'a> {
    success: bool,
    partitions: Vec<StreamPartition<'a>>,
    /// Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// A partition that has state.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct StreamPartition<'a> {
    partition_id: String,
    partition: &'a str,
    queue: &'a str,
    /// Of its newest row.
    updated_at: ExactTimestamp,
}

fn window_end(value: &[u8]) -> Option<f64> {
    #[derive(Deserialize)]
    struct Window {
        #[serde(rename = "windowEnd")]
        end: f64,
    }
    // serde would also read a struct from an array.
    serde_json::from_slice::<Window>(value).ok().filter(|_| value.starts_with(b"{")).map(|window| window.end)
}

fn key_of(row: &Row) -> Cow<'_, str> {
    String::from_utf8_lossy(StateId::split(row.key()).map_or(&[], |(.., key)| key))
}

fn render(service: &Service, found: &[Row], limit: usize, ripe: Option<f64>) -> Reply {
    let (mut rows, mut decryptor) = (Vec::new(), service.keys().decryptor());
    for row in found.iter().take(limit) {
        let value = decryptor.payload(cipher_id(row.key()), row.value())?;
        if ripe.is_none_or(|ripe| window_end(value).is_some_and(|end| end <= ripe)) {
            let value = serde_json::from_slice(value)
                .map_err(|error| Error::internal(format!("a state row is not JSON: {error}")))?;
            rows.push(StreamRow {
                key: key_of(row),
                value,
                version: row.version(),
                updated_at: ExactTimestamp(WallTime(row.version())),
            });
        }
    }
    let next = found.get(limit).and(found.get(limit - 1)).map(key_of);
    Ok(json_value(&StreamState { success: true, rows, next }))
}

/// Adds the fields that clients expect when a read is invalid.
fn invalid(error: Error) -> Error {
    error.with("success", false).with("rows", Value::Array(Vec::new()))
}

async fn get(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &request.app;
    let body: StreamStateRequest<'_> =
        parse(&received.bytes, app.config.limits.json_depth, "state").map_err(invalid)?;
    let limit =
        body.limit.flatten().map_or(u64::MAX, |Count(limit)| limit).clamp(1, i32::MAX as u64) as usize;
    let (Items(keys), ripe) = (body.keys.flatten().unwrap_or_default(), body.ripe.flatten());
    let selection = Selection {
        query: query_id(&body.query).map_err(invalid)?,
        partition: required("partition_id", &body.partition)
            .and_then(|id| partition_id("partition_id", id))
            .map_err(invalid)?,
        keys: (!keys.is_empty()).then(|| keys.iter().map(|key| key.as_str().to_owned()).collect()),
        prefix: given(&body.prefix).unwrap_or_default().to_owned(),
        after: body.after.flatten().map(|after| after.0.into_owned()),
        limit: limit + 1,
        is_flush: ripe.is_some(),
    };
    let rows = app.stream_state(selection).await?;
    let bytes: u64 = rows.iter().map(Row::memory_bytes).sum();
    // Each row is copied once as a value, and once into the response.
    let (permit, app) = (app.room(2 * bytes + (rows.len() * ITEM_BYTES) as u64).await?, Arc::clone(app));
    let respond = move || {
        let mut response = render(&app, &rows, limit, ripe)?;
        response.body_mut().hold(permit);
        Ok(response)
    };
    if bytes <= INLINE_BYTES {
        return respond();
    }
    tasks::spawn_blocking(respond).await.map_err(|error| Error::internal(error.to_string()))?
}

async fn partitions(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let body: StreamPartitionsRequest<'_> =
        parse(&received.bytes, app.config.limits.json_depth, "partitions")?;
    let after = given(&body.after).map(|after| partition_id("after", after)).transpose()?;
    let idle_us = body.idle_ms.flatten().unwrap_or_default().0.saturating_mul(1000);
    let limit = body.limit.flatten().map_or(1000, |Count(limit)| limit.clamp(1, 10_000) as usize);
    let found =
        app.stream_partitions(ListPartitions::new(query_id(&body.query)?, after, idle_us, limit + 1)).await?;
    let partitions = found.iter().take(limit).map(|state| StreamPartition {
        partition_id: state.id.0.to_string(),
        partition: &state.name,
        queue: &state.queue,
        updated_at: ExactTimestamp(state.updated),
    });
    let partitions: Vec<_> = partitions.collect();
    let next = found.get(limit).and(partitions.last()).map(|last| last.partition_id.clone());
    Ok(json_value(&StreamPartitions { success: true, partitions, next }))
}
