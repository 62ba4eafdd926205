//! Fetches that wait: what wakes them, and what becomes of them.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::api::Api;
use tokio::task::JoinHandle;

use super::{FETCH, PATIENCE, fresh, item, until};

fn patient(places: &[(&str, &str, u64)]) -> Value {
    let entry = |(queue, partition, offset): &(&str, &str, u64)| json!({"queue": queue, "partition": partition, "offset": offset});
    json!({"entries": places.iter().map(entry).collect::<Vec<_>>(), "maxWaitMs": 20_000})
}

/// Sends a fetch that waits, and returns once it does.
async fn park(api: &Api, body: Value) -> JoinHandle<Value> {
    let (sender, waiting) = (api.clone(), api.clone());
    let fetch = tokio::spawn(async move {
        loop {
            let answer = sender.post(FETCH, &body).await;
            if answer.status != 429 {
                assert_eq!(answer.status, 200, "{answer:?}");
                return answer.json();
            }
        }
    });
    // The daemon has places for this one only, so that another is refused while it waits.
    until("the fetch waits", async || {
        let probe = json!({"entries": [{"queue": "probe", "offset": 0}], "maxWaitMs": 1});
        waiting.post(FETCH, &probe).await.status == 429
    })
    .await;
    fetch
}

/// A daemon with places for so many polls, and a queue to ask whether they are taken.
async fn with_places(places: u32) -> Api {
    let api = fresh(&[&format!("--limits-parked-polls={places}")]);
    api.configure("probe", json!({})).await;
    api
}

#[tokio::test]
async fn every_way_to_append_wakes_a_waiting_fetch() {
    let api = with_places(2).await;
    api.push_items(json!([item("q", "p", "0", &json!(0)), item("work", "w", "job", &json!(1))])).await;
    let places = [("q", "p", 1), ("q", "new", 0)];

    let begun = Instant::now();
    let fetch = park(&api, patient(&places)).await;
    api.push_items(json!([item("q", "new", "1", &json!(1))])).await;
    let found = fetch.await.unwrap();
    assert_eq!(found["entries"][1]["records"][0]["transactionId"], "1");
    assert_eq!(found["entries"][0]["records"], json!([]));
    assert!(begun.elapsed() < Duration::from_secs(19), "the fetch waited for its deadline");

    let places = [("q", "p", 1), ("q", "new", 1)];
    let fetch = park(&api, patient(&places)).await;
    let popped = api.pop("/queue/work", &[]).await;
    let message = &popped.messages[0];
    let operations = json!([
        {"type": "ack", "transactionId": "job", "partitionId": message.partition_id, "leaseId": popped.lease_id},
        {"type": "push", "queue": "q", "partition": "p", "transactionId": "2", "payload": 2}]);
    let done = api.post("/api/v1/transaction", &json!({ "operations": operations })).await.json();
    assert_eq!(done["success"], true, "{done}");
    assert_eq!(fetch.await.unwrap()["entries"][0]["records"][0]["transactionId"], "2");

    api.push_items(json!([item("work", "w", "lost", &json!(3))])).await;
    let popped = api.pop("/queue/work", &[]).await;
    let dead = json!({"transactionId": "lost", "partitionId": popped.partition_id, "leaseId": popped.lease_id,
        "status": "dlq"});
    assert!(api.ack("/api/v1/ack", &dead).await[0].dlq);
    let letter = api.get("/api/v1/dlq?queue=work").await.json()["messages"][0]["id"].take();
    let fetch = park(&api, patient(&[("q", "p", 2), ("q", "new", 1)])).await;
    let path = format!("/api/v1/dlq/{}/replay", letter.as_str().unwrap());
    let moved = api.post(&path, &json!({"queue": "q", "partition": "p"})).await;
    assert_eq!(moved.status, 200, "{moved:?}");
    assert_eq!(fetch.await.unwrap()["entries"][0]["records"][0]["payload"], 3);
}

#[tokio::test]
async fn a_fetch_whose_client_left_gives_its_place_back() {
    let api = with_places(1).await;
    api.push_items(json!([item("q", "p", "0", &json!(0))])).await;
    let fetch = park(&api, patient(&[("q", "p", 1)])).await;
    fetch.abort();
    until("the place is free", async || {
        let probe = json!({"entries": [{"queue": "probe", "offset": 0}], "maxWaitMs": 1});
        api.post(FETCH, &probe).await.status == 200
    })
    .await;
}

#[tokio::test]
async fn a_stop_answers_waiting_fetches() {
    let api = with_places(1).await;
    api.push_items(json!([item("q", "p", "0", &json!(0))])).await;
    let fetch = park(&api, patient(&[("q", "p", 1)])).await;
    let daemon = api.daemon.clone();
    let (status, took) = tokio::task::spawn_blocking(move || daemon.terminate(PATIENCE)).await.unwrap();
    assert!(status.success() && took < Duration::from_secs(15), "{status} after {took:?}");
    let entry = fetch.await.unwrap()["entries"][0].take();
    assert_eq!((&entry["records"], &entry["highWatermark"]), (&json!([]), &json!(1)));
}

#[tokio::test]
async fn a_fetch_ends_when_its_time_is_over() {
    let api = with_places(1).await;
    api.push_items(json!([item("q", "p", "0", &json!(0))])).await;
    let begun = Instant::now();
    let body = json!({"entries": [{"queue": "q", "partition": "p", "offset": 1}], "maxWaitMs": 300});
    assert_eq!(api.ask(FETCH, &body).await["entries"][0]["records"], json!([]));
    assert!(begun.elapsed() >= Duration::from_millis(300), "{:?}", begun.elapsed());
}
