//! Queue policies and scoped replay for a group with a contract.

use std::sync::Arc;

use serde_json::json;
use testkit::Daemon;
use testkit::desk::Desk;

#[tokio::test]
async fn backoff_and_retry_after_apply_under_a_contract_and_max_deliveries_does_not() {
    let desk = Desk::new("backoff", json!({"negativeAck": {"retryableReasons": ["timeout"]}})).await;
    desk.lane.configure(json!({"retryBackoff": {"initialMs": "1h"}, "maxDeliveries": 1})).await;
    desk.push("order-1", json!(1)).await;
    // The note about an unknown status does not make a retryable reason terminal.
    for (status, delay) in [("Failed", Some(0)), ("failed", None)] {
        let job = desk.reserve().await;
        let verdict = desk.ack_with(&job, status, json!({"error": "timeout", "retryAfterMs": delay})).await;
        assert!(verdict.success && verdict.lease_released && !verdict.dlq, "{verdict:?}");
    }
    assert!(desk.lane.ids().await.is_empty() && desk.lane.dead_letters().await.is_empty());
}

#[tokio::test]
async fn a_scoped_replay_keeps_its_operation_and_bypasses_other_contracted_groups() {
    let desk = Desk::new("scoped", json!({})).await;
    let plain = desk.lane.group("plain");
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    assert!(desk.ack(&job, "dlq").await.dlq);
    plain.settle(&plain.pop(1).await, &[("order-1", "dlq")]).await;
    for lane in [&plain, &desk.lane] {
        assert!(desk.lane.ids().await.is_empty());
        let path = format!("/api/v1/dlq/replay?queue={}&consumerGroup={}", lane.queue, lane.group);
        assert_eq!(lane.api.post(&path, &json!({"scope": "group"})).await.json()["replayed"], 1);
    }
    assert_eq!(plain.ids().await.len(), 1);
    let again = desk.reserve().await;
    assert_eq!((again.id(), again.message.offset), (job.id(), 2));
}

/// The group `plain` dead-letters its next message and replays it with this request body.
async fn fail_and_replay(desk: &Desk, body: serde_json::Value) {
    let plain = desk.lane.group("plain");
    let popped = plain.pop(1).await;
    plain.settle(&popped, &[(&popped.messages[0].transaction_id, "dlq")]).await;
    let path = format!("/api/v1/dlq/replay?queue={}", plain.queue);
    assert_eq!(plain.api.post(&path, &body).await.json()["replayed"], 1);
}

#[tokio::test]
async fn a_replay_of_a_skipped_replay_does_not_repeat_the_effect() {
    for is_early in [false, true] {
        let desk = Desk::new(&format!("twice-{is_early}"), json!({"attempt": "optional"})).await;
        desk.push("order-1", json!(1)).await;
        let early = if is_early { Some(desk.reserve().await) } else { None };
        for scope in ["group", "group", "queue"] {
            fail_and_replay(&desk, json!({"scope": scope})).await;
        }
        let detail = desk.lane.api.get(&format!("/api/v1/consumer-groups/{}", desk.lane.group)).await.json();
        assert_eq!(detail[&desk.lane.queue]["partitions"][0]["offsetLag"], 2, "skipped messages are not lag");
        let depth = format!("/api/v1/resources/queues/{}/depth?group={}", desk.lane.queue, desk.lane.group);
        if !is_early {
            assert_eq!(desk.lane.api.get(&depth).await.json()["pending"], 2);
        }
        let job = match early {
            Some(job) => job,
            None => desk.reserve().await,
        };
        assert!(desk.ack_proven(&job, "charge").await.success);
        let again = desk.reserve().await;
        assert_eq!((again.id(), again.state()), (job.id(), "acknowledged"));
    }
}

#[tokio::test]
async fn a_scoped_replay_reaches_a_group_that_does_not_read_the_destination_yet() {
    let (desk, other) = (Desk::new("source", json!({})).await, Desk::new("destination", json!({})).await);
    other.push("earlier", json!(1)).await;
    for queue in [other.lane.queue.clone(), format!("{}-new", other.lane.queue)] {
        desk.push(&queue, json!(1)).await;
        fail_and_replay(&desk, json!({"scope": "group", "queue": queue})).await;
        let path = format!("/api/v1/pop/queue/{queue}?consumerGroup=plain&subscriptionMode=new&batch=9");
        assert_eq!(desk.lane.api.get(&path).await.json()["messages"].as_array().map(Vec::len), Some(1));
    }
}

/// A group whose operations can list about 100 messages, or about 160 that are first in their batch.
async fn with_small_records() -> Desk {
    let daemon = Arc::new(Daemon::start(&["--log-cursor-file-bytes=262144"]));
    Desk::on(daemon, "shared", json!({"attempt": "optional", "operationKey": "/key"})).await
}

async fn push_shared(desk: &Desk, partitions: impl Iterator<Item = String>) {
    let item = |partition| json!({"queue": desk.lane.queue, "partition": partition, "payload": {"key": 1}});
    let items: Vec<_> = partitions.map(item).collect();
    assert_eq!(desk.lane.api.post("/api/v1/push", &json!({"items": items})).await.status, 201);
}

/// Pops from any partition, and returns an ack for each message.
async fn pop_acks(desk: &Desk, wait: bool) -> Vec<serde_json::Value> {
    let (queue, group) = (&desk.lane.queue, &desk.lane.group);
    let query = format!("consumerGroup={group}&batch=1000&partitions=50&leaseSeconds=600&wait={wait}");
    let response = desk.lane.api.get(&format!("/api/v1/pop/queue/{queue}?{query}")).await;
    if response.status == 204 {
        return Vec::new();
    }
    let mut messages: Vec<serde_json::Value> =
        serde_json::from_value(response.json()["messages"].take()).unwrap();
    messages.iter_mut().for_each(|message| message["status"] = json!("completed"));
    messages
}

#[tokio::test]
async fn any_number_of_messages_can_share_an_operation() {
    const MESSAGES: usize = 300;
    for partitions in [1, MESSAGES] {
        let desk = with_small_records().await;
        desk.push("first", json!({"key": 1})).await;
        assert!(desk.ack_proven(&desk.reserve().await, "charge").await.success);
        push_shared(&desk, (0..MESSAGES).map(|number| (number % partitions).to_string())).await;
        let mut held = Vec::new();
        for _ in 0..20 {
            held.extend(pop_acks(&desk, false).await);
        }
        assert!(held.len() < MESSAGES, "the operation is full");
        let mut acknowledged = 0;
        while acknowledged < MESSAGES {
            assert!(!held.is_empty() && held.iter().all(|ack| ack["operation"]["state"] == "acknowledged"));
            let body = json!({"consumerGroup": desk.lane.group, "acknowledgments": held});
            let verdicts = desk.lane.api.ack("/api/v1/ack/batch", &body).await;
            assert!(verdicts.iter().all(|verdict| verdict.success && verdict.lease_released));
            acknowledged += held.len();
            held = pop_acks(&desk, acknowledged < MESSAGES).await;
        }
        assert_eq!((acknowledged, held.len()), (MESSAGES, 0));
    }
}
