//! Where a partition begins and ends, and what is refused.

use std::time::Duration;

use serde_json::{Value, json};

use super::{CHANGED, FETCH, fresh, item, refusal, until};

const OFFSETS: &str = "/api/v1/fetch/offsets";

#[tokio::test]
async fn an_expired_offset_is_answered_with_the_place_to_go_on_from() {
    let api = fresh(&["--log-retention-sweep-ms=50"]);
    api.configure("q", json!({"maxWaitTimeSeconds": 1})).await;
    api.push_items(json!([item("q", "p", "a", &json!(1)), item("q", "p", "b", &json!(2))])).await;
    until("the messages expire", async || api.fetch("q", "p", 0).await["logStartOffset"] == 2).await;
    api.configure("q", json!({"maxWaitTimeSeconds": 0})).await;
    api.push_items(json!([item("q", "p", "c", &json!(3))])).await;
    for restarted in [false, true] {
        let found = api.fetch("q", "p", 1).await;
        assert_eq!((&found["error"], &found["records"]), (&json!("OFFSET_OUT_OF_RANGE"), &json!([])));
        assert_eq!((&found["logStartOffset"], &found["highWatermark"]), (&json!(2), &json!(3)));
        assert_eq!(api.read_all("q", "p", 2).await, [(2, "c".to_owned(), json!(3))]);
        assert_eq!(api.fetch("q", "p", 4).await["error"], "OFFSET_OUT_OF_RANGE", "above the end");
        if !restarted {
            api.daemon.kill();
            api.daemon.restart();
        }
    }
}

#[tokio::test]
async fn a_queue_that_was_made_anew_is_another_one() {
    let api = fresh(&[]);
    api.push_items(json!([item("q", "p", "a", &json!(1)), item("q", "p", "b", &json!(2))])).await;
    let listed = async || {
        let answer = api.ask(CHANGED, &json!({"entries": [{"queue": "q"}]})).await;
        answer["entries"][0]["partitions"][0].clone()
    };
    let old = listed().await;
    api.delete("/api/v1/resources/queues/q").await;
    assert_eq!(api.fetch("q", "p", 0).await["error"], "UNKNOWN_TOPIC_OR_PARTITION");
    let gone = api.ask(CHANGED, &json!({"entries": [{"queue": "q"}]})).await;
    assert_eq!(gone["entries"][0]["error"], "UNKNOWN_TOPIC_OR_PARTITION");
    api.push_items(json!([item("q", "p", "c", &json!(3))])).await;
    assert_eq!(api.fetch("q", "p", 2).await["error"], "OFFSET_OUT_OF_RANGE");
    assert_eq!(api.read_all("q", "p", 0).await, [(0, "c".to_owned(), json!(3))]);
    let new = listed().await;
    assert_eq!((&old["name"], &new["name"]), (&json!("p"), &json!("p")));
    assert_ne!(old["id"], new["id"]);
}

#[tokio::test]
async fn offsets_are_found_by_time() {
    let api = fresh(&[]);
    for id in ["a", "b", "c"] {
        api.push_items(json!([item("q", "p", id, &json!(1))])).await;
        tokio::time::sleep(Duration::from_millis(2)).await; // so that their milliseconds differ
    }
    let records = api.fetch("q", "p", 0).await["records"].take();
    let time = records[1]["ts"].as_str().unwrap();
    let at = async |queue: &str, timestamp: Value| {
        let entry = json!({"queue": queue, "partition": "p", "timestamp": timestamp});
        api.ask(OFFSETS, &json!({ "entries": [entry] })).await["entries"][0].take()
    };
    let expected = json!({"queue": "q", "partition": "p", "offset": 1, "ts": time, "highWatermark": 3,
        "logStartOffset": 0});
    assert_eq!(at("q", json!(time)).await, expected);
    assert_eq!(at("q", json!(0)).await["offset"], 0);
    assert_eq!(at("q", json!("2999-01-01")).await["offset"], Value::Null);
    assert_eq!(at("r", json!(0)).await["error"], "UNKNOWN_TOPIC_OR_PARTITION");
}

#[tokio::test]
async fn what_makes_no_sense_is_refused_and_named() {
    let api = fresh(&[]);
    let entry = json!({"queue": "q", "offset": 0});
    let many = vec![entry.clone(); 1025];
    for (path, body, words) in [
        (FETCH, json!({}), &["entries is required"][..]),
        (FETCH, json!({"entries": null}), &["entries"]),
        (FETCH, json!({"entries": {}}), &["entries", "array"]),
        (FETCH, json!({ "entries": many }), &["1025", "1024"]),
        (FETCH, json!({"entries": [entry, {"offset": 0}]}), &["entries[1]", "queue is required"]),
        (FETCH, json!({"entries": [{"queue": "q"}]}), &["entries[0]", "offset is required"]),
        (FETCH, json!({"entries": [{"queue": "q", "offset": -1}]}), &["[0] offset", "-1", "whole number"]),
        (FETCH, json!({"entries": [{"queue": "q", "offset": 1.5}]}), &["[0] offset", "whole number"]),
        (FETCH, json!({"entries": [{"queue": "q", "offset": 0, "partition": true}]}), &["[0] partition"]),
        (FETCH, json!({"entries": [{"queue": "q", "offset": 0, "maxBytes": "9"}]}), &["[0] maxBytes"]),
        (FETCH, json!({"entries": [], "maxWaitMs": -5}), &["maxWaitMs"]),
        (FETCH, json!({"entries": [], "minBytes": "1"}), &["minBytes"]),
        (OFFSETS, json!({"entries": [{"queue": "q"}]}), &["entries[0]", "timestamp is required"]),
        (OFFSETS, json!({"entries": [{"queue": "q", "timestamp": -2}]}), &["[0] timestamp", "-2"]),
        (OFFSETS, json!({"entries": [{"queue": "q", "timestamp": "soon"}]}), &["timestamp", "soon"]),
        (CHANGED, json!({}), &["entries is required"]),
        (CHANGED, json!({"entries": [{"since": null}]}), &["entries[0]", "queue is required"]),
        (CHANGED, json!({"entries": [{"queue": "q", "since": "yesterday"}]}), &["since", "yesterday"]),
        (CHANGED, json!({"entries": [{"queue": "q", "since": ""}]}), &["since"]),
        (CHANGED, json!({"entries": [{"queue": "q", "limit": []}]}), &["limit"]),
    ] {
        let text = refusal(&api.post(path, &body).await);
        for word in words {
            assert!(text.contains(word), "{path} {body:.200}: {text:?} lacks {word:?}");
        }
    }
}

#[tokio::test]
async fn a_stored_offset_skips_nothing_after_its_idle_partition_was_removed() {
    let api = fresh(&["--log-retention-sweep-ms=50"]);
    let push = async |queue: &str, ids: &str| {
        api.push_items(ids.split(' ').map(|id| item(queue, "p", id, &json!(1))).collect()).await
    };
    push("q", "a b c").await;
    push("unfetched", "a b c").await;
    assert_eq!(api.read_all("q", "p", 0).await.len(), 3);
    api.daemon.kill();
    api.daemon.restart();
    for queue in ["q", "unfetched"] {
        api.configure(queue, json!({"maxWaitTimeSeconds": 1, "partitionIdleSeconds": 1})).await;
        let list = json!({"entries": [{"queue": queue}]});
        until("the removal", async || api.ask(CHANGED, &list).await["entries"][0]["partitions"] == json!([]))
            .await;
        api.configure(queue, json!({"maxWaitTimeSeconds": 0})).await;
    }
    api.daemon.kill();
    api.daemon.restart();
    assert_eq!(json!(push("unfetched", "d").await[0].offset), 0);
    assert_eq!(json!(push("q", "d e f g h").await[0].offset), 3);
    for _ in 0..2 {
        assert_eq!(api.read_all("q", "p", 3).await.len(), 5);
        assert_eq!(api.fetch("q", "p", 0).await, api.fetch("q", "p", 3).await);
        assert_eq!(api.fetch("q", "p", 2).await["error"], "OFFSET_OUT_OF_RANGE");
        api.daemon.kill();
        api.daemon.restart();
    }
    assert!(push("q", "a d").await.iter().all(|pushed| pushed.status == "duplicate"));
    assert_eq!(api.pop("/queue/q", &[("batch", "9")]).await.ids(), ["d", "e", "f", "g", "h"]);
}
