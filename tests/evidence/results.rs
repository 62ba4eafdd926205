//! A failure status or a missing value never counts as a result id.

use serde_json::{Value, json};
use testkit::desk::{Desk, Job};

async fn attempted(desk: &Desk, jobs: &[Job]) {
    for job in jobs {
        desk.take(job, "attempt", json!({"attemptId": "1"})).await;
    }
}

/// Checks that a step is rejected and leaves no trace.
async fn rejects(desk: &Desk, job: &Job, step: &str, body: Value) {
    let before = desk.operation(job.id()).await;
    let answer = desk.ask(job.id(), step, &body).await;
    assert_eq!(
        (answer.status.as_u16(), &answer.json()["code"]),
        (422, &json!("invalid_result")),
        "{step} {body}"
    );
    assert!(answer.text.contains("add a prefix"), "{answer:?}");
    let after = desk.operation(job.id()).await;
    for field in ["state", "evidence", "anomalies", "handoff", "verdict"] {
        assert_eq!(before[field], after[field], "{step} {body}");
    }
}

#[tokio::test]
async fn no_step_records_a_status_as_a_result() {
    let desk = Desk::new("statuses", json!({})).await;
    desk.push("order", json!(1)).await;
    let job = desk.reserve().await;
    rejects(&desk, &job, "handoff", job.shown_with(json!({"reference": "undefined"}))).await;
    desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
    for result in ["declined", "402", "ch_None", " ", "{'error': 'declined'}"] {
        rejects(&desk, &job, "confirm", job.shown_with(json!({"resultId": result}))).await;
    }
    desk.take(&job, "unknown", json!({"attemptId": "1"})).await;
    rejects(&desk, &job, "found", json!({"resultId": "not found", "reconciler": "on-call"})).await;
    let happened = |result| json!({"outcome": "happened", "resultId": result, "reconciler": "on-call"});
    rejects(&desk, &job, "reconcile", happened("402")).await;
    assert_eq!(desk.taken(job.id(), "reconcile", &happened("id-402")).await["state"], "effect_confirmed");
}

#[tokio::test]
async fn a_status_in_a_batch_fails_only_its_own_step_or_ack() {
    for (name, results) in [("first", ["declined", "ch_1"]), ("second", ["ch_1", "declined"])] {
        let desk = Desk::new(name, json!({"attempt": "optional"})).await;
        desk.lane.push(&["a", "b", "c", "d"]).await;
        let jobs = desk.reserve_all(4).await;
        let ack = |(job, result): (&Job, &str)| {
            let evidence = job.shown_with(json!({"resultId": result}));
            let message = &job.message;
            json!({"transactionId": message.transaction_id, "partitionId": message.partition_id,
                "leaseId": message.lease_id, "status": "completed", "evidence": evidence})
        };
        let acks: Vec<Value> = jobs.iter().zip(results).map(ack).collect();
        let body = json!({"consumerGroup": desk.lane.group, "acknowledgments": acks});
        assert!(desk.lane.api.post("/api/v1/ack/batch", &body).await.text.contains("add a prefix"));

        attempted(&desk, &jobs[2..]).await;
        let confirm = |(job, result): (&Job, &str)| {
            job.shown_with(json!({"operationId": job.id(), "step": "confirm", "resultId": result}))
        };
        let steps: Vec<Value> = jobs[2..].iter().zip(results).map(confirm).collect();
        let answer = desk.lane.api.post("/api/v1/operations/batch", &json!({"steps": steps})).await;
        assert!(answer.status == 200 && answer.text.contains("invalid_result"), "{answer:?}");
        for (job, result) in jobs.iter().zip(results.iter().cycle()) {
            let stored = desk.operation(job.id()).await["evidence"]["resultId"].take();
            assert_eq!(stored.as_str(), (*result == "ch_1").then_some("ch_1"));
        }
    }
}

#[tokio::test]
async fn the_status_of_a_write_is_no_compensation() {
    let desk = Desk::new("concluded", json!({"failureStep": "required"})).await;
    desk.push("order", json!(1)).await;
    desk.ack_with(&desk.reserve().await, "dlq", json!({"error": "declined"})).await;
    let job = desk.reserve().await;
    for result in ["UPDATE 1", "done", "0", "1", "re_None"] {
        rejects(&desk, &job, "conclude", json!({"resultId": result})).await;
    }
    assert_eq!(desk.taken(job.id(), "conclude", &json!({})).await["verdict"], "failed");
}
