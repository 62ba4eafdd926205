//! Reads by offset and partitions that changed, against the real daemon over HTTP: kills, expiry, deleted queues, and
//! fetches that wait.

mod bounds;
mod changed;
mod waiting;

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::{Daemon, SMALL_FILES, frames};

const PATIENCE: Duration = Duration::from_secs(120);

const FETCH: &str = "/api/v1/fetch";
const CHANGED: &str = "/api/v1/partitions/changed";

fn fresh(flags: &[&str]) -> Api {
    Api::of(Arc::new(Daemon::start(flags)))
}

fn item(queue: &str, partition: &str, id: &str, payload: &Value) -> Value {
    json!({"queue": queue, "partition": partition, "transactionId": id, "payload": payload})
}

/// Waits until a condition holds.
async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let begun = Instant::now();
    while !holds().await {
        assert!(begun.elapsed() < PATIENCE, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn refusal(answer: &Answer) -> String {
    assert_eq!(answer.status, 400, "{answer:?}");
    answer.json()["error"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn what_was_pushed_comes_back_as_it_is_and_reading_leaves_no_trace() {
    let api = fresh(&[]);
    let payloads = r#"{"a" : 1.0,"a":[ ]}"#;
    let body = format!(
        r#"{{"items":[{{"queue":"q","payload":{payloads},"transactionId":"one"}},{{"queue":"q","payload":null}}]}}"#
    );
    let pushed = api.post_text("/api/v1/push", body).await.json();
    let answer = api.post(FETCH, &json!({"entries": [{"queue": "q", "offset": 0}]})).await;
    assert!(answer.text.contains(&format!(r#""payload":{payloads},"#)), "{answer:?}");
    let entry = &answer.json()["entries"][0];
    assert_eq!((&entry["queue"], &entry["partition"]), (&json!("q"), &json!("Default")));
    assert_eq!((&entry["highWatermark"], &entry["logStartOffset"]), (&json!(2), &json!(0)));
    assert!(entry.get("error").is_none());
    let records = entry["records"].as_array().unwrap();
    assert_eq!((&records[0]["offset"], &records[0]["transactionId"]), (&json!(0), &json!("one")));
    assert_eq!(
        (&records[1]["payload"], &records[1]["transactionId"]),
        (&Value::Null, &pushed[1]["message_id"])
    );
    assert_eq!(records[0]["ts"], records[1]["ts"], "one push, one time");
    let time = records[0]["ts"].as_str().unwrap();
    assert!(time.len() == 27 && time.ends_with('Z'), "{time}");

    let nowhere = json!({"entries": [{"queue": "nowhere", "partition": 7, "offset": 0}]});
    let missing = api.ask(FETCH, &nowhere).await["entries"][0].take();
    let expected = json!({"queue": "nowhere", "partition": "7", "records": [], "highWatermark": 0,
        "logStartOffset": 0, "error": "UNKNOWN_TOPIC_OR_PARTITION"});
    assert_eq!(missing, expected);
    assert_eq!(api.fetch("q", "never", 5).await["highWatermark"], 0);
    assert_eq!(api.get("/api/v1/consumer-groups").await.json(), json!([]));
    let overview = api.get("/api/v1/resources/overview").await.json();
    assert_eq!((&overview["queues"], &overview["partitions"]), (&json!(1), &json!(1)), "{overview}");
    assert_eq!(api.pop("/queue/q", &[]).await.messages.len(), 2);
}

#[tokio::test]
async fn compressed_messages_are_read_like_all_others() {
    let api = fresh(&[]);
    let texts: Vec<(String, String)> =
        (0..40).map(|n| (format!("id-{n}"), json!({ "n": n }).to_string())).collect();
    let messages = (1..).zip(&texts).map(|(id, (own, data))| (id, own.as_str(), data.as_str())).collect();
    let body = frames::push(frames::FRAMES, &[("q", "p", messages)]);
    assert_eq!(api.post_bytes("/api/v1/push", "application/x-queen-push", body).await.status, 201);
    for from in [0, 33] {
        let found = api.read_all("q", "p", from).await;
        let expected = texts.iter().enumerate().skip(usize::try_from(from).unwrap());
        let expected: Vec<_> =
            expected.map(|(n, (own, _))| (n as u64, own.clone(), json!({ "n": n }))).collect();
        assert_eq!(found, expected);
    }
}

#[tokio::test]
async fn messages_of_sealed_segments_are_read_and_survive_a_kill() {
    let api = fresh(SMALL_FILES);
    let filler = "x".repeat(2000);
    for round in 0..60 {
        let items: Vec<Value> = (0..60)
            .map(|n| {
                let partition = format!("p{}", n % 3);
                item("q", &partition, &format!("{round}-{n}"), &json!({"n": round * 60 + n, "f": filler}))
            })
            .collect();
        api.push_items(json!(items)).await;
    }
    let read = async || {
        let mut all = Vec::new();
        for partition in ["p0", "p1", "p2"] {
            all.push(api.read_all("q", partition, 0).await);
        }
        all
    };
    let before = read().await;
    for (partition, messages) in before.iter().enumerate() {
        assert_eq!(messages.len(), 1200);
        for (at, (_, id, payload)) in messages.iter().enumerate() {
            let (round, n) = (at / 20, at % 20 * 3 + partition);
            assert_eq!(
                (id.as_str(), &payload["n"]),
                (format!("{round}-{n}").as_str(), &json!(round * 60 + n))
            );
        }
    }
    let times = json!({"entries": [{"queue": "q", "partition": "p1", "timestamp": 0}]});
    let first = api.ask("/api/v1/fetch/offsets", &times).await;
    api.daemon.kill();
    api.daemon.restart();
    assert!(read().await == before, "a start changes nothing that is read");
    assert_eq!(api.ask("/api/v1/fetch/offsets", &times).await, first);
}
