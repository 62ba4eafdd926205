//! `POST /api/v1/operations/…`: evidence steps, one at a time or in a batch.

use schemars::JsonSchema;
use serde::Serialize;

use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Level, Request, Route, Strictness};
use crate::service::evidence::model::{StepResponse, StepResult};
use crate::service::evidence::steps::{EvidenceStep, batch_result, requests};
use crate::service::json::{Items, envelope, parse};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/operations/batch", Level::ReadWrite, batch)
            .drains()
            .id("takeSteps")
            .summary("Take steps of many operations at once")
            .body::<StepBatch>()
            .returns::<StepResults>()
            .example_body(BATCH_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/reserve", Level::ReadWrite, take)
            .drains()
            .id("reserveOperation")
            .summary("Own an operation whose message is leased")
            .partial_body::<EvidenceStep>(&["leaseId"])
            .returns::<StepResponse>()
            .example_body(r#"{"leaseId":"0193aaaa-0000-4000-8000-000000000003"}"#)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/claim", Level::ReadWrite, take)
            .drains()
            .id("claimOperation")
            .summary("Own an operation without its message")
            .partial_body::<EvidenceStep>(&[])
            .returns::<StepResponse>()
            .example_body(r#"{"seconds":60}"#)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/handoff", Level::ReadWrite, take)
            .drains()
            .id("handoffOperation")
            .summary("Record that the data needed to resume is durable elsewhere")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence", "reference"])
            .returns::<StepResponse>()
            .example_body(HANDOFF_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/attempt", Level::ReadWrite, take)
            .drains()
            .id("attemptOperation")
            .summary("Announce a call to the provider")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence", "attemptId"])
            .returns::<StepResponse>()
            .example_body(ATTEMPT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/confirm", Level::ReadWrite, take)
            .drains()
            .id("confirmOperation")
            .summary("Report that the effect happened")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .returns::<StepResponse>()
            .example_body(CONFIRM_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/deny", Level::ReadWrite, take)
            .drains()
            .id("denyOperation")
            .summary("Report that the attempt had no effect")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .returns::<StepResponse>()
            .example_body(DENY_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/unknown", Level::ReadWrite, take)
            .drains()
            .id("markOperationUnknown")
            .summary("Report that the outcome of the attempt is unknown")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence", "attemptId"])
            .returns::<StepResponse>()
            .example_body(UNKNOWN_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/reconcile", Level::ReadWrite, take)
            .drains()
            .id("reconcileOperation")
            .summary("Record the real outcome")
            .partial_body::<EvidenceStep>(&["outcome", "reconciler"])
            .returns::<StepResponse>()
            .example_body(RECONCILE_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/commit", Level::ReadWrite, take)
            .drains()
            .id("commitOperation")
            .summary("Record the local commit of a confirmed effect")
            .partial_body::<EvidenceStep>(&[])
            .returns::<StepResponse>()
            .example_body(COMMIT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/postpone", Level::ReadWrite, take)
            .drains()
            .id("postponeOperation")
            .summary("Report no effect without counting a failure")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .returns::<StepResponse>()
            .example_body(DENY_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/lookup", Level::ReadWrite, take)
            .drains()
            .id("claimLookup")
            .summary("Claim the lookup of an unknown outcome")
            .partial_body::<EvidenceStep>(&["lookupId"])
            .returns::<StepResponse>()
            .example_body(LOOKUP_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/found", Level::ReadWrite, take)
            .drains()
            .id("recordFoundResult")
            .summary("Record a result that a lookup found")
            .partial_body::<EvidenceStep>(&["resultId", "reconciler"])
            .returns::<StepResponse>()
            .example_body(FOUND_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/heartbeat", Level::ReadWrite, take)
            .drains()
            .id("heartbeatOperation")
            .summary("Report progress during slow work")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .returns::<StepResponse>()
            .example_body(HEARTBEAT_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/compensate", Level::ReadWrite, take)
            .drains()
            .id("compensateOperation")
            .summary("Record the compensation of a terminal failure or a double effect")
            .partial_body::<EvidenceStep>(&["resultId", "by"])
            .returns::<StepResponse>()
            .example_body(COMPENSATE_EXAMPLE)
            .strictness(Strictness::DryRun),
        Route::post("/api/v1/operations/{id}/terminate", Level::ReadWrite, take)
            .drains()
            .id("terminateOperation")
            .summary("Forbid further attempts")
            .partial_body::<EvidenceStep>(&["reason", "by"])
            .returns::<StepResponse>()
            .example_body(TERMINATE_EXAMPLE)
            .strictness(Strictness::Query),
        Route::post("/api/v1/operations/{id}/reopen", Level::ReadWrite, take)
            .drains()
            .id("reopenOperation")
            .summary("Allow attempts at a terminated operation")
            .partial_body::<EvidenceStep>(&["reason", "by"])
            .returns::<StepResponse>()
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

const COMMIT_EXAMPLE: &str = r#"{"resultId":"ch_4711","by":"billing-ops","reason":"marked as paid by hand"}"#;

const LOOKUP_EXAMPLE: &str =
    r#"{"lookupId":"worker-7","seconds":30,"attemptSeconds":90,"requireLocalCommit":true,"finished":false}"#;

const FOUND_EXAMPLE: &str = r#"{"resultId":"ch_4711","source":"payments","observedAt":"2026-11-30T12:00:00Z",
    "reconciler":"billing-ops","requireLocalCommit":true}"#;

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
    /// Steps to take in order.
    strict StepBatch {
        /// Each step succeeds or fails by itself.
        "steps" steps: Option<Items<EvidenceStep<'a>>> [required] => {"minItems": 1},
    }
);

/// One result per step, in order.
#[derive(Serialize, JsonSchema)]
pub(crate) struct StepResults {
    results: Vec<StepResult>,
}

/// `POST /api/v1/operations/batch`: 200 with a verdict per step.
async fn batch(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let app = &*request.app;
    let limits = &app.config.limits;
    let body: StepBatch<'_> = parse(&received.bytes, limits.json_depth, "batch")?;
    request.audit_decisions(&body.steps)?;
    let requests = requests(&body.steps.flatten().unwrap_or_default(), limits)?;
    if requests.is_empty() {
        return Err(ApiError::bad_request("steps is required: a list of steps, at least one"));
    }
    let results = app.take_steps(requests).await?.iter().map(batch_result).collect();
    Ok(json_value(&StepResults { results }))
}
