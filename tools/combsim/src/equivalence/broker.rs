//! A simulated daemon that serves HTTP requests, and keeps its state where a [`Placement`] says.

use std::sync::LazyLock;
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::sim::with_few_partitions;
use comb_cluster::archive::{SimStore, SimTiering};
use comb_storage::io::sim::Crash;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::process::Process;
use crate::sequential::unexpected;
use crate::state::Machine;
use crate::state::server::{Pending, Server};

/// Maximum steps of one request.
const STEPS_MAX: u64 = 20_000;

static DEFAULTS: LazyLock<Config> = LazyLock::new(Config::defaults);

/// Where a broker keeps its state. By default, everything stays in memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Placement {
    /// `memory.partitions`. It also turns off the caches of messages and index rows.
    pub partitions: Option<usize>,
    /// `memory.limit`.
    pub memory_bytes: Option<u64>,
    /// `log.segment_bytes`, instead of 64 KiB.
    pub segment_bytes: Option<u64>,
    /// Whether sealed segments are compressed.
    pub compresses: bool,
    /// Whether sealed segments move to the archive.
    pub offloads: bool,
}

/// The daemon with its disk, clock and archive.
pub struct Broker {
    placement: Placement,
    machine: Machine,
    tiering: SimTiering,
    server: Server,
    archive: SimStore,
}

fn start(machine: &Machine, placement: Placement) -> Result<(SimTiering, Server), Failure> {
    let Machine { disk, clock, hands, settings } = machine;
    let start =
        || Process::start_within(disk, clock, hands, clock.boot_us(), settings, placement.memory_bytes);
    let process = placement.partitions.map_or_else(start, |resident| with_few_partitions(resident, start).0);
    let mut process = process.map_err(unexpected)?;
    process.compresses = placement.compresses;
    Ok((process.tiering(clock), Server::new(process, DEFAULTS.clone(), 2)))
}

impl Broker {
    /// Starts on an empty disk.
    ///
    /// # Errors
    /// The start fails.
    pub fn new(seed: u64, placement: Placement) -> Result<Broker, Failure> {
        let mut machine = Machine::new(seed);
        machine.settings.core.retention_sweep_us = 1_000_000;
        let engine = &mut machine.settings.engine;
        let cache_bytes = if placement.partitions.is_some() { 0 } else { 16 << 20 };
        (engine.tail_cache_bytes, engine.resident_index_bytes) = (cache_bytes, cache_bytes);
        engine.segment_bytes = placement.segment_bytes.unwrap_or(64 << 10);
        let (tiering, server) = start(&machine, placement)?;
        Ok(Broker { placement, machine, tiering, server, archive: SimStore::default() })
    }

    /// Crashes and starts again.
    ///
    /// # Errors
    /// The start fails.
    pub fn restart(&mut self, crash: Crash) -> Result<(), Failure> {
        // Leases continue from the time of the last commit, so without one they would last longer than on the other broker.
        let put = json!({"op": "put", "ns": "n", "key": "k", "value": 1, "ttlSeconds": 90_000});
        self.call("POST kv", &json!({"operations": [put]}))?;
        self.machine.disk.crash();
        self.machine.disk.settle(crash);
        (self.tiering, self.server) = start(&self.machine, self.placement)?;
        Ok(())
    }

    /// Returns whether work remains.
    fn step(&mut self, horizon_ms: u64) -> bool {
        let (process, horizon) = (&mut self.server.process, Duration::from_millis(horizon_ms));
        let is_busy = match self.placement.partitions {
            Some(resident) => with_few_partitions(resident, || process.step_ahead(horizon)).0,
            None => process.step_ahead(horizon),
        };
        self.tiering.fetch(&self.archive);
        is_busy
    }

    /// Moves the clock to this many seconds after the boot, and runs background work such as retention to its end.
    ///
    /// # Panics
    /// It does not end.
    pub fn settle(&mut self, second: u64) {
        self.machine.hands.advance_us((second * 1_000_000).saturating_sub(self.machine.clock.boot_us()));
        if self.placement.offloads {
            self.tiering.offload(&self.archive);
        }
        // Work that waits for the archive is retried within this horizon.
        assert!((0..STEPS_MAX).any(|_| !self.step(100)), "background work does not end");
    }

    pub(super) fn second(&self) -> u64 {
        self.machine.clock.boot_us() / 1_000_000
    }

    /// Sends a request such as `GET dlq`. A relative path is below `/api/v1/`.
    #[must_use]
    pub fn send(&self, route: &str, body: &Value) -> Pending {
        self.server.send(&route.replacen(' ', if route.contains(" /") { " " } else { " /api/v1/" }, 1), body)
    }

    /// The status and body of a response.
    ///
    /// # Errors
    /// There is none.
    pub fn receive(&mut self, pending: &Pending) -> Result<(u16, Value), Failure> {
        let mut idle_steps = 0_u64;
        for steps in 0..STEPS_MAX {
            idle_steps = if self.step(1) { 0 } else { idle_steps + 1 };
            self.server.run_tasks();
            if let Some(response) = pending.get() {
                return Ok(response.clone());
            }
            // Listings and message reads run on real threads. The broker can seem busy while it waits for one, because its
            // clock stands still, and the steps would then be used up within a tenth of a second.
            match idle_steps {
                0 if steps < STEPS_MAX / 10 => {}
                1..20 => std::thread::yield_now(),
                _ => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        Err(unexpected("a request gets no response"))
    }

    /// Sends a request and returns the body of its response.
    ///
    /// # Errors
    /// The request does not succeed.
    pub fn call(&mut self, route: &str, body: &Value) -> Result<Value, Failure> {
        match self.receive(&self.send(route, body))? {
            (..300, response) => Ok(response),
            (status, response) => Err(unexpected(format!("{route} {body}: {status} {response}"))),
        }
    }

    /// A current listing. Some routes cache their counts, and omit those that take too much real time.
    ///
    /// # Errors
    /// There is no response.
    pub fn list(&mut self, path: &str) -> Result<(u16, Value), Failure> {
        let route = format!("GET {path}");
        if !["/metrics/prometheus", "problems", "console/queues", "console/groups"].contains(&path) {
            return self.receive(&self.send(&route, &Value::Null));
        }
        self.server.forget_counts(DEFAULTS.clone());
        self.server.pause_timeouts(true);
        let response = self.receive(&self.send(&route, &Value::Null));
        self.server.pause_timeouts(false);
        response
    }

    /// The number of segment files that start with these bytes.
    #[must_use]
    pub fn segments(&self, magic: &[u8]) -> usize {
        let disk = &self.machine.disk;
        let files = disk.files().into_iter().filter(|path| path.extension().is_some_and(|it| it == "seg"));
        files.filter(|path| disk.contents(path).is_some_and(|bytes| bytes.starts_with(magic))).count()
    }
}
