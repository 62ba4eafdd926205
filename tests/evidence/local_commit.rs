//! The local commit: a confirmed effect is delivered until the application has stored its result.

use serde_json::{Value, json};
use testkit::desk::{Desk, Job, contract, text};

use crate::numbers::sample;
use crate::repeats::{get, isolated, lose_response};

fn required(order: &str) -> Value {
    json!({"localCommit": "required", "indeterminate": {"order": order}, "terminal": {"afterAttempts": 2}})
}

async fn with_order(changes: Value) -> Desk {
    let desk = Desk::new("commit", changes).await;
    desk.push("order-1", json!(1)).await;
    desk
}

async fn confirmed(desk: &Desk) -> Job {
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "confirm", json!({"resultId": "ch_1"})).await;
    job
}

async fn statement(desk: &Desk, job: &Job) -> Value {
    get(desk, &format!("operations/{}/statement", job.id())).await
}

fn happened() -> Value {
    json!({"outcome": "happened", "reconciler": "on-call", "resultId": "ch_1"})
}

#[tokio::test]
async fn the_gate_requires_the_commit_and_the_statement_shows_it() {
    let desk = with_order(required("block")).await;
    let job = desk.reserve().await;
    assert_eq!(desk.refusal(job.id(), "commit", &json!({})).await, "not_confirmed");
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    let rejected = desk.ack_proven(&job, "ch_1").await;
    assert!(rejected.error.unwrap().starts_with("local_commit_missing"));
    let before = statement(&desk, &job).await;
    assert_eq!(before["fields"]["state"], "effect_confirmed");
    assert_eq!(before["missing"][0], "the required local commit is not recorded");

    assert_eq!(desk.refusal(job.id(), "commit", &json!({"resultId": "ch_2"})).await, "result_differs");
    let record = desk.taken(job.id(), "commit", &json!({"resultId": "ch_1"})).await;
    let repeated = desk.taken(job.id(), "commit", &json!({})).await;
    assert_eq!(text(&record, "localCommittedAt"), repeated["localCommittedAt"]);
    assert!(desk.ack(&job, "completed").await.success);
    let after = statement(&desk, &job).await;
    assert_eq!((&after["complete"], &after["verdict"]), (&json!(true), &json!("complete")));
    assert_eq!(after["fields"]["localCommittedAt"], record["localCommittedAt"]);
    assert!(text(&after, "statement").contains("local commit"), "{after}");
    let history = desk.operation(job.id()).await["history"].clone();
    let events: Vec<&str> = history.as_array().unwrap().iter().map(|event| text(event, "event")).collect();
    assert_eq!(events[3..], ["confirmed", "ack_attempted", "local_committed", "acknowledged"]);
}

#[tokio::test]
async fn one_request_confirms_commits_and_acknowledges() {
    let desk = Desk::new("commit", json!({"localCommit": "required", "attempt": "optional"})).await;
    let ack = |job: &Job| {
        let message = &job.message;
        json!({"type": "ack", "consumerGroup": desk.lane.group, "transactionId": message.transaction_id,
            "partitionId": message.partition_id, "leaseId": message.lease_id, "status": "completed"})
    };
    for way in ["evidence", "transaction", "ack-and-pop"] {
        for number in 0..3 {
            desk.push(&format!("{way}-{number}"), json!(1)).await;
        }
        let jobs = desk.reserve_all(3).await;
        let steps = jobs.iter().flat_map(|job| {
            let confirm = json!({"operationId": job.id(), "step": "confirm", "resultId": job.id()});
            [job.shown_with(confirm), json!({"operationId": job.id(), "step": "commit"})]
        });
        let (steps, mut acks): (Value, Vec<Value>) = (steps.collect(), jobs.iter().map(ack).collect());
        let Desk { lane } = &desk;
        let (path, body) = match way {
            "transaction" => ("transaction".to_owned(), json!({"operations": acks, "steps": steps})),
            "ack-and-pop" => (
                format!("ack-and-pop/queue/{}?consumerGroup={}", lane.queue, lane.group),
                json!({"acknowledgments": acks, "steps": steps, "pop": false}),
            ),
            _ => {
                for (ack, job) in acks.iter_mut().zip(&jobs) {
                    ack["evidence"] = job.shown_with(json!({"resultId": job.id(), "localCommit": true}));
                }
                ("ack/batch".to_owned(), json!({"consumerGroup": lane.group, "acknowledgments": acks}))
            }
        };
        let response = lane.api.post(&format!("/api/v1/{path}"), &body).await;
        for job in &jobs {
            let record = desk.operation(job.id()).await;
            assert_eq!(record["verdict"], "complete", "{way}: {response:?}");
            assert!(record["localCommittedAt"].is_string(), "{way}: {record}");
        }
    }
}

#[tokio::test]
async fn a_reconciled_effect_is_delivered_for_its_commit() {
    for order in ["block", "park"] {
        let (daemon, desk) = isolated(required(order)).await;
        let lost = lose_response(&desk, "a").await;
        if order == "park" {
            while desk.operation(lost.id()).await["inLane"] != true {}
        }
        assert_eq!(desk.taken(lost.id(), "reconcile", &happened()).await["state"], "effect_confirmed");
        if order == "block" {
            assert!(desk.ack(&lost, "retry").await.success);
        }
        daemon.kill();
        daemon.restart();
        let job = desk.reserve().await;
        assert_eq!((job.id(), job.state(), job.is_owned()), (lost.id(), "effect_confirmed", false));
        assert_eq!(job.operation["evidence"]["resultId"], "ch_1");
        assert_eq!(job.operation["localCommitRequired"], true);
        assert!(!desk.ack(&job, "completed").await.success);
        assert!(desk.ack_with(&job, "completed", json!({"evidence": {"localCommit": true}})).await.success);
        assert_eq!(statement(&desk, &job).await["complete"], true);
        assert!(desk.is_drained().await);
    }
}

#[tokio::test]
async fn a_failing_commit_is_neither_dead_lettered_nor_attempted_again() {
    let desk = with_order(required("block")).await;
    let mut job = confirmed(&desk).await;
    for status in ["failed", "dlq", "retry", "failed"] {
        let verdict = desk.ack_with(&job, status, json!({"error": "the database is down"})).await;
        assert!(verdict.success && !verdict.dlq, "{verdict:?}");
        job = desk.reserve().await;
        assert_eq!((job.state(), job.is_owned()), ("effect_confirmed", false));
    }
    assert_eq!(job.operation["localCommitFailures"], 3);
    assert_eq!(desk.operation(job.id()).await["failures"], 0);
    assert!(desk.ack_with(&job, "failed", json!({"retryAfterMs": 600_000})).await.success);
    assert!(desk.is_drained().await, "the delay applies");
    assert!(desk.lane.dead_letters().await.is_empty());
}

#[tokio::test]
async fn a_commit_that_keeps_failing_moves_to_the_review_queue() {
    let desk = with_order(required("park")).await;
    desk.push("order-2", json!(2)).await;
    let stuck = confirmed(&desk).await;
    assert!(desk.ack(&stuck, "failed").await.success);
    assert!(desk.ack_with(&desk.reserve().await, "failed", json!({"retryAfterMs": 600_000})).await.success);
    let jobs = [desk.reserve().await, desk.reserve().await];
    assert!(jobs.iter().any(|job| job.message.transaction_id == "order-2"));
    let parked = jobs.iter().find(|job| job.id() == stuck.id()).unwrap();
    assert!(desk.ack_with(parked, "completed", json!({"evidence": {"localCommit": true}})).await.success);
    let record = desk.operation(stuck.id()).await;
    assert_eq!((&record["inLane"], &record["verdict"]), (&json!(true), &json!("complete")));
}

#[tokio::test]
async fn an_operator_finds_an_overdue_commit_and_records_it() {
    let changes = json!({"localCommit": "required", "indeterminate": {"order": "park", "maxAgeSeconds": 1}});
    let (_daemon, desk) = isolated(changes).await;
    let job = lose_response(&desk, "a").await;
    while desk.operation(job.id()).await["inLane"] != true {}
    desk.taken(job.id(), "reconcile", &happened()).await;
    let listed = async || get(&desk, "operations?awaiting=local_commit").await["operations"].clone();
    assert_eq!(listed().await[0]["id"], job.id());
    assert_eq!(sample(&desk, "queen_operations_awaiting_local_commit").await, 1.0);
    while sample(&desk, "queen_operations_overdue").await == 0.0 {}

    let record = desk.taken(job.id(), "commit", &json!({"by": "on-call", "reason": "marked by hand"})).await;
    assert_eq!(record["verdict"], "complete");
    let history = desk.operation(job.id()).await["history"].clone();
    let event = history.as_array().unwrap().iter().find(|event| event["event"] == "local_committed").unwrap();
    assert_eq!((text(event, "by"), text(event, "reason")), ("on-call", "marked by hand"));
    assert_eq!(listed().await, json!([]));
    for name in ["queen_operations_awaiting_local_commit", "queen_operations_overdue"] {
        assert_eq!(sample(&desk, name).await, 0.0);
    }
    assert!(desk.is_drained().await);
}

#[tokio::test]
async fn a_worker_or_a_newer_contract_version_requires_the_commit() {
    for by_worker in [true, false] {
        let desk = with_order(json!({"indeterminate": {"order": "park"}})).await;
        let job = desk.reserve().await;
        desk.take(&job, "attempt", json!({"attemptId": "a", "requireLocalCommit": by_worker})).await;
        desk.take(&job, "unknown", json!({"attemptId": "a"})).await;
        if !by_worker {
            assert_eq!(desk.put_contract(&contract(required("park"))).await.status, 200);
        }
        while desk.operation(job.id()).await["inLane"] != true {}
        desk.taken(job.id(), "reconcile", &happened()).await;
        assert_eq!(desk.reserve().await.state(), "effect_confirmed");
    }
}

#[tokio::test]
async fn a_forced_deletion_does_not_make_an_uncommitted_operation_complete() {
    let desk = with_order(required("block")).await;
    let job = confirmed(&desk).await;
    let path = format!("/api/v1/resources/queues/{}?force=true", desk.lane.queue);
    assert_eq!(desk.lane.api.delete(&path).await.status, 200);
    let left = statement(&desk, &job).await;
    assert_eq!((&left["complete"], &left["verdict"]), (&json!(false), &json!("in_progress")));
    assert_eq!(desk.taken(job.id(), "commit", &json!({"by": "on-call"})).await["verdict"], "complete");
}
