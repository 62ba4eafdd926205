//! Deployments of two daemons. With two shards, the routing key `eu` belongs to shard 0, and `us` and `c9` to shard 1.

mod evidence;
mod map;
mod ownership;

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::Daemon;
use testkit::api::{Answer, Api};

struct Deployment {
    shards: [Api; 2],
    map: Value,
}

fn daemon() -> Api {
    Api::of(Arc::new(Daemon::start(&[])))
}

async fn entry(api: &Api) -> Value {
    json!({"id": api.get("/api/v1/shards").await.json()["id"], "urls": [api.daemon.url()]})
}

async fn assign(api: &Api, shard: usize, map: &Value) -> Answer {
    api.put("/api/v1/shards", &json!({"shard": shard, "map": map})).await
}

impl Deployment {
    /// `orders` and `jobs` are spread and configured, the second with automatic partitions. `one` is pinned to shard 1.
    async fn start() -> Deployment {
        let shards = [daemon(), daemon()];
        let map = json!({"deployment": "test", "version": 1, "shards": [entry(&shards[0]).await, entry(&shards[1]).await],
            "rules": [
                {"prefix": "orders", "shards": [0, 1], "autoPartitions": false},
                {"prefix": "jobs", "shards": [0, 1], "autoPartitions": true},
                {"prefix": "one", "shards": [1], "autoPartitions": false}]});
        for (number, api) in shards.iter().enumerate() {
            ok(assign(api, number, &map).await);
            api.configure("orders", json!({})).await;
            api.configure("jobs", json!({})).await;
        }
        Deployment { shards, map }
    }
}

#[track_caller]
fn ok(response: Answer) -> Value {
    assert!(response.status.is_success(), "{response:?}");
    response.json()
}

/// Returns the body.
#[track_caller]
fn rejected(response: Answer, status: u16, code: &str) -> Value {
    assert_eq!((response.status.as_u16(), &response.json()["code"]), (status, &json!(code)), "{response:?}");
    response.json()
}

#[track_caller]
fn misdirected(response: Answer, owner: usize) {
    assert_eq!(rejected(response, 421, "wrong_shard")["owner"]["shard"], owner);
}

fn message(queue: &str, partition: &str, id: &str) -> Value {
    json!({"queue": queue, "partition": partition, "transactionId": id, "payload": 1})
}

async fn push(api: &Api, queue: &str, partition: &str, id: &str) -> Answer {
    api.post("/api/v1/push", &json!({"items": [message(queue, partition, id)]})).await
}

/// Pops one message for the group `g`, and returns its ack.
async fn lease(api: &Api, queue: &str) -> Value {
    let popped =
        api.get(&format!("/api/v1/pop/queue/{queue}?consumerGroup=g&subscriptionMode=all&batch=1")).await;
    let message = &ok(popped)["messages"][0];
    json!({"type": "ack", "consumerGroup": "g", "transactionId": message["transactionId"],
        "partitionId": message["partitionId"], "leaseId": message["leaseId"]})
}
