//! A decision or a release that names a revision applies as stated or changes nothing, and the lists that lead to them.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::desk::{Desk, Job};
use testkit::{Daemon, SHARED, wait};

use crate::repeats::get;

async fn attempted(desk: &Desk, name: &str) -> Job {
    let desk = desk.partition(name);
    desk.push(name, json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    job
}

async fn indeterminate(desk: &Desk, name: &str) -> Job {
    let job = attempted(desk, name).await;
    desk.take(&job, "unknown", json!({"attemptId": "1"})).await;
    desk.wait_for_attempt_end(job.id()).await;
    job
}

/// The body of a step by an operator who has read this record.
fn based_on(record: &Value, mut body: Value) -> Value {
    body["revision"] = record["revision"].clone();
    body
}

fn happened(result: &str) -> Value {
    json!({"outcome": "happened", "reconciler": "on-call", "resultId": result})
}

fn absence() -> Value {
    json!({"outcome": "did_not_happen", "reconciler": "on-call"})
}

/// Takes a step that is based on the current record.
async fn decide(desk: &Desk, job: &Job, step: &str, body: Value) -> Value {
    desk.taken(job.id(), step, &based_on(&desk.operation(job.id()).await, body)).await
}

/// Returns the code of a step that is rejected without a trace.
async fn rejection(desk: &Desk, job: &Job, step: &str, body: Value) -> String {
    let record = async || {
        let mut record = desk.operation(job.id()).await;
        // Each read converts it from log time, so it varies by a millisecond.
        record["ownedUntil"].take();
        record
    };
    let before = record().await;
    let code = desk.refusal(job.id(), step, &body).await;
    assert_eq!(record().await, before);
    code
}

#[tokio::test]
async fn the_second_of_two_operators_changes_nothing_until_a_double_effect_is_intended() {
    let desk = Desk::new("two-operators", json!({})).await;
    let job = indeterminate(&desk, "order").await;
    let seen = desk.operation(job.id()).await;
    desk.taken(job.id(), "reconcile", &based_on(&seen, happened("ch_1"))).await;
    assert_eq!(
        rejection(&desk, &job, "reconcile", based_on(&seen, happened("ch_2"))).await,
        "precondition_failed"
    );
    let found = json!({"reconciler": "on-call", "resultId": "ch_2"});
    assert_eq!(rejection(&desk, &job, "found", based_on(&seen, found.clone())).await, "precondition_failed");

    let current = desk.operation(job.id()).await;
    assert_eq!(
        rejection(&desk, &job, "reconcile", based_on(&current, happened("ch_2"))).await,
        "contrary_result"
    );
    assert_eq!(decide(&desk, &job, "reconcile", happened("ch_1")).await["unchanged"], true);
    assert_eq!(decide(&desk, &job, "found", found).await["verdict"], "double_effect");
}

#[tokio::test]
async fn a_result_after_did_not_happen_confirms_the_effect_only_if_that_decision_was_seen() {
    let desk = Desk::new("changed-mind", json!({})).await;
    let job = indeterminate(&desk, "order").await;
    let seen = desk.operation(job.id()).await;
    desk.taken(job.id(), "reconcile", &based_on(&seen, absence())).await;
    assert_eq!(
        rejection(&desk, &job, "reconcile", based_on(&seen, happened("ch_1"))).await,
        "precondition_failed"
    );
    let confirmed = decide(&desk, &job, "reconcile", happened("ch_1")).await;
    assert_eq!(json!([confirmed["state"], confirmed["anomalies"]]), json!(["effect_confirmed", []]));
}

#[tokio::test]
async fn a_late_result_of_a_worker_is_kept_and_overtakes_a_decision_but_a_lookup_claim_does_not() {
    let desk = Desk::new("late-result", json!({})).await;
    let job = indeterminate(&desk, "order").await;
    let seen = desk.operation(job.id()).await;
    desk.taken(job.id(), "lookup", &json!({"lookupId": "worker"})).await;
    desk.taken(job.id(), "reconcile", &based_on(&seen, absence())).await;
    assert_eq!(desk.ask(job.id(), "confirm", &job.shown_with(json!({"resultId": "ch_1"}))).await.status, 409);

    // The state, the fence and the attempt are those that the second operator has seen.
    let again = desk.operation(job.id()).await;
    assert_eq!(json!([again["state"], again["fence"]]), json!([seen["state"], seen["fence"]]));
    let other = json!({"outcome": "did_not_happen", "reconciler": "on-call", "reason": "not listed"});
    assert_eq!(rejection(&desk, &job, "reconcile", based_on(&seen, other)).await, "precondition_failed");

    decide(&desk, &job, "reconcile", happened("ch_1")).await;
    assert_eq!(desk.refused(&job, "confirm", json!({"resultId": "ch_2"})).await, "effect_exists");
    assert_eq!(desk.operation(job.id()).await["verdict"], "double_effect");
}

#[tokio::test]
async fn terminate_compensate_and_reopen_are_overtaken_by_a_colleague() {
    let desk = Desk::new("siblings", json!({})).await;
    let job = indeterminate(&desk, "order").await;
    let reason = |text: &str| json!({"by": "on-call", "reason": text});
    let refund = |id: &str| json!({"by": "on-call", "resultId": id});
    for (step, first, second) in [
        ("terminate", reason("cancelled"), reason("unknown")),
        ("compensate", refund("re_1"), refund("re_2")),
        ("reopen", reason("renewed"), reason("fixed")),
    ] {
        let seen = desk.operation(job.id()).await;
        let taken = desk.taken(job.id(), step, &based_on(&seen, first.clone())).await;
        assert_eq!(taken["unchanged"], Value::Null, "{step}");
        assert_eq!(
            rejection(&desk, &job, step, based_on(&seen, second)).await,
            "precondition_failed",
            "{step}"
        );
        if step != "reopen" {
            assert_eq!(decide(&desk, &job, step, first).await["unchanged"], true, "{step}");
        }
    }
    let empty = json!({"by": "on-call", "reason": "cancelled", "revision": ""});
    assert_eq!(desk.ask(job.id(), "terminate", &empty).await.status, 400);
}

async fn keys(desk: &Desk, filter: &str) -> Vec<String> {
    let list = get(desk, &format!("operations?queue={}&keys=true&{filter}", desk.lane.queue)).await;
    let rows = list["operations"].as_array().unwrap().iter();
    let mut keys: Vec<_> = rows.map(|row| row["key"].as_str().unwrap().to_owned()).collect();
    keys.sort();
    keys
}

#[tokio::test]
async fn the_overdue_list_has_unknown_outcomes_local_commits_and_failure_steps() {
    let steps = |seconds: u64| json!({"localCommit": "required", "failureStep": "required", "indeterminate": {"maxAgeSeconds": seconds}});
    let (desk, patient) = (Desk::new("overdue", steps(1)).await, Desk::new("patient", steps(3600)).await);
    for desk in [&patient, &desk] {
        attempted(desk, "running").await;
        desk.take(&attempted(desk, "uncommitted").await, "confirm", json!({"resultId": "ch_1"})).await;
        let failed = attempted(desk, "failed").await;
        desk.take(&failed, "deny", json!({"attemptId": "1"})).await;
        decide(desk, &failed, "terminate", json!({"by": "on-call", "reason": "declined"})).await;
        desk.take(&attempted(desk, "unknown").await, "unknown", json!({"attemptId": "1"})).await;
    }
    wait::until(async || keys(&desk, "overdue=true").await == ["failed", "uncommitted", "unknown"]).await;
    assert_eq!(keys(&desk, "overdue=true&settled=true").await, ["failed"]);
    assert!(keys(&patient, "overdue=true").await.is_empty());
}

#[tokio::test]
async fn a_release_covers_only_the_held_work_that_was_listed() {
    let desk = Desk::on(Arc::new(Daemon::start(SHARED)), "previewed", json!({})).await;
    let (api, decision) = (&desk.lane.api, json!({"by": "on-call", "reason": "checked"}));
    let path = format!("/api/v1/contracts/{}/{}/release", desk.lane.queue, desk.lane.group);
    let release = async |seen: &Value| api.post(&path, &based_on(seen, decision.clone())).await.json();
    let preview = async || get(&desk, "lost-interval").await["groups"][0].take();
    let (first, second) = (desk.partition("first"), desk.partition("second"));
    first.push("first", json!(1)).await;
    second.push("second", json!(2)).await;
    first.reserve().await;
    api.post("/api/v1/lost-interval", &decision).await;
    assert_eq!(release(&json!({"revision": "none"})).await["code"], "precondition_failed");
    indeterminate(&desk, "new").await;
    assert_eq!(keys(&desk, "awaiting=release").await, ["first"]);

    let seen = preview().await;
    second.pop(1, 60).await;
    assert_eq!(release(&seen).await["code"], "precondition_failed");
    assert_eq!(keys(&desk, "awaiting=release").await, ["first", "second"]);
    let shards = format!("0123456789abcdef,{}", preview().await["revision"].as_str().unwrap());
    assert_eq!(release(&json!({"revision": shards})).await["releasedOperations"], 2);
    assert_eq!(release(&json!({"revision": "none"})).await["releasedOperations"], 0);
}
