//! The failure step: the message of a failed operation is delivered until the application has acted on the failure.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::desk::{Desk, Job, text};
use testkit::wait;

use crate::numbers::sample;
use crate::repeats::{get, isolated, lose_response};

fn required(order: &str, route: &str) -> Value {
    json!({"failureStep": "required", "indeterminate": {"order": order, "maxAgeSeconds": 1},
        "terminal": {"afterAttempts": 2, "route": route}, "postponement": {"maxSeconds": 1}})
}

async fn with_order(changes: Value) -> Desk {
    let desk = Desk::new("failure", changes).await;
    desk.push("order-1", json!(1)).await;
    desk
}

fn decision() -> Value {
    json!({"by": "on-call", "reason": "stop"})
}

/// Fails the next message permanently, and returns its delivery for the step.
async fn declined(desk: &Desk) -> Job {
    let verdict = desk.ack_with(&desk.reserve().await, "dlq", json!({"error": "declined"})).await;
    assert!(verdict.success && !verdict.dlq, "{verdict:?}");
    due(desk, "declined").await
}

async fn due(desk: &Desk, reason: &str) -> Job {
    let job = desk.reserve().await;
    assert_eq!((job.state(), job.is_owned()), ("terminal_failure", false));
    assert_eq!(job.operation["failureStepDue"], true, "{reason}");
    assert!(text(&job.operation, "reason").starts_with(reason), "{}", job.operation);
    assert!(desk.lane.dead_letters().await.is_empty());
    job
}

async fn dead_lettered(desk: &Desk) {
    wait::until(async || desk.lane.dead_letters().await.len() == 1).await;
}

#[tokio::test]
async fn the_step_survives_a_restart_and_the_statement_shows_it() {
    let (daemon, desk) = isolated(required("block", "dlq")).await;
    let first = declined(&desk).await;
    let statement = async || get(&desk, &format!("operations/{}/statement", first.id())).await;
    assert_eq!(statement().await["missing"][2], "the required failure step is not recorded");
    assert!(!desk.ack(&first, "completed").await.success);
    assert!(desk.ack(&first, "retry").await.success);
    daemon.kill();
    daemon.restart();

    let job = due(&desk, "declined").await;
    assert_eq!(get(&desk, "operations?awaiting=failure_step").await["operations"][0]["id"], job.id());
    assert_eq!(sample(&desk, "queen_operations_awaiting_failure_step").await, 1.0);
    assert_eq!(sample(&desk, "queen_operations_awaiting_local_commit").await, 0.0);
    wait::until(async || sample(&desk, "queen_operations_overdue").await == 1.0).await;
    assert_eq!(desk.refusal(job.id(), "conclude", &json!({"fence": 1})).await, "stale_fence");
    for result in ["re_1", "re_2"] {
        desk.taken(job.id(), "conclude", &json!({"resultId": result, "fence": job.fence()})).await;
    }
    assert!(desk.ack(&job, "failed").await.dlq);
    let after = statement().await;
    assert_eq!(after["verdict"], "compensated");
    assert_eq!(after["fields"]["compensations"].as_array().unwrap().len(), 1);
    assert!(after["fields"]["failureStepAt"].is_string());
    assert!(text(&after, "statement").contains(r#""re_1" was recorded by "the failure step""#), "{after}");
    assert_eq!(desk.operation(job.id()).await["failures"], 1);
    for name in ["queen_operations_awaiting_failure_step", "queen_operations_overdue"] {
        assert_eq!(sample(&desk, name).await, 0.0);
    }
}

/// Each way ends with a delay of ten minutes where it can, which must not hold the step back.
async fn fail(way: &str) {
    let (desk, later) = (with_order(required("block", "dlq")).await, json!({"retryAfterMs": 600_000}));
    let (mut job, mut reason) = (desk.reserve().await, "attempts_exhausted");
    if way != "operator" && way != "postponement" {
        desk.ack(&job, "failed").await;
    }
    match way {
        "failures" => {
            desk.ack_with(&desk.reserve().await, "failed", later).await;
            reason = "failed";
        }
        "lease" => drop(desk.reserve_for(1).await),
        "claim" => {
            job = desk.reserve().await;
            desk.take(&job, "handoff", json!({"reference": "row"})).await;
            desk.taken(job.id(), "claim", &json!({"seconds": 1})).await;
            desk.wait_for(job.id(), "terminal_failure").await;
            desk.ack_with(&job, "retry", later).await;
        }
        "reconciliation" => {
            job = lose_response(&desk, "a").await;
            desk.wait_for_attempt_end(job.id()).await;
            desk.taken(job.id(), "reconcile", &json!({"outcome": "did_not_happen", "reconciler": "on-call"}))
                .await;
            desk.ack_with(&job, "failed", later).await;
        }
        "postponement" => {
            while desk.take(&job, "postpone", json!({})).await["state"] != "terminal_failure" {
                desk.ack_with(&job, "retry", json!({"retryAfterMs": 300})).await;
                job = desk.reserve().await;
            }
            desk.ack_with(&job, "retry", later).await;
            reason = "postponement_expired";
        }
        _ => {
            desk.ack_with(&job, "retry", later).await;
            desk.taken(job.id(), "terminate", &decision()).await;
            reason = "stop";
        }
    }
    let job = due(&desk, reason).await;
    assert!(job.operation["failureStepFailures"].is_null(), "{way}");
    desk.taken(job.id(), "conclude", &json!({})).await;
    assert!(desk.ack(&job, "failed").await.dlq, "{way}");
    assert_eq!(desk.operation(job.id()).await["verdict"], "failed");
}

#[tokio::test]
async fn every_certain_failure_is_delivered_for_the_step() {
    tokio::join!(
        fail("failures"),
        fail("lease"),
        fail("claim"),
        fail("reconciliation"),
        fail("postponement"),
        fail("operator")
    );
}

#[tokio::test]
async fn an_unknown_outcome_and_a_conflict_have_no_step() {
    let desk = with_order(required("block", "dlq")).await;
    let job = lose_response(&desk, "a").await;
    assert!(desk.taken(job.id(), "terminate", &decision()).await["failureStepDue"].is_null());
    desk.taken(job.id(), "compensate", &json!({"resultId": "re_1", "by": "on-call"})).await;
    assert!(desk.ack(&job, "failed").await.dlq);

    let desk = with_order(json!({"failureStep": "required", "attempt": "optional"})).await;
    assert!(desk.ack(&desk.reserve().await, "dlq").await.dlq, "the run was not denied");

    let desk = with_order(required("block", "dlq")).await;
    desk.reserve().await;
    let other = desk.partition("other");
    other.push("order-1", json!(2)).await;
    let job = other.reserve().await;
    assert_eq!(job.state(), "conflicting");
    assert!(other.ack(&job, "failed").await.dlq);
}

#[tokio::test]
async fn a_late_result_withdraws_the_step_and_is_not_compensated_by_it() {
    let desk = with_order(required("block", "dlq")).await;
    let job = declined(&desk).await;
    let late = desk.taken(job.id(), "found", &json!({"resultId": "ch_1", "reconciler": "on-call"})).await;
    assert!(late["failureStepDue"].is_null());
    assert_eq!(
        desk.taken(job.id(), "conclude", &json!({"resultId": "re_1"})).await["verdict"],
        "indeterminate"
    );
}

#[tokio::test]
async fn a_step_that_keeps_failing_frees_the_partition() {
    let desk = with_order(required("park", "dlq")).await;
    desk.push("order-2", json!(2)).await;
    let stuck = declined(&desk).await;
    desk.ack(&stuck, "retry").await;
    desk.reserve_for(1).await;
    assert!(!desk.ack(&due(&desk, "declined").await, "failed").await.dlq);
    let jobs = [desk.reserve().await, desk.reserve().await];
    assert!(jobs.iter().any(|job| job.message.transaction_id == "order-2"));
    let parked = jobs.iter().find(|job| job.id() == stuck.id()).unwrap();
    assert_eq!(parked.operation["failureStepFailures"], 2);
    assert!(!desk.ack_with(parked, "failed", json!({"retryAfterMs": 600_000})).await.dlq);
    assert_eq!(desk.taken(stuck.id(), "conclude", &decision()).await["inLane"], true);
    dead_lettered(&desk).await;
}

#[tokio::test]
async fn a_worker_without_the_step_is_slowed_down() {
    let desk = with_order(required("block", "dlq")).await;
    let (job, start) = (declined(&desk).await, Instant::now());
    assert!(!desk.ack(&job, "failed").await.dlq);
    due(&desk, "declined").await;
    assert!(start.elapsed() >= Duration::from_millis(900), "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_replay_repeats_the_step_only_after_a_new_failure() {
    let desk = with_order(required("block", "dlq")).await;
    let job = declined(&desk).await;
    desk.taken(job.id(), "conclude", &json!({})).await;
    desk.ack(&job, "failed").await;
    let replay = format!("/api/v1/dlq/replay?queue={}", desk.lane.queue);
    desk.lane.api.ask(&replay, &json!({})).await;
    let again = desk.reserve().await;
    assert!(again.operation["failureStepDue"].is_null());
    assert!(desk.ack(&again, "failed").await.dlq);

    assert!(desk.taken(job.id(), "reopen", &decision()).await["failureStepAt"].is_null());
    assert_eq!(desk.refusal(job.id(), "conclude", &json!({})).await, "no_failure_step");
    desk.lane.api.ask(&replay, &json!({})).await;
    assert_eq!(declined(&desk).await.id(), job.id());
}

#[tokio::test]
async fn a_message_in_the_review_queue_is_delivered_for_the_step_and_then_stays() {
    let desk = with_order(required("park", "park")).await;
    let lost = lose_response(&desk, "a").await;
    wait::until(async || desk.operation(lost.id()).await["inLane"] == true).await;
    desk.wait_for_attempt_end(lost.id()).await;
    desk.taken(lost.id(), "reconcile", &json!({"outcome": "did_not_happen", "reconciler": "on-call"})).await;
    desk.taken(lost.id(), "terminate", &decision()).await;
    let job = due(&desk, "stop").await;
    desk.taken(job.id(), "conclude", &json!({})).await;
    assert!(desk.ack(&job, "failed").await.success);
    assert!(desk.is_drained().await && desk.lane.dead_letters().await.is_empty());
}

#[tokio::test]
async fn a_worker_requires_the_step_and_its_contract_cannot_end_before_it() {
    let desk = with_order(json!({})).await;
    let job = desk.reserve().await;
    desk.take(&job, "deny", json!({"requireFailureStep": true})).await;
    assert!(!desk.ack(&job, "dlq").await.dlq);
    let (queue, group) = (&desk.lane.queue, &desk.lane.group);
    for path in [format!("/api/v1/contracts/{queue}/{group}"), format!("/api/v1/resources/queues/{queue}")] {
        assert_eq!(desk.lane.api.delete(&path).await.json()["code"], "operations_open");
    }
    desk.taken(job.id(), "conclude", &decision()).await;
    dead_lettered(&desk).await;
}
