//! Answers that grow with what is stored: they hold up nobody, come a few at a time, and count as memory.

use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::query::{Counts, QueueRow, Survey, TakeSurvey};
use comb_storage::types::{QueueId, QueueOptions, WallTime};
use testkit::wait;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep};

use super::harness::{Act, Server, output, scripted, start, usual};

const LIST: &str = "/api/v1/resources/queues";

/// A server with so many queues whose names have so many bytes.
async fn with_queues(config: Config, queues: usize, name_bytes: usize) -> Server {
    let row = QueueRow {
        id: QueueId(1),
        name: "q".repeat(name_bytes).into(),
        namespace: String::new(),
        task: String::new(),
        created: WallTime(1),
        options: QueueOptions::configured(),
        partitions: 1,
        partitions_pending: 0,
        counts: Counts::default(),
        leases: 0,
        spans: 0,
        bytes: 0,
        consumed_bytes: 0,
        dead_letter_bytes: 0,
        conflating: false,
        has_group_rows: false,
    };
    let survey = Survey { queues: vec![row; queues], ..Survey::default() };
    scripted(config, move |_| output::<TakeSurvey>(survey.clone())).await
}

#[tokio::test]
async fn a_long_list_holds_up_nobody() {
    // There is one thread for everything here.
    let server = with_queues(Config::defaults(), 20_000, 10).await;
    let (mut client, mut prober) = (server.client().await, server.client().await);
    assert_eq!(prober.get("/health/live").await.status, 200);
    let began = Instant::now();
    let listing = tokio::spawn(async move { (client.get(LIST).await, began.elapsed()) });
    let mut worst = Duration::ZERO;
    while !listing.is_finished() {
        let began = Instant::now();
        assert_eq!(prober.get("/health/live").await.status, 200);
        worst = worst.max(began.elapsed());
    }
    let (list, took) = listing.await.unwrap();
    assert_eq!(list.json()["queues"].as_array().unwrap().len(), 20_000);
    assert!(worst < took / 2, "a probe took {worst:?} while a list took {took:?}");
}

#[tokio::test]
async fn a_list_that_nobody_reads_counts_as_memory() {
    let mut config = Config::defaults();
    config.limits.inflight_bytes = 48 << 20;
    // More than the kernel takes.
    let server = with_queues(config, 32, 1 << 20).await;
    let mut idle = server.client().await;
    idle.write(format!("GET {LIST} HTTP/1.1\r\nHost: x\r\n\r\n")).await;
    assert_eq!(idle.headless().await.unwrap().status, 200);
    let mut client = server.client().await;
    let refused = client.get(LIST).await;
    assert_eq!(refused.status, 429);
    assert!(refused.fault(429, "overloaded").contains("limits.inflight_bytes"));
    assert_eq!(refused.header("retry-after"), Some("1"));
    drop(idle);
    wait::until(async || client.get(LIST).await.status == 200).await;
}

#[tokio::test]
async fn two_lists_are_made_at_a_time_and_the_others_hold_nothing() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    let mut clients = Vec::new();
    for path in [LIST, "/api/v1/consumer-groups", "/api/v1/resources/namespaces"] {
        let mut client = server.client().await;
        client.write(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")).await;
        clients.push(client);
    }
    let first = server.next().await;
    assert!(first.is::<TakeSurvey>() && server.next().await.is::<TakeSurvey>());
    sleep(Duration::from_millis(50)).await;
    server.assert_untouched("a third list");
    let slot = server.held().await;
    server.respond(slot, usual(&first));
    server.task::<TakeSurvey>().await;
}

/// As a dashboard that gave up and asks again.
#[tokio::test]
async fn who_left_holds_up_no_other_list() {
    let mut server = scripted(Config::defaults(), |_| Act::Hold).await;
    for _ in 0..3 {
        let mut client = server.client().await;
        client.write(format!("GET {LIST} HTTP/1.1\r\nHost: x\r\n\r\n")).await;
        server.task::<TakeSurvey>().await;
    }
}

/// As `nc -N` does.
#[tokio::test]
async fn who_closes_behind_a_request_gets_what_is_read() {
    let server = start(Config::defaults()).await;
    let body = r#"{"entries":[]}"#;
    let post = |path: &str| {
        format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    };
    let list = format!("GET {LIST} HTTP/1.1\r\nHost: x\r\n\r\n");
    let reads = ["/api/v1/fetch", "/api/v1/fetch/offsets", "/api/v1/partitions/changed"].map(post);
    for request in reads.iter().chain([&list]) {
        let mut client = server.client().await;
        client.write(request.as_str()).await;
        client.socket.shutdown().await.unwrap();
        let answer = client.answer().await.unwrap_or_else(|| panic!("no answer to {request}"));
        assert_eq!(answer.status, 200, "{request}");
    }
}
