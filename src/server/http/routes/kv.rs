//! The key-value routes.

use hyper::StatusCode;
use hyper::header::{ETAG, HeaderValue};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::http::App;
use crate::http::codec::kv::{outcome_bytes, put_outcome, put_page, put_precondition};
use crate::http::codec::page;
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_response, json_value};
use crate::http::model::kv::{KvPage, KvResponse, KvResult, KvWriteResponse};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::Error;
use crate::service::inflight::account::keep_only;
#[cfg(test)]
use crate::service::json::Count;
use crate::service::json::{Items, Text, envelope, given, parse, parse_list, put_number};
use crate::service::kv::{Entry, KvOperation, Op, Origin, Outcome, invalid};

const KEY_PATH: &str = "/api/v1/kv/{namespace}/{*key}";

/// A larger response counts against `limits.inflight_bytes`.
const SMALL_RESPONSE_BYTES: usize = 8 << 10;

pub(super) fn routes() -> Vec<Route> {
    // The handlers reject query strings and unknown body fields themselves, in this feature's error format.
    vec![
        Route::post("/api/v1/kv", batch)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("runKeyValueOperations")
            .summary("Read and write keys atomically")
            .details(
                "A namespace has 1 to 64 of `a-z`, `0-9`, `.`, `_` and `-`, and starts with a letter or \
                 digit. A request names up to 1024 keys, where a `getPrefix` counts its `limit`, writes \
                 up to a quarter of `log.cursor_file_bytes`, and lists up to 4 MiB of values; a key \
                 that a truncated `getMany` left out is in neither of its lists. Pass `nextAfter` as \
                 `after` until `truncated` is false; after a mass expiry, a page can be short or empty. \
                 The errors are 400 `kv_bad_request`, 403 `kv_quota_exceeded` and 413 \
                 `payload_too_large`. There is no rate limit. A scoped token cannot use the namespace \
                 `queen-locks`.",
            )
            .body::<KvRequest>()
            .returns::<KvResponse>()
            .checks_own_query()
            .example_body(BATCH_EXAMPLE)
            .strictness(Strictness::Lenient),
        Route::get(KEY_PATH, get)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("getKey")
            .summary("Read a key")
            .details(
                "`ETag` holds the version. A write with `If-Match` is rejected; use `expect`. An expired \
                 key is absent at once.",
            )
            .returns::<KvResult>(),
        Route::put(KEY_PATH, put)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("putKey")
            .summary("Write a key")
            .body::<KvPutRequest>()
            .returns::<KvWriteResponse>()
            .checks_own_query()
            .example_body(r#"{"value":{"status":"paid"},"ttlSeconds":86400,"expect":0,"required":false}"#)
            .strictness(Strictness::Lenient),
        Route::delete(KEY_PATH, delete)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Drain)
            .id("deleteKey")
            .summary("Delete a key")
            .optional_body::<KvDeleteRequest>()
            .returns::<KvWriteResponse>()
            .checks_own_query()
            .example_body(r#"{"expect":1796040000123456,"required":false}"#)
            .strictness(Strictness::Lenient),
        Route::get("/api/v1/resources/kv/namespaces", namespaces)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Normal)
            .id("listKeyValueNamespaces")
            .summary("List the key-value namespaces")
            .query::<NamespaceQuery>()
            .returns::<KvNamespaces>()
            .example_query("after=carts&limit=100"),
        Route::post("/api/v1/resources/kv/list", list)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Normal)
            .id("listKeys")
            .summary("List the keys of a namespace")
            .body::<KvListRequest>()
            .returns::<KvPage>()
            .example_body(
                r#"{"namespace":"orders","prefix":"order-","after":"order-1","limit":100,"keysOnly":false}"#,
            )
            .strictness(Strictness::Lenient),
    ]
}

const BATCH_EXAMPLE: &str = r#"{"operations":[
    {"op":"put","ns":"orders","key":"order-4711","value":{"status":"paid"},"ttlSeconds":86400,"expect":0,"required":false},
    {"op":"incr","ns":"orders","key":"paid","delta":1,"min":0,"max":1000,"forever":true},
    {"op":"getMany","ns":"orders","keys":["paid"]},
    {"op":"getPrefix","ns":"orders","prefix":"order-","after":"order-1","limit":100,"keysOnly":true}]}"#;

envelope!(
    /// Operations that take effect together. The bare array is accepted too.
    strict KvRequest {
        /// Each sees the effects of the earlier ones. A key may be written once.
        "operations" operations: Items<KvOperation<'a>> [required] => {"maxItems": 256},
    }
);

envelope!(
    /// A value, with either `ttlSeconds` or `forever`.
    strict KvPutRequest {
        /// Any JSON value of up to 64 KiB.
        "value" value: &'a RawValue [required],
        /// The lifetime from now.
        "ttlSeconds" ttl_seconds: Option<&'a RawValue> as Option<Count> => {"minimum": 1},
        /// Keeps the key until it is deleted.
        "forever" forever: Option<bool>,
        /// With a version in `expect`: keeps the expiry, in place of `ttlSeconds` and `forever`.
        "keepExpiry" keep_expiry: Option<bool>,
        /// Writes only if the key has this version, or with 0, if it does not exist.
        "expect" expect: &'a RawValue as Count,
        /// Reports a write that is not applied as `kv_precondition`.
        "required" required: Option<bool>,
    }
);

envelope!(
    /// The condition of a deletion.
    strict KvDeleteRequest {
        /// Deletes only this version.
        "expect" expect: &'a RawValue as Count,
        /// Reports a deletion that is not applied as `kv_precondition`.
        "required" required: Option<bool>,
    }
);

envelope!(
    /// Selects a page of keys.
    KvListRequest {
        /// The namespace to list.
        "namespace" namespace: Option<Text<'a>> [required] => {"pattern": "^[a-z0-9][a-z0-9._-]{0,63}$"},
        /// Only keys that start with this text.
        "prefix" prefix: Option<Text<'a>>,
        /// Only keys after this one.
        "after" after: Option<Text<'a>>,
        /// The page size: 100 by default, at most 1000.
        "limit" limit: Option<i64>,
        /// Omits the values.
        "keysOnly" keys_only: Option<bool>,
    }
);

parameters!(NamespaceQuery {
    /// Only namespaces after this one.
    "after" after: Option<String>,
    /// The page size: 100 by default, at most 1000.
    "limit" limit: Option<usize>,
});

/// A page of namespaces, ordered by name.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct KvNamespaces {
    namespaces: Vec<KvNamespace>,
    truncated: bool,
    /// The `after` of the next page; null on the last one.
    next_after: Option<String>,
}

/// A namespace. Its figures include expired keys that have not been removed yet.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct KvNamespace {
    namespace: String,
    keys: u64,
    /// What its keys count against `kv.memory_bytes`.
    bytes: u64,
}

/// The form of a successful response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Results,
    Single,
    Page,
}

fn kv_error(error: Error) -> ApiError {
    ApiError::from(error).of_state("kv_bad_request")
}

/// Ignoring a parameter such as `?expect=3` would make a write unconditional.
fn reject_query(request: &Request) -> Result<(), ApiError> {
    if request.parts.uri.query().is_none_or(str::is_empty) {
        return Ok(());
    }
    let text =
        "key-value routes take no query string; put options in the body, and encode a '?' in a key as %3F";
    Err(kv_error(invalid("kv_no_query_string", text)))
}

async fn batch(request: &mut Request) -> Reply {
    reject_query(request)?;
    let received = request.json_body().await?;
    let ops = parse_batch(&request.app, &received.bytes).map_err(kv_error)?;
    run(&request.app, ops, Form::Results, received).await
}

fn parse_batch(app: &App, body: &[u8]) -> Result<Vec<Op>, Error> {
    let depth = app.config.limits.json_depth;
    let Items(operations) = if body.trim_ascii_start().starts_with(b"[") {
        parse_list(body, depth, "kv", 256)?
    } else {
        let KvRequest { operations } = parse(body, depth, "kv")?;
        operations.ok_or_else(|| Error::bad_body("bad kv body: operations is required"))?
    };
    app.kv_ops(&operations, Origin::Call)
}

/// Validates an operation whose namespace and key are in the path.
fn on_path(request: &Request, op: &str, fields: KvOperation<'_>) -> Result<Vec<Op>, ApiError> {
    reject_query(request)?;
    let (namespace, key) = (request.param("namespace")?, request.param("key")?);
    let KvOperation { op, ns, key, .. } = KvOperation::on(op, &namespace, &key);
    request.app.kv_ops(&[KvOperation { op, ns, key, ..fields }], Origin::Call).map_err(kv_error)
}

async fn get(request: &mut Request) -> Reply {
    let ops = on_path(request, "get", KvOperation::default())?;
    run(&request.app, ops, Form::Single, ()).await
}

async fn put(request: &mut Request) -> Reply {
    // First, because options in the query are the likely cause of a missing body.
    reject_query(request)?;
    let received = request.json_body().await?;
    let KvPutRequest { value, ttl_seconds, forever, keep_expiry, expect, required } =
        parse(&received.bytes, request.app.config.limits.json_depth, "kv").map_err(kv_error)?;
    let ops = on_path(
        request,
        "put",
        KvOperation { value, ttl_seconds, forever, keep_expiry, expect, required, ..KvOperation::default() },
    )?;
    run(&request.app, ops, Form::Single, received).await
}

async fn delete(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let KvDeleteRequest { expect, required } = match received.bytes.trim_ascii() {
        b"" | b"null" => KvDeleteRequest::default(),
        body => parse(body, request.app.config.limits.json_depth, "kv").map_err(kv_error)?,
    };
    let ops = on_path(request, "delete", KvOperation { expect, required, ..KvOperation::default() })?;
    run(&request.app, ops, Form::Single, received).await
}

async fn list(request: &mut Request) -> Reply {
    reject_query(request)?;
    let received = request.json_body().await?;
    let ops = parse_listing(&request.app, &received.bytes).map_err(kv_error)?;
    run(&request.app, ops, Form::Page, received).await
}

fn parse_listing(app: &App, body: &[u8]) -> Result<Vec<Op>, Error> {
    let KvListRequest { namespace, prefix, after, limit, keys_only } =
        parse(body, app.config.limits.json_depth, "list")?;
    let scan = KvOperation::on("getPrefix", given(&namespace).unwrap_or_default(), "");
    app.kv_ops(&[KvOperation { prefix, after, limit, keys_only, ..scan }], Origin::Listing)
}

/// Runs operations and renders their results. `body` keeps its share of `limits.inflight_bytes` until they are durable.
async fn run(app: &App, ops: Vec<Op>, form: Form, body: impl Send) -> Reply {
    let outcomes = match app.kv(ops).await.map_err(kv_error)? {
        Ok(outcomes) => outcomes,
        Err(failed) => {
            return Ok(json_response(
                StatusCode::OK,
                object(0, |out| put_precondition(out, &failed, failed.index)),
            ));
        }
    };
    drop(body);
    keep_only(0);
    let bytes = outcomes.iter().map(outcome_bytes).sum();
    let permit = if bytes > SMALL_RESPONSE_BYTES {
        Some(Box::pin(app.room_for_done(bytes as u64)).await)
    } else {
        None
    };
    let json = object(bytes, |out| render(out, &outcomes, form));
    let mut response = match permit {
        Some(permit) => page::respond(json, permit),
        None => json_response(StatusCode::OK, json),
    };
    if let (Form::Single, [Outcome::Get(Entry::Found(row))]) = (form, outcomes.as_slice())
        && let Ok(tag) = HeaderValue::try_from(format!("\"{}\"", row.version()))
    {
        response.headers_mut().insert(ETAG, tag);
    }
    Ok(response)
}

/// A JSON object of members that each start with a comma.
fn object(capacity: usize, members: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::with_capacity(capacity);
    members(&mut out);
    if let Some(comma) = out.first_mut() {
        *comma = b'{';
    }
    out.push(b'}');
    out
}

fn render(out: &mut Vec<u8>, outcomes: &[Outcome], form: Form) {
    match (form, outcomes) {
        (Form::Page, [Outcome::Page(page)]) => put_page(out, page),
        (Form::Single, [outcome]) => {
            out.extend_from_slice(br#","index":0"#);
            put_outcome(out, outcome);
        }
        _ => {
            out.extend_from_slice(br#","results":["#);
            for (index, outcome) in outcomes.iter().enumerate() {
                out.extend_from_slice(if index == 0 { br#"{"index":"# } else { br#",{"index":"# });
                put_number(out, index as u64);
                put_outcome(out, outcome);
                out.push(b'}');
            }
            out.push(b']');
        }
    }
}

async fn namespaces(request: &mut Request) -> Reply {
    let NamespaceQuery { after, limit } = NamespaceQuery::read(&request.query()?)?;
    let (app, limit) = (&request.app, limit.unwrap_or(100).clamp(1, 1000));
    let mut found = app.kv_namespaces(&after.unwrap_or_default(), limit + 1).await?;
    let truncated = found.len() > limit;
    found.truncate(limit);
    let next_after = found.last().filter(|_| truncated).map(|(name, _)| name.clone());
    let rows = found.into_iter().map(|(namespace, usage)| KvNamespace {
        namespace,
        keys: usage.rows,
        bytes: usage.memory_bytes,
    });
    Ok(json_value(&KvNamespaces { namespaces: rows.collect(), truncated, next_after }))
}
