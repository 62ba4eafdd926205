//! What clients see of `limits.inflight_bytes`. `tests/allocation` checks that the charges cover the allocations.

use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::queue::PushWork;
use serde_json::json;
use testkit::Daemon;

use crate::harness::{Act, Client, PATIENCE, scripted, start, usual};

fn config(inflight_bytes: u32) -> Config {
    let mut config = Config::defaults();
    config.limits.inflight_bytes = inflight_bytes;
    config
}

fn push(count: usize, payload_bytes: usize) -> String {
    json!({"items": vec![json!({"queue": "q", "payload": "x".repeat(payload_bytes)}); count]}).to_string()
}

#[tokio::test]
async fn a_request_that_can_never_fit_gets_413_whatever_its_route_makes_of_parse_errors() {
    let mut server = start(config(1 << 20)).await;
    let list = |field: &str| format!(r#"{{"{field}":[{}{{}}]}}"#, "{},".repeat(9000));
    let keys: Vec<_> = (0..9000).map(|key| format!(r#""{key}":null"#)).collect();
    for (path, body) in [
        ("/api/v1/ack/batch", list("acknowledgments")),
        ("/api/v1/transaction", list("operations")),
        ("/api/v1/ephemeral/ack", list("acks")),
        ("/api/v1/configure", list("namespace")),
        ("/api/v1/lease/1/extend", format!("{{{}}}", keys.join(","))),
        ("/api/v1/push", push(3000, 1)),
        ("/api/v1/push", " ".repeat((1 << 20) + 1)),
    ] {
        let text = server.client().await.request("POST", path, &body).await.fault(413, "body_too_large");
        assert!(
            text.contains("limits.inflight_bytes") && text.contains("send it in parts"),
            "{path}: {text}"
        );
    }
    server.assert_untouched("rejected requests");
    assert_eq!(server.client().await.push(push(1, 300_000)).await.status, 201, "all charges were released");
}

#[tokio::test]
async fn a_push_that_timed_out_stays_charged_until_storage_responds() {
    let mut config = config(1 << 20);
    config.limits.request_seconds = 1;
    let mut server = scripted(config, |_| Act::Hold).await;
    let body = push(1, 300_000);
    server.client().await.push(&body).await.fault(503, "timeout");
    let task = server.next().await;
    assert!(task.is::<PushWork>());
    server.client().await.push(&body).await.fault(429, "overloaded");
    let slot = server.held().await;
    server.respond(slot, usual(&task));
}

#[tokio::test]
async fn consumers_keep_working_while_slow_uploads_fill_the_pool() {
    const FLAGS: &[&str] = &[
        "--limits-inflight-bytes=4MiB",
        "--limits-body-bytes=4MiB",
        "--limits-inflate-bytes=4MiB",
        "--limits-atomic-group-bytes=4MiB",
        "--limits-pop-bytes-max=4MiB",
        "--limits-page-bytes=4MiB",
        "--limits-body-timeout-ms=600000",
    ];
    const HEAD: &str = "POST /api/v1/push HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n";
    let daemon = tokio::task::spawn_blocking(|| Daemon::start(FLAGS)).await.unwrap();
    let mut client = Client::connect(daemon.address()).await;
    for _ in 0..30 {
        assert_eq!(client.push(push(1, 50_000)).await.status, 201);
    }
    let mut uploads = Vec::new();
    let fill = async {
        while Client::connect(daemon.address()).await.push(push(1, 50_000)).await.status != 429 {
            let mut upload = Client::connect(daemon.address()).await;
            upload.write(format!("{HEAD}{}", " ".repeat(99_000))).await;
            uploads.push(upload);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(4 * PATIENCE, fill).await.expect("the uploads fill the pool");

    let popped = client.get("/api/v1/pop/queue/q?batch=1000").await.json();
    let messages = popped["messages"].as_array().unwrap();
    assert!((1..=6).contains(&messages.len()), "the pop takes a quarter of what is free: {}", messages.len());
    let extend = format!("/api/v1/lease/{}/extend", popped["leaseId"].as_str().unwrap());
    assert_eq!(client.request("POST", &extend, r#"{"seconds":600}"#).await.json()["success"], true);
    let ack = json!({"transactionId": messages[0]["transactionId"], "partitionId": popped["partitionId"],
        "leaseId": popped["leaseId"]});
    assert_eq!(client.request("POST", "/api/v1/ack", &ack.to_string()).await.json()[0]["success"], true);
    assert_eq!(client.request("DELETE", "/api/v1/resources/queues/q", "{}").await.status, 200);
    assert_eq!(client.get("/health").await.status, 200);
}

#[tokio::test]
async fn consumers_that_do_not_read_stop_neither_producers_nor_other_consumers() {
    const FLAGS: &[&str] = &["--memory-limit=256MiB", "--limits-body-timeout-ms=600000"];
    let daemon = tokio::task::spawn_blocking(|| Daemon::start(FLAGS)).await.unwrap();
    let mut client = Client::connect(daemon.address()).await;
    for _ in 0..16 {
        assert_eq!(client.push(push(10, 100_000)).await.status, 201);
    }
    let pop = |group| format!("/api/v1/pop/queue/q?batch=1000&subscriptionMode=all&consumerGroup=g{group}");
    let mut slow = Vec::new();
    for group in 0..12 {
        let mut reader = Client::connect(daemon.address()).await;
        reader.write(format!("GET {} HTTP/1.1\r\nHost: x\r\n\r\n", pop(group))).await;
        tokio::time::timeout(PATIENCE, reader.socket.peek(&mut [0]))
            .await
            .expect("a response begins")
            .unwrap();
        slow.push(reader);
    }
    assert_eq!(client.push(push(10, 100_000)).await.status, 201);
    assert_eq!(client.get(&pop(12)).await.status, 200);
    for mut reader in slow {
        assert_eq!(reader.answer().await.unwrap().status, 200);
    }
}
