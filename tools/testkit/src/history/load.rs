//! Clients that push, pop, acknowledge and pause until the daemon goes away, and write down every call.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::{Ack, History, Outcome, Place, Span, What, payload};
use crate::api::{Answer, Api, Message, Popped, Pushed, Verdict};
use crate::chance::Chance;

/// The queue of the load.
pub const QUEUE: &str = "load";
/// Where transactions push.
pub const SINK: &str = "sink";
/// Its partitions.
pub const PARTITIONS: [&str; 5] = ["p0", "p1", "p2", "p3", "p4"];
/// Its consumer groups.
pub const GROUPS: [&str; 2] = ["one", "two"];

const PRODUCERS: u64 = 8;
const CONSUMERS_PER_GROUP: usize = 4;

/// How long a lease of the load lives.
const LEASE_SECONDS: u64 = 1;

/// In a cluster, the producers, and the consumers of each group.
const CLUSTER_CLIENTS: u64 = 3;

/// In a cluster, the pause before each push and pop.
const CLUSTER_PACE: Duration = Duration::from_millis(150);

/// A running load.
pub struct Load {
    ending: Arc<AtomicBool>,
    pushed: Arc<AtomicU64>,
    clients: Vec<JoinHandle<()>>,
}

#[derive(Clone)]
struct Client {
    api: Api,
    history: History,
    ending: Arc<AtomicBool>,
    pushed: Arc<AtomicU64>,
    chance: Chance,
    name: String,
    /// The node may fail at any time.
    is_in_cluster: bool,
}

impl Load {
    /// `round` makes the names of producers unique in a history.
    pub fn start(api: &Api, history: &History, round: u64, chance: &mut Chance) -> Load {
        let (ending, pushed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut client = |name: String| Client {
            api: api.clone(),
            history: history.clone(),
            ending: Arc::clone(&ending),
            pushed: Arc::clone(&pushed),
            chance: chance.split(),
            name,
            is_in_cluster: false,
        };
        let mut clients = Vec::new();
        for producer in 0..PRODUCERS {
            clients.push(tokio::spawn(client(format!("{round}-{producer}")).produce()));
        }
        for group in GROUPS {
            for _ in 0..CONSUMERS_PER_GROUP {
                clients.push(tokio::spawn(client(group.to_owned()).consume()));
            }
        }
        Load { ending, pushed, clients }
    }

    /// A light load that continues through failures until `expect_the_end`. After a failure, a client picks a node at random.
    pub fn start_on_cluster(nodes: &[Api], history: &History, round: u64, chance: &mut Chance) -> Load {
        let (ending, pushed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let groups = [None].into_iter().chain(GROUPS.map(Some));
        let clients = groups.flat_map(|group| (0..CLUSTER_CLIENTS).map(move |number| (group, number)));
        let clients = clients.map(|(group, number)| {
            let (nodes, history, ending, pushed, mut chance) =
                (nodes.to_vec(), history.clone(), ending.clone(), pushed.clone(), chance.split());
            tokio::spawn(async move {
                for session in (0_u64..).take_while(|_| !ending.load(Ordering::SeqCst)) {
                    let client = Client {
                        api: nodes[chance.index(nodes.len())].clone(),
                        history: history.clone(),
                        ending: ending.clone(),
                        pushed: pushed.clone(),
                        chance: chance.split(),
                        // A failed push can commit after later ones, so those need another producer.
                        name: group.map_or_else(|| format!("{round}-{number}-{session}"), str::to_owned),
                        is_in_cluster: true,
                    };
                    if group.is_some() { client.consume().await } else { client.produce().await }
                }
            })
        });
        Load { clients: clients.collect(), ending, pushed }
    }

    /// Waits until the daemon has confirmed more than `count` new messages of this load.
    pub async fn wait_for_messages(&self, count: u64) {
        crate::wait::until(async || self.pushed.load(Ordering::Relaxed) > count).await;
    }

    /// From now on an answer may stay out. Before, that is a failure.
    pub fn expect_the_end(&self) {
        self.ending.store(true, Ordering::SeqCst);
    }

    /// Waits until every client has noticed the end.
    pub async fn join(self) {
        for client in self.clients {
            client.await.unwrap();
        }
    }
}

impl Client {
    /// A POST; `None` when the daemon is going away.
    async fn post(&self, path: &str, body: &Value) -> Option<Answer> {
        let answer = self.api.try_post(path, body).await;
        self.accept(path, answer)
    }

    fn accept(&self, path: &str, answer: Option<Answer>) -> Option<Answer> {
        match answer {
            Some(answer) if answer.status.is_success() => Some(answer),
            other => {
                let is_expected = match self.is_in_cluster {
                    true => other.as_ref().is_none_or(|answer| matches!(answer.status.as_u16(), 503 | 507)),
                    false => self.ending.load(Ordering::SeqCst),
                };
                assert!(is_expected, "{path}: {other:?}");
                None
            }
        }
    }

    /// Whether to send another request. On a single daemon, clients continue at full speed until one fails.
    async fn proceeds(&self) -> bool {
        !self.is_in_cluster || self.pause(CLUSTER_PACE).await.is_some()
    }

    async fn produce(mut self) {
        let mut number = 0_u64;
        let mut answered: Vec<String> = Vec::new();
        while self.proceeds().await {
            let partition = PARTITIONS[self.chance.index(PARTITIONS.len())];
            let largest = if self.is_in_cluster { 10 } else { 40 };
            let count = if self.chance.one_in(2) { 1 } else { self.chance.between(2, largest) };
            let mut ids: Vec<String> =
                (0..count).map(|n| format!("{partition}/{}/{:08}", self.name, number + n)).collect();
            number += count;
            let fresh = ids.clone();
            // Sometimes a retry of something that was answered long ago travels along.
            let retried =
                answered.iter().filter(|id| id.starts_with(partition)).nth(self.chance.index(20)).cloned();
            if let Some(id) = retried {
                ids.insert(self.chance.index(ids.len()), id);
            }
            let asked_us = self.history.now_us();
            let answer = self.post("/api/v1/push", &push_body(partition, &ids)).await;
            if !note_push(&self.history, asked_us, partition, ids, answer) {
                return;
            }
            answered.extend(fresh);
            self.pushed.fetch_add(count, Ordering::Relaxed);
        }
    }

    async fn consume(mut self) {
        let group = self.name.clone();
        while self.proceeds().await {
            let partitions = self.chance.between(1, 3);
            let path = format!(
                "/api/v1/pop/queue/{QUEUE}?consumerGroup={group}&subscriptionMode=all&batch={}&partitions={partitions}&leaseSeconds={LEASE_SECONDS}&wait=true&timeout=300",
                self.chance.between(1, 120)
            );
            let asked_us = self.history.now_us();
            let answer = self.api.try_get(&path).await;
            let Some(answer) = self.accept(&path, answer) else { return };
            if answer.status == 204 {
                continue;
            }
            let popped: Popped = serde_json::from_str(&answer.text).unwrap();
            note_pop(&self.history, asked_us, &group, LEASE_SECONDS, &popped);
            for span in popped.messages.chunk_by(|a, b| a.partition == b.partition) {
                if self.settle(&group, span).await.is_none() {
                    return;
                }
            }
        }
    }

    /// Does one of the things that consumers do. `None` when the daemon is going away.
    async fn settle(&mut self, group: &str, span: &[Message]) -> Option<()> {
        let at = self.chance.index(span.len());
        let end = span[span.len() - 1].offset + 1;
        let everything = || span.iter().map(|m| item(m, "completed")).collect();
        match self.chance.between(0, 20) {
            // Everything, message by message in one call.
            0..=8 => self.ack(ack_of(group, span, end), everything()).await,
            // One message only, which commits everything below it.
            9..=12 => {
                let next = span[at].offset + 1;
                self.ack(ack_of(group, span, next), vec![item(&span[at], "completed")]).await
            }
            // A failure in the middle; what is above it does not count.
            13 | 14 => {
                let status = |n: usize| if n == at { "failed" } else { "completed" };
                let items = span.iter().enumerate().map(|(n, m)| item(m, status(n))).collect();
                self.ack(ack_of(group, span, span[at].offset), items).await
            }
            // Given back.
            15 => self.ack(ack_of(group, span, span[0].offset), vec![item(&span[0], "retry")]).await,
            // A dead letter.
            16 => {
                let letter = Some(span[at].transaction_id.clone());
                let ack = Ack { letter, ..ack_of(group, span, span[at].offset + 1) };
                self.ack(ack, vec![item(&span[at], "dlq")]).await
            }
            // Moved on in a transaction.
            17 | 18 => self.transact(group, span).await,
            // The client stops for longer than its lease lives, wakes up and goes on as if nothing had happened.
            19 => {
                let pause = Duration::from_millis(self.chance.between(1050, 1500));
                self.pause(pause).await?;
                self.ack(ack_of(group, span, end), everything()).await
            }
            // Abandoned; it comes back when the lease ends.
            _ => Some(()),
        }
    }

    /// `None` when the daemon is going away meanwhile.
    async fn pause(&self, pause: Duration) -> Option<()> {
        let until_us = self.history.now_us() + u64::try_from(pause.as_micros()).unwrap();
        while self.history.now_us() < until_us {
            tokio::time::sleep(Duration::from_millis(20)).await;
            if self.ending.load(Ordering::SeqCst) {
                return None;
            }
        }
        Some(())
    }

    async fn ack(&self, ack: Ack, items: Vec<Value>) -> Option<()> {
        let count = items.len();
        let body = json!({"consumerGroup": ack.group, "acknowledgments": items});
        let asked_us = self.history.now_us();
        let Some(answer) = self.post("/api/v1/ack/batch", &body).await else {
            self.history.unanswered(asked_us, What::Ack(ack));
            return None;
        };
        let verdicts: Vec<Verdict> = serde_json::from_str(&answer.text).unwrap();
        assert_eq!(verdicts.len(), count);
        for verdict in &verdicts {
            // Leases of a second do end under load; nothing else may go wrong.
            assert!(verdict.success || verdict.refused_with("lease"), "{verdict:?}");
            assert_eq!(verdict.dlq, verdict.success && ack.letter.is_some(), "{verdict:?}");
        }
        self.history.answered(asked_us, What::Ack(Ack { outcome: outcome(&verdicts), ..ack }));
        Some(())
    }

    async fn transact(&self, group: &str, span: &[Message]) -> Option<()> {
        let last = &span[span.len() - 1];
        let id = format!("{group}/{}/{}/{}", last.partition, last.offset, last.lease_id);
        let mut item = item(last, "completed");
        item["type"] = json!("ack");
        item["consumerGroup"] = json!(group);
        let push =
            json!({"type": "push", "items": [{"queue": SINK, "transactionId": id, "payload": payload(&id)}]});
        let body = json!({"operations": [push, item], "requiredLeases": [last.lease_id]});
        let ack = Ack { bundle: Some(id), ..ack_of(group, span, last.offset + 1) };
        let asked_us = self.history.now_us();
        let Some(answer) = self.post("/api/v1/transaction", &body).await else {
            self.history.unanswered(asked_us, What::Ack(ack));
            return None;
        };
        let answer = answer.json();
        let error = answer["error"].as_str().unwrap_or_default();
        let success = answer["success"] == true;
        assert!(success || error.contains("rolled back") && error.contains("lease"), "{answer}");
        let outcome = if success { Outcome::Released } else { Outcome::Refused };
        self.history.answered(asked_us, What::Ack(Ack { outcome, ..ack }));
        Some(())
    }
}

/// The body of a push to the load's queue.
pub fn push_body(partition: &str, ids: &[String]) -> Value {
    let item = |id: &String| json!({"queue": QUEUE, "partition": partition, "transactionId": id, "payload": payload(id)});
    json!({"items": ids.iter().map(item).collect::<Vec<Value>>()})
}

/// Writes down a push, answered or not. Whether it was.
pub fn note_push(
    history: &History,
    asked_us: u64,
    partition: &str,
    ids: Vec<String>,
    answer: Option<Answer>,
) -> bool {
    let partition = partition.to_owned();
    let Some(answer) = answer else {
        history.unanswered(asked_us, What::Push { partition, ids, places: Vec::new() });
        return false;
    };
    let pushed: Vec<Pushed> = serde_json::from_str(&answer.text).unwrap();
    assert!(pushed.iter().map(|p| &p.transaction_id).eq(&ids), "{answer:?}");
    let place = |pushed: Pushed| {
        assert!(matches!(pushed.status.as_str(), "queued" | "duplicate"), "{pushed:?}");
        let duplicate = pushed.status == "duplicate";
        Place { offset: pushed.offset, message_id: pushed.message_id, duplicate }
    };
    history
        .answered(asked_us, What::Push { partition, ids, places: pushed.into_iter().map(place).collect() });
    true
}

/// Writes down what a pop delivered, after a look at the payloads.
pub fn note_pop(history: &History, asked_us: u64, group: &str, lease_seconds: u64, popped: &Popped) {
    let span = |messages: &[Message]| Span {
        partition: messages[0].partition.clone(),
        messages: messages.iter().map(|m| (m.offset, m.transaction_id.clone(), m.id.clone())).collect(),
    };
    for message in &popped.messages {
        assert_eq!(message.data, payload(&message.transaction_id), "{message:?} was changed");
    }
    let pop = What::Pop {
        group: group.to_owned(),
        lease: popped.lease_id.clone(),
        lease_us: lease_seconds * 1_000_000,
        spans: popped.messages.chunk_by(|a, b| a.partition == b.partition).map(span).collect(),
    };
    history.answered(asked_us, pop);
}

/// An acknowledgement of what was delivered that lets the group go on at `next`.
pub fn ack_of(group: &str, span: &[Message], next: u64) -> Ack {
    Ack {
        group: group.to_owned(),
        partition: span[0].partition.clone(),
        lease: span[0].lease_id.clone(),
        from: span[0].offset,
        next,
        outcome: Outcome::Unknown,
        letter: None,
        bundle: None,
    }
}

/// What the verdicts of one lease and partition mean together.
pub fn outcome(verdicts: &[Verdict]) -> Outcome {
    let successes = verdicts.iter().filter(|verdict| verdict.success).count();
    match successes {
        0 => Outcome::Refused,
        _ if successes < verdicts.len() => Outcome::Unknown,
        _ if verdicts.iter().any(|verdict| verdict.lease_released) => Outcome::Released,
        _ => Outcome::Kept,
    }
}

/// One item of an acknowledgement.
pub fn item(message: &Message, status: &str) -> Value {
    json!({"transactionId": message.transaction_id, "partitionId": message.partition_id, "leaseId": message.lease_id,
           "status": status, "error": "load"})
}
