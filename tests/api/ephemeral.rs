//! Ephemeral queues over HTTP. The delivery rules have a model test in `src/broker/ephemeral`.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::api::{Answer, Api};
use testkit::{Daemon, unique, wait};
use tokio::task::JoinHandle;

#[derive(Clone)]
struct Queue {
    api: Api,
    name: String,
}

impl Queue {
    fn on(api: &Api) -> Queue {
        Queue { api: api.clone(), name: unique("ephemeral") }
    }

    fn alone(flags: &[&str]) -> Queue {
        Queue::on(&Api::of(Arc::new(Daemon::start(flags))))
    }

    async fn post(&self, verb: &str, mut body: Value) -> Answer {
        body["queue"] = self.name.as_str().into();
        self.api.post(&format!("/api/v1/ephemeral/{verb}"), &body).await
    }

    async fn configure(&self, options: Value) -> Answer {
        self.post("configure", json!({"options": options})).await
    }

    async fn push(&self, count: u64) -> Answer {
        let messages: Value = (0..count).map(|number| json!({"payload": number})).collect();
        self.post("push", json!({"partition": "a:b", "messages": messages})).await
    }

    async fn pop(&self, query: &str) -> Value {
        self.api.get(&format!("/api/v1/ephemeral/pop?queue={}&{query}", self.name)).await.json()["messages"]
            .take()
    }

    /// Starts a long poll, and returns when its group is subscribed.
    async fn poll(&self, group: &str) -> JoinHandle<Value> {
        let (queue, query) = (self.clone(), format!("group={group}&wait=true&timeout=300000"));
        let poll = tokio::spawn(async move { queue.pop(&query).await });
        wait::until(async || self.depth().await.text.contains(&format!("\"{group}\""))).await;
        poll
    }

    async fn ack(&self, message: &Value, status: &str) -> Value {
        self.post("ack", json!({"acks": [{"id": message["id"], "status": status}]})).await.json()["results"]
            [0]["outcome"]
            .take()
    }

    async fn depth(&self) -> Answer {
        self.api.get(&format!("/api/v1/ephemeral/queues/{}/depth", self.name)).await
    }

    async fn delete(&self) -> Value {
        self.api.delete(&format!("/api/v1/ephemeral/queue/{}", self.name)).await.json()
    }
}

#[track_caller]
fn assert_rejected(answer: Answer, status: u16, code: &str) {
    assert_eq!((answer.status.as_u16(), &answer.json()["code"]), (status, &json!(code)), "{answer:?}");
}

#[tokio::test]
async fn message_traffic_writes_nothing_to_the_log() {
    let queue = Queue::alone(&["--log-retention-sweep-ms=86400000", "--log-noop-idle-ms=60000"]);
    queue.configure(json!({"retryLimit": 1, "leaseSeconds": 3600})).await;
    let commit = async || queue.api.health().await["raft"]["commit"].as_u64().unwrap();
    let before = commit().await;
    for _ in 0..20 {
        assert_eq!(queue.push(3).await.json(), json!({"pushed": 3}));
        let messages = queue.pop("batch=2").await;
        assert_eq!(queue.ack(&messages[1], "ok").await, "acked");
        assert_eq!(queue.ack(&messages[1], "ok").await, "unknown");
        assert_eq!(queue.ack(&messages[0], "misspelled").await, "redelivered");
        assert_eq!(
            queue.pop("").await,
            json!([{"id": messages[0]["id"], "partition": "a:b", "payload": 0, "attempts": 2}])
        );
        assert_eq!(queue.ack(&messages[0], "retry").await, "acked");
        assert_eq!(queue.post("reset", json!({})).await.json()["dropped"], 1);
    }
    // The daemon makes an occasional commit of its own.
    assert!(commit().await < before + 5);
    assert!(
        queue
            .api
            .get("/metrics/prometheus")
            .await
            .text
            .contains("queen_ephemeral_dropped_total{cause=\"retry\"} 20")
    );
}

#[tokio::test]
async fn only_declarations_survive_a_kill() {
    let declared = Queue::alone(&[]);
    let (implicit, deleted) = (Queue::on(&declared.api), Queue::on(&declared.api));
    let options = json!({"maxBytes": 900, "maxLength": 9, "policy": "dropOldest", "ttlSeconds": 800, "leaseSeconds": 700,
        "retryLimit": 0, "windowBuffer": {"ms": 6, "count": 5}});
    assert_eq!(declared.configure(options.clone()).await.json()["options"], options);
    deleted.configure(json!({})).await;
    assert_eq!(deleted.delete().await["declared"], true);
    declared.push(2).await;
    implicit.push(1).await;
    let old = declared.pop("").await;
    declared.api.daemon.kill();
    declared.api.daemon.restart();

    let declared = Queue { api: Api::of(Arc::clone(&declared.api.daemon)), ..declared };
    let list = declared.api.get("/api/v1/ephemeral/queues").await.json();
    assert_eq!(
        json!([list["count"], list["queues"][0]["depth"], list["queues"][0]["options"]]),
        json!([1, 0, options])
    );
    declared.push(1).await;
    let new = declared.pop("").await;
    assert_eq!([declared.ack(&old[0], "ok").await, declared.ack(&new[0], "ok").await], ["stale", "acked"]);
}

#[tokio::test]
async fn one_push_wakes_competing_polls_and_other_groups() {
    let queue = Queue::on(&Api::shared());
    let mut polls = Vec::new();
    for group in ["a", "a", "a", "b"] {
        polls.push(queue.poll(group).await);
    }
    queue.push(3).await;
    let mut received = Vec::new();
    for poll in polls {
        received.push(poll.await.unwrap()[0]["payload"].as_u64().unwrap());
    }
    received.sort_unstable();
    assert_eq!(received, [0, 0, 1, 2]);
}

#[tokio::test]
async fn a_poll_follows_a_deletion_a_lease_expiry_and_a_shutdown() {
    let queue = Queue::alone(&["--ephemeral-lease-seconds=1"]);
    let poll = queue.poll("a").await;
    assert_eq!(queue.delete().await["deleted"], true);
    queue.push(1).await;
    assert_eq!(poll.await.unwrap()[0]["attempts"], 1);
    assert_eq!(queue.poll("a").await.await.unwrap()[0]["attempts"], 2);

    let poll = Queue::on(&queue.api).poll("a").await;
    assert!(queue.api.daemon.terminate(Duration::from_secs(60)).0.success());
    assert_eq!(poll.await.unwrap(), json!([]));
}

#[tokio::test]
async fn a_rejected_request_changes_nothing() {
    let queue = Queue::alone(&["--ephemeral-max-bytes=64KiB", "--ephemeral-queue-max-length=1000"]);
    assert_rejected(queue.push(10_001).await, 400, "ephemeral_bad_request");
    assert_rejected(queue.push(1001).await, 429, "queue_full");
    assert_rejected(queue.push(1000).await, 503, "ephemeral_unavailable");
    for options in
        [json!({"ttl": 1}), json!({"ttlSeconds": 1.5}), json!({"maxLength": 0}), json!({"policy": "drop"})]
    {
        assert_rejected(queue.configure(options).await, 400, "ephemeral_bad_request");
    }
    assert_rejected(queue.depth().await, 404, "ephemeral_queue_not_found");
    assert_eq!(queue.delete().await["deleted"], false);
}

#[tokio::test]
async fn the_list_is_paged_by_name() {
    let Queue { api, name } = Queue::on(&Api::shared());
    for suffix in ["c", "a", "b"] {
        Queue { api: api.clone(), name: format!("{name}.{suffix}") }.push(1).await;
    }
    let list = async |after: &str| {
        api.get(&format!("/api/v1/ephemeral/queues?prefix={name}.&limit=2&after={after}")).await.json()
    };
    let last = list(list("").await["nextAfter"].as_str().unwrap()).await;
    assert_eq!(
        json!([last["queues"][0]["queue"], last["count"], last["nextAfter"]]),
        json!([format!("{name}.c"), 1, null])
    );
}

#[tokio::test]
async fn a_departed_group_is_named_and_can_be_deleted_or_expire() {
    let queue = Queue::alone(&[]);
    queue.configure(json!({"maxLength": 2})).await;
    queue.pop("group=departed").await;
    queue.push(2).await;
    queue.pop("group=present&batch=2&autoAck=true").await;
    let full = queue.push(1).await.json();
    assert_eq!([&full["code"], &full["group"]], ["queue_full", "departed"]);
    let path = format!("/api/v1/ephemeral/queue/{}/groups/departed", queue.name);
    for deleted in [true, false] {
        assert_eq!(queue.api.delete(&path).await.json()["deleted"], deleted);
    }
    assert_eq!(queue.push(2).await.status, 201);

    queue.configure(json!({"subscriptionIdleSeconds": 1})).await;
    queue.api.daemon.kill();
    queue.api.daemon.restart();
    queue.pop("group=departed").await;
    wait::until(async || queue.depth().await.json()["groups"] == json!([])).await;
}
