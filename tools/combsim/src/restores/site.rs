//! The single node or cluster that serves the shop, with its HTTP layer and the clock of the history.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::runtime::Handle;
use comb_broker::runtime::start::BrokerSettings;
use comb_server::http::App;
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{Clock, ManualClock};
use tokio::runtime::{Builder, Runtime};

use super::SECOND_US;
use crate::chance::Chance;
use crate::cluster::Cluster;
use crate::failure::{Failure, Invariant};
use crate::process::Process;
use crate::profile::Profile;
use crate::sequential::unexpected;
use crate::state::server::{Response, exchange};

const MEMBERS: usize = 3;
/// The duration of a step during a request.
const STEP_US: u64 = 500;
/// The duration of a step between requests. It is the heartbeat interval of a cluster.
const IDLE_STEP_US: u64 = 500_000;
/// Maximum steps of a request or an election.
const STEPS_MAX: u32 = 2_000;

enum Daemons {
    Stopped,
    Single(SimDisk, Box<Process>),
    Cluster(Box<Cluster>),
}

/// The HTTP layer of one broker.
struct Front {
    /// The broker's term, or 0 for a single node.
    term: u64,
    runtime: Runtime,
    app: Arc<App>,
}

impl Front {
    fn new(term: u64, handle: &Handle) -> Result<Front, Failure> {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let app = App::new(Config::defaults(), Arc::clone(handle.status()));
        app.ready(handle.clone());
        Ok(Front { term, runtime: runtime.map_err(unexpected)?, app })
    }

    /// A paused clock advances only when no task can run and no message is being read, so thread timing has no effect.
    fn run_tasks(&self) {
        let idle = async { tokio::time::sleep(Duration::from_millis(1)).await };
        comb_server::http::sim::with_inline_lists(|| self.runtime.block_on(idle));
    }
}

pub(super) struct Site {
    random: Chance,
    pub(super) settings: BrokerSettings,
    pub(super) clock: Clock,
    hands: ManualClock,
    front: Option<Front>,
    daemons: Daemons,
    /// Whether a power cut has been reported to the ledger.
    pub(super) has_lost_power: bool,
}

impl Site {
    /// A site at which nothing runs yet.
    pub(super) fn new(seed: u64) -> Site {
        let (clock, hands) = Clock::manual(SECOND_US, 1_800_000_000 * SECOND_US);
        let mut settings = Profile::new(seed).settings;
        (settings.core.pages.bytes, settings.core.pop_bytes) = (1 << 20, 1 << 20);
        settings.core.retention_sweep_us = 60 * SECOND_US;
        Site {
            random: Chance::new(seed, 41),
            settings,
            clock,
            hands,
            front: None,
            daemons: Daemons::Stopped,
            has_lost_power: false,
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.clock.boot_us()
    }

    pub(super) fn empty_disk(&mut self) -> SimDisk {
        SimDisk::new(self.random.bits(), Faults::crashes_only())
    }

    /// The disk of the single node, or of each member.
    pub(super) fn disks(&self) -> Vec<SimDisk> {
        match &self.daemons {
            Daemons::Stopped => Vec::new(),
            Daemons::Single(disk, _) => vec![disk.clone()],
            Daemons::Cluster(cluster) => cluster.hosts.iter().map(|host| host.disk.clone()).collect(),
        }
    }

    pub(super) fn is_cluster(&self) -> bool {
        matches!(self.daemons, Daemons::Cluster(_))
    }

    pub(super) fn stop(&mut self) {
        (self.front, self.daemons) = (None, Daemons::Stopped);
    }

    /// Starts a single node on one disk, or the members of a cluster on theirs.
    pub(super) fn start(&mut self, disks: Vec<SimDisk>) -> Result<(), Failure> {
        self.stop();
        self.daemons = match <[SimDisk; 1]>::try_from(disks) {
            Ok([disk]) => {
                let ids = self.random.bits();
                let process = Process::start(&disk, &self.clock, &self.hands, ids, &self.settings)
                    .map_err(|error| Failure::new(Invariant::Recovery, error.to_string()))?;
                Daemons::Single(disk, Box::new(process))
            }
            Err(disks) => Daemons::Cluster(self.hosts(disks)),
        };
        Ok(())
    }

    /// Creates a cluster whose first member has this disk.
    pub(super) fn found_cluster(&mut self, disk: SimDisk) -> Result<(), Failure> {
        self.stop();
        let mut cluster = self.hosts(vec![disk]);
        cluster.found()?;
        cluster.heal()?;
        self.hands.advance_us(cluster.now());
        self.daemons = Daemons::Cluster(cluster);
        Ok(())
    }

    /// Machines whose wall clocks differ by up to half a second. Those without one of `disks` get an empty one.
    fn hosts(&mut self, disks: Vec<SimDisk>) -> Box<Cluster> {
        let mut cluster = Box::new(Cluster::new(self.random.bits(), MEMBERS));
        for host in &mut cluster.hosts {
            host.hands.set_wall_us(self.clock.wall_us() - self.random.below(SECOND_US / 2));
            host.settings = self.settings.clone();
            (host.node_settings.heartbeat_ms, host.node_settings.election_ms) = (500, 2_000);
        }
        cluster.hosts.iter_mut().zip(disks).for_each(|(host, disk)| host.disk = disk);
        cluster
    }

    /// The serving broker with its term and disk.
    fn broker(&self) -> Option<(u64, &Handle, &SimDisk)> {
        match &self.daemons {
            Daemons::Stopped => None,
            Daemons::Single(disk, process) => Some((0, &process.handle, disk)),
            Daemons::Cluster(cluster) => {
                let host = cluster.hosts.get(cluster.leader()?)?;
                host.broker().map(|(term, handle)| (term, handle, &host.disk))
            }
        }
    }

    fn step(&mut self, us: u64) -> Result<(), Failure> {
        self.hands.advance_us(us);
        match &mut self.daemons {
            Daemons::Stopped => {}
            Daemons::Single(_, process) => {
                process.step_awake();
                process.maintain();
                process.take_answers(|| {});
            }
            Daemons::Cluster(cluster) => cluster.round_lasting(us)?,
        }
        Ok(())
    }

    pub(super) fn wait(&mut self, us: u64) -> Result<(), Failure> {
        let step_us = if self.is_cluster() { IDLE_STEP_US } else { 2 * IDLE_STEP_US };
        (0..us.div_ceil(step_us)).try_for_each(|_| self.step(step_us))
    }

    /// Starts the members that are down, and waits for a leader.
    fn await_broker(&mut self) -> Result<(), Failure> {
        // The others usually elect a new leader before a crashed one is back.
        let mut downtime_steps = self.random.pick(&[0, 20, 20]);
        for _ in 0..STEPS_MAX {
            let is_serving = self.broker().is_some();
            if let Daemons::Cluster(cluster) = &mut self.daemons {
                if is_serving || downtime_steps == 0 || cluster.hosts.iter().all(|host| host.node.is_none()) {
                    (0..MEMBERS).try_for_each(|index| cluster.start(index))?;
                }
                downtime_steps -= u32::from(downtime_steps > 0);
            }
            if is_serving {
                return Ok(());
            }
            self.step(IDLE_STEP_US / 2)?;
        }
        Err(unexpected("no leader is elected"))
    }

    /// Ends the daemon that uses this disk. A single node restarts at once.
    fn crash(&mut self, disk: &SimDisk) -> Result<(), Failure> {
        let how = self.random.pick(&[Crash::Kill, Crash::Power]);
        self.front = None;
        disk.crash();
        if let Daemons::Cluster(cluster) = &mut self.daemons {
            cluster.hosts.iter_mut().filter(|host| host.disk.crashed()).for_each(|host| host.crash(how));
            return Ok(());
        }
        disk.settle(how);
        self.start(vec![disk.clone()])?;
        if matches!(how, Crash::Power) {
            self.has_lost_power = true;
            self.run(None, |_, handle| comb_broker::sim::report_power_cut(handle.clone()))?;
        }
        Ok(())
    }

    /// Replaces the HTTP layer, whose cached counts expire by the real clock.
    pub(super) fn forget_counts(&mut self) {
        self.front = None;
    }

    /// Sends a request once. With `crash_after`, the daemon dies after that many disk operations or at the response.
    /// `None` means that there is no response.
    pub(super) fn send(
        &mut self,
        (route, headers, body): (&str, &str, &str),
        crash_after: Option<u64>,
    ) -> Result<Option<Response>, Failure> {
        self.run(crash_after, |front, _| exchange(&front.runtime, &front.app, route, headers, body))
    }

    /// Runs the task with which a daemon reports that it has started on a copy. Returns whether that is durable.
    pub(super) fn report_copy(
        &mut self,
        is_certain: bool,
        crash_after: Option<u64>,
    ) -> Result<bool, Failure> {
        let report = |_: &Front, handle: &Handle| comb_broker::sim::report_copy(handle.clone(), is_certain);
        Ok(self.run(crash_after, report)?.is_some())
    }

    fn run<T: Clone + Send + Sync + 'static, F: Future<Output = Option<T>> + Send + 'static>(
        &mut self,
        crash_after: Option<u64>,
        call: impl FnOnce(&Front, &Handle) -> F,
    ) -> Result<Option<T>, Failure> {
        self.await_broker()?;
        let front = self.front.take();
        let (term, handle, disk) = self.broker().ok_or_else(|| unexpected("no daemon runs"))?;
        let front = front.filter(|front| front.term == term).map_or_else(|| Front::new(term, handle), Ok)?;
        let (disk, result) = (disk.clone(), Arc::new(OnceLock::new()));
        crash_after.inspect(|operations| disk.crash_after(*operations));
        let (call, slot) = (call(&front, handle), Arc::clone(&result));
        front.runtime.spawn(async move { slot.set(call.await).ok() });
        for _ in 0..STEPS_MAX {
            front.run_tasks();
            let is_serving = !disk.crashed() && self.broker().is_some_and(|broker| broker.0 == term);
            if result.get().is_some() || !is_serving {
                self.front = Some(front);
                if crash_after.is_some() {
                    self.crash(&disk)?;
                }
                return Ok(result.get().cloned().flatten());
            }
            self.step(STEP_US)?;
        }
        Err(unexpected("a request gets no response"))
    }
}
