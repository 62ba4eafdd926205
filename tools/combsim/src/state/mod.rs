//! Histories of key-value state, locks, timers, transaction riders and streams, through the HTTP routes.
//!
//! Each round advances the clock, sends concurrent requests, may crash while they run, and reads everything back.
//! `oracle::state` checks it.

mod clients;
mod identity;
mod jobs;
mod redelivery;
pub(crate) mod server;

use comb_broker::config::Config;
use comb_broker::runtime::start::BrokerSettings;
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{Clock, ManualClock};
use serde_json::{Value, json};

use self::clients::{Clients, Ids};
use self::server::{Pending, Server};
use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};
use crate::oracle::state::{Call, KEYS, Lease, PERMITS, Request, Snapshot, StateModel, TIMERS, at};
use crate::process::Process;
use crate::profile::Profile;

const ROUNDS: u64 = 30;
const ROUND_SECONDS: u64 = 10;
/// Maximum duration of a round, and the distance of every deadline from the start of one.
const MARGIN_SECONDS: u64 = 1;
const SECOND_US: u64 = 1_000_000;
const STEP_US: u64 = 500;

/// What a history did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Requests that got a response.
    pub responses: u64,
    /// Requests that a crash interrupted.
    pub interrupted: u64,
    /// A hash of the final disk contents.
    pub digest: u64,
}

/// What outlives a process.
pub(crate) struct Machine {
    pub(crate) settings: BrokerSettings,
    pub(crate) disk: SimDisk,
    pub(crate) clock: Clock,
    pub(crate) hands: ManualClock,
}

impl Machine {
    pub(crate) fn new(seed: u64) -> Machine {
        let (clock, hands) = Clock::manual(SECOND_US, 1_700_000_000 * SECOND_US);
        let mut settings = Profile::new(seed).settings;
        (settings.core.pages.bytes, settings.core.pop_bytes) = (1 << 20, 1 << 20);
        Machine { settings, disk: SimDisk::new(seed, Faults::crashes_only()), clock, hands }
    }

    pub(crate) fn start(&self, ids_seed: u64) -> Result<Server, Failure> {
        self.start_with(ids_seed, Config::defaults(), 1)
    }

    pub(crate) fn start_with(
        &self,
        ids_seed: u64,
        settings: Config,
        blocking_threads: usize,
    ) -> Result<Server, Failure> {
        let process = Process::start(&self.disk, &self.clock, &self.hands, ids_seed, &self.settings);
        process
            .map(|process| Server::new(process, settings, blocking_threads))
            .map_err(|error| Failure::new(Invariant::Recovery, error.to_string()))
    }
}

struct Simulation {
    random: Chance,
    machine: Machine,
    server: Server,
    clients: Clients,
    ids: Ids,
    model: StateModel,
    summary: Summary,
    /// The end of the time that the current round may take.
    deadline_us: u64,
}

/// Runs the history of a seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64) -> Result<Summary, Failure> {
    if seed.is_multiple_of(4) {
        identity::run(seed)?;
    }
    let mut sim = Simulation::new(seed)?;
    sim.set_up()?;
    for round in 1..=ROUNDS {
        sim.round(round * ROUND_SECONDS)?;
    }
    sim.finish()?;
    sim.redeliver_through_timers()?;
    sim.run_jobs()?;
    Ok(Summary { digest: sim.machine.disk.digest(), ..sim.summary })
}

pub(crate) fn rows<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    at(value, pointer).as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn text(value: &Value, pointer: &str) -> String {
    at(value, pointer).as_str().unwrap_or_default().to_owned()
}

/// A number that may be written as a string. Anything else gives a number that no request uses.
fn number(value: &Value, pointer: &str) -> u64 {
    at(value, pointer).as_u64().or_else(|| text(value, pointer).parse().ok()).unwrap_or(u64::MAX)
}

impl Simulation {
    fn new(seed: u64) -> Result<Simulation, Failure> {
        let machine = Machine::new(seed);
        Ok(Simulation {
            random: Chance::new(seed, 10),
            server: machine.start(seed)?,
            machine,
            clients: Clients::new(seed),
            ids: Ids::default(),
            model: StateModel::default(),
            summary: Summary::default(),
            deadline_us: ROUND_SECONDS * SECOND_US,
        })
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.machine.hands.advance_us(STEP_US);
        if !self.machine.disk.crashed() {
            self.server.step();
        }
        check(self.machine.clock.boot_us() < self.deadline_us, Invariant::Progress, || {
            "a request gets no response".to_owned()
        })
    }

    /// Sends one request, which must succeed.
    fn call(&mut self, route: &str, body: &Value) -> Result<Value, Failure> {
        let pending = self.server.send(route, body);
        loop {
            if let Some((status, response)) = pending.get() {
                check(*status < 300, Invariant::Progress, || format!("{route}: {status} {response}"))?;
                return Ok(response.clone());
            }
            self.step()?;
            if route.contains("/pop/") || route.ends_with("/fetch") {
                self.server.finish_reads();
            }
        }
    }

    fn restart(&mut self) -> Result<(), Failure> {
        self.machine.disk.crash();
        self.machine.disk.settle(self.random.pick(&[Crash::Kill, Crash::Power]));
        self.server = self.machine.start(self.random.bits())?;
        self.model.restarted();
        Ok(())
    }

    fn set_up(&mut self) -> Result<(), Failure> {
        // Deduplication would hide a timer that fires twice.
        self.call(
            "POST /api/v1/configure",
            &json!({"queue": "output", "options": {"dedupWindowSeconds": 0}}),
        )?;
        self.call("POST /api/v1/configure", &json!({"queue": "source", "options": {"leaseTime": 2}}))?;
        self.call("POST /api/v1/ephemeral/configure", &json!({"queue": "signals"}))?;
        let item =
            |offset: u64| json!({"queue": "source", "transactionId": offset.to_string(), "payload": 0});
        self.call("POST /api/v1/push", &json!({"items": (0..=2 * ROUNDS).map(item).collect::<Value>()}))?;
        self.ids.query =
            at(&self.call("POST /streams/v1/queries", &clients::registration(0))?, "/query_id").clone();
        self.pop().map(drop)
    }

    /// Leases the next source message, unless downtime has extended an earlier lease.
    fn pop(&mut self) -> Result<Option<Lease>, Failure> {
        let popped = self.call(
            "GET /api/v1/pop/queue/source?consumerGroup=g&subscriptionMode=all&batch=1",
            &Value::Null,
        )?;
        let Some(message) = rows(&popped, "/messages").first() else { return Ok(None) };
        self.ids.partition = at(message, "/partitionId").clone();
        let lease = Lease { id: text(message, "/leaseId"), offset: number(message, "/offset") };
        check(self.model.delivered(&lease), Invariant::CursorOrder, || {
            format!("{lease:?} in {:?}", self.model)
        })?;
        Ok(Some(lease))
    }

    fn advance_to(&mut self, seconds: u64) {
        self.machine.hands.advance_us(seconds * SECOND_US - self.machine.clock.boot_us());
        self.deadline_us = (seconds + MARGIN_SECONDS) * SECOND_US;
        self.model.begin_round(seconds);
    }

    fn round(&mut self, seconds: u64) -> Result<(), Failure> {
        self.advance_to(seconds);
        if self.random.one_in(10) {
            // The time since the last round was downtime. Leases do not count it, so an old one may still be valid.
            self.clients.forget_lease();
            self.restart()?;
        }
        let lease = if self.random.one_in(3) { self.pop()? } else { None };
        let requests = self.clients.round(&self.model, lease);
        let calls = self.race(requests)?;
        let snapshot = self.snapshot()?;
        self.model = self.model.explain(&calls.iter().collect::<Vec<_>>(), &snapshot).ok_or_else(|| {
            let calls: Vec<_> =
                calls.iter().map(|call| format!("{:?} -> {}", call.request, call.response)).collect();
            Failure::new(
                Invariant::Durable,
                format!(
                    "no order explains this round\nbefore: {:?}\n{}\nafter: {snapshot:?}",
                    self.model,
                    calls.join("\n")
                ),
            )
        })?;
        Ok(())
    }

    /// Sends overlapping requests. A crash comes at a random disk operation, or right after the last response.
    fn race(&mut self, requests: Vec<Request>) -> Result<Vec<Call>, Failure> {
        let crashes = self.random.one_in(3);
        if crashes {
            self.machine.disk.crash_after(self.random.below(16));
        }
        let mut sent: Vec<(Call, Pending)> = Vec::new();
        for request in requests {
            let after = sent
                .iter()
                .filter(|(_, pending)| pending.get().is_some())
                .map(|(call, _)| call.request.id)
                .collect();
            let (route, body) = clients::encode(&request, &self.ids);
            sent.push((Call { request, response: Value::Null, after }, self.server.send(route, &body)));
            (0..self.random.pick(&[0, 0, 1, 3])).try_for_each(|_| self.step())?;
            if self.machine.disk.crashed() {
                break;
            }
        }
        while !self.machine.disk.crashed() && sent.iter().any(|(_, pending)| pending.get().is_none()) {
            self.step()?;
        }
        for (call, pending) in &mut sent {
            match pending.get() {
                Some((200, response)) => {
                    call.response = response.clone();
                    self.summary.responses += 1;
                }
                None | Some((503, _)) if crashes => self.summary.interrupted += 1,
                // The power failed while the request was reading a partition.
                Some((500, body))
                    if self.machine.disk.crashed()
                        && body.get("code").is_some_and(|code| code == "unreadable") =>
                {
                    self.summary.interrupted += 1;
                }
                other => return Err(Failure::new(Invariant::Progress, format!("{call:?}: {other:?}"))),
            }
        }
        if crashes {
            self.restart()?;
        }
        Ok(sent.into_iter().map(|(call, _)| call).collect())
    }

    fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        // Due timers must fire within these steps.
        (0..20).try_for_each(|_| self.step())?;
        let mut snapshot = Snapshot::default();
        let reads = json!([{"op": "getMany", "ns": "state", "keys": KEYS}, {"op": "getMany", "ns": "queen-locks", "keys": PERMITS}]);
        let found = self.call("POST /api/v1/kv", &reads)?;
        for (result, value) in rows(&found, "/results").iter().zip(["/value", "/value/owner"]) {
            snapshot.keys.extend(
                rows(result, "/rows")
                    .iter()
                    .map(|row| (text(row, "/key"), (number(row, value), number(row, "/version")))),
            );
        }
        for key in TIMERS {
            let timer = self.call(&format!("GET /api/v1/timers/output/{key}"), &Value::Null)?;
            snapshot.timers.extend((at(&timer, "/found") == true).then(|| (key, number(&timer, "/txn"))));
        }
        let state = self.call(
            "POST /streams/v1/state/get",
            &json!({"query_id": self.ids.query, "partition_id": self.ids.partition}),
        )?;
        snapshot.stream =
            rows(&state, "/rows").iter().map(|row| (text(row, "/key"), number(row, "/value"))).collect();
        loop {
            let entry = json!({"queue": "output", "partition": "Default", "offset": snapshot.output.len()});
            let page = self.call("POST /api/v1/fetch", &json!({"entries": [entry]}))?;
            snapshot
                .output
                .extend(rows(&page, "/entries/0/records").iter().map(|row| number(row, "/payload")));
            if at(&page, "/entries/0/highWatermark").as_u64() <= Some(snapshot.output.len() as u64) {
                return Ok(snapshot);
            }
        }
    }

    /// Checks what no snapshot covers: the source's cursor and the ephemeral queue's declaration.
    fn finish(&mut self) -> Result<(), Failure> {
        self.restart()?;
        self.advance_to((ROUNDS + 1) * ROUND_SECONDS);
        while self.pop()?.is_none() {}
        let deleted = self.call("DELETE /api/v1/ephemeral/queue/signals", &Value::Null)?;
        check(at(&deleted, "/declared") == true, Invariant::Durable, || "a declaration is lost".to_owned())
    }
}
