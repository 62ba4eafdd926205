//! Adds two queues to a history: `jobs`, whose many partitions are postponed, and `paid`, which has a contract.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::actions::Action;
use super::{Broker, TICK};
use crate::chance::Chance;
use crate::failure::Failure;
use crate::oracle::state::at;
use crate::state::{rows, text};

/// With few partitions in memory, these fill more zones than a count visits.
const JOBS: u64 = 60;
const ORDERS: u64 = 12;

const LISTINGS: [&str; 6] = [
    "consumer-groups",
    "consumer-groups/lagging?minLagSeconds=385",
    "resources/queues",
    "resources/timers",
    "contracts",
    "console/groups",
];

/// A worker that takes one message from each partition that is ready.
#[derive(Debug)]
pub(super) struct Work {
    queue: &'static str,
    group: &'static str,
    /// Decides which partitions are postponed. With 0, all are.
    seed: u64,
}

impl Work {
    pub(super) fn play(&self, broker: &mut Broker) -> Result<Value, Failure> {
        let Work { queue, group, seed } = *self;
        let has_contract = group == "billing";
        let route = format!(
            "GET pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&batch=1&reserve={has_contract}"
        );
        let mut received = BTreeMap::new();
        while let [message] = rows(&broker.call(&route, &Value::Null)?, "/messages") {
            received.insert(text(message, "/partition"), message.clone());
        }
        let ack = |(partition, message): (&String, &Value)| {
            let field = |pointer: &str| at(message, pointer).clone();
            let mut fields = Vec::from(
                ["transactionId", "partitionId", "leaseId"].map(|key| (key, field(&format!("/{key}")))),
            );
            if seed == 0 || xxh3_64_with_seed(partition.as_bytes(), seed).is_multiple_of(2) {
                fields.extend([("status", json!("retry")), ("retryAfterMs", json!(TICK * 6500))]);
            } else if has_contract {
                let (token, fence) = (field("/operation/ownerToken"), field("/operation/fence"));
                let evidence =
                    json!({"ownerToken": token, "fence": fence, "resultId": format!("id-{partition}")});
                fields.extend([("status", json!("completed")), ("evidence", evidence)]);
            } else {
                fields.push(("status", json!("completed")));
            }
            Value::from_iter(fields)
        };
        let acks: Vec<_> = received.iter().map(ack).collect();
        let body = json!({"consumerGroup": group, "acknowledgments": acks});
        let results = if acks.is_empty() { Value::Null } else { broker.call("POST ack/batch", &body)? };
        let succeeded = rows(&results, "").iter().filter(|it| at(it, "/success") == true).count();
        if succeeded < acks.len() {
            return Err(crate::sequential::unexpected(format!("{self:?}: {results}")));
        }
        Ok(received.iter().map(|(partition, it)| (partition, at(it, "/transactionId").clone())).collect())
    }
}

fn push(queue: &str, id: u64, partitions: impl Iterator<Item = u64>) -> Action {
    let item = |number| json!({"queue": queue, "partition": format!("p{number}"), "transactionId": format!("t{id}-{number}"), "payload": number});
    Action::Request("POST push".to_owned(), json!({"items": partitions.map(item).collect::<Value>()}))
}

fn timer(queue: &str, id: u64, random: &mut Chance) -> Action {
    let (partition, id) = (format!("p{}", random.below(ORDERS)), format!("timer{id}"));
    let delay_ms = (TICK * (1 + random.below(3)) - 10) * 1000;
    let timer = json!({"op": "schedule", "queue": queue, "partition": partition, "timerKey": id, "txn": id, "delayMs": delay_ms, "payload": "Mw=="});
    Action::Request("POST timers".to_owned(), json!({"operations": [timer]}))
}

/// Inserts an action on the further queues, or a list of the problems, after each action of a history.
pub(super) fn widen(random: &mut Chance, narrow: Vec<Action>) -> Vec<Action> {
    let terms = json!({"requiredEffect": "one charge", "attempt": "optional"});
    let mut actions = vec![
        Action::Request("PUT contracts/paid/billing".to_owned(), terms),
        push("paid", 0, 0..ORDERS),
        push("jobs", 0, 0..JOBS),
        Action::Work(Work { queue: "jobs", group: "mail", seed: random.below(2) * random.bits() }),
    ];
    for (id, action) in (1..).zip(narrow) {
        let (queue, group) =
            random.pick(&[("jobs", "mail"), ("jobs", "audit"), ("paid", "billing"), ("paid", "audit")]);
        let added = match random.below(8) {
            0 => push(queue, id, [0].into_iter().chain((1..ORDERS).filter(|_| random.one_in(2)))),
            1 => timer(queue, id, random),
            2..4 => Action::Work(Work { queue, group, seed: random.bits() }),
            _ => Action::List(vec!["problems", random.pick(&LISTINGS)]),
        };
        actions.extend([action, added]);
    }
    actions
}
