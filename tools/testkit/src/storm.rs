//! A random workload under a contract, checked against the provider's own records.
//!
//! Workers attempt effects, lose responses, stall past their leases and vanish. Another client moves the group back, changes
//! its contract and pushes the same keys again. The provider suppresses repeats only briefly, so calling it twice for one
//! operation causes a second effect. A reconciler asks it what happened. Meanwhile the caller injects faults. At the end
//! everything is reconciled and drained, and each effect must be in the ledger, once, with its result.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::api::{Answer, Api, Popped};
use crate::chance::Chance;
use crate::desk::{ATTEMPT_MAX, Desk, Job, contract, text};
use crate::fences::Fences;
use crate::provider::Provider;

const WORKERS: usize = 6;

/// How long the provider suppresses repeats: less than any lease.
const WINDOW: Duration = Duration::from_millis(200);

/// Nobody calls the provider in the last moments of an attempt, because a call takes time.
const CALL_TAKES: Duration = Duration::from_millis(100);

/// Longest time in which nothing is settled in the end, where there are no faults.
const DRAIN_MAX: Duration = Duration::from_secs(60);

/// A worker or reconciler in the test.
#[derive(Clone)]
struct Actor {
    desk: Desk,
    provider: Provider,
    chance: Chance,
    is_over: Arc<AtomicBool>,
    /// Operations that were delivered.
    seen: Arc<Mutex<BTreeSet<String>>>,
    fences: Fences,
    /// Added to every pause.
    pace: Duration,
}

/// A running workload.
pub struct Storm {
    first: Actor,
    actors: JoinSet<()>,
}

impl Storm {
    /// Starts on a new queue. The clients are spread over the nodes, and `pace` lengthens their pauses.
    pub async fn start(nodes: &[Api], pace: Duration, chance: &mut Chance) -> Storm {
        let first = Actor {
            desk: Desk::on(Arc::clone(&nodes[0].daemon), "storm", json!({})).await,
            provider: Provider::new(WINDOW),
            chance: chance.split(),
            is_over: Arc::default(),
            seen: Arc::default(),
            fences: Fences::default(),
            pace,
        };
        let mut nodes = nodes.iter().cycle();
        let mut another = || {
            let mut actor = Actor { chance: chance.split(), ..first.clone() };
            actor.desk.lane.api = nodes.next().unwrap().clone();
            actor
        };
        let mut actors = JoinSet::new();
        for _ in 0..WORKERS {
            actors.spawn(another().work());
        }
        actors.spawn(another().disturb());
        actors.spawn(another().reconcile_all_the_time());
        Storm { first, actors }
    }

    /// Waits until more than `count` operations have had their effect.
    pub async fn wait_for_effects(&self, count: usize) {
        let Actor { seen, provider, .. } = &self.first;
        let effects = || seen.lock().unwrap().iter().filter(|id| provider.count(id) > 0).count();
        crate::wait::until(async || effects() > count).await;
    }

    /// Stops the clients, settles all operations and checks them. Call it after the last fault. Returns the number of effects.
    pub async fn finish(mut self) -> usize {
        self.first.is_over.store(true, Ordering::SeqCst);
        self.actors.join_all().await;
        self.first.drain().await;
        self.first.compare().await
    }
}

impl Actor {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    async fn pause(&mut self, most_ms: u64) {
        sleep(self.pace + Duration::from_millis(self.chance.between(0, most_ms))).await;
    }

    /// Takes messages of any partition, and out of the lane. Nothing where the daemon is away.
    async fn pop(&self, batch: u64, lease_seconds: u64) -> Vec<Job> {
        let lane = &self.desk.lane;
        let path = format!(
            "/api/v1/pop/queue/{}?consumerGroup={}&subscriptionMode=all&reserve=true&partitions=3&batch={batch}&leaseSeconds={lease_seconds}",
            lane.queue, lane.group
        );
        let sent = Instant::now();
        let Some(answer) = lane.api.try_get(&path).await.filter(|answer| answer.status == 200) else {
            return Vec::new();
        };
        let popped: Popped = serde_json::from_value(answer.json()).unwrap();
        let jobs = popped.messages.into_iter().map(|message| {
            let operation =
                message.operation.clone().unwrap_or_else(|| panic!("no operation in {message:?}"));
            self.seen.lock().unwrap().insert(text(&operation, "id").to_owned());
            let job = Job { message, operation };
            if job.is_owned() {
                self.fences.record(job.id(), text(&job.operation, "ownerToken"), job.fence(), sent).unwrap();
            }
            job
        });
        jobs.collect()
    }

    /// A step that may get no answer.
    async fn step(&self, operation: &str, step: &str, body: Value) -> Option<Answer> {
        let path = format!("/api/v1/operations/{operation}/{step}");
        let answer = self.desk.lane.api.try_post(&path, &body).await?;
        assert!(matches!(answer.status.as_u16(), 200 | 409 | 503 | 507), "{step} {body}: {answer:?}");
        Some(answer)
    }

    async fn ack(&self, job: &Job, status: &str) {
        let item = json!({
            "transactionId": job.message.transaction_id,
            "partitionId": job.message.partition_id,
            "leaseId": job.message.lease_id,
            "status": status,
        });
        let body = json!({"consumerGroup": self.desk.lane.group, "acknowledgments": [item]});
        self.desk.lane.api.try_post("/api/v1/ack/batch", &body).await;
    }

    async fn work(mut self) {
        while !self.is_over() {
            let (batch, seconds) = (self.chance.between(1, 4), self.chance.between(1, 3));
            let jobs = self.pop(batch, seconds).await;
            if jobs.is_empty() {
                self.pause(100).await;
            }
            for job in jobs {
                if self.chance.one_in(10) {
                    break; // killed, with the rest of its messages in its hands
                }
                self.carry_out(&job, true).await;
            }
        }
    }

    /// Does what a message asks for, as far as nobody did; with faults or without.
    async fn carry_out(&mut self, job: &Job, fails: bool) {
        let faulty = |chance: &mut Chance, n| fails && chance.one_in(n);
        let mut is_proven = matches!(job.state(), "effect_confirmed" | "ack_pending" | "acknowledged");
        if matches!(job.state(), "conflicting" | "terminal_failure") {
            return self.ack(job, "dlq").await;
        }
        if job.is_owned() && !is_proven {
            if faulty(&mut self.chance, 12) {
                return self.ack(job, "failed").await;
            }
            let Some(result) = self.attempt(job, fails).await else { return };
            let shown = json!({
                "ownerToken": job.operation["ownerToken"], "fence": job.operation["fence"],
                "resultId": result, "source": "provider",
            });
            let answer = self.step(job.id(), "confirm", shown).await;
            is_proven = answer.is_some_and(|answer| answer.status == 200);
        }
        if is_proven && !faulty(&mut self.chance, 8) {
            self.ack(job, "completed").await;
        }
    }

    /// Announces an attempt and calls the provider, if there is time left. Nothing if nobody can know what came of it.
    async fn attempt(&mut self, job: &Job, fails: bool) -> Option<String> {
        let begun = Instant::now();
        let id = format!("attempt-{}", self.chance.between(0, u64::from(u32::MAX)));
        let shown = |more: Value| {
            let mut body = json!({"ownerToken": job.operation["ownerToken"], "fence": job.operation["fence"], "attemptId": id});
            body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            body
        };
        let answer = self.step(job.id(), "attempt", shown(json!({}))).await?;
        if answer.status != 200 {
            return None;
        }
        if fails && self.chance.one_in(3) {
            self.pause(2500).await; // past its lease, or past the attempt
        }
        if begun.elapsed() + CALL_TAKES > ATTEMPT_MAX {
            return None;
        }
        let result = self.provider.call(job.provider_key()).unwrap();
        if !fails || !self.chance.one_in(4) {
            return Some(result);
        }
        if self.chance.one_in(2) {
            self.step(job.id(), "unknown", shown(json!({"reason": "timeout"}))).await;
        }
        None
    }

    /// Pushes, moves the group back, changes its contract.
    async fn disturb(mut self) {
        let mut number = 0;
        while !self.is_over() {
            let api = &self.desk.lane.api;
            let (queue, group) = (&self.desk.lane.queue, &self.desk.lane.group);
            match self.chance.between(0, 9) {
                0 => {
                    let path = format!("/api/v1/consumer-groups/{group}/queues/{queue}/seek");
                    api.try_post(&path, &json!({"timestamp": "1970-01-01T00:00:00Z"})).await;
                }
                1 if !self.chance.one_in(3) => {
                    let order = if self.chance.one_in(2) { "park" } else { "block" };
                    let route = if self.chance.one_in(2) { "park" } else { "dlq" };
                    let changed = contract(json!({
                        "indeterminate": {"order": order},
                        "terminal": {"afterAttempts": self.chance.between(1, 4), "route": route},
                    }));
                    let path = format!("/api/v1/contracts/{queue}/{group}");
                    if let Some(answer) = api.try_put(&path, &changed).await {
                        assert!(matches!(answer.status.as_u16(), 200 | 503 | 507), "{answer:?}");
                    }
                }
                _ => {
                    let items = (0..self.chance.between(1, 6)).map(|_| {
                        number += 1;
                        let known = self.chance.one_in(5);
                        let id = if known { self.chance.between(1, number) } else { number };
                        let partition = format!("p{}", self.chance.between(0, 2));
                        let amount = u64::from(self.chance.one_in(20));
                        json!({"queue": queue, "partition": partition, "transactionId": format!("order-{id}"), "payload": {"amount": amount}})
                    });
                    let items: Vec<Value> = items.collect();
                    api.try_post("/api/v1/push", &json!({"items": items})).await;
                }
            }
            self.pause(120).await;
        }
    }

    async fn reconcile_all_the_time(mut self) {
        while !self.is_over() {
            self.reconcile().await;
            self.pause(300).await;
        }
    }

    /// Finds out what came of attempts whose time is over: nobody calls the provider for them any more.
    async fn reconcile(&self) {
        let (queue, group) = (&self.desk.lane.queue, &self.desk.lane.group);
        let path =
            format!("/api/v1/operations?queue={queue}&group={group}&state=effect_indeterminate&limit=100");
        let Some(answer) = self.desk.lane.api.try_get(&path).await.filter(|answer| answer.status == 200)
        else {
            return;
        };
        for operation in answer.json()["operations"].as_array().unwrap() {
            if operation["attempt"].get("callBefore").is_some() {
                continue;
            }
            let id = text(operation, "id");
            let word = match self.provider.find(id).unwrap() {
                Some(result) => json!({"outcome": "happened", "resultId": result, "source": "provider"}),
                None => json!({"outcome": "did_not_happen"}),
            };
            let mut word = word;
            word["reconciler"] = "on-call".into();
            word["attemptId"] = operation["attempt"]["id"].clone();
            word["fence"] = operation["fence"].clone();
            self.step(id, "reconcile", word).await;
        }
    }

    /// Finishes the remaining work without injected mistakes.
    async fn drain(&mut self) {
        let (mut last, mut quiet) = (Instant::now(), 0);
        while quiet < 3 {
            assert!(last.elapsed() < DRAIN_MAX, "never drained: {}", self.open().await);
            self.reconcile().await;
            let jobs = self.pop(50, 20).await;
            let is_quiet = jobs.is_empty() && self.desk.contract().await["openOperations"] == 0;
            quiet = if is_quiet { quiet + 1 } else { 0 };
            for job in &jobs {
                self.carry_out(job, false).await;
                last = Instant::now();
            }
            if jobs.is_empty() {
                sleep(Duration::from_millis(400)).await;
            }
        }
    }

    /// The unsettled operations, for the failure message.
    async fn open(&self) -> String {
        let path = format!("/api/v1/operations?queue={}&limit=1000", self.desk.lane.queue);
        let page = self.desk.lane.api.get(&path).await.json();
        let all = page["operations"].as_array().unwrap().iter();
        let is_open = |known: &&Value| !matches!(text(known, "state"), "acknowledged" | "terminal_failure");
        all.filter(is_open).map(|known| format!("\n{known}")).collect()
    }

    /// Each effect happened once, and the ledger has its result; nothing else is said to have happened.
    async fn compare(&self) -> usize {
        let seen: Vec<String> = self.seen.lock().unwrap().iter().cloned().collect();
        let mut effects = 0;
        for id in &seen {
            let count = self.provider.count(id);
            let operation = self.desk.operation(id).await;
            assert!(count <= 1, "{count} effects of {operation}");
            effects += count;
            let result = self.provider.find(id).unwrap();
            assert_eq!(operation["evidence"]["resultId"].as_str(), result.as_deref(), "{operation}");
            let expected = if count == 1 { "acknowledged" } else { "terminal_failure" };
            assert_eq!(operation["state"], expected, "{operation}");
        }
        effects
    }
}
