//! `memory.limit`: a real daemon is filled until it rejects, and is then drained, restarted and compared with its estimate.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::api::{Answer, Api, Message, Popped, Verdict};
use testkit::cluster::metric;
use testkit::{Daemon, run};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 48 * MIB;
const BATCH: usize = 500;

fn start() -> Api {
    Api::of(Arc::new(Daemon::start(&["--memory-limit=48Mi", "--log-segment-bytes=16MiB"])))
}

/// The most that the process has ever had, without the pages of its program.
fn peak_bytes(api: &Api) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", api.daemon.pid())).unwrap();
    let kib = |key: &str| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    };
    (kib("VmHWM:") - kib("RssFile:")) << 10
}

async fn memory(api: &Api) -> Value {
    api.get("/api/v1/status/memory").await.json()
}

/// Waits until the status satisfies a condition. Measurements and the release of free memory run in the background.
async fn eventually(api: &Api, holds: impl Fn(&Value) -> bool) -> Value {
    for _ in 0..600 {
        let status = memory(api).await;
        if holds(&status) {
            return status;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{:#}", memory(api).await);
}

fn number(status: &Value, key: &str) -> u64 {
    status[key].as_u64().unwrap()
}

async fn assert_estimate_is_close(api: &Api) {
    eventually(api, |status| {
        let (accounted, anonymous) = (number(status, "accountedBytes"), number(status, "anonymousBytes"));
        accounted.abs_diff(anonymous) * 5 <= anonymous
    })
    .await;
}

/// Loads and evictions leave memory that no part explains. It counts against the limit as `otherBytes`.
async fn assert_other_memory_is_bounded(api: &Api) {
    eventually(api, |status| number(status, "anonymousBytes") < number(status, "accountedBytes") + LIMIT / 3)
        .await;
}

fn assert_memory_full(answer: &Answer, words: &str) {
    assert_eq!((answer.status.as_u16(), &answer.json()["code"]), (429, &json!("memory_full")), "{answer:?}");
    assert!(answer.text.contains("memory.limit") && answer.text.contains(words), "{answer:?}");
}

fn order(number: usize) -> Value {
    json!({"queue": "orders", "partition": format!("order-{number}"), "transactionId": "t", "payload": number})
}

fn to_new_queue(number: usize) -> Value {
    json!({"queue": format!("q{number}"), "transactionId": "t", "payload": 1})
}

/// The response is not checked against the schema, which would take most of the test's time.
async fn post(api: &Api, path: &str, body: &Value) -> Answer {
    api.post_bytes(path, "application/json; charset=utf-8", body.to_string()).await
}

async fn push(api: &Api, items: impl Iterator<Item = Value>) -> Answer {
    post(api, "/api/v1/push", &json!({ "items": items.collect::<Vec<_>>() })).await
}

/// Pushes so many items, none of which may be rejected.
async fn push_all(api: &Api, count: usize, item: fn(usize) -> Value) {
    for first in (0..count).step_by(BATCH) {
        let answer = push(api, (first..first + BATCH).map(item)).await;
        assert_eq!(answer.status, 201, "after {first}: {answer:?}");
    }
}

/// Pushes batches until the rejections last. Returns the number of stored items and the last rejection.
async fn fill(api: &Api, item: impl Fn(usize) -> Value) -> (usize, Answer) {
    let (mut stored, mut rejections) = (0, 0);
    loop {
        let answer = push(api, (stored..stored + BATCH).map(&item)).await;
        if answer.status == 201 {
            (stored, rejections) = (stored + BATCH, 0);
            assert!(stored < 2_000_000, "nothing is rejected");
        } else if rejections == 15 {
            return (stored, answer);
        } else {
            rejections += 1;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Pops and acks until the queue is empty. Returns the number of acks that succeeded, and stops at the first that fails.
async fn drain(api: &Api, group: &str, status: &str) -> (usize, Option<String>) {
    let pop =
        format!("/api/v1/pop/queue/orders?consumerGroup={group}&subscriptionMode=all&batch=64&partitions=64");
    let mut acked = 0;
    loop {
        let (code, _, body) = api.get_bytes(&pop).await;
        if code == 204 {
            return (acked, None);
        }
        assert_eq!(code, 200, "{}", String::from_utf8_lossy(&body));
        let popped: Popped = serde_json::from_slice(&body).unwrap();
        let ack = |message: &Message| {
            json!({"transactionId": message.transaction_id, "partitionId": message.partition_id,
                   "leaseId": message.lease_id, "status": status, "error": "declined"})
        };
        let acks: Vec<Value> = popped.messages.iter().map(ack).collect();
        let answer =
            post(api, "/api/v1/ack/batch", &json!({"consumerGroup": group, "acknowledgments": acks})).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        for verdict in serde_json::from_str::<Vec<Verdict>>(&answer.text).unwrap() {
            if !verdict.success {
                return (acked, verdict.error);
            }
            acked += 1;
        }
    }
}

#[tokio::test]
async fn a_backlog_that_exceeds_the_memory_is_accepted_and_drained_after_a_restart() {
    const ORDERS: usize = 60_000;
    let api = start();
    push_all(&api, ORDERS, order).await;
    eventually(&api, |status| number(status, "storedPartitions") > ORDERS as u64 / 2).await;
    assert_other_memory_is_bounded(&api).await;
    assert!(peak_bytes(&api) < LIMIT);
    api.daemon.kill();
    api.daemon.restart();
    assert_eq!(api.push_items(json!([order(7)])).await[0].status, "duplicate");
    assert_eq!(drain(&api, "billing", "completed").await, (ORDERS, None));
    assert_other_memory_is_bounded(&api).await;
    let query = [("consumerGroup", "mail"), ("subscriptionMode", "all"), ("batch", "1")];
    assert_eq!(api.pop("/queue/orders", &query).await.messages.len(), 1);

    assert_eq!(api.delete("/api/v1/resources/queues/orders").await.status, 200);
    eventually(&api, |status| number(status, "storedPartitions") == 0).await;
    assert_eq!(api.push_items(json!([order(7)])).await[0].status, "queued");
    assert!(peak_bytes(&api) < LIMIT);
}

#[tokio::test]
async fn a_backlog_is_drained_by_two_groups_while_the_memory_is_full() {
    const ORDERS: usize = 8000;
    let api = start();
    push_all(&api, ORDERS, order).await;
    let (_, rejection) = fill(&api, to_new_queue).await;
    assert_memory_full(&rejection, "reserved for draining");
    let status = memory(&api).await;
    assert_eq!((number(&status, "limitBytes"), &status["limitSource"]), (LIMIT, &json!("setting")));
    assert_eq!(status["rejecting"], true);
    assert_estimate_is_close(&api).await;
    assert_eq!(api.push_items(json!([order(7)])).await[0].status, "duplicate");
    api.configure("orders", json!({"leaseTime": 600})).await;
    let metrics = api.get("/metrics/prometheus").await.text;
    assert!(metrics.contains("queen_memory_rejecting 1") && metrics.contains(r#"part="partitions""#));
    api.daemon.expect_log("rejecting requests that grow the state");

    for group in ["billing", "mail"] {
        assert!(peak_bytes(&api) < LIMIT);
        api.daemon.kill();
        api.daemon.restart();
        assert_eq!(drain(&api, group, "completed").await, (ORDERS, None));
    }
    assert_estimate_is_close(&api).await;
    let mut refused = None;
    for group in 0..200 {
        let answer =
            api.get(&format!("/api/v1/pop/queue/orders?consumerGroup=g{group}&subscriptionMode=all")).await;
        if answer.status == 429 {
            refused = Some(answer);
            break;
        }
    }
    assert!(refused.unwrap().text.contains("not enough memory"));
    assert!(peak_bytes(&api) < LIMIT);

    assert_eq!(api.delete("/api/v1/resources/queues/orders").await.status, 200);
    for number in 0..2 * BATCH {
        assert_eq!(api.delete(&format!("/api/v1/resources/queues/q{number}")).await.status, 200);
    }
    eventually(&api, |status| status["rejecting"] == false).await;
    assert_eq!(api.push_items(json!([order(7)])).await[0].status, "queued");
}

#[tokio::test]
async fn everything_that_grows_is_rejected_when_queues_have_filled_the_memory() {
    let api = start();
    let (stored, rejection) = fill(&api, to_new_queue).await;
    assert_memory_full(&rejection, "delete unused queues");
    assert_estimate_is_close(&api).await;
    let large = "x".repeat(30_000);
    let timer = |key: String| {
        json!({"operations": [{"op": "schedule", "queue": "later", "timerKey": key, "delayMs": 3_600_000,
                               "txn": key, "payload": "MTEx".repeat(10_000)}]})
    };
    let requests: [(&str, &dyn Fn(String) -> Value); 4] = [
        (
            "/api/v1/kv",
            &|key| json!({"operations": [{"op": "put", "ns": "n", "key": key, "value": large, "ttlSeconds": 3600}]}),
        ),
        ("/api/v1/timers", &timer),
        ("/api/v1/configure", &|key| json!({"queue": key, "options": {}})),
        (
            "/api/v1/transaction",
            &|key| json!({"operations": [{"type": "push", "items": [{"queue": key, "payload": 1}]}]}),
        ),
    ];
    for (route, (path, body)) in requests.into_iter().enumerate() {
        let mut number = 0;
        let rejection = loop {
            let answer = api.post(path, &body(format!("k{route}-{number}"))).await;
            if !answer.status.is_success() {
                break answer;
            }
            number += 1;
            assert!(number < 5000, "{path} is never rejected");
        };
        assert_eq!(rejection.status, 429, "{rejection:?}");
        assert!(rejection.text.contains("memory"), "{rejection:?}");
    }
    let ephemeral = json!({"queue": "e", "messages": [{"payload": "x".repeat(500_000)}]});
    let mut statuses = Vec::new();
    for _ in 0..20 {
        statuses.push(api.post("/api/v1/ephemeral/push", &ephemeral).await.status.as_u16());
    }
    assert!(statuses.contains(&503), "{statuses:?}");
    api.daemon.kill();
    api.daemon.restart();
    for number in [0, stored - 1] {
        assert_eq!(api.pop(&format!("/queue/q{number}"), &[]).await.messages.len(), 1);
        assert_eq!(api.delete(&format!("/api/v1/resources/queues/q{number}")).await.status, 200);
    }
    assert!(peak_bytes(&api) < LIMIT);
}

#[tokio::test]
async fn dead_letters_that_exceed_the_memory_are_stored_recovered_and_purged() {
    const ORDERS: usize = 30_000;
    let api = start();
    push_all(&api, ORDERS, order).await;
    assert_eq!(drain(&api, "billing", "dlq").await, (ORDERS, None));
    assert!(metric(&api, "queen_stored_dead_letters").await > 0.0);
    assert_other_memory_is_bounded(&api).await;
    assert!(peak_bytes(&api) < LIMIT);
    api.daemon.kill();
    api.daemon.restart();
    let total = async || number(&api.get("/api/v1/dlq?queue=orders&limit=1").await.json(), "total");
    assert_eq!(total().await, ORDERS as u64);
    assert_eq!(api.delete("/api/v1/dlq?queue=orders").await.status, 200);
    assert_eq!(total().await, 0);
    eventually(&api, |status| status["parts"][3]["bytes"].as_u64() < Some(2 * MIB)).await;
    assert!(peak_bytes(&api) < LIMIT);
}

fn start_without_limit() -> Api {
    Api::of(Arc::new(Daemon::start(&["--log-segment-bytes=1MiB", "--log-checkpoint-message-bytes=4MiB"])))
}

#[tokio::test]
async fn a_start_moves_the_partitions_that_do_not_fit_to_disk() {
    const ORDERS: usize = 100_000;
    let api = start_without_limit();
    push_all(&api, ORDERS, order).await;
    assert!(peak_bytes(&api) > LIMIT);
    api.daemon.kill();
    api.daemon.add_flag("--memory-limit=48MiB");
    api.daemon.restart();
    let pushed = api.push_items(json!([order(0), order(ORDERS - 1)])).await;
    assert!(pushed.iter().all(|item| item.status == "duplicate"), "{pushed:?}");
    assert_eq!(api.pop("/queue/orders", &[("batch", "1")]).await.messages.len(), 1);
    assert!(peak_bytes(&api) < LIMIT);
}

#[tokio::test]
async fn a_start_that_does_not_fit_names_a_limit_that_works() {
    const QUEUES: usize = 40_000;
    let api = start_without_limit();
    push_all(&api, QUEUES, to_new_queue).await;
    api.daemon.kill();
    let data = api.daemon.data();
    let refused = run(&[&format!("--data={}", data.display()), "--port=0", "--memory-limit=32MiB"], &data);
    let text = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(1), "{text}");
    assert!(text.contains("not enough memory to start") && text.contains("the limit is 32 MiB"), "{text}");
    let needed: u64 =
        text.split("needs a limit of about ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(needed <= 192, "{text}");
    api.daemon.add_flag(&format!("--memory-limit={needed}MiB"));
    api.daemon.restart();
    assert_eq!(
        api.push_items(json!([to_new_queue(0), to_new_queue(QUEUES - 1)])).await[1].status,
        "duplicate"
    );
    assert_eq!(api.pop("/queue/q0", &[("batch", "1")]).await.messages.len(), 1);
    assert!(peak_bytes(&api) < needed * MIB);
}

#[tokio::test]
async fn a_start_does_not_keep_the_index_rows_of_everything_that_it_replays() {
    const MESSAGES: u64 = 600_000;
    let api = Api::of(Arc::new(Daemon::start(&["--log-segment-bytes=2MiB"])));
    let id = |number: u64| json!({"queue": "q", "transactionId": number.to_string(), "payload": 0});
    for first in (0..MESSAGES).step_by(10_000) {
        assert_eq!(push(&api, (first..first + 10_000).map(id)).await.status, 201);
    }
    api.daemon.kill();
    // The rows alone would take 28 MiB.
    api.daemon.add_flag("--memory-limit=32MiB");
    api.daemon.restart();
    let resent = api.push_items(json!([id(1), id(MESSAGES / 2), id(MESSAGES - 1)])).await;
    let found: Vec<_> = resent.iter().map(|item| (item.status.as_str(), item.offset)).collect();
    assert_eq!(found, [("duplicate", 1), ("duplicate", MESSAGES / 2), ("duplicate", MESSAGES - 1)]);
    assert_eq!(api.pop("/queue/q", &[("batch", "2")]).await.ids(), ["0", "1"]);
    assert!(peak_bytes(&api) < 32 * MIB);
}

#[tokio::test]
async fn empty_items_cost_no_more_than_valid_ones_however_much_memory_there_is() {
    let api = Api::of(Arc::new(Daemon::start(&["--limits-inflight-bytes=2GiB"])));
    let items = "{},".repeat((2 << 20) / 3);
    for (path, field) in [("/api/v1/ack/batch", "acknowledgments"), ("/api/v1/transaction", "operations")] {
        let answer = api.post_text(path, format!(r#"{{"{field}":[{items}{{}}]}}"#)).await;
        assert!(answer.text.len() < 1000 && answer.text.contains("too short"), "{path}: {}", answer.status);
    }
    assert!(peak_bytes(&api) < 150 * MIB, "{}", peak_bytes(&api));
}

#[test]
fn a_limit_without_a_unit_is_rejected() {
    let output = run(&["--memory-limit=256", "--print-config"], &std::env::temp_dir());
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(text.contains("memory.limit") && text.contains("such as 512MiB"), "{text}");
}
