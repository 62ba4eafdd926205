//! A contracted group on a queue of its own, and the words that workers, relays and reconcilers speak to it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::api::{Answer, Message, Popped, Verdict};
use crate::lane::Lane;
use crate::{Daemon, wait};

/// How long an attempt may call the provider, in most contracts here.
pub const ATTEMPT_MAX: Duration = Duration::from_secs(1);

/// Longer than anything that a test waits for.
const PATIENCE_MS: &str = "30000";

/// A contracted group.
#[derive(Clone)]
pub struct Desk {
    pub lane: Lane,
}

/// A message, and what its worker was told about the operation that it asks for.
#[derive(Clone, Debug)]
pub struct Job {
    pub message: Message,
    pub operation: Value,
}

impl Job {
    fn of(message: Message) -> Job {
        let operation = message.operation.clone().unwrap_or_else(|| panic!("no operation in {message:?}"));
        Job { message, operation }
    }

    /// The operation's id.
    pub fn id(&self) -> &str {
        text(&self.operation, "id")
    }

    /// The state of the operation when the message was delivered.
    pub fn state(&self) -> &str {
        text(&self.operation, "state")
    }

    /// The one key under which the provider may be called for this operation.
    pub fn provider_key(&self) -> &str {
        text(&self.operation, "providerKey")
    }

    /// The fence of the operation when the message was delivered.
    pub fn fence(&self) -> u64 {
        self.operation["fence"].as_u64().unwrap()
    }

    /// Whether the worker became the owner.
    pub fn is_owned(&self) -> bool {
        self.operation.get("ownerToken").is_some()
    }

    /// What its owner shows with every step, and what else the step has.
    pub fn shown_with(&self, more: Value) -> Value {
        let mut body = json!({"ownerToken": self.operation["ownerToken"], "fence": self.operation["fence"]});
        merge(&mut body, more);
        body
    }
}

/// A text that must be there.
pub fn text<'a>(record: &'a Value, field: &str) -> &'a str {
    record[field].as_str().unwrap_or_else(|| panic!("no {field} in {record}"))
}

/// Puts the fields of one object into another, object by object.
fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                merge(into.entry(name).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}

/// The contract of most tests, with these changes: a provider is called once per order, and its result is the evidence.
pub fn contract(changes: Value) -> Value {
    let mut contract = json!({
        "operationScope": "shop/payments",
        "requiredEffect": "the order is charged once",
        "evidence": {"source": "provider", "requireResultId": true},
        "attemptMaxSeconds": ATTEMPT_MAX.as_secs(),
        "indeterminate": {"owner": "on-call", "lookup": "the provider's list of charges", "order": "block"},
        "retentionHorizonSeconds": 1_000_000,
    });
    merge(&mut contract, changes);
    contract
}

impl Desk {
    /// A fresh queue on the shared daemon, and a group with this contract.
    pub async fn new(name: &str, changes: Value) -> Desk {
        Desk::on(Daemon::shared(), name, changes).await
    }

    /// The same on this daemon.
    pub async fn on(daemon: Arc<Daemon>, name: &str, changes: Value) -> Desk {
        let desk = Desk { lane: Lane::on(daemon, name) };
        let answer = desk.put_contract(&contract(changes)).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        desk
    }

    /// Somebody else's, for a process of its own. `scratch` holds what it leaves.
    pub fn elsewhere(address: SocketAddr, scratch: &Path, queue: &str) -> Desk {
        let lane = Lane::on(Arc::new(Daemon::elsewhere(address, scratch)), queue);
        Desk { lane: Lane { queue: queue.to_owned(), ..lane } }
    }

    /// The same group, another partition.
    pub fn partition(&self, partition: &str) -> Desk {
        Desk { lane: self.lane.partition(partition) }
    }

    fn contract_path(&self) -> String {
        format!("/api/v1/contracts/{}/{}", self.lane.queue, self.lane.group)
    }

    /// Gives the group this contract, or another version.
    pub async fn put_contract(&self, contract: &Value) -> Answer {
        self.lane.api.put(&self.contract_path(), contract).await
    }

    /// The contract as it is answered.
    pub async fn contract(&self) -> Value {
        let answer = self.lane.api.get(&self.contract_path()).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.json()
    }

    /// Pushes a message.
    pub async fn push(&self, id: &str, payload: Value) {
        let item = json!({"queue": self.lane.queue, "partition": self.lane.partition, "transactionId": id, "payload": payload});
        self.lane.api.push_items(json!([item])).await;
    }

    /// Pops with reservation. Waits until a lease that is in the way has ended.
    pub async fn pop(&self, batch: usize, lease_seconds: u64) -> Popped {
        let query = [
            ("reserve", "true"),
            ("batch", &batch.to_string()),
            ("leaseSeconds", &lease_seconds.to_string()),
            ("wait", "true"),
            ("timeout", PATIENCE_MS),
        ];
        let popped = self.lane.pop_with(&query).await;
        assert!(!popped.messages.is_empty(), "nothing was delivered within {PATIENCE_MS} ms");
        popped
    }

    /// The next message under a lease that does not end during a test.
    pub async fn reserve(&self) -> Job {
        self.reserve_for(600).await
    }

    /// The next message under a lease of so many seconds.
    pub async fn reserve_for(&self, seconds: u64) -> Job {
        Job::of(self.pop(1, seconds).await.messages.remove(0))
    }

    /// The next messages under one lease.
    pub async fn reserve_all(&self, batch: usize) -> Vec<Job> {
        let jobs: Vec<Job> = self.pop(batch, 600).await.messages.into_iter().map(Job::of).collect();
        assert_eq!(jobs.len(), batch);
        jobs
    }

    /// Waits for the next messages, and returns for each whether its operation has `lookupFirst`.
    pub async fn looks_up_first(&self) -> Vec<bool> {
        let Lane { api, queue, group, .. } = &self.lane;
        let query = format!("consumerGroup={group}&reserve=true&batch=10&wait=true&timeout={PATIENCE_MS}");
        let popped = api.get(&format!("/api/v1/pop/queue/{queue}?{query}")).await.json();
        let messages = popped["messages"].as_array().into_iter().flatten();
        messages.map(|message| message["operation"]["lookupFirst"].is_object()).collect()
    }

    /// Asks for a step, with whatever it has.
    pub async fn ask(&self, operation: &str, step: &str, body: &Value) -> Answer {
        self.lane.api.post(&format!("/api/v1/operations/{operation}/{step}"), body).await
    }

    /// The owner takes a step.
    pub async fn take(&self, job: &Job, step: &str, more: Value) -> Value {
        self.taken(job.id(), step, &job.shown_with(more)).await
    }

    /// A step of somebody who shows what the body has.
    pub async fn taken(&self, operation: &str, step: &str, body: &Value) -> Value {
        let answer = self.ask(operation, step, body).await;
        assert_eq!(answer.status, 200, "{step}: {answer:?}");
        answer.json()
    }

    /// A step of the owner is refused, and changes nothing but what is added to the record. Returns the code.
    pub async fn refused(&self, job: &Job, step: &str, more: Value) -> String {
        self.refusal(job.id(), step, &job.shown_with(more)).await
    }

    /// The same for anybody.
    pub async fn refusal(&self, operation: &str, step: &str, body: &Value) -> String {
        let before = self.operation(operation).await;
        let answer = self.ask(operation, step, body).await;
        let status = if answer.json()["code"] == "precondition_failed" { 412 } else { 409 };
        assert_eq!(answer.status, status, "{step}: {answer:?}");
        let after = self.operation(operation).await;
        for field in ["state", "fence", "attempts", "evidence"] {
            assert_eq!(before[field], after[field], "a refused {step} changed {field}: {answer:?}");
        }
        text(&answer.json(), "code").to_owned()
    }

    /// Announces an attempt, calls the provider and confirms: what a worker does when nothing goes wrong.
    pub async fn carry_out(&self, job: &Job, provider: &crate::provider::Provider) {
        self.take(job, "attempt", json!({"attemptId": job.message.lease_id})).await;
        let result = provider.call(job.provider_key()).unwrap();
        self.take(job, "confirm", json!({"resultId": result, "source": "provider"})).await;
    }

    /// The operation as it is now.
    pub async fn operation(&self, id: &str) -> Value {
        let answer = self.lane.api.get(&format!("/api/v1/operations/{id}")).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.json()
    }

    /// The state of an operation now.
    pub async fn state(&self, id: &str) -> String {
        text(&self.operation(id).await, "state").to_owned()
    }

    /// Waits until an operation is in this state by itself.
    pub async fn wait_for(&self, id: &str, state: &str) -> Value {
        wait::eventually(async || Some(self.operation(id).await).filter(|it| it["state"] == state)).await
    }

    /// Waits until the operation's attempt may no longer call the provider.
    pub async fn wait_for_attempt_end(&self, id: &str) {
        wait::until(async || self.operation(id).await["attempt"]["callBefore"].is_null()).await;
    }

    /// Acknowledges a message with a status and whatever else the item has.
    pub async fn ack_with(&self, job: &Job, status: &str, more: Value) -> Verdict {
        let mut item = json!({
            "transactionId": job.message.transaction_id,
            "partitionId": job.message.partition_id,
            "leaseId": job.message.lease_id,
            "status": status,
        });
        merge(&mut item, more);
        self.lane.ack_raw(json!([item])).await.remove(0)
    }

    /// Acknowledges a message.
    pub async fn ack(&self, job: &Job, status: &str) -> Verdict {
        self.ack_with(job, status, json!({})).await
    }

    /// Completes a message, and evidence comes with it.
    pub async fn ack_proven(&self, job: &Job, result: &str) -> Verdict {
        let evidence = job.shown_with(json!({"resultId": result, "source": "provider"}));
        self.ack_with(job, "completed", json!({"evidence": evidence})).await
    }

    /// Whether nothing is left for the group to read.
    pub async fn is_drained(&self) -> bool {
        self.lane.pop_with(&[("reserve", "true")]).await.messages.is_empty()
    }
}
