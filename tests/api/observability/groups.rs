//! Metrics by consumer group.

use std::sync::Arc;

use serde_json::json;
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SHARED, wait};

use super::{await_sample, scrape};

fn series(lane: &Lane, name: &str) -> String {
    format!("queen_group_{name}{{queue=\"{}\",group=\"{}\"}}", lane.queue, lane.group)
}

#[tokio::test]
async fn failures_are_counted_for_their_group_and_deleted_with_it() {
    let lane = Lane::on(Arc::new(Daemon::start(SHARED)), "orders");
    let (api, other) = (&lane.api, lane.group("other"));
    lane.push(&["m1", "m2", "m3"]).await;
    other.complete(&other.pop(3).await).await;
    let expired = lane.pop_and_let_expire(2).await;
    lane.pop(2).await;
    lane.complete(&expired).await;
    lane.group("invented").complete(&expired).await;
    let ack = json!({"type": "ack", "transactionId": "m1", "partitionId": expired.partition_id, "leaseId": expired.lease_id, "consumerGroup": lane.group, "status": "completed"});
    assert_eq!(api.post("/api/v1/transaction", &json!({"operations": [ack]})).await.json()["success"], false);

    for (name, value) in [("lag_messages", 3.0), ("redeliveries_total", 2.0), ("rejected_acks_total", 3.0)] {
        let page = await_sample(api, &series(&lane, name), value).await;
        assert_eq!(page.samples[&series(&other, name)], 0.0, "{name}");
    }
    let page = await_sample(api, &series(&lane, "lag_messages"), 3.0).await;
    assert!(page.get(&series(&lane, "oldest_unacked_age_seconds")) >= 1.0, "leased messages count");
    api.delete(&format!("/api/v1/consumer-groups/{}", lane.group)).await;
    let page = scrape(api, "").await;
    assert!(
        page.samples
            .keys()
            .filter(|name| name.starts_with("queen_group_"))
            .all(|name| name.contains("other"))
    );
}

#[tokio::test]
async fn the_rest_of_a_partly_acknowledged_batch_counts_as_redelivered() {
    let lane = wait::in_time(async |seconds| {
        let lane = Lane::with("partial", &["m1", "m2", "m3"]).await;
        let batch = lane.pop_for(3, seconds).await;
        assert!(lane.settle(&batch, &[("m1", "completed")]).await[0].success);
        lane
    })
    .await;
    let again = lane.pop_with(&[("batch", "3"), ("wait", "true")]).await;
    await_sample(&lane.api, &series(&lane, "redeliveries_total"), again.messages.len() as f64).await;
    lane.settle(&again, &[("m2", "completed"), ("m3", "failed")]).await;
    lane.complete(&lane.pop(3).await).await;
    await_sample(&lane.api, &series(&lane, "redeliveries_total"), again.messages.len() as f64 + 1.0).await;
}

#[tokio::test]
async fn groups_in_trouble_displace_healthy_ones() {
    let daemon = Arc::new(Daemon::start(&[SHARED, &["--metrics-groups=2"]].concat()));
    let lane = Lane::on(daemon.clone(), "busy");
    lane.push(&["m1", "m2", "m3"]).await;
    for number in 0..10 {
        lane.group(&format!("a{number}")).pop(1).await;
    }
    lane.settle(&lane.pop(3).await, &[("m3", "completed"), ("unknown", "completed")]).await;
    let desk = Desk::on(daemon, "payments", json!({"indeterminate": {"maxAgeSeconds": 1}})).await;
    desk.push("order-1", json!(1)).await;
    let job = desk.reserve().await;
    desk.take(&job, "attempt", json!({"attemptId": "a"})).await;
    desk.take(&job, "unknown", json!({"attemptId": "a"})).await;

    let page = await_sample(&lane.api, &series(&desk.lane, "overdue_operations"), 1.0).await;
    let anomaly = series(&desk.lane, "anomalies_total").replace('}', ",event=\"outcome_unknown\"}");
    for name in
        [series(&desk.lane, "indeterminate_operations"), anomaly, series(&lane, "rejected_acks_total")]
    {
        assert_eq!(page.get(&name), 1.0, "{name}");
    }
    assert_eq!(page.samples.keys().filter(|name| name.starts_with("queen_group_redeliveries")).count(), 2);
    assert_eq!(page.get("queen_groups_omitted{state=\"healthy\"}"), 10.0);

    let third = lane.group("third");
    third.settle(&third.pop(1).await, &[("m1", "dlq")]).await;
    await_sample(&lane.api, "queen_groups_omitted{state=\"troubled\"}", 1.0).await;
}

#[tokio::test]
async fn scrapes_of_a_large_state_share_one_count() {
    let lane = Lane::on(Arc::new(Daemon::start(SHARED)), "wide");
    let items = (0..2000).map(|n| json!({"queue": lane.queue, "partition": n.to_string(), "payload": n}));
    lane.api.push_items(items.collect()).await;
    lane.push(&["m1"]).await;
    for number in 0..55 {
        let query = [("consumerGroup", &*number.to_string()), ("subscriptionMode", "all"), ("batch", "1")];
        lane.api.pop(&format!("/queue/{}", lane.queue), &query).await;
    }
    let mut times = std::collections::BTreeSet::new();
    for _ in 0..20 {
        let page = await_sample(&lane.api, &series(&lane.group("7"), "lag_messages"), 2001.0).await;
        times.insert(page.get("queen_backlog_counted_timestamp_seconds").to_bits());
    }
    assert!(times.len() < 20, "every scrape counted all partitions");
}
