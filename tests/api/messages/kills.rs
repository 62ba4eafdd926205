//! Dead letters that are moved while the daemon is killed: each is a dead letter or a message, never both, never neither.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};
use tokio::task::JoinSet;

use super::{dead_letters, id, replay};

/// Dead letters that are moved under kills.
const LETTERS: usize = 4000;

/// Kills.
const ROUNDS: u64 = 6;

#[tokio::test]
async fn a_move_that_was_answered_is_whole_after_a_kill() {
    let daemon = Arc::new(Daemon::start(&[]));
    let lane = Lane::on(daemon.clone(), "answered");
    let letters = dead_letters(&lane, &["m1", "m2"]).await;
    let (status, moved) = replay(&lane.api, id(&letters[0]), "").await;
    daemon.kill();
    assert_eq!(status, 200, "{moved}");
    daemon.restart();
    assert_eq!(lane.ids().await, [moved["replayedAs"]["transaction_id"].as_str().unwrap()], "once");
    assert_eq!(id(&lane.dead_letters().await[0]), id(&letters[1]), "its record is gone, the other is there");
    assert_eq!(replay(&lane.api, id(&letters[0]), "").await.0, 404);
}

/// Every dead letter by its id, and the payload of each.
async fn filed(lane: &Lane) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    loop {
        let path = format!("/api/v1/dlq?queue={}&limit=1000&offset={}", lane.queue, all.len());
        let page = lane.api.get(&path).await.json();
        for row in page["messages"].as_array().unwrap() {
            all.insert(row["id"].as_str().unwrap().to_owned(), row["data"].clone());
        }
        if all.len() as u64 >= page["total"].as_u64().unwrap() {
            return all;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_dead_letters_move_under_kills_without_loss_or_copy() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    let lane = Lane::on(daemon.clone(), "moved");
    let names: Vec<String> = (0..LETTERS).map(|number| format!("p{number}")).collect();
    for names in names.chunks(500) {
        let item = |name: &String| json!({"queue": lane.queue, "partition": name, "payload": {"of": name, "x": "y".repeat(300)}});
        lane.api.push_items(Value::from_iter(names.iter().map(item))).await;
    }
    // One partition each, so that a pop of many is given up with one call.
    let mut left = LETTERS;
    while left > 0 {
        let query =
            [("partitions", "64"), ("batch", "64"), ("consumerGroup", "g"), ("subscriptionMode", "all")];
        let popped = lane.api.pop(&format!("/queue/{}", lane.queue), &query).await;
        let items = popped.messages.iter().map(|message| {
            json!({"transactionId": message.transaction_id, "partitionId": message.partition_id,
                "leaseId": message.lease_id, "status": "dlq"})
        });
        let verdicts = lane.group("g").ack_raw(Value::from_iter(items)).await;
        assert!(verdicts.iter().all(|verdict| verdict.dlq));
        left -= verdicts.len();
    }
    let original = filed(&lane).await;
    assert_eq!(original.len(), LETTERS);
    let target = format!("{}.back", lane.queue);
    let body = json!({"queue": target, "partition": "p"}).to_string();

    let mut answered: BTreeSet<String> = BTreeSet::new();
    for round in 0..=ROUNDS {
        let left: Vec<String> = filed(&lane).await.into_keys().collect();
        let (mut movers, progress) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
        for mine in 0..16 {
            let (api, body) = (lane.api.clone(), serde_json::from_str::<Value>(&body).unwrap());
            let mine: Vec<String> = left.iter().skip(mine).step_by(16).cloned().collect();
            let progress = Arc::clone(&progress);
            movers.spawn(async move {
                let mut moved = Vec::new();
                for id in mine {
                    match api.try_post(&format!("/api/v1/dlq/{id}/replay"), &body).await {
                        Some(answer) if answer.status == 200 => moved.push(id),
                        Some(answer) => assert_eq!(answer.status, 503, "{answer:?}"),
                        None => break, // the daemon is gone
                    }
                    progress.fetch_add(1, Ordering::Relaxed);
                }
                moved
            });
        }
        if round < ROUNDS {
            // Most dead letters remain for the later kills, however fast the daemon is.
            wait::until(async || progress.load(Ordering::Relaxed) >= left.len() / 10).await;
            daemon.kill();
        }
        answered.extend(movers.join_all().await.into_iter().flatten());
        if round < ROUNDS {
            daemon.restart();
        }
    }
    assert!(filed(&lane).await.is_empty(), "everything is moved in the end");
    let there = Lane { queue: target, ..lane.partition("p") };
    let mut messages: BTreeMap<String, Value> = BTreeMap::new();
    loop {
        let popped = there.pop_with(&[("batch", "1000"), ("autoAck", "true")]).await;
        if popped.messages.is_empty() {
            break;
        }
        for message in popped.messages {
            let id = message.transaction_id.strip_prefix("dlq:").unwrap().to_owned();
            assert!(messages.insert(id, message.data).is_none(), "a copy of {}", message.transaction_id);
        }
    }
    assert_eq!(messages, original, "each is there once, with its payload");
    assert!(answered.iter().all(|id| messages.contains_key(id)));
}
