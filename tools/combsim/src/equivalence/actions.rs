//! The actions of a history. Their results do not depend on the order in which partitions are served.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Broker, TICK};
use crate::chance::Chance;
use crate::failure::Failure;
use crate::oracle::state::at;
use crate::state::{rows, text};

const PARTITIONS: u64 = 14;

/// Names, with the `subscriptionMode` of their pops.
const GROUPS: [(&str, &str); 5] =
    [("g", "all"), ("g", "all"), ("g", "all"), ("h", "new"), ("c", "all&conflation=true")];

const LISTINGS: [&str; 26] = [
    "consumer-groups",
    "consumer-groups/g",
    "consumer-groups/h",
    "consumer-groups/lagging?minLagSeconds=385",
    "consumer-groups/g/queues/q/partitions/p1",
    "group-controls",
    "resources/queues",
    "resources/queues/q",
    "resources/queues/q/depth",
    "resources/partitions?queue=q",
    "resources/namespaces",
    "resources/overview",
    "status/queues",
    "status/queues/q",
    "messages?queue=q&from=2020-01-01T00:00:00Z&limit=500",
    // A search of many partitions can take more pages on disk.
    "messages?queue=q&partition=p1&transactionId=t0",
    "dlq?queue=q&limit=500",
    "policies",
    "policies/team",
    "resources/tasks",
    "subscriptions",
    "console/dead-letters?queue=q",
    "problems",
    "console/queues",
    "console/groups",
    "/metrics/prometheus",
];

pub(super) enum Action {
    Request(String, Value),
    /// Pushes a message with this id to each partition.
    Push(u64, Vec<u64>),
    /// Pops until a response is empty. The seed decides the ack of each message; without one, the pops acknowledge.
    Consume {
        route: String,
        group: &'static str,
        acks: Option<u64>,
    },
    List(Vec<&'static str>),
    Work(super::wide::Work),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Request(route, body) => write!(f, "{route} {body}"),
            Action::Push(id, partitions) => write!(f, "push t{id} to {partitions:?}"),
            Action::Consume { route, .. } => f.write_str(route),
            Action::List(paths) => write!(f, "{} listings", paths.len()),
            Action::Work(work) => write!(f, "{work:?}"),
        }
    }
}

/// A duration that ends between two actions.
fn seconds(random: &mut Chance) -> u64 {
    TICK / 2 + TICK * random.pick(&[0, 1, 3, 8, 50])
}

/// A time before the first action, or between two of the first ones.
fn time(random: &mut Chance) -> String {
    let second = 13 * 60 + 19 + TICK / 2 + TICK * random.pick(&[0, 0, 3, 6, 10, 15]);
    format!("2023-11-14T22:{:02}:{:02}Z", second / 60, second % 60)
}

/// A read or write of one partition that is neither a push nor a pop.
fn access(random: &mut Chance, partition: u64, id: u64) -> Action {
    let (partition, id) = (format!("p{partition}"), format!("t{id}"));
    let items = json!([{"queue": "q", "partition": partition, "transactionId": id, "payload": 1}]);
    let (path, body) = match random.below(6) {
        0 => ("fetch", json!({"entries": [{"queue": "q", "partition": partition, "offset": 0}]})),
        1 => (
            "fetch/offsets",
            json!({"entries": [{"queue": "q", "partition": partition, "timestamp": time(random)}]}),
        ),
        2 => ("partitions/changed", json!({"entries": [{"queue": "q"}]})),
        3 => ("push/check", json!({"items": items})),
        4 => ("transaction", json!({"operations": [{"type": "push", "items": items}]})),
        _ => {
            let timer = json!({"op": "schedule", "queue": "q", "partition": partition, "timerKey": id, "txn": id, "delayMs": (TICK - 10) * 1000, "payload": "Mw=="});
            ("timers", json!({"operations": [timer]}))
        }
    };
    Action::Request(format!("POST {path}"), body)
}

fn options(random: &mut Chance) -> Value {
    let duration = if random.one_in(2) { 0 } else { seconds(random) };
    match random.below(14) {
        0..4 => json!({"delayedProcessing": duration}),
        4 => json!({"windowBuffer": duration}),
        5 => json!({"windowBufferMax": duration}),
        6 => json!({"maxDeliveries": random.below(3), "retryLimit": random.below(3)}),
        7 => json!({"retentionEnabled": true, "retentionSeconds": duration}),
        8 => json!({"retentionEnabled": true, "completedRetentionSeconds": duration}),
        9 => json!({"maxBacklog": {"messages": random.pick(&[20, 40, 1000])}}),
        10 => json!({"maxWaitTimeSeconds": duration}),
        11 => json!({"partitionIdleSeconds": seconds(random)}),
        12 => json!({"retryDelay": duration * 1000}),
        _ => json!({"leaseTime": seconds(random)}),
    }
}

fn configure(options: &Value) -> Action {
    Action::Request("POST configure".to_owned(), json!({"queue": "q", "namespace": "n", "options": options}))
}

fn consume(random: &mut Chance, (group, mode): (&'static str, &str), target: &str) -> Action {
    let acks = (random.one_in(2) || mode.contains("conflation")).then(|| random.bits());
    // A pop may return fewer messages than it could, so only a lease of one message is the same on both brokers.
    let size = if acks.is_some() { "batch=1" } else { "batch=100&partitions=3&autoAck=true" };
    let route = format!("GET pop{target}consumerGroup={group}&subscriptionMode={mode}&{size}");
    Action::Consume { route, group, acks }
}

fn control(random: &mut Chance, group: &str, partition: u64) -> Action {
    let (path, body) = match random.below(12) {
        0 => ("pause".to_owned(), Value::Null),
        1 | 2 => ("resume".to_owned(), Value::Null),
        3 => ("seek".to_owned(), json!({"toEnd": true})),
        4 | 5 => ("seek".to_owned(), json!({"timestamp": time(random)})),
        6 => (format!("partitions/p{partition}/seek"), json!({"offset": random.below(3)})),
        7 => (format!("partitions/p{partition}/retry"), Value::Null),
        8 => (format!("partitions/p{partition}/release"), Value::Null),
        9 => (format!("partitions/p{partition}/dead-letter"), json!({"offset": random.below(2)})),
        10 => {
            let route = format!("POST consumer-groups/{group}/subscription");
            return Action::Request(route, json!({"subscriptionTimestamp": time(random)}));
        }
        _ => return Action::Request(format!("DELETE consumer-groups/{group}/queues/q"), Value::Null),
    };
    Action::Request(format!("POST consumer-groups/{group}/queues/q/{path}"), body)
}

/// A history with this many random actions. It ends by lifting the delays and consuming what is left for one group.
pub(super) fn draw(random: &mut Chance, count: u64) -> Vec<Action> {
    let request = |route: &str, body| Action::Request(route.to_owned(), body);
    let delay = random.pick(&[0, 0, 50 * TICK]);
    let mut actions = vec![
        configure(
            &json!({"leaseTime": seconds(random), "dedupWindowSeconds": TICK * 5 / 2, "delayedProcessing": delay}),
        ),
        Action::Push(0, (0..PARTITIONS).collect()),
    ];
    for number in 1..=count {
        let (group, partition) = (random.pick(&GROUPS), random.below(PARTITIONS));
        actions.push(match random.below(28) {
            0..6 => Action::Push(number / 2, (0..PARTITIONS).filter(|_| random.one_in(2)).collect()),
            6..10 => consume(random, group, "/queue/q?"),
            10 => consume(random, group, "?namespace=n&"),
            11 => consume(random, group, &format!("/queue/q/partition/p{partition}?")),
            12..16 => configure(&options(random)),
            16 => request("PUT policies/team", json!({"queues": ["q"], "options": options(random)})),
            17 => request(
                random.pick(&["DELETE policies/team", "DELETE dlq?queue=q", "POST dlq/replay?queue=q"]),
                Value::Null,
            ),
            18..21 => control(random, group.0, partition),
            21..24 => access(random, partition, number / 2),
            24 if random.one_in(8) => request("DELETE resources/queues/q", Value::Null),
            _ => Action::List((0..3).map(|_| random.pick(&LISTINGS)).collect()),
        });
    }
    actions.push(configure(&json!({"delayedProcessing": 0, "windowBuffer": 0})));
    let group = random.pick(&GROUPS);
    actions.push(consume(random, group, "/queue/q?"));
    actions.push(Action::List(LISTINGS.into_iter().filter(|_| random.one_in(4)).collect()));
    actions
}

impl Action {
    /// What the client has seen.
    pub(super) fn play(&self, broker: &mut Broker) -> Result<Value, Failure> {
        let mut request = |route: &str, body: &Value| {
            let (status, body) = broker.receive(&broker.send(route, body))?;
            Ok((route.to_owned(), json!({"status": status, "body": body})))
        };
        match self {
            Action::Request(route, body) => Ok(Value::from_iter([request(route, body)?])),
            Action::Push(id, partitions) => {
                let item = |number| json!({"queue": "q", "partition": format!("p{number}"), "transactionId": format!("t{id}"), "payload": format!("{number:0500}")});
                Ok(request("POST push", &json!({"items": partitions.iter().map(item).collect::<Value>()}))?.1)
            }
            Action::List(paths) => paths
                .iter()
                .map(|path| {
                    broker.list(path).map(|(status, body)| (*path, json!({"status": status, "body": body})))
                })
                .collect(),
            Action::Consume { route, group, acks } => drain(broker, route, group, *acks),
            Action::Work(work) => work.play(broker),
        }
    }
}

fn drain(broker: &mut Broker, route: &str, group: &str, seed: Option<u64>) -> Result<Value, Failure> {
    let mut received = BTreeMap::<String, Vec<Value>>::new();
    while let messages @ [_, ..] = rows(&broker.call(route, &Value::Null)?, "/messages") {
        messages.iter().for_each(|it| received.entry(text(it, "/partition")).or_default().push(it.clone()));
    }
    let ack = |message: &Value| {
        let choice = xxh3_64_with_seed(text(message, "/partition").as_bytes(), seed?) % 8;
        // The leases of the remaining choices expire.
        let status =
            ["failed", "failed", "dlq", "completed", "completed", "completed"].get(choice as usize)?;
        let ids = ["transactionId", "partitionId", "leaseId"]
            .map(|key| (key, at(message, &format!("/{key}")).clone()));
        let delay = (choice == 0).then(|| ("retryAfterMs", json!(TICK * 3500)));
        Some(ids.into_iter().chain([("status", json!(status))]).chain(delay).collect())
    };
    let acks: Vec<Value> = received.values().flatten().filter_map(ack).collect();
    let body = json!({"consumerGroup": group, "acknowledgments": acks});
    let results = if acks.is_empty() { Value::Null } else { broker.call("POST ack/batch", &body)? };
    Ok(json!({"received": received, "acks": results}))
}
