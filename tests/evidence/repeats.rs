//! In ordinary operation no effect repeats or is skipped unnoticed: what responses, views, the log and the metrics say.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::desk::{Desk, Job, text};
use testkit::{Daemon, SHARED, wait};

use crate::matrix::rewind;
use crate::numbers::sample;

/// A contracted group with one waiting message, on a daemon with its own log and metrics.
pub(crate) async fn isolated(changes: Value) -> (Arc<Daemon>, Desk) {
    let daemon = Arc::new(Daemon::start(SHARED));
    let desk = Desk::on(Arc::clone(&daemon), "repeats", changes).await;
    desk.push("order-1", json!(1)).await;
    (daemon, desk)
}

pub(crate) async fn wait_for_log(daemon: &Daemon, line: &str) {
    wait::until(async || daemon.log_tail().contains(line)).await;
}

pub(crate) async fn events(desk: &Desk, event: &str) -> f64 {
    sample(desk, &format!("queen_operation_events_total{{event=\"{event}\"}}")).await
}

pub(crate) async fn get(desk: &Desk, path: &str) -> Value {
    desk.lane.api.get(&format!("/api/v1/{path}")).await.json()
}

pub(crate) async fn lose_response(desk: &Desk, attempt: &str) -> Job {
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": attempt})).await;
    desk.take(&job, "unknown", json!({"attemptId": attempt})).await;
    job
}

#[tokio::test]
async fn an_ack_without_evidence_is_logged_counted_and_not_redelivered() {
    let (daemon, desk, job) = wait::in_time(async |seconds| {
        let (daemon, desk) = isolated(json!({"attemptMaxSeconds": "2m"})).await;
        assert_eq!(desk.contract().await["contract"]["attemptMaxSeconds"], 120);
        let message = desk.lane.pop_for(1, seconds).await.messages.remove(0);
        let job = Job { operation: message.operation.clone().unwrap(), message };
        assert!(desk.ack(&job, "completed").await.refused_with("no durable effect evidence"));
        (daemon, desk, job)
    })
    .await;
    let operation = desk.wait_for(job.id(), "effect_indeterminate").await;
    assert!(text(&operation, "reason").starts_with("ack_without_evidence"), "{operation}");
    assert!(desk.is_drained().await);
    assert_eq!(events(&desk, "ack_without_evidence").await, 1.0);
    wait_for_log(&daemon, job.id()).await;
}

#[tokio::test]
async fn a_resent_reconcile_does_not_allow_a_third_attempt() {
    let (daemon, desk) = isolated(json!({"indeterminate": {"order": "park"}})).await;
    let request = |attempt: Option<&str>, fence: Option<u64>| json!({"outcome": "did_not_happen", "reconciler": "on-call", "attemptId": attempt, "fence": fence});
    let first = lose_response(&desk, "1").await;
    desk.wait_for_attempt_end(first.id()).await;
    desk.taken(first.id(), "reconcile", &request(None, None)).await;
    let second = lose_response(&desk, "2").await;
    daemon.kill();
    daemon.restart();
    desk.wait_for_attempt_end(second.id()).await;
    for (stale, code) in [
        (request(None, None), "repeated_decision"),
        (request(Some("1"), None), "stale_attempt"),
        (request(Some("2"), Some(first.fence())), "stale_fence"),
    ] {
        assert_eq!(desk.refusal(first.id(), "reconcile", &stale).await, code);
    }
    let current = desk.taken(first.id(), "reconcile", &request(Some("2"), Some(second.fence()))).await;
    assert_eq!((&current["state"], &current["anomalies"]), (&json!("pending_effect"), &json!([])));
}

#[tokio::test]
async fn deleting_a_group_or_queue_reports_the_end_of_its_contract() {
    let (daemon, desk) = isolated(json!({})).await;
    let group = format!("/api/v1/consumer-groups/{}", desk.lane.group);
    let kept = desk.lane.api.delete(&format!("{group}?deleteMetadata=false")).await.json();
    assert!(kept.get("contractsEnded").is_none(), "{kept}");
    for path in [group, format!("/api/v1/resources/queues/{}", desk.lane.queue)] {
        let contract = desk.contract().await["contract"].clone();
        let deleted = desk.lane.api.delete(&path).await.json();
        assert_eq!(deleted["contractsEnded"][0]["contract"], contract, "{deleted}");
        assert!(text(&deleted, "warning").contains("without evidence"));
        wait_for_log(&daemon, "a contract ended").await;
        assert_eq!(desk.put_contract(&contract).await.status, 200);
    }
}

#[tokio::test]
async fn a_parked_message_is_outstanding_in_every_view() {
    let (_daemon, desk) = isolated(json!({"attempt": "optional", "indeterminate": {"order": "park"}})).await;
    let job = lose_response(&desk, "1").await;
    desk.push("order-2", json!(2)).await;
    assert!(desk.ack_proven(&desk.reserve().await, "ch_2").await.success);
    let (queue, group) = (&desk.lane.queue, &desk.lane.group);
    for (outstanding, status) in [(1, "pending"), (0, "completed")] {
        let message = get(&desk, &format!("messages/{}/order-1", job.message.partition_id)).await;
        assert_eq!(message["status"], status, "{message}");
        assert_eq!(message["consumerGroups"][0]["consumed"], outstanding == 0);
        assert_eq!(message["unresolvedOperations"][0]["operationId"] == job.id(), outstanding == 1);
        for (status, count) in [("pending", outstanding), ("completed", 2 - outstanding)] {
            let page = get(&desk, &format!("messages?queue={queue}&status={status}")).await;
            assert_eq!(page["messages"].as_array().unwrap().len(), count, "{page}");
        }
        assert_eq!(get(&desk, "consumer-groups").await[0]["totalLag"], outstanding);
        let detail = get(&desk, &format!("consumer-groups/{group}")).await;
        assert_eq!(detail[queue]["partitions"][0]["offsetLag"], outstanding);
        let lagging = get(&desk, "consumer-groups/lagging?minLagSeconds=0").await;
        assert_eq!(lagging.as_array().unwrap().len(), outstanding);
        let queues = get(&desk, "resources/queues").await;
        assert_eq!(queues["queues"][0]["messages"]["pending"], outstanding, "{queues}");
        let found = json!({"outcome": "happened", "reconciler": "on-call", "resultId": "ch_1"});
        desk.taken(job.id(), "reconcile", &found).await;
    }
}

#[tokio::test]
async fn redelivery_after_an_ack_is_an_anomaly_and_keeps_the_statement() {
    let (_daemon, desk) = isolated(json!({"attempt": "optional"})).await;
    let job = desk.reserve().await;
    assert!(desk.ack_proven(&job, "ch_1").await.success);
    let path = format!("operations/{}/statement", job.id());
    let statement = get(&desk, &path).await;
    for count in [2, 3] {
        rewind(&desk).await;
        let again = desk.reserve().await;
        let anomaly = desk.operation(job.id()).await["anomalies"][0].clone();
        assert!(
            anomaly["kind"] == "redelivered_after_ack" && anomaly["delivery"]["count"] == count,
            "{anomaly}"
        );
        assert_eq!(get(&desk, &path).await, statement);
        assert!(desk.ack(&again, "completed").await.success);
    }
    let other = desk.partition("other");
    other.push("order-1", json!(1)).await;
    assert!(other.ack(&other.reserve().await, "completed").await.success);
    assert_eq!(get(&desk, &path).await["statement"], statement["statement"]);
    assert_eq!(events(&desk, "redelivered_after_ack").await, 2.0, "a duplicate message is no anomaly");
}

#[tokio::test]
async fn a_release_needs_a_name_and_leaves_real_attempts_indeterminate() {
    let desk = Desk::new("release", json!({})).await;
    desk.push("order-1", json!(1)).await;
    let job = lose_response(&desk, "1").await;
    let path = format!("/api/v1/contracts/{}/{}/release", desk.lane.queue, desk.lane.group);
    assert_eq!(desk.lane.api.post(&path, &json!({"by": "", "reason": "checked"})).await.status, 400);
    let released = desk.lane.api.post(&path, &json!({"by": "on-call", "reason": "checked"})).await;
    assert_eq!(released.json()["releasedOperations"], 0, "{released:?}");
    assert_eq!(desk.state(job.id()).await, "effect_indeterminate");
}
