//! `POST /api/v1/operations/…`: evidence steps, one at a time or in a batch.

use serde::Serialize;

use crate::http::codec::response::{Reply, json_value};
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::evidence::model::{StepResponse, StepResult};
use crate::service::evidence::steps::{EvidenceStep, requests, result};
use crate::service::json::{Items, envelope, parse};

pub(super) fn routes() -> Vec<Route> {
    let step = |path, audit| {
        Route::post(path, take)
            .rules(Level::ReadWrite, Scope::ById, audit, Limit::Drain)
            .returns::<StepResponse>()
            .strictness(Strictness::DryRun)
    };
    vec![
        Route::post("/api/v1/operations/batch", batch)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("takeSteps")
            .summary("Take steps of many operations at once")
            .details(
                "It applies up to `limits.pop_batch_max` steps in order and in one commit, and a \
                 rejection does not stop the others. A step that is resent with the same `attemptId`, \
                 `reference` or `resultId` succeeds again. A rejected step gets 409 with the current \
                 `operation` and a `code`, and a reported result may still have been recorded.\n\n\
                 An operator sends the `revision` of the record with `reconcile`, `found`, `terminate`, `reopen`, \
                 `compensate`, `commit` and `conclude`. A rejection then changes nothing. It is 412 \
                 `precondition_failed` if the operation has changed, also by an earlier copy of the same request. \
                 A step that adds nothing to the record returns `unchanged`.\n\n\
                 What to do after a rejection, of this route or of a single step:\n\n\
                 - After `stale_fence`, `lease_ended` or `not_delivered`, stop and pop again.\n\n\
                 - After `not_reserved`, send `reserve`.\n\n\
                 - After `reserved`, `not_confirmed`, `result_differs` or `no_failure_step`, ack \
                 `retry`.\n\n\
                 - After `effect_exists` or `handed_off`, make the local commit if there is one, and \
                 ack `completed`.\n\n\
                 - After `terminal` or `conflicting`, ack `failed`.\n\n\
                 - After `effect_unknown` or `provider_window_expired`, neither call nor ack, but look \
                 the outcome up.\n\n\
                 - After `attempt_open`, report your attempt's outcome; after `attempt_over`, use a new \
                 `attemptId`.\n\n\
                 - After `handoff_exists`, resume from the recorded reference, and after \
                 `nothing_pending` there is nothing to claim.\n\n\
                 - After `group_paused`, `rate_limited`, `too_early` or `lookup_claimed`, try later.\n\n\
                 - After `no_attempt`, `not_unknown` or `not_terminal`, continue from the returned \
                 state.\n\n\
                 - `result_required` and `not_authoritative` mean that the evidence does not meet the \
                 contract and was not stored.\n\n\
                 - After `invalid_result`, report `deny` or `unknown`, or repeat `conclude` without \
                 `resultId`. Nothing was stored.\n\n\
                 - `held_after_restore`, `owner_only`, `group_deleted`, `too_many_compensations` and \
                 404 `no_such_operation` need an operator.\n\n\
                 The fields `by` and `reconciler` grant nothing; the history records them beside the \
                 authenticated subject. Without the permission to reconcile, only the holder of the \
                 latest `ownerToken` can resolve an indeterminate operation, with a late `confirm`.",
            )
            .body::<StepBatch>()
            .returns::<StepResults>()
            .example_body(BATCH_EXAMPLE)
            .strictness(Strictness::DryRun),
        step("/api/v1/operations/{id}/reserve", Audit::Exempt)
            .id("reserveOperation")
            .summary("Own an operation whose message is leased")
            .details("A client that cannot pop with `reserve=true` sends this with the message's `leaseId`.")
            .partial_body::<EvidenceStep>(&["leaseId"])
            .example_body(r#"{"leaseId":"0193aaaa-0000-4000-8000-000000000003"}"#),
        step("/api/v1/operations/{id}/claim", Audit::Exempt)
            .id("claimOperation")
            .summary("Own an operation without its message")
            .details(
                "It takes over handed-off work even from a live owner, before or after the ack, and \
                 needs the group's contract. Other relays get `reserved` until the claim ends. After \
                 the ack, the state stays `acknowledged` except during an attempt, and the message is \
                 not delivered again. If the claim ends during an attempt, or a restore may have lost \
                 one, the operation becomes indeterminate.",
            )
            .partial_body::<EvidenceStep>(&[])
            .example_body(r#"{"seconds":60}"#),
        step("/api/v1/operations/{id}/handoff", Audit::Exempt)
            .id("handoffOperation")
            .summary("Record that the data needed to resume is durable elsewhere")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence", "reference"])
            .example_body(HANDOFF_EXAMPLE),
        step("/api/v1/operations/{id}/attempt", Audit::Exempt)
            .id("attemptOperation")
            .summary("Announce a call to the provider")
            .details(
                "`callBefore` is `attemptMaxSeconds` after the attempt, or `attemptSeconds` if that is \
                 longer, which also survives a shorter contract.",
            )
            .partial_body::<EvidenceStep>(&["ownerToken", "fence", "attemptId"])
            .example_body(ATTEMPT_EXAMPLE),
        step("/api/v1/operations/{id}/confirm", Audit::Exempt)
            .id("confirmOperation")
            .summary("Report that the effect happened")
            .details(
                "Without an attempt it gets `attempt_required` and makes the operation indeterminate, \
                 unless attempts are optional; do not repeat the effect. A result that is late, comes \
                 from a former owner or contradicts the record is kept under `anomalies` (the first 31 \
                 and the newest). If the record showed no effect, the operation becomes indeterminate, \
                 at once or at the next `deny` or `reopen`.\n\n\
                 A `resultId` gets 422 `invalid_result` if it is blank, a missing value such as `None` or \
                 `ch_undefined`, a failure status such as `card_declined` or `error: ...`, 0, -1, a number \
                 from 400 to 599, or an object or list as text. The same applies to `found`, `reconcile`, the \
                 evidence of an ack and the `reference` of a handoff. If your ids can have such a form, add a \
                 prefix such as `id-`.",
            )
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .example_body(CONFIRM_EXAMPLE),
        step("/api/v1/operations/{id}/deny", Audit::Exempt)
            .id("denyOperation")
            .summary("Report that the attempt had no effect")
            .details("Omit `attemptId` if you announced no attempt.")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .example_body(DENY_EXAMPLE),
        step("/api/v1/operations/{id}/unknown", Audit::Exempt)
            .id("markOperationUnknown")
            .summary("Report that the outcome of the attempt is unknown")
            .partial_body::<EvidenceStep>(&["ownerToken", "fence", "attemptId"])
            .example_body(UNKNOWN_EXAMPLE),
        step("/api/v1/operations/{id}/reconcile", Audit::As("operation.reconcile"))
            .id("reconcileOperation")
            .summary("Record the real outcome")
            .details(
                "`did_not_happen` gets `too_early` until `callBefore`. Here and in `terminate` and \
                 `reopen`, send the `attemptId` and `fence` that you checked, so that a late request \
                 gets `stale_attempt` or `stale_fence`. An identical `did_not_happen` or `reopen`, or \
                 one that names no attempt after 32 others, gets `repeated_decision`; name the attempt \
                 or give a new `reason`.\n\n\
                 With `revision`, `happened` also confirms an operation that shows no effect. If the operation has \
                 another result, is terminated or has an open attempt, it gets `contrary_result` and records nothing; \
                 send `found` if the result is real. Without `revision`, a result that contradicts the record is \
                 rejected but kept under `anomalies`, and an operation that showed no effect becomes indeterminate.",
            )
            .partial_body::<EvidenceStep>(&["outcome", "reconciler"])
            .example_body(RECONCILE_EXAMPLE),
        step("/api/v1/operations/{id}/commit", Audit::Exempt)
            .id("commitOperation")
            .summary("Record the local commit of a confirmed effect")
            .details(
                "An operator sends it with `by` and `reason` after fixing the data by hand. Without \
                 `by`, it gets `commit_before_restore` if the message was not delivered since a \
                 restore; run the step again at the next delivery.",
            )
            .partial_body::<EvidenceStep>(&[])
            .example_body(COMMIT_EXAMPLE),
        step("/api/v1/operations/{id}/conclude", Audit::Exempt)
            .id("concludeOperation")
            .summary("Record the failure step of an operation that was terminated without an effect")
            .details(
                "A worker sends the operation's `fence`, and an operator `by` and `reason`. A \
                 `resultId` is recorded as a compensation. It gets 422 `invalid_result` if `confirm` would \
                 reject it, or if it looks like the status of a write: `1`, a text with whitespace, or a word of \
                 up to nine letters.",
            )
            .partial_body::<EvidenceStep>(&[])
            .example_body(COMPENSATE_EXAMPLE),
        step("/api/v1/operations/{id}/postpone", Audit::Exempt)
            .id("postponeOperation")
            .summary("Report no effect without counting a failure")
            .details(
                "If the first postponement is older than `postponement.maxSeconds`, this terminates the \
                 operation with the reason `postponement_expired`. `reopen` resets the limit.",
            )
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .example_body(DENY_EXAMPLE),
        step("/api/v1/operations/{id}/lookup", Audit::Exempt)
            .id("claimLookup")
            .summary("Claim the lookup of an unknown outcome")
            .details(
                "Repeat it to set a new end of the claim. `attemptSeconds` extends the latest attempt's \
                 `callBefore`, even if another worker made it. If a lookup found nothing and the \
                 operation was then confirmed after another attempt, or terminated, it is listed by \
                 `awaiting=recheck` for an hour after it settles; send `\"finished\": true` when no \
                 result can still appear.",
            )
            .partial_body::<EvidenceStep>(&["lookupId"])
            .example_body(LOOKUP_EXAMPLE),
        step("/api/v1/operations/{id}/found", Audit::As("operation.found"))
            .id("recordFoundResult")
            .summary("Record a result that a lookup found")
            .details(
                "It confirms the effect, unless an attempt is open or the operation is terminated; then \
                 the result is kept under `anomalies`. A second result id gives the verdict \
                 `double_effect`.",
            )
            .partial_body::<EvidenceStep>(&["resultId", "reconciler"])
            .example_body(FOUND_EXAMPLE),
        step("/api/v1/operations/{id}/heartbeat", Audit::Exempt)
            .id("heartbeatOperation")
            .summary("Report progress during slow work")
            .details(
                "It needs a live lease, and moves neither the end of the lease nor `callBefore`. \
                 Repeating the same `progress` text does not count as progress.",
            )
            .partial_body::<EvidenceStep>(&["ownerToken", "fence"])
            .example_body(HEARTBEAT_EXAMPLE),
        step("/api/v1/operations/{id}/compensate", Audit::As("operation.compensate"))
            .id("compensateOperation")
            .summary("Record the compensation of a terminal failure or a double effect")
            .details(
                "It does not change the state, and can be resent. An operation holds up to 32 \
                 compensations, with 16 KiB of text.",
            )
            .partial_body::<EvidenceStep>(&["resultId", "by"])
            .example_body(COMPENSATE_EXAMPLE),
        step("/api/v1/operations/{id}/terminate", Audit::As("operation.terminate"))
            .id("terminateOperation")
            .summary("Forbid further attempts")
            .partial_body::<EvidenceStep>(&["reason", "by"])
            .example_body(TERMINATE_EXAMPLE)
            .strictness(Strictness::Query),
        step("/api/v1/operations/{id}/reopen", Audit::As("operation.reopen"))
            .id("reopenOperation")
            .summary("Allow attempts at a terminated operation")
            .details("It is rejected if the operation is conflicting or its group was deleted.")
            .partial_body::<EvidenceStep>(&["reason", "by"])
            .example_body(
                r#"{"reason":"order renewed","by":"billing-ops","attemptId":"1","fence":4294967296,"revision":"5f0c2a9e71d3b846"}"#,
            ),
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

const RECONCILE_EXAMPLE: &str = r#"{"attemptId":"1","fence":4294967296,"revision":"5f0c2a9e71d3b846",
    "outcome":"happened","reconciler":"billing-ops","reason":"found by its key","resultId":"ch_4711",
    "source":"payments","observedAt":"2026-11-30T12:00:00Z"}"#;

const COMMIT_EXAMPLE: &str = r#"{"resultId":"ch_4711","by":"billing-ops","reason":"marked as paid by hand","revision":"5f0c2a9e71d3b846"}"#;

const LOOKUP_EXAMPLE: &str = r#"{"lookupId":"worker-7","seconds":30,"attemptSeconds":90,"requireLocalCommit":true,
    "requireFailureStep":true,"finished":false}"#;

const FOUND_EXAMPLE: &str = r#"{"resultId":"ch_4711","source":"payments","observedAt":"2026-11-30T12:00:00Z",
    "reconciler":"billing-ops","revision":"5f0c2a9e71d3b846","requireLocalCommit":true}"#;

const HEARTBEAT_EXAMPLE: &str = r#"{"ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,
    "attemptId":"charge-1","progress":"3 of 10 parts"}"#;

const COMPENSATE_EXAMPLE: &str = r#"{"resultId":"re_4711","source":"payments","observedAt":"2026-11-30T12:00:00Z",
    "by":"billing-ops","reason":"refunded","revision":"5f0c2a9e71d3b846"}"#;

const TERMINATE_EXAMPLE: &str = r#"{"attemptId":"1","fence":4294967296,"revision":"5f0c2a9e71d3b846","reason":"order cancelled","by":"billing-ops"}"#;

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
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
    let results = app.take_steps(requests).await?.iter().map(result).collect();
    Ok(json_value(&StepResults { results }))
}
