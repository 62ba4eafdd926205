//! Settings that reject or lose messages, or have no effect, cause a warning or a problem.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::cluster::eventually;
use testkit::lane::Lane;
use testkit::problems::{expect, expect_none};

fn start() -> Lane {
    Lane::on(Arc::new(Daemon::start(&["--log-retention-sweep-ms=20"])), "orders")
}

fn group_path(lane: &Lane) -> String {
    format!("/api/v1/consumer-groups/{}/queues/{}", lane.group, lane.queue)
}

#[tokio::test]
async fn a_pause_that_fills_the_backlog_and_lets_it_expire_is_reported() {
    let lane = start();
    lane.configure(json!({"maxBacklog": {"messages": 3}, "maxWaitTimeSeconds": 3600})).await;
    lane.push(&["done"]).await;
    lane.complete(&lane.pop(1).await).await;
    let paused = lane.api.post(&format!("{}/pause", group_path(&lane)), &json!({})).await;
    assert!(paused.text.contains("keep expiring"), "{paused:?}");
    lane.push(&["a", "b"]).await;
    lane.partition("other").push(&["c"]).await;
    expect_none(&lane.api, "backlog_full").await;
    let push = json!({"items": [{"queue": lane.queue, "payload": 1}]});
    assert_eq!(lane.api.post("/api/v1/push", &push).await.status, 429);
    assert_eq!(expect(&lane.api, "backlog_full").await["queue"], lane.queue);
    lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
    let all = async || Some(expect(&lane.api, "expired_unread").await).filter(|it| it["count"] == 3);
    assert_eq!(eventually(all).await["group"], lane.group);
}

#[tokio::test]
async fn a_queue_without_groups_reports_its_expired_messages() {
    let lane = start();
    lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
    lane.push(&["a", "b"]).await;
    assert_eq!(expect(&lane.api, "expired_unread").await["count"], 2);
}

#[tokio::test]
async fn limits_are_reported_until_their_group_exists() {
    let lane = start();
    lane.push(&["a"]).await;
    let limit =
        async || lane.api.put(&format!("{}/limits", group_path(&lane)), &json!({"concurrency": 2})).await;
    assert!(limit().await.text.contains("does not exist"));
    assert_eq!(expect(&lane.api, "controls_unused").await["group"], lane.group);
    lane.pop(1).await;
    assert_eq!(limit().await.json()["warnings"], Value::Null);
    expect_none(&lane.api, "controls_unused").await;
}

#[tokio::test]
async fn automatic_partitions_above_a_quota_cause_a_warning_in_either_order() {
    let api = start().api;
    let queue = async |name: &str, count: u32| {
        api.post("/api/v1/configure", &json!({"queue": name, "options": {"autoPartitions": count}}))
            .await
            .text
    };
    let policy =
        async |name: &str, body: Value| api.put(&format!("/api/v1/policies/{name}"), &body).await.text;
    let quota = |pattern: &str| json!({"queues": [pattern], "quotas": {"partitions": 100}});
    let forced = json!({"queues": ["c.eu.*"], "options": {"autoPartitions": 512}});
    for (response, needed) in [
        (queue("a.1", 1024).await, None),
        (policy("a?dryRun=true", quota("a.*")).await, Some(1024)),
        (policy("a", quota("a.*")).await, Some(1024)),
        (policy("b", quota("b.*")).await, None),
        (queue("b.1", 1024).await, Some(1024)),
        (queue("b.1", 100).await, None),
        (queue("b.2", 8).await, Some(108)),
        (policy("c", quota("c.*")).await, None),
        (policy("forced", forced).await, Some(512)),
    ] {
        let named = response.split_once(" need ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        assert_eq!(named, needed, "{response}");
    }
}

#[tokio::test]
async fn a_full_ephemeral_queue_is_reported() {
    let api = Lane::on(Arc::new(Daemon::start(&["--ephemeral-queue-max-length=1"])), "unused").api;
    let push = json!({"queue": "signals", "messages": [{"payload": 1}]});
    for status in [201, 429] {
        assert_eq!(api.post("/api/v1/ephemeral/push", &push).await.status, status);
    }
    assert_eq!(expect(&api, "backlog_full").await["queue"], "signals");
}
