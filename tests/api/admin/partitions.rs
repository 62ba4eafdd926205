//! The removal of idle partitions, and the administration of subscriptions, over HTTP.

use std::sync::Arc;

use serde_json::json;
use testkit::lane::{Lane, all_succeed};
use testkit::{Daemon, SMALL_FILES, wait};

#[tokio::test]
async fn duplicates_and_repeated_acks_outlive_a_partition_its_segment_and_a_kill() {
    let defaults = r#"--queues-defaults={"partitionIdleSeconds":"1s","retentionEnabled":true,"completedRetentionSeconds":1}"#;
    let daemon =
        Arc::new(Daemon::start(&[SMALL_FILES, &[defaults, "--log-retention-sweep-ms=100"]].concat()));
    let lane = Lane::on(Arc::clone(&daemon), "orders");
    let route = format!("/api/v1/resources/queues/{}", lane.queue);
    lane.push(&["a"]).await;
    let first = lane.pop(1).await;
    assert!(all_succeed(&lane.complete(&first).await));
    wait::until(async || lane.api.get(&route).await.json()["partitions"] == json!([])).await;
    wait::until(async || daemon.log_tail().contains("bare=")).await;
    daemon.kill();
    daemon.restart();

    assert_eq!(lane.api.get(&route).await.json()["options"]["partitionIdleSeconds"], 1);
    lane.push(&["a", "b"]).await;
    let repeated = lane.complete(&first).await;
    assert!(repeated[0].success && repeated[0].noop, "{repeated:?}");
    let second = lane.pop(10).await;
    assert_eq!(second.ids(), ["b"]);
    assert_ne!(second.partition_id, first.partition_id);
}

#[tokio::test]
async fn an_idle_time_that_cannot_take_effect_gets_a_warning() {
    let lane = Lane::new("idle");
    for (options, shown, warning) in [
        (json!({"partitionIdleSeconds": "2h"}), json!(7200), Some("removes only empty partitions")),
        (json!({"maxWaitTimeSeconds": 60}), json!(7200), None),
        (json!({"partitionIdleSeconds": 0}), json!(0), Some("keeps empty partitions forever")),
        (json!({"partitionIdleSeconds": null}), json!(null), None),
    ] {
        let response = lane
            .api
            .post("/api/v1/configure", &json!({"queue": lane.queue, "options": options}))
            .await
            .json();
        assert_eq!(response["options"]["partitionIdleSeconds"], shown);
        let text = response["warnings"][0].as_str();
        assert!(
            text.is_some() == warning.is_some()
                && text.zip(warning).is_none_or(|(text, part)| text.contains(part)),
            "{response}"
        );
    }
    let negative = json!({"queue": lane.queue, "partitionIdleSeconds": -1});
    assert_eq!(lane.api.post("/api/v1/configure", &negative).await.status, 400);
}

#[tokio::test]
async fn an_operator_counts_and_deletes_subscriptions() {
    let lane = Lane::on(Arc::new(Daemon::start(SMALL_FILES)), "temporary").group("billing");
    lane.api.pop("/queue/absent/partition/p", &[("consumerGroup", "billing")]).await;
    lane.push(&["a"]).await;
    lane.pop(1).await;
    lane.api.delete(&format!("/api/v1/resources/queues/{}", lane.queue)).await;
    let listed = lane.api.get("/api/v1/subscriptions").await.json();
    let group = &listed["groups"][0];
    assert_eq!(
        json!([group["consumerGroup"], group["subscriptions"], group["deletedQueues"]]),
        json!(["billing", 1, 1])
    );
    assert_eq!(lane.api.delete("/api/v1/subscriptions").await.status, 400);
    for (query, deleted) in
        [("consumerGroup=other", 0), ("unusedSince=2020-01-01T00:00:00Z", 0), ("consumerGroup=billing", 2)]
    {
        assert_eq!(
            lane.api.delete(&format!("/api/v1/subscriptions?{query}")).await.json()["deleted"],
            deleted
        );
    }
}
