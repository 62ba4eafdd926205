//! Queue policies and scoped replay for a group with a contract.

use serde_json::json;

use crate::desk::Desk;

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
