//! The request that acknowledges one batch and pops the next.

use std::sync::Arc;

use serde_json::{Value, json};
use testkit::api::Api;
use testkit::{Daemon, SMALL_FILES, unique};

/// A poll with these parameters outlasts the client's timeout.
const LONG_POLL: &str = "wait=true&timeout=60000";

struct Queue {
    api: Api,
    name: String,
}

impl Queue {
    async fn new(api: Api, messages: usize) -> Queue {
        let queue = Queue { api, name: unique("next") };
        queue.push(0..messages).await;
        queue
    }

    async fn push(&self, ids: std::ops::Range<usize>) {
        let item = |id: usize| json!({"queue": self.name, "transactionId": id.to_string(), "payload": id});
        self.api.push_items(ids.map(item).collect()).await;
    }

    fn path(&self, query: &str) -> String {
        format!(
            "/api/v1/ack-and-pop/queue/{}?consumerGroup=g&subscriptionMode=all&leaseSeconds=600&{query}",
            self.name
        )
    }

    async fn next(&self, query: &str, body: Value) -> Value {
        let response = self.api.post(&self.path(query), &body).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    }

    async fn add_contract(&self, contract: Value) {
        assert_eq!(self.api.put(&format!("/api/v1/contracts/{}/g", self.name), &contract).await.status, 200);
    }

    async fn commits(&self) -> u64 {
        let text = self.api.get("/metrics/prometheus").await.text;
        text.lines()
            .find_map(|line| line.strip_prefix("queen_raft_group_entries_count "))
            .unwrap()
            .parse()
            .unwrap()
    }
}

fn messages(response: &Value) -> &[Value] {
    response["pop"]["messages"].as_array().map_or(&[], Vec::as_slice)
}

fn ids(response: &Value) -> Vec<u64> {
    messages(response).iter().map(|message| message["data"].as_u64().unwrap()).collect()
}

fn acks(response: &Value, statuses: &[&str]) -> Value {
    let ack = |(m, status): (&Value, &&str)| json!({"transactionId": m["transactionId"], "partitionId": m["partitionId"], "leaseId": m["leaseId"], "status": status});
    json!({"consumerGroup": "g", "acknowledgments": messages(response).iter().zip(statuses).map(ack).collect::<Value>()})
}

fn step(message: &Value, name: &str, field: &str) -> Value {
    let operation = &message["operation"];
    json!({"operationId": operation["id"], "ownerToken": operation["ownerToken"], "fence": operation["fence"], "step": name, field: "1"})
}

#[tokio::test]
async fn an_ack_and_the_next_pop_are_one_commit_that_survives_a_kill() {
    let queue = Queue::new(Api::of(Arc::new(Daemon::start(SMALL_FILES))), 43).await;
    let mut response = queue.next("batch=1", json!({})).await;
    let before = queue.commits().await;
    for id in 1..=40 {
        response = queue.next("batch=1", acks(&response, &["completed"])).await;
        assert_eq!(ids(&response), [id]);
    }
    assert_eq!(queue.commits().await - before, 40);

    queue.api.daemon.kill_and_restart_in_place();
    let queue = Queue { api: Api::of(Arc::clone(&queue.api.daemon)), ..queue };
    assert_eq!(queue.next("", json!({})).await["pop"], Value::Null, "the lease survived");
    assert_eq!(ids(&queue.next("", acks(&response, &["retry"])).await), [40, 41, 42]);
}

#[tokio::test]
async fn steps_share_the_commit_and_only_admission_adds_one() {
    let queue = Queue::new(Api::of(Arc::new(Daemon::start(SMALL_FILES))), 2).await;
    queue.add_contract(json!({})).await;
    let mut response = queue.next("batch=1&reserve=true", json!({})).await;
    for commits in [1..=2, 1..=1] {
        let (message, mut body) = (&messages(&response)[0], acks(&response, &["completed"]));
        body["steps"] = json!([
            step(message, "deny", "attemptId"),
            step(message, "attempt", "attemptId"),
            step(message, "confirm", "resultId")
        ]);
        let before = queue.commits().await;
        response = queue.next("batch=1&reserve=true", body).await;
        assert!(commits.contains(&(queue.commits().await - before)));
        assert_eq!(response["steps"][0]["code"], "no_attempt");
        assert_eq!(response["steps"][2]["operation"]["state"], "effect_confirmed");
        assert_eq!(response["acks"][0]["success"], true);
    }
}

#[tokio::test]
async fn results_equal_those_of_separate_requests() {
    let (api, statuses) = (Api::shared(), ["completed", "failed", "retry", "dlq", "misspelled"]);
    for pair in statuses.into_iter().flat_map(|first| statuses.map(|second| [first, second])) {
        let (combined, separate) = (Queue::new(api.clone(), 4).await, Queue::new(api.clone(), 4).await);
        let one = acks(&combined.next("batch=2", json!({})).await, &pair);
        let other = acks(&separate.next("batch=2", json!({})).await, &pair);
        for round in ["first", "resent"] {
            let response = combined.next("batch=2", one.clone()).await;
            assert_eq!(
                response["acks"],
                api.post("/api/v1/ack/batch", &other).await.json(),
                "{pair:?} {round}"
            );
            assert_eq!(ids(&response), ids(&separate.next("batch=2", json!({})).await), "{pair:?} {round}");
        }
    }
}

#[tokio::test]
async fn the_pop_follows_an_ack_that_waits_for_a_disk_read() {
    let queue = Queue::new(Api::of(Arc::new(Daemon::start(SMALL_FILES))), 2).await;
    let first = queue.next("batch=1", json!({})).await;
    queue.api.daemon.kill_and_restart_in_place();
    let queue = Queue { api: Api::of(Arc::clone(&queue.api.daemon)), ..queue };
    let response = queue.next("", acks(&first, &["dlq"])).await;
    assert_eq!((&response["acks"][0]["dlq"], ids(&response)), (&json!(true), vec![1]));
}

#[tokio::test]
async fn results_are_returned_when_the_pop_fails_is_skipped_or_would_wait() {
    let queue = Queue::new(Api::shared(), 3).await;
    for (id, query, pop, error) in
        [(0, "reserve=true", true, Some("no_contract")), (1, "", false, None), (2, LONG_POLL, true, None)]
    {
        let batch = queue.next(&format!("batch=1&{LONG_POLL}"), json!({})).await;
        assert_eq!(ids(&batch), [id]);
        let mut body = acks(&batch, &["completed"]);
        body["pop"] = pop.into();
        let response = queue.next(query, body).await;
        assert_eq!((&response["acks"][0]["success"], &response["pop"]), (&json!(true), &Value::Null));
        assert_eq!(response["popError"]["code"].as_str(), error);
    }
    let (woken, ()) = tokio::join!(queue.next(LONG_POLL, json!({})), queue.push(3..4));
    assert_eq!(ids(&woken), [3]);

    let mut delayed = acks(&woken, &["retry"]);
    delayed["acknowledgments"][0]["retryAfterMs"] = 600_000.into();
    let response = queue.next(LONG_POLL, delayed).await;
    assert_eq!((&response["acks"][0]["leaseReleased"], &response["pop"]), (&json!(true), &Value::Null));
}

#[tokio::test]
async fn an_invalid_request_changes_nothing() {
    let queue = Queue::new(Api::shared(), 2).await;
    let valid = acks(&queue.next("batch=1", json!({})).await, &["completed"]);
    for query in ["batch=many", "autoAck=true", "frames=true", "subscriptionFrom=soon"] {
        assert_eq!(queue.api.post(&queue.path(query), &valid).await.status, 400, "{query}");
    }
    for (field, value) in [
        ("acknowledgements", json!([])),
        ("consumerGroup", json!("h")),
        ("steps", json!([{}])),
        ("releaseLease", json!("x")),
    ] {
        let mut body = valid.clone();
        body[field] = value;
        let response = queue.api.post(&queue.path(""), &body).await;
        assert!(response.status == 400 && response.text.contains(field), "{response:?}");
    }
    let response = queue.api.post(&queue.path("").replace('?', "/partition/Default?"), &valid).await.json();
    assert_eq!((&response["acks"][0]["noop"], ids(&response)), (&json!(false), vec![1]));
}

#[tokio::test]
async fn a_released_lease_leaves_its_open_attempt_unknown_and_frees_the_rest() {
    let (queue, other) = (Queue::new(Api::shared(), 3).await, Queue::new(Api::shared(), 1).await);
    queue.add_contract(json!({"indeterminate": {"order": "park"}})).await;
    other.add_contract(json!({})).await;
    let batch = queue.next("reserve=true", json!({})).await;
    let first = &messages(&batch)[0];
    queue.next("", json!({"steps": [step(first, "attempt", "attemptId")]})).await;
    let path = format!("/api/v1/operations/{}", first["operation"]["id"].as_str().unwrap());
    for (through, state) in [(&other, "attempt_open"), (&queue, "effect_indeterminate")] {
        through.next("", json!({"releaseLease": first["leaseId"], "pop": false})).await;
        let operation = queue.api.get(&path).await.json();
        assert_eq!((&operation["state"], &operation["failures"]), (&json!(state), &json!(0)));
    }
    assert_eq!(ids(&queue.next(LONG_POLL, json!({})).await), [1, 2]);
}

/// Waits until no partition of the group is leased.
async fn leases_expired(queue: &Queue, response: &Value) {
    let lease = response["pop"]["leaseId"].as_str().unwrap();
    let path = format!("/api/v1/lease/{lease}/permit");
    testkit::wait::until(async || queue.api.get(&path).await.json()["granted"] == false).await;
}

#[tokio::test]
async fn an_expired_lease_is_accepted_on_request_after_a_kill() {
    let queue = Queue::new(Api::of(Arc::new(Daemon::start(SMALL_FILES))), 2).await;
    let path = queue.path("").replace("leaseSeconds=600", "leaseSeconds=1");
    let response = queue.api.post(&path, &json!({})).await.json();
    leases_expired(&queue, &response).await;
    queue.api.daemon.kill_and_restart_in_place();
    let queue = Queue { api: Api::of(Arc::clone(&queue.api.daemon)), ..queue };
    leases_expired(&queue, &response).await;

    let mut first = acks(&response, &["completed"]);
    first["pop"] = false.into();
    assert_eq!(queue.next("", first.clone()).await["acks"][0]["success"], false);
    assert_eq!(queue.next("acceptExpired=true", first).await["acks"][0]["success"], true);

    leases_expired(&queue, &response).await;
    let path = format!("/api/v1/lease/{}/extend", response["pop"]["leaseId"].as_str().unwrap());
    for accepts in [false, true] {
        let extended = queue.api.post(&path, &json!({"seconds": 600, "acceptExpired": accepts})).await;
        assert_eq!(extended.json()["success"], accepts);
    }
    let last = queue.next("", acks(&response, &["completed", "completed"])).await;
    assert_eq!((&last["acks"][1]["success"], &last["pop"]), (&json!(true), &Value::Null));
}

#[tokio::test]
async fn a_postponement_uses_no_retry_and_a_long_retry_withholds_the_partition() {
    let queue = Queue::new(Api::of(Arc::new(Daemon::start(SMALL_FILES))), 1).await;
    let options = json!({"queue": queue.name, "options": {"retryLimit": 1}});
    assert_eq!(queue.api.post("/api/v1/configure", &options).await.status, 200);
    for is_in_batch in [false, false, true, true] {
        let mut body = acks(&queue.next(LONG_POLL, json!({})).await, &["failed"]);
        let fields = if is_in_batch { &mut body } else { &mut body["acknowledgments"][0] };
        (fields["retryAfterMs"], fields["postpone"]) = (1.into(), true.into());
        let result = &queue.api.post("/api/v1/ack/batch", &body).await.json()[0];
        assert_eq!((&result["success"], &result["dlq"]), (&json!(true), &json!(false)));
    }
    let response = queue.next(LONG_POLL, json!({})).await;
    let mut without_status = acks(&response, &["failed"]);
    without_status["acknowledgments"][0]["status"] = Value::Null;
    without_status["acknowledgments"][0]["postpone"] = true.into();
    assert_eq!(queue.api.post(&queue.path(""), &without_status).await.status, 400);

    let failed = queue.next("longRetries=true", acks(&response, &["failed"])).await;
    assert_eq!((&failed["acks"][0]["success"], &failed["acks"][0]["dlq"]), (&json!(true), &json!(false)));
    assert_eq!(failed["pop"], Value::Null, "the only retry waits five minutes");
}
