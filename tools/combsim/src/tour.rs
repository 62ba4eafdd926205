//! Plays a script of HTTP requests, and crashes right after the first step of each task type. `tour.txt` describes the
//! script.
//!
//! An interrupted request is repeated. Each change is followed by a power cut, so later lines check what was recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use comb_broker::auth::Signer;
use comb_broker::config::{Config, Startup};
use comb_broker::sim::{confirm_shard, run_internal_tasks, take_stepped_tasks};
use comb_storage::io::sim::Crash;
use serde_json::{Value, json};

use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};
use crate::sequential::unexpected;
use crate::state::Machine;
use crate::state::server::{Pending, Server};

const SECRET: &str = "a secret for simulated tokens only";

/// A listing occupies one thread while it waits for steps, and reads messages on another. The tour cannot wait for these
/// threads, so a seed does not always repeat the same number of steps.
const BLOCKING_THREADS: usize = 2;

/// Maximum steps of one request.
const STEPS_MAX: u32 = 10_000;

/// The variables of a script, and where responses have their values.
const VARIABLES: [(&str, &str); 9] = [
    ("$PARTITION", "/messages/0/partitionId"),
    ("$LEASE", "/messages/0/leaseId"),
    ("$OPERATION", "/messages/0/operation/id"),
    ("$TOKEN", "/messages/0/operation/ownerToken"),
    ("$FENCE", "/messages/0/operation/fence"),
    ("$RELAY_TOKEN", "/ownerToken"),
    ("$RELAY_FENCE", "/fence"),
    ("$QUERY", "/query_id"),
    ("$SHARD", "/id"),
];

struct Tour {
    random: Chance,
    machine: Machine,
    settings: Config,
    server: Server,
    variables: BTreeMap<&'static str, String>,
    interrupted: BTreeSet<&'static str>,
}

/// Plays a script, and returns the task types that a crash followed.
///
/// # Errors
/// A recovery fails, or a response is not the expected one.
pub fn run(seed: u64, script: &str) -> Result<BTreeSet<&'static str>, Failure> {
    let environment =
        [("JWT_ENABLED", "true"), ("JWT_SECRET", SECRET)].map(|(name, value)| (name.into(), value.into()));
    let settings =
        Startup::load(std::iter::once("combd".into()), environment.into_iter()).map_err(unexpected)?.settings;
    let machine = Machine::new(seed);
    let server = machine.start_with(seed, settings.clone(), BLOCKING_THREADS)?;
    let (variables, interrupted) = Default::default();
    let mut tour = Tour { random: Chance::new(seed, 12), machine, settings, server, variables, interrupted };
    take_stepped_tasks();
    script
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .try_for_each(|line| tour.play(line))?;
    Ok(tour.interrupted)
}

impl Tour {
    fn play(&mut self, line: &str) -> Result<(), Failure> {
        let line =
            self.variables.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value));
        let mut fields = line.split('|').map(str::trim);
        let [route, body, expected] = [(); 3].map(|()| fields.next().unwrap_or_default());
        if let Some(seconds) = route.strip_prefix("WAIT ") {
            return self.wait(seconds.parse().map_err(unexpected)?);
        }
        let mut is_repeated = false;
        let (status, response) = loop {
            if let Some(response) = self.attempt(route, body)? {
                break response;
            }
            is_repeated = true;
            if route.starts_with("GET pop") || (route.contains("operations/") && route.ends_with("/claim")) {
                self.wait(61)?; // its lease may have survived
            }
        };
        let is_accepted = status < 300 || (is_repeated && matches!(status, 404 | 409));
        check(is_accepted && response.to_string().contains(expected), Invariant::Durable, || {
            format!("{line}: {status} {response}")
        })?;
        for (name, pointer) in VARIABLES {
            self.variables
                .extend(response.pointer(pointer).map(|value| (name, value.to_string().replace('"', ""))));
        }
        // A task that the request has spawned starts in the next step.
        self.step()?;
        if route.contains("GET ") { Ok(()) } else { self.restart(Crash::Power) }
    }

    /// The response, unless a crash comes first.
    fn attempt(&mut self, route: &str, body: &str) -> Result<Option<(u16, Value)>, Failure> {
        let pending = self.send(route, body)?;
        for _ in 0..STEPS_MAX {
            if self.step()? {
                return Ok(None);
            }
            if let Some(response) = pending.get() {
                return Ok(Some(response.clone()));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(unexpected(format!("{route} gets no response")))
    }

    fn send(&self, route: &str, body: &str) -> Result<Pending, Failure> {
        let (method, path) = route
            .trim_start_matches("SCOPED ")
            .trim_start_matches("WORKER ")
            .trim_start_matches("REVISION ")
            .split_once(' ')
            .unwrap_or_default();
        if (method, path) == ("INTERNAL", "SHARD") {
            return Ok(self.server.call(confirm_shard));
        }
        if method == "INTERNAL" {
            let lease = u128::from_str_radix(&path.replace('-', ""), 16).map_err(unexpected)?;
            let claim = (
                comb_storage::types::LeaseId(lease),
                comb_storage::types::PartitionId(body.parse().map_err(unexpected)?),
            );
            return Ok(self.server.call(|handle| run_internal_tasks(handle, claim)));
        }
        let queues = if route.starts_with("SCOPED ") { "jobs" } else { "*" };
        let claims = json!({"sub": "sim", "role": "admin", "reconcile": true, "queues": [queues]});
        let token =
            Signer::from_secret(SECRET).and_then(|signer| signer.sign(&claims)).map_err(unexpected)?;
        let prefix = if path.starts_with('/') { "" } else { "/api/v1/" };
        let header = match route.split(' ').next() {
            Some("WORKER") => "comb-position: none\r\n",
            Some("REVISION") => "comb-revision: ?\r\n",
            _ => "",
        };
        Ok(self.server.send_text(
            &format!("{method} {prefix}{path}"),
            &format!("authorization: Bearer {token}\r\n{header}"),
            body,
        ))
    }

    /// Lets time pass and background work finish. A crash can undo the time, so the wait then starts again.
    fn wait(&mut self, seconds: u64) -> Result<(), Failure> {
        self.machine.hands.advance_us(seconds * 1_000_000);
        for _ in 0..60 {
            if self.step()? {
                return self.wait(seconds);
            }
        }
        Ok(())
    }

    /// Returns whether the step ended in a crash.
    fn step(&mut self) -> Result<bool, Failure> {
        self.machine.hands.advance_us(500);
        self.server.step();
        let tasks = take_stepped_tasks();
        if tasks.is_subset(&self.interrupted) {
            return Ok(false);
        }
        self.interrupted.extend(tasks);
        let crash = self.random.pick(&[Crash::Kill, Crash::Power]);
        self.restart(crash).map(|()| true)
    }

    fn restart(&mut self, crash: Crash) -> Result<(), Failure> {
        self.machine.disk.crash();
        self.machine.disk.settle(crash);
        self.server = self.machine.start_with(self.random.bits(), self.settings.clone(), BLOCKING_THREADS)?;
        Ok(())
    }
}
