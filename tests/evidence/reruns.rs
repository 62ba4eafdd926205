//! What may follow a run without a result: lookups, postponements, and repeats inside the provider's window.

use std::time::Duration;

use serde_json::{Value, json};
use testkit::desk::{Desk, Job, text};
use testkit::wait;

use crate::repeats::{events, get, isolated, lose_response};

async fn with_order(changes: Value) -> Desk {
    let desk = Desk::new("reruns", changes).await;
    desk.push("order-1", json!(1)).await;
    desk
}

fn parking() -> Value {
    json!({"indeterminate": {"order": "park"}})
}

fn not_found(lookup: Option<&str>) -> Value {
    json!({"outcome": "did_not_happen", "reconciler": "on-call", "lookupId": lookup})
}

fn found(result: &str) -> Value {
    json!({"resultId": result, "reconciler": "on-call"})
}

/// Loses a response, and lets a lookup find nothing.
async fn missed(desk: &Desk) -> Job {
    let job = lose_response(desk, "a").await;
    desk.wait_for_attempt_end(job.id()).await;
    desk.taken(job.id(), "lookup", &json!({"lookupId": "w1"})).await;
    desk.taken(job.id(), "reconcile", &not_found(Some("w1"))).await;
    job
}

async fn rejection(desk: &Desk, job: &Job, step: &str, more: Value) -> String {
    text(&desk.ask(job.id(), step, &job.shown_with(more)).await.json(), "code").to_owned()
}

#[tokio::test]
async fn one_worker_at_a_time_looks_an_operation_up() {
    let desk = with_order(parking()).await;
    let job = desk.reserve().await;
    let claim = |id: &str, seconds: u32| json!({"lookupId": id, "seconds": seconds});
    assert_eq!(desk.refusal(job.id(), "lookup", &claim("w1", 600)).await, "not_unknown");
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "a"})).await;
    desk.wait_for_attempt_end(job.id()).await;
    assert!(desk.taken(job.id(), "lookup", &claim("w1", 600)).await["lookupUntil"].is_string());
    assert_eq!(desk.refusal(job.id(), "lookup", &claim("w2", 600)).await, "lookup_claimed");
    assert_eq!(desk.refusal(job.id(), "reconcile", &not_found(Some("w2"))).await, "lookup_claimed");

    desk.taken(job.id(), "lookup", &claim("w1", 1)).await;
    wait::until(async || desk.ask(job.id(), "lookup", &claim("w2", 600)).await.status == 200).await;
    assert_eq!(desk.refusal(job.id(), "reconcile", &not_found(Some("w1"))).await, "lookup_claimed");
    assert_eq!(desk.taken(job.id(), "reconcile", &not_found(None)).await["state"], "pending_effect");
}

#[tokio::test]
async fn a_worker_attempts_and_concludes_with_its_own_window() {
    for by_lookup in [false, true] {
        let desk = with_order(parking()).await;
        let job = desk.reserve().await;
        let own = json!({"attemptId": "a", "attemptSeconds": (!by_lookup).then_some(600)});
        desk.take(&job, "attempt", own).await;
        desk.take(&job, "unknown", json!({"attemptId": "a"})).await;
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let claim = json!({"lookupId": "w1", "attemptSeconds": if by_lookup { 600 } else { 1 }});
        for _ in 0..2 {
            let attempt = desk.taken(job.id(), "lookup", &claim).await["attempt"].clone();
            let time = |field| text(&attempt, field).parse::<jiff::Timestamp>().unwrap();
            let window = time("callBefore").duration_since(time("openedAt")).as_secs();
            assert!((590..900).contains(&window), "{attempt}");
        }
        for lookup in [Some("w1"), None] {
            assert_eq!(desk.refusal(job.id(), "reconcile", &not_found(lookup)).await, "too_early");
        }
    }
}

#[tokio::test]
async fn a_result_that_is_found_before_the_repeat_prevents_it() {
    let desk = with_order(parking()).await;
    missed(&desk).await;
    let job = desk.reserve().await;
    let record = desk.taken(job.id(), "found", &found("ch_1")).await;
    assert_eq!((text(&record, "state"), &record["recheck"]), ("effect_confirmed", &Value::Null));
    assert_eq!(desk.refused(&job, "attempt", json!({"attemptId": "b"})).await, "effect_exists");
    assert!(desk.ack(&job, "completed").await.success);
    assert_eq!(desk.operation(job.id()).await["verdict"], "complete");
}

#[tokio::test]
async fn a_repeated_attempt_is_listed_for_a_recheck_that_records_the_double_effect() {
    let (daemon, desk) = isolated(parking()).await;
    missed(&desk).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "b"})).await;
    assert!(desk.ack_proven(&job, "ch_2").await.success);
    daemon.kill();
    daemon.restart();
    let listed = async || get(&desk, "operations?awaiting=recheck").await["operations"].clone();
    assert_eq!(listed().await[0]["id"], job.id());
    desk.taken(job.id(), "lookup", &json!({"lookupId": "w2"})).await;
    assert_eq!(desk.taken(job.id(), "found", &found("ch_2")).await["verdict"], "complete");
    assert_eq!(desk.taken(job.id(), "found", &found("ch_1")).await["verdict"], "double_effect");
    assert_eq!(events(&desk, "double_effect").await, 1.0);
    desk.taken(job.id(), "lookup", &json!({"lookupId": "w2", "finished": true})).await;
    assert_eq!(listed().await, json!([]));
}

#[tokio::test]
async fn a_postponement_spares_the_failure_budget_until_its_own_limit() {
    let desk = with_order(json!({"terminal": {"afterAttempts": 2}})).await;
    for round in 1..=4 {
        let (job, attempt) = (desk.reserve().await, json!({"attemptId": round.to_string()}));
        desk.take(&job, "attempt", attempt.clone()).await;
        desk.take(&job, "postpone", attempt.clone()).await;
        let record = desk.take(&job, "postpone", attempt).await;
        assert_eq!((&record["postponements"], &record["failures"]), (&json!(round), &json!(0)));
        assert!(desk.ack(&job, if round % 2 == 0 { "retry" } else { "failed" }).await.success);
    }

    let desk = with_order(json!({"postponement": {"maxSeconds": 1}})).await;
    let job = desk.reserve().await;
    desk.take(&job, "postpone", json!({})).await;
    assert!(desk.ack_with(&job, "retry", json!({"retryAfterMs": 1100})).await.success);
    let job = desk.reserve().await;
    let record = desk.take(&job, "postpone", json!({"reason": "429"})).await;
    assert!(text(&record, "reason").starts_with("postponement_expired"), "{record}");
    assert_eq!(record["verdict"], "failed");
    assert!(desk.ack_with(&job, "retry", json!({"retryAfterMs": 600_000})).await.success);
    while desk.lane.dead_letters().await.is_empty() {}
}

#[tokio::test]
async fn a_failed_run_without_an_announced_attempt_is_unknown_unless_it_was_denied() {
    for (first_run, verdict) in
        [("fails", "indeterminate"), ("expires", "indeterminate"), ("denies", "failed")]
    {
        let desk = with_order(json!({"attempt": "optional", "terminal": {"afterAttempts": 2}})).await;
        let job = desk.reserve_for(if first_run == "expires" { 1 } else { 600 }).await;
        if first_run == "denies" {
            desk.take(&job, "deny", json!({})).await;
        }
        assert!(first_run == "expires" || desk.ack(&job, "failed").await.success);
        let job = desk.reserve().await;
        desk.take(&job, "deny", json!({})).await;
        assert!(desk.ack(&job, "failed").await.dlq);
        let statement = get(&desk, &format!("operations/{}/statement", job.id())).await;
        assert_eq!(statement["verdict"], verdict, "{first_run}");
        assert_eq!(text(&statement, "statement").contains("nothing was attempted"), verdict == "failed");
    }
}

#[tokio::test]
async fn terminating_a_repeatable_run_in_progress_leaves_its_outcome_unknown() {
    let desk = with_order(json!({"attempt": "optional"})).await;
    let job = desk.reserve().await;
    let record = desk.taken(job.id(), "terminate", &json!({"by": "on-call", "reason": "cancelled"})).await;
    assert_eq!(record["verdict"], "indeterminate");
}

#[tokio::test]
async fn an_archived_operation_records_a_found_or_late_second_result() {
    let (_daemon, desk) = isolated(json!({"attempt": "optional", "retentionHorizonSeconds": 1})).await;
    desk.push("order-2", json!(2)).await;
    // A waiting message keeps the archive beyond its horizon.
    desk.partition("waiting").push("order-3", json!(3)).await;
    let jobs = desk.reserve_all(2).await;
    for job in &jobs {
        assert!(desk.ack_proven(job, "ch_1").await.success);
    }
    wait::until(async || get(&desk, "operations?archived=false").await["operations"] == json!([])).await;
    desk.taken(jobs[0].id(), "found", &found("ch_2")).await;
    assert_eq!(rejection(&desk, &jobs[1], "confirm", json!({"resultId": "ch_2"})).await, "effect_exists");
    for job in &jobs {
        assert_eq!(desk.operation(job.id()).await["verdict"], "double_effect");
    }
}

#[tokio::test]
async fn an_unknown_outcome_is_retried_within_the_provider_window_while_the_budget_lasts() {
    let changes = json!({"providerDedupSeconds": 3600, "retryWithinProviderWindow": true, "terminal": {"afterAttempts": 3}});
    let desk = with_order(changes).await;
    let first = lose_response(&desk, "a").await;
    let record = desk.take(&first, "unknown", json!({"attemptId": "a"})).await;
    assert_eq!((text(&record, "state"), &record["failures"]), ("pending_effect", &json!(1)));
    assert!(desk.ack(&first, "failed").await.success);

    // The worker dies during its attempt.
    let second = desk.reserve().await;
    desk.take(&second, "attempt", json!({"attemptId": "b"})).await;
    let path = format!("/api/v1/ack-and-pop/queue/{}?consumerGroup={}", desk.lane.queue, desk.lane.group);
    desk.lane.api.post(&path, &json!({"releaseLease": second.message.lease_id, "pop": false})).await;

    let third = lose_response(&desk, "c").await;
    assert_eq!(third.provider_key(), first.provider_key());
    let last = desk.operation(third.id()).await;
    assert_eq!((text(&last, "state"), &last["failures"]), ("effect_indeterminate", &json!(2)));
    assert_eq!(text(&last, "providerWindowEndsAt"), record["providerWindowEndsAt"]);
}

#[tokio::test]
async fn only_an_operator_allows_a_call_after_the_provider_window() {
    let changes = json!({"providerDedupSeconds": 1, "retryWithinProviderWindow": true});
    let desk = with_order(changes).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.wait_for_attempt_end(job.id()).await;
    let record = desk.take(&job, "unknown", json!({"attemptId": "a"})).await;
    assert_eq!(record["state"], "effect_indeterminate");
    desk.taken(job.id(), "lookup", &json!({"lookupId": "w1"})).await;
    assert_eq!(desk.refusal(job.id(), "reconcile", &not_found(Some("w1"))).await, "provider_window_expired");
    desk.taken(job.id(), "reconcile", &not_found(None)).await;
    assert!(desk.ack(&job, "retry").await.success);
    desk.take(&desk.reserve().await, "attempt", json!({"attemptId": "b"})).await;
}

#[tokio::test]
async fn an_owner_cannot_attempt_once_the_provider_window_has_closed() {
    let desk = with_order(json!({"attempt": "optional", "providerDedupSeconds": 3})).await;
    assert!(desk.ack(&desk.reserve().await, "failed").await.success);
    let job = desk.reserve().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    // On a slow machine the window closes before the pop, which then has no owner.
    if job.is_owned() {
        assert_eq!(
            rejection(&desk, &job, "attempt", json!({"attemptId": "a"})).await,
            "provider_window_expired"
        );
    }
    assert_eq!(desk.state(job.id()).await, "effect_indeterminate");
}

#[tokio::test]
async fn a_repeatable_run_is_not_repeated_after_the_provider_window() {
    let desk = with_order(json!({"attempt": "optional", "providerDedupSeconds": 1})).await;
    let job = desk.reserve().await;
    assert!(desk.ack_with(&job, "failed", json!({"retryAfterMs": 1100})).await.success);
    let late = desk.reserve().await;
    assert_eq!((late.state(), late.is_owned()), ("effect_indeterminate", false));
    assert!(text(&late.operation, "reason").starts_with("provider_window_expired"));
    assert_eq!(rejection(&desk, &job, "attempt", json!({"attemptId": "a"})).await, "effect_unknown");
    assert_eq!(desk.taken(job.id(), "found", &found("ch_1")).await["state"], "effect_confirmed");
}
