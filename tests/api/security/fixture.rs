//! A queue with one object of every kind that a request can address.

use super::*;

pub(super) const OWNER: &str = "payments";

pub(super) fn owner_token() -> String {
    token(json!({"sub": "olga", "role": "admin", "reconcile": true, "owners": [OWNER]}))
}

/// Everything that `owner_token` may do, within these queues.
pub(super) fn scoped_token(pattern: &str) -> String {
    token(json!({"sub": OWNER, "role": "admin", "reconcile": true, "queues": [pattern]}))
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// The message `order-4711` in partition `eu`. It is leased and reserved by `billing`, leased by `audit`, and a dead
/// letter of `mail`.
pub(super) struct Fixture {
    pub(super) queue: String,
    pub(super) partition: String,
    /// Of `audit`.
    pub(super) lease: String,
    pub(super) letter: String,
    pub(super) operation: Value,
}

impl Fixture {
    pub(super) fn new(server: &Server, queue: &str) -> Fixture {
        let admin = owner_token();
        let send = |request: &str, body: Value| server.ok(&admin, request, &body);
        send(
            "POST configure",
            json!({"queue": queue, "namespace": "shop", "task": "billing", "options": {"leaseTime": 3600}}),
        );
        send(&format!("PUT contracts/{queue}/billing"), json!({"indeterminate": {"owner": OWNER}}));
        send(
            "POST push",
            json!({"items": [{"queue": queue, "partition": "eu", "transactionId": "order-4711", "payload": queue}]}),
        );
        let [billing, audit, mail] = ["billing&reserve=true", "audit", "mail"].map(|group| {
            server.get(&admin, &format!("pop/queue/{queue}?subscriptionMode=all&consumerGroup={group}"))["messages"][0].take()
        });
        let partition = text(&mail["partitionId"]);
        send(
            "POST ack",
            json!({"consumerGroup": "mail", "partitionId": partition, "transactionId": "order-4711", "leaseId": mail["leaseId"], "status": "dlq"}),
        );
        send(
            "POST traces",
            json!({"partitionId": partition, "transactionId": "order-4711", "traceNames": ["shared", queue], "data": {"in": queue}}),
        );
        let letter = text(&server.get(&admin, &format!("dlq?queue={queue}"))["messages"][0]["id"]);
        Fixture {
            queue: queue.to_owned(),
            partition,
            lease: text(&audit["leaseId"]),
            letter,
            operation: billing["operation"].clone(),
        }
    }

    pub(super) fn ack(&self) -> Value {
        json!({"type": "ack", "consumerGroup": "audit", "partitionId": self.partition, "transactionId": "order-4711", "leaseId": self.lease, "status": "completed"})
    }

    /// The queue's durable state, without the parts that change with time.
    pub(super) fn snapshot(&self, server: &Server) -> Value {
        let (Fixture { queue, partition, .. }, admin) = (self, owner_token());
        let get = |path: String| server.get(&admin, &path);
        let groups = get("consumer-groups".to_owned());
        let groups = groups.as_array().unwrap().iter().filter(|group| group["queueName"] == *queue);
        json!([
            groups
                .map(|group| json!([group["name"], group["totalLag"], group["subscriptionTimestamp"]]))
                .collect::<Value>(),
            get(format!("resources/queues/{queue}/depth"))["pending"],
            get(format!("dlq?queue={queue}")),
            get(format!("contracts?queue={queue}")),
            get(format!("traces/{partition}/order-4711")),
            get(format!("operations/{}", text(&self.operation["id"])))["state"],
        ])
    }
}
