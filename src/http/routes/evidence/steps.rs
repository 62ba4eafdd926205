//! `POST /api/v1/operations/…`: evidence steps, one at a time or in a batch.

use serde_json::{Value, json};

use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::evidence::steps::{Asked, any_requests, batch_result};
use crate::service::json::{Items, envelope, parse};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/operations/batch", Level::ReadWrite, batch)
            .summary("Take steps of many operations at once")
            .example_body(BATCH_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/reserve", Level::ReadWrite, take)
            .summary("Own an operation whose message is leased")
            .example_body(r#"{"leaseId":"0193aaaa-0000-4000-8000-000000000003"}"#)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/claim", Level::ReadWrite, take)
            .summary("Own an operation without its message")
            .example_body(r#"{"seconds":60}"#)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/handoff", Level::ReadWrite, take)
            .summary("What is needed to go on is durable elsewhere")
            .example_body(HANDOFF_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/attempt", Level::ReadWrite, take)
            .summary("The provider is about to be called")
            .example_body(ATTEMPT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/confirm", Level::ReadWrite, take)
            .summary("The effect has evidence")
            .example_body(CONFIRM_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/deny", Level::ReadWrite, take)
            .summary("The attempt had no effect")
            .example_body(DENY_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/unknown", Level::ReadWrite, take)
            .summary("Nobody knows what came of the attempt")
            .example_body(UNKNOWN_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/reconcile", Level::ReadWrite, take)
            .summary("Somebody found out whether it happened")
            .example_body(RECONCILE_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/heartbeat", Level::ReadWrite, take)
            .summary("Report progress during slow work")
            .example_body(HEARTBEAT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/compensate", Level::ReadWrite, take)
            .summary("Record the compensation of a terminal failure or a double effect")
            .example_body(COMPENSATE_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/terminate", Level::ReadWrite, take)
            .summary("Give an operation up")
            .example_body(TERMINATE_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post("/api/v1/operations/{id}/reopen", Level::ReadWrite, take)
            .summary("Allow another attempt at what was given up")
            .example_body(
                r#"{"reason":"order renewed","by":"billing-ops","attemptId":"1","fence":4294967296}"#,
            )
            .strictness(Strictness::DryRun),
    ]
}

const BATCH_EXAMPLE: &str = r#"{"steps":[{"operationId":"0193aaaa-0000-4000-8000-000000000002","step":"attempt",
    "ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1"}]}"#;

const HANDOFF_EXAMPLE: &str =
    r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"reference":"outbox/4711"}"#;

const ATTEMPT_EXAMPLE: &str =
    r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1"}"#;

const CONFIRM_EXAMPLE: &str = r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"resultId":"ch_4711",
    "source":"payments","observedAt":"2026-11-30T12:00:00Z"}"#;

const DENY_EXAMPLE: &str = r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1",
    "reason":"declined"}"#;

const UNKNOWN_EXAMPLE: &str = r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"attemptId":"charge-1",
    "reason":"no response"}"#;

const RECONCILE_EXAMPLE: &str = r#"{"attemptId":"1","fence":4294967296,
    "outcome":"happened","reconciler":"billing-ops","reason":"found by its key","resultId":"ch_4711",
    "source":"payments","observedAt":"2026-11-30T12:00:00Z"}"#;

const HEARTBEAT_EXAMPLE: &str = r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,
    "attemptId":"charge-1","progress":"3 of 10 parts"}"#;

const COMPENSATE_EXAMPLE: &str = r#"{"resultId":"re_4711","source":"payments","observedAt":"2026-11-30T12:00:00Z",
    "by":"billing-ops","reason":"refunded"}"#;

const TERMINATE_EXAMPLE: &str =
    r#"{"attemptId":"1","fence":4294967296,"reason":"order cancelled","by":"billing-ops"}"#;

/// Takes the step that the last path segment names: 200 with the operation's record and the step's results.
async fn take(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let name = request.parts.uri.path().rsplit('/').next().unwrap_or_default();
    let body = if received.bytes.trim_ascii().is_empty() { &b"{}"[..] } else { &received.bytes };
    let asked = parse(body, request.app.config.limits.json_depth, name)?;
    Ok(json_value(&request.app.step(&request.param("id")?, name, &asked).await?))
}

envelope!(
    /// Many steps.
    strict Batch { "steps" steps: Option<Items<Asked<'a>>> }
);

/// `POST /api/v1/operations/batch`: 200 with a verdict per step.
async fn batch(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let body: Batch<'_> = parse(&received.bytes, limits.json_depth, "batch")?;
    request.audit_decisions(&body.steps)?;
    let requests = any_requests(&body.steps.flatten().unwrap_or_default(), limits)?;
    if requests.is_empty() {
        return Err(ApiError::bad_request("steps is required: a list of steps, at least one"));
    }
    let results: Vec<Value> = app.take_steps(requests).await?.iter().map(batch_result).collect();
    Ok(json_value(&json!({"results": results})))
}
