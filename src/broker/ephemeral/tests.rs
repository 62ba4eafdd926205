//! Compares the store with a model that keeps one flat list, and checks its limits.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use testkit::chance::Chance;

use super::queue::{EXPIRY_BUDGET, MAX_SUBSCRIPTIONS};
use super::*;

const IDLE_MS: u64 = 300_000;

fn options() -> Options {
    Options {
        max_bytes: 1 << 20,
        max_length: 10_000,
        lease_seconds: 30,
        retry_limit: 5,
        ..Options::default()
    }
}

fn store(memory_bytes: u64) -> Store {
    Store::new(Limits { memory_bytes, idle_ms: IDLE_MS, defaults: options() })
}

fn request(group: &str, partition: Option<&str>, batch: u64) -> Pop {
    Pop {
        partition: partition.map(Name::from),
        group: group.into(),
        batch,
        bytes: u64::MAX,
        auto_ack: false,
        deadline: 0,
    }
}

fn payloads(count: usize) -> Vec<Arc<str>> {
    vec!["1".into(); count]
}

fn length(store: &Store) -> u64 {
    store.get("q").unwrap().contents().length()
}

/// A message's progress in one group.
#[derive(Clone, Copy, Default)]
struct Progress {
    attempts: u64,
    leased_until: Option<u64>,
    is_settled: bool,
}

impl Progress {
    fn end_lease(&mut self, completed: bool, retry_limit: u64) -> Outcome {
        if self.leased_until.take().is_none() {
            return Outcome::Unknown;
        }
        self.is_settled = completed || self.attempts > retry_limit;
        if self.is_settled { Outcome::Acked } else { Outcome::Redelivered }
    }
}

struct Row {
    partition: Name,
    payload: Arc<str>,
    pushed_at: u64,
    groups: BTreeMap<Name, Progress>,
}

impl Row {
    fn is_available(&self, pop: &Pop) -> bool {
        pop.partition.as_ref().is_none_or(|name| *name == self.partition)
            && self
                .groups
                .get(&pop.group)
                .is_none_or(|progress| !progress.is_settled && progress.leased_until.is_none())
    }
}

#[derive(Default)]
struct Model {
    options: Options,
    now: u64,
    rows: Vec<Row>,
    subscriptions: BTreeSet<(Name, Option<Name>)>,
}

impl Model {
    fn size(&self) -> (u64, u64) {
        (self.rows.len() as u64, self.rows.iter().map(|row| row.payload.len() as u64).sum())
    }

    fn overflows(&self) -> bool {
        self.size().0 > self.options.max_length || self.size().1 > self.options.max_bytes
    }

    fn trim(&mut self) {
        let mut blocked = BTreeSet::new();
        self.rows.retain_mut(|row| {
            for (group, partition) in &self.subscriptions {
                if partition.as_ref().is_none_or(|name| *name == row.partition) {
                    row.groups.entry(group.clone()).or_default();
                }
            }
            if row.groups.is_empty() || row.groups.values().any(|progress| !progress.is_settled) {
                blocked.insert(row.partition.clone());
            }
            blocked.contains(&row.partition)
        });
    }

    fn expire(&mut self) {
        let Options { ttl_seconds, retry_limit, drop_oldest, .. } = self.options;
        self.trim();
        while drop_oldest && self.overflows() {
            self.rows.remove(0);
            self.trim();
        }
        self.rows.retain(|row| ttl_seconds == 0 || self.now < row.pushed_at + 1000 * ttl_seconds);
        for progress in self.rows.iter_mut().flat_map(|row| row.groups.values_mut()) {
            if progress.leased_until.is_some_and(|deadline| deadline <= self.now) {
                progress.end_lease(false, retry_limit);
            }
        }
        self.trim();
    }

    fn push(&mut self, partition: &str, payloads: &[Arc<str>]) -> bool {
        let before = self.rows.len();
        self.rows.extend(payloads.iter().map(|payload| Row {
            partition: partition.into(),
            payload: payload.clone(),
            pushed_at: self.now,
            groups: BTreeMap::new(),
        }));
        if !self.options.drop_oldest && self.overflows() {
            self.rows.truncate(before);
        }
        self.rows.len() > before
    }

    /// The order between partitions is not specified.
    fn check_pop(&mut self, pop: &Pop, messages: &[Delivery]) {
        self.subscriptions.insert((pop.group.clone(), pop.partition.clone()));
        let available = self.rows.iter().filter(|row| row.is_available(pop)).count();
        assert_eq!(messages.len(), available.min(pop.batch as usize));
        for message in messages {
            let row = self
                .rows
                .iter_mut()
                .find(|row| row.partition == message.partition && row.is_available(pop))
                .unwrap();
            let progress = row.groups.entry(pop.group.clone()).or_default();
            progress.attempts += 1;
            progress.is_settled = pop.auto_ack;
            progress.leased_until = (!pop.auto_ack).then_some(self.now + 1000 * self.options.lease_seconds);
            assert_eq!((&message.payload, message.attempts), (&row.payload, progress.attempts));
        }
    }

    fn ack(&mut self, group: &str, message: &Delivery, completed: bool) -> Outcome {
        let row = self.rows.iter_mut().find(|row| row.payload == message.payload);
        row.and_then(|row| row.groups.get_mut(group))
            .map_or(Outcome::Unknown, |progress| progress.end_lease(completed, self.options.retry_limit))
    }

    fn check_depth(&self, queue: &Queue) {
        assert_eq!((queue.contents().length(), queue.contents().payload_bytes()), self.size());
        for (group, depth) in queue.depth(None).groups {
            let progress = self.rows.iter().filter_map(|row| row.groups.get(&group));
            assert_eq!(depth.pending, progress.filter(|progress| !progress.is_settled).count() as u64);
        }
    }
}

fn run_history(seed: u64) -> Counters {
    let mut random = Chance::new(seed);
    let mut below = |end: u64| random.between(0, end - 1);
    let (mut store, mut model, mut delivered) = (store(1 << 30), Model::default(), Vec::new());
    for step in 0..300 {
        let (group, partition) = (format!("g{}", below(1 + seed % 3)), format!("p{}", below(3)));
        match if step == 0 { 0 } else { below(50) } {
            0 => {
                model.options = Options {
                    drop_oldest: below(2) == 0,
                    max_length: 2 + below(30),
                    max_bytes: 20 + below(150),
                    ttl_seconds: below(3) * 3,
                    lease_seconds: 1 + below(3),
                    retry_limit: below(3),
                    ..options()
                };
                store.declare("q", model.options, model.now);
            }
            1 => assert_eq!(store.reset("q").unwrap().length(), model.rows.drain(..).count() as u64),
            2..8 => model.now += 500 * below(4),
            8..20 => {
                let batch: Vec<Arc<str>> =
                    (0..=below(4)).map(|index| format!("{step}.{index}").into()).collect();
                assert_eq!(
                    model.push(&partition, &batch),
                    store.push("q", &partition, batch, model.now).is_ok()
                );
            }
            20..34 => {
                let is_pinned = group == "g2" || below(3) == 0;
                let pop = Pop {
                    auto_ack: below(4) == 0,
                    ..request(&group, is_pinned.then_some(&partition), 1 + below(5))
                };
                let messages = store.pop("q", &pop, model.now).unwrap().messages;
                model.check_pop(&pop, &messages);
                delivered.extend(messages);
            }
            _ => {
                let Some(message) = delivered.iter().nth_back(below(8) as usize) else { continue };
                let ack = Ack { partition: &message.partition, seq: message.seq, completed: below(2) == 0 };
                assert_eq!(
                    [model.ack(&group, message, ack.completed)],
                    *store.ack("q", &group.into(), &[ack], model.now)
                );
            }
        }
        model.expire();
        while store.expire_next(model.now) {}
        model.check_depth(store.get("q").unwrap());
    }
    store.declare("q", Options { ttl_seconds: 1, ..options() }, model.now);
    while store.expire_next(model.now + 1000) {}
    let drained = store.memory();
    store.reset("q");
    assert_eq!(store.memory(), drained, "a drained queue is charged like an empty one");
    store.delete("q");
    assert_eq!(store.memory(), 0);
    store.counters()
}

#[test]
fn random_histories_match_the_model() {
    let mut total = Counters::default();
    for seed in 0..200 {
        println!("seed {seed}");
        total.add_change(Counters::default(), run_history(seed));
    }
    assert!(
        total.acked.min(total.dropped_bounds).min(total.dropped_ttl).min(total.dropped_retry) > 100,
        "{total:?}"
    );
}

#[test]
fn at_the_memory_limit_pushes_change_nothing_and_consumers_drain() {
    const LIMIT: u64 = 1 << 20;
    for partitions in [1, 10_000] {
        let mut store = store(LIMIT);
        let pushed = (0..)
            .take_while(|n| store.push("q", &(n % partitions).to_string(), payloads(3), 0).is_ok())
            .count();
        let full = store.memory();
        assert_eq!(store.push("other", "p", payloads(1), 0), Err(Rejection::Memory));
        assert_eq!((store.memory(), store.count(), length(&store)), (full, 1, 3 * pushed as u64));
        while length(&store) > 0 {
            let messages = store.pop("q", &request("g", None, 10_000), 0).unwrap().messages;
            assert!(!messages.is_empty() && store.memory() <= LIMIT);
            let acks: Vec<_> = messages
                .iter()
                .map(|message| Ack { partition: &message.partition, seq: message.seq, completed: true })
                .collect();
            store.ack("q", &"g".into(), &acks, 0);
        }
    }
}

#[test]
fn an_idle_queue_is_collected_in_steps_unless_it_is_declared_or_polled() {
    let mut store = store(1 << 30);
    store.push("q", "p", payloads(5000), 0).unwrap();
    store.declare("declared", options(), 0);
    let _poll = store.pop("polled", &request("g", None, 1), 0).unwrap();
    assert!(!store.expire_next(IDLE_MS - 1));
    assert!(store.expire("q", IDLE_MS));
    assert_eq!(length(&store), 5000 - EXPIRY_BUDGET as u64);
    while store.expire_next(IDLE_MS) {}
    assert_eq!(["q", "declared", "polled"].map(|name| store.get(name).is_some()), [false, true, true]);
}

#[test]
fn unused_subscriptions_are_evicted_at_the_quota() {
    let mut store = store(1 << 30);
    store.declare("q", options(), 0);
    for reply in 0..=MAX_SUBSCRIPTIONS {
        assert!(store.pop("q", &request("g", Some(&reply.to_string()), 1), 0).is_ok());
    }
    store.push("q", "p", payloads(1), 0).unwrap();
    let admitted =
        (0..).take_while(|group| store.pop("q", &request(&group.to_string(), None, 1), 0).is_ok()).count();
    assert_eq!(admitted as u64, MAX_SUBSCRIPTIONS);
    let late = Pop { auto_ack: true, ..request("late", None, 1) };
    assert_eq!(store.pop("q", &late, IDLE_MS).unwrap().messages.len(), 1);
    assert!(store.memory() < 8192, "{}", store.memory());
}

#[test]
fn partitions_take_turns() {
    let mut store = store(1 << 30);
    store.push("q", "a", payloads(9), 0).unwrap();
    store.push("q", "b", payloads(9), 0).unwrap();
    let served =
        [(); 4].map(|()| store.pop("q", &request("g", None, 1), 0).unwrap().messages.remove(0).partition);
    assert_eq!(served.concat(), "abab");
}

#[test]
fn the_window_buffer_waits_for_its_count_or_its_time() {
    let mut store = store(1 << 30);
    store.declare("q", Options { window_ms: 50, window_count: 3, ..options() }, 0);
    for (now, pushed, expected) in [
        (10, 2, (0, 60)),
        (20, 1, (3, 100)),
        (30, 1, (0, 80)),
        (80, 0, (1, 100)),
        (90, 1, (0, 100)),
        (100, 0, (1, 100)),
    ] {
        store.push("q", &now.to_string(), payloads(pushed), now).unwrap();
        let popped = store.pop("q", &Pop { deadline: 100, ..request("g", None, 10) }, now).unwrap();
        assert_eq!((popped.messages.len(), popped.retry_at), expected, "at {now}");
    }
}

#[test]
fn a_reply_partition_leaves_nothing_behind() {
    let mut store = store(1 << 30);
    store.declare("q", options(), 0);
    let empty = store.memory();
    store.pop("q", &request("g", Some("reply"), 1), 0).unwrap();
    assert!(store.memory() > empty);
    while store.expire_next(IDLE_MS) {}
    assert_eq!(store.memory(), empty);
}

#[test]
fn only_idle_subscriptions_expire() {
    let mut store = store(1 << 30);
    store.declare("q", Options { subscription_idle_seconds: 4, max_length: 2, ..options() }, 0);
    let listen = |group| Pop { auto_ack: true, ..request(group, None, 10) };
    let _poll = store.pop("q", &listen("polling"), 0).unwrap();
    for group in ["departed", "working"] {
        store.pop("q", &listen(group), 0).unwrap();
    }
    store.push("q", "p", payloads(2), 0).unwrap();
    store.pop("q", &listen("polling"), 1).unwrap();
    store.pop("q", &request("working", None, 1), 1).unwrap();
    let slowest = Some(Slowest { group: "departed".into(), idle_ms: 3000 });
    assert_eq!(
        store.push("q", "p", payloads(1), 3000),
        Err(Rejection::Full { option: "maxLength", limit: 2, slowest })
    );
    let mut groups_at = |now| {
        while store.expire_next(now) {}
        store.get("q").unwrap().groups()
    };
    assert_eq!([3999, 5000, 29_000, 40_000].map(&mut groups_at), [3, 2, 2, 2]);
    assert_eq!((groups_at(45_000), length(&store), store.counters().expired_subscriptions), (1, 0, 2));
}
