//! Metrics when storage is not well, which is when somebody looks at them.

use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::query::TakeSurvey;
use comb_broker::queue::PushWork;
use comb_broker::runtime::Phase;

use super::harness::{Act, Client, items, recovering, scripted, usual};

#[tokio::test]
async fn a_scrape_does_not_wait_for_storage_that_does_not_answer() {
    // A scrape that waited for this timeout would outlast the client.
    let mut config = Config::defaults();
    config.limits.request_seconds = 600;
    let mut server = scripted(config, |_| Act::Hold).await;
    let mut client = server.client().await;
    let page = client.get("/metrics/prometheus").await;
    assert!(page.text().contains("\nqueen_ready 1.0\n"), "{}", page.text());
    assert!(!page.text().contains("queen_messages"), "what was not counted is not shown");
    assert_eq!(client.get("/metrics").await.status, 200);
    server.task::<TakeSurvey>().await;
}

#[tokio::test]
async fn a_full_disk_and_a_slow_one_show() {
    let mut config = Config::defaults();
    config.metrics.slow_ms = 1;
    let mut server = scripted(config, |task| match task.get::<PushWork>() {
        Some(_) => Act::Hold,
        _ => Act::Usual,
    })
    .await;
    let mut client = server.client().await;
    let body = items(r#"{"queue":"q","payload":1}"#);
    let mut pusher = server.client().await;
    let pushing = tokio::spawn(async move { pusher.push(body).await.status });
    let task = server.next().await;
    tokio::time::sleep(Duration::from_millis(5)).await; // longer than the limit
    let page = client.get("/metrics/prometheus").await.text();
    assert!(!page.contains("queen_raft_admit_bytes 0.0"), "the body of the push is in memory: {page}");
    let slot = server.held().await;
    server.respond(slot, usual(&task));
    assert_eq!(pushing.await.unwrap(), 201);
    server.status.enter(Phase::Full);
    let page = client.get("/metrics/prometheus").await.text();
    for line in ["queen_raft_slow_commands_total 1.0", "queen_raft_storage_full 1.0", "queen_ready 0.0"] {
        assert!(page.contains(&format!("\n{line}\n")), "{line}: {page}");
    }
    assert!(page.contains("queen_raft_push_h_total_seconds_count 1\n"), "{page}");
}

#[tokio::test]
async fn there_are_metrics_while_the_log_is_read() {
    let (address, _) = recovering().await;
    let mut client = Client::connect(address).await;
    let page = client.get("/metrics/prometheus").await;
    assert_eq!((page.status, page.header("cache-control")), (200, Some("no-cache")));
    assert!(page.text().contains("\nqueen_ready 0.0\n"));
    assert_eq!(client.get("/metrics").await.json()["raft"]["role"], "stopped");
    assert_eq!(client.get("/status").await.json()["status"], "stopped");
    client.get("/api/v1/analytics/worker-metrics").await;
}
