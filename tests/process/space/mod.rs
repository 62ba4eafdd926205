//! Space comes back: segments whose messages do not count any more go, those with a few that do are rewritten.
//!
//! Method: the real daemon with the smallest segments and no rows kept in memory; what the data directory takes is
//! read from the file system.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::frames::{FRAMES, decode_records, push};
use testkit::{Daemon, SMALL_FILES, wait};

const PATIENCE: Duration = Duration::from_secs(120);

/// Bytes of all segments and their indexes.
fn segment_bytes(daemon: &Daemon) -> u64 {
    let entries = std::fs::read_dir(daemon.data().join("segments")).unwrap();
    entries.map(|entry| entry.unwrap().metadata().map_or(0, |meta| meta.len())).sum()
}

fn wait_until(what: &str, daemon: &Daemon, mut is: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !is() {
        assert!(begun.elapsed() < PATIENCE, "{what}: segments take {} bytes", segment_bytes(daemon));
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn message(queue: &str, partition: &str, id: &str, payload: &Value) -> Value {
    json!({"queue": queue, "partition": partition, "transactionId": id, "payload": payload})
}

/// Some megabytes for `gone`, with a message for `kept` every now and then; the ids of the latter.
async fn interleave(api: &Api, rounds: usize) -> Vec<String> {
    let filler = json!("x".repeat(4000));
    let mut kept = Vec::new();
    for round in 0..rounds {
        let many: Vec<Value> =
            (0..50).map(|n| message("gone", "p", &format!("g{round}-{n}"), &filler)).collect();
        api.push_items(json!(many)).await;
        let id = format!("k{round}");
        api.push_items(json!([message("kept", &format!("p{}", round % 3), &id, &json!(round))])).await;
        kept.push(id);
    }
    kept
}

/// Everything of `kept`, as a new group gets it: partition, offset, id and payload.
async fn drain(api: &Api, group: &str) -> Vec<(String, u64, String, Value)> {
    let mut all = Vec::new();
    loop {
        let query = [
            ("batch", "10"),
            ("partitions", "3"),
            ("autoAck", "true"),
            ("consumerGroup", group),
            ("subscriptionMode", "all"),
        ];
        let popped = api.pop("/queue/kept", &query).await;
        if popped.messages.is_empty() {
            all.sort_by(|a: &(String, u64, String, Value), b| (&a.0, a.1).cmp(&(&b.0, b.1)));
            return all;
        }
        all.extend(popped.messages.into_iter().map(|m| (m.partition, m.offset, m.transaction_id, m.data)));
    }
}

fn expected(kept: &[String]) -> Vec<(String, u64, String, Value)> {
    let mut all: Vec<_> = kept
        .iter()
        .enumerate()
        .map(|(round, id)| (format!("p{}", round % 3), (round / 3) as u64, id.clone(), json!(round)))
        .collect();
    all.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
    all
}

#[tokio::test]
async fn deleting_a_queue_gives_its_space_back_and_keeps_what_others_have_in_between() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let kept = interleave(&api, 60).await;
    let full = segment_bytes(&daemon);
    assert!(full > 12 << 20, "{full}");
    assert_eq!(drain(&api, "before").await, expected(&kept));

    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait_until("after the deletion", &daemon, || segment_bytes(&daemon) < 6 << 20);
    assert_eq!(drain(&api, "after").await, expected(&kept));
    for id in [&kept[0], &kept[31]] {
        let pushed = api.push_items(json!([message("kept", "p0", id, &json!("again"))])).await;
        let partition = kept.iter().position(|other| other == id).unwrap() % 3;
        let expected = if partition == 0 { "duplicate" } else { "queued" };
        assert_eq!(pushed[0].status, expected, "{id}");
    }
    let now = drain(&api, "third").await;
    assert_eq!(now.len(), kept.len() + 1);

    daemon.kill();
    daemon.restart();
    assert_eq!(drain(&api, "fourth").await, now);
    assert!(segment_bytes(&daemon) < 6 << 20);
    api.push_items(json!([message("kept", "p1", "more", &json!(1))])).await;
    assert_eq!(drain(&api, "fifth").await.len(), now.len() + 1);
}

#[tokio::test]
async fn many_small_messages_do_not_keep_the_space_of_a_few_large_ones() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let large = json!("x".repeat(200_000));
    let kept: Vec<String> = (0..400).map(|number| format!("k{number}")).collect();
    let small = |number: usize| message("kept", &format!("p{}", number % 3), &kept[number], &json!(number));
    for first in (0..kept.len()).step_by(8) {
        api.push_items(json!([message("gone", "p", &kept[first], &large)])).await;
        api.push_items(json!((first..first + 8).map(small).collect::<Vec<_>>())).await;
    }
    assert!(segment_bytes(&daemon) > 10 << 20);
    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait_until("after the deletion", &daemon, || segment_bytes(&daemon) < 6 << 20);
    assert_eq!(drain(&api, "after").await, expected(&kept));
}

/// `SMALL_FILES` with segments of 4 MiB.
fn roomy_files() -> Vec<&'static str> {
    let roomy = |flag: &&'static str| {
        if flag.contains("segment-bytes") { "--log-segment-bytes=4194304" } else { flag }
    };
    SMALL_FILES.iter().map(roomy).collect()
}

#[tokio::test]
async fn segments_from_before_a_change_of_their_size_are_judged_by_their_own() {
    let before = Arc::new(Daemon::start(&roomy_files()));
    let api = Api::of(Arc::clone(&before));
    let filler = json!("x".repeat(4000));
    for round in 0..60 {
        // A sixth stays: more than a quarter of a new segment, less than a quarter of an old one.
        let queue = |n| if n % 6 == 0 { "kept" } else { "gone" };
        let many: Vec<Value> =
            (0..48).map(|n| message(queue(n), "p", &format!("{round}-{n}"), &filler)).collect();
        api.push_items(json!(many)).await;
    }
    before.terminate(PATIENCE);
    let daemon = Arc::new(Daemon::start_on(&before.data(), SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let segment = |number: u32| daemon.data().join(format!("segments/{number:016}.seg"));
    assert!(segment(1).exists() && segment(2).exists());
    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait_until("after the deletion", &daemon, || !segment(1).exists() && !segment(2).exists());
    assert_eq!(drain(&api, "after").await.len(), 60 * 8);
}

#[tokio::test]
async fn a_segment_with_thousands_of_messages_that_are_gone_is_left_for_one_that_counts() {
    let daemon = Arc::new(Daemon::start(&roomy_files()));
    let api = Api::of(Arc::clone(&daemon));
    api.push_items(json!([message("kept", "p0", "k0", &json!(0))])).await;
    for round in 0..12 {
        let many: Vec<Value> =
            (0..1000).map(|n| message("gone", "p", &format!("{round}-{n}"), &json!(n))).collect();
        api.push_items(json!(many)).await;
    }
    let first = daemon.data().join("segments/0000000000000001.seg");
    assert!(first.exists() && segment_bytes(&daemon) < 20 << 20);
    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait_until("after the deletion", &daemon, || !first.exists());
    assert_eq!(drain(&api, "after").await, expected(&["k0".to_owned()]));
}

/// A file system may lose the end of a file that was durable, and zeros look like the end of a segment that has no seal.
#[tokio::test]
async fn a_segment_that_lost_its_end_is_not_dropped_as_if_nothing_had_been_there() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let kept = interleave(&api, 60).await;
    daemon.terminate(PATIENCE);
    let segment = |number: u32| daemon.data().join(format!("segments/{number:016}.seg"));
    let mut bytes = std::fs::read(segment(2)).unwrap();
    let frames =
        (1..bytes.len() / 4096).map(|block| block * 4096).filter(|at| bytes[*at..].starts_with(b"CbFr"));
    let third = frames.clone().nth(2).unwrap();
    bytes[third..].fill(0);
    std::fs::write(segment(2), bytes).unwrap();
    daemon.restart();

    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait_until("after the deletion", &daemon, || !segment(1).exists() && !segment(3).exists());
    assert!(segment(2).exists());
    daemon.kill();
    daemon.restart();
    let pushed = api.push_items(json!([message("kept", "p0", &kept[0], &json!("again"))])).await;
    assert_eq!(pushed[0].status, "duplicate");
}

/// A reserve that no disk has: whatever needs a new segment finds it full.
#[tokio::test]
async fn a_full_disk_refuses_pushes_alone_until_a_queue_is_deleted() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let kept = interleave(&api, 60).await;
    daemon.kill();
    daemon.add_flag("--log-reserve-bytes=1125899906842624");
    daemon.restart();
    let push = json!({"items": [message("gone", "p", "", &json!("x".repeat(100_000)))]});
    let refused = loop {
        let answer = api.post("/api/v1/push", &push).await;
        if answer.status != 201 {
            break answer;
        }
    };
    assert_eq!((refused.status.as_u16(), &refused.json()["code"]), (507, &json!("storage_full")));
    assert_eq!(api.get("/health").await.json()["phase"], "full");
    let mut operation = push["items"][0].clone();
    operation["type"] = json!("push");
    let transaction = api.post("/api/v1/transaction", &json!({"operations": [operation]})).await;
    assert_eq!(transaction.status.as_u16(), 507);

    let popped = api.pop("/queue/kept", &[("batch", "2")]).await;
    let ack = |index: usize, status: &str| {
        let message = &popped.messages[index];
        let (id, partition) = (&message.transaction_id, &message.partition_id);
        json!({"transactionId": id, "partitionId": partition, "leaseId": popped.lease_id, "status": status})
    };
    assert!(api.ack("/api/v1/ack", &ack(0, "completed")).await[0].success);
    assert!(api.ack("/api/v1/ack", &ack(1, "dlq")).await[0].dlq);
    assert_eq!(api.dead_letters("kept", None).await.len(), 1);

    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait::until(async || api.post("/api/v1/push", &push).await.status == 201).await;
    assert_eq!(drain(&api, "all").await, expected(&kept));
}

/// What counts finds no room at first. That must not keep the space once nothing counts any more.
#[tokio::test]
async fn a_full_disk_is_free_as_soon_as_nothing_counts() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let large = json!({"items": [message("large", "p", "", &json!("x".repeat(150_000)))]});
    let event = message("small", "p", "", &json!("x".repeat(4000)));
    let events = json!({"items": vec![&event; 50]});
    let event = json!({"items": [event]});
    let pushes = [&large, &events, &events, &events].into_iter().cycle();
    for push in pushes.clone().take(40) {
        assert_eq!(api.post("/api/v1/push", push).await.status, 201);
    }
    daemon.kill();
    daemon.add_flag("--log-reserve-bytes=1125899906842624");
    daemon.restart();
    for push in pushes {
        if api.post("/api/v1/push", push).await.status != 201 {
            break;
        }
    }
    while api.post("/api/v1/push", &event).await.status == 201 {}

    assert_eq!(api.delete("/api/v1/resources/queues/small").await.status, 200);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(api.post("/api/v1/push", &large).await.status, 507, "the large ones are in every segment");
    assert_eq!(api.delete("/api/v1/resources/queues/large").await.status, 200);
    wait::until(async || api.post("/api/v1/push", &large).await.status == 201).await;
}

#[tokio::test]
async fn what_a_client_compressed_moves_as_it_is() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let filler = json!({"queue": "gone", "payload": "x".repeat(4000)});
    let mut bodies = Vec::new();
    for round in 0..40 {
        api.push_items(json!(vec![&filler; 100])).await;
        let text = format!("\"{}\"", format!("{round} ").repeat(100));
        let owns: Vec<String> = (0..20).map(|n| format!("{round}-{n}")).collect();
        let messages = (0..).zip(&owns).map(|(n, own)| (n, own.as_str(), text.as_str())).collect();
        let body = push(FRAMES, &[("compressed", "p", messages)]);
        assert_eq!(
            api.post_bytes("/api/v1/push", "application/x-queen-push", body.clone()).await.status,
            201
        );
        bodies.push(body);
    }
    assert!(segment_bytes(&daemon) > 12 << 20);
    assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
    wait_until("after the deletion", &daemon, || segment_bytes(&daemon) < 6 << 20);
    daemon.kill();
    daemon.restart();
    let path = "/api/v1/pop/queue/compressed?batch=800&frames=true";
    let (popped, codecs) = decode_records(&api.get_bytes(path).await.2);
    assert_eq!(codecs, [1; 40]);
    let ids = popped["messages"].as_array().unwrap().iter().map(|message| message["transactionId"].clone());
    let expected = (0..40).flat_map(|round| (0..20).map(move |n| json!(format!("{round}-{n}"))));
    assert!(ids.eq(expected));
    for body in bodies {
        let again = api.post_bytes("/api/v1/push", "application/x-queen-push", body).await.json();
        assert!(again.as_array().unwrap().iter().all(|item| item["status"] == "duplicate"), "{again}");
    }
}

#[tokio::test]
async fn kills_at_any_moment_of_freeing_lose_nothing() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let api = Api::of(Arc::clone(&daemon));
    let mut all = Vec::new();
    for life in 0..6 {
        let kept = interleave(&api, 30).await;
        if life == 0 {
            all = kept;
        }
        assert_eq!(api.delete("/api/v1/resources/queues/gone").await.status, 200);
        std::thread::sleep(Duration::from_millis(150 * life));
        daemon.kill();
        daemon.restart();
        assert_eq!(drain(&api, &format!("life{life}")).await, expected(&all), "life {life}");
    }
    wait_until("in the end", &daemon, || segment_bytes(&daemon) < 6 << 20);
    assert_eq!(drain(&api, "end").await, expected(&all));
}
