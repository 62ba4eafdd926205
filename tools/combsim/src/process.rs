//! One process of the daemon: storage, relay and maintenance as they ship, put together over the simulated disk and stepped
//! by hand.
//!
//! Must not: decide when anything happens.

use std::pin::Pin;
use std::sync::{Arc, mpsc as std_mpsc};
use std::task::Context;
use std::time::Duration;

use comb_broker::runtime::start::{Assembled, BrokerSettings, Seams, StartError, assemble};
use comb_broker::runtime::{Ended, Handle, Phase, Status, Storage};
use comb_broker::sim::{Compressor, compressor};
use comb_storage::engine::start::Workers;
use comb_storage::engine::{Ask, Job, LookedUp, LookupWorker, Maintenance, Outcome};
use comb_storage::io::sim::{SimDisk, SimFile, SimFs, SimRing};
use comb_storage::io::{Clock, IdSource, ManualClock, Ring, Waker};
use comb_storage::types::Seq;

/// A running process.
pub struct Process {
    storage: Storage<SimRing>,
    maintenance: Maintenance<SimFs>,
    jobs: std_mpsc::Receiver<Job<SimFile>>,
    outcomes: std_mpsc::Sender<Outcome<SimFile>>,
    lookups: LookupWorker<SimFs>,
    asks: std_mpsc::Receiver<Ask>,
    looked_up: std_mpsc::Sender<LookedUp>,
    relay: Pin<Box<dyn Future<Output = ()> + Send>>,
    waker: Waker,
    status: Arc<Status>,
    compressor: Compressor<SimFs>,
    /// Whether the compression thread takes a step before each turn of the storage thread.
    pub compresses: bool,
    /// What clients call.
    pub handle: Handle,
}

impl Process {
    /// Recovers the disk and starts.
    ///
    /// # Errors
    /// The start is refused.
    pub fn start(
        disk: &SimDisk,
        clock: &Clock,
        hands: &ManualClock,
        ids_seed: u64,
        settings: &BrokerSettings,
    ) -> Result<Process, StartError> {
        Process::start_within(disk, clock, hands, ids_seed, settings, None)
    }

    /// Like `start`, with a memory limit in bytes.
    ///
    /// # Errors
    /// The start is refused.
    pub fn start_within(
        disk: &SimDisk,
        clock: &Clock,
        hands: &ManualClock,
        ids_seed: u64,
        settings: &BrokerSettings,
        memory_limit: Option<u64>,
    ) -> Result<Process, StartError> {
        let mut settings = settings.clone();
        memory_limit.inspect(|bytes| settings.limit_memory(*bytes));
        let status = Arc::new(Status::default());
        let ids = IdSource::seeded(clock.clone(), ids_seed);
        let ring = disk.ring(hands.clone());
        let waker = ring.waker();
        let seams = Seams { fs: disk.fs(), ring, clock: clock.clone(), ids };
        let Assembled {
            storage,
            handle,
            workers: Workers { maintenance, jobs, outcomes, lookups, asks, looked_up, .. },
        } = assemble(seams, &settings, Arc::clone(&status))?;
        let mut process = Process {
            compressor: compressor(&maintenance, &status, clock.clone()),
            compresses: false,
            storage,
            maintenance,
            jobs,
            outcomes,
            lookups,
            asks,
            looked_up,
            relay: Box::pin(comb_broker::sim::relay(handle.clone())),
            waker,
            status,
            handle,
        };
        process.run_relay();
        Ok(process)
    }

    /// One turn of the storage thread, which may wait: then time passes up to whatever is due next.
    pub fn step(&mut self) -> Option<Ended> {
        self.run_relay();
        if self.compresses {
            self.compressor.step(&self.waker);
        }
        self.storage.step()
    }

    /// One turn of the storage thread that does not wait.
    pub fn step_awake(&mut self) -> Option<Ended> {
        self.waker.wake();
        self.step()
    }

    /// Runs the storage thread and all waiting jobs, and skips ahead to work that is due within `horizon`. Returns whether such
    /// work remains.
    pub(crate) fn step_ahead(&mut self, horizon: Duration) -> bool {
        let is_busy = |storage: &Storage<_>| comb_broker::sim::is_busy(storage, horizon);
        if !is_busy(&self.storage) {
            self.waker.wake();
        }
        self.run_relay();
        let mut has_worked = self.compresses && self.compressor.step(&self.waker);
        self.storage.step();
        while self.maintain() {
            has_worked = true;
        }
        self.run_relay();
        has_worked || is_busy(&self.storage)
    }

    /// One job of the maintenance thread or one question to the lookup thread; whether there was one.
    pub fn maintain(&mut self) -> bool {
        if let Ok(ask) = self.asks.try_recv() {
            if let Some(answer) = self.lookups.work(ask) {
                let _ = self.looked_up.send(answer);
                self.waker.wake();
            }
            return true;
        }
        let Ok(job) = self.jobs.try_recv() else { return false };
        let outcome = self.maintenance.work(job);
        // The engine holds the other end as long as the process lives.
        let _ = self.outcomes.send(outcome);
        self.waker.wake();
        true
    }

    /// Lets the relay hand the released results to their callers, and then calls `then`.
    pub fn take_answers(&mut self, then: impl FnOnce()) {
        self.run_relay();
        then();
    }

    fn run_relay(&mut self) {
        let polled = self.relay.as_mut().poll(&mut Context::from_waker(std::task::Waker::noop()));
        assert!(polled.is_pending(), "the relay ended before its process");
    }

    /// The highest seq whose answers were given out.
    #[must_use]
    pub fn watermark(&self) -> Seq {
        Seq(self.status.positions().1)
    }

    /// The messages that compaction has moved.
    #[must_use]
    pub fn moved_messages(&self) -> u64 {
        self.status.meters().moved_messages()
    }

    /// Its tiering threads, which the caller steps.
    #[must_use]
    pub fn tiering(&self, clock: &Clock) -> comb_cluster::archive::SimTiering {
        let Maintenance { fs, layout, log, .. } = &self.maintenance;
        comb_cluster::archive::SimTiering::new(fs.clone(), layout.root(), *log, &self.status, clock.clone())
    }

    /// Asks for a clean end.
    pub fn stop(&self) {
        self.status.enter(Phase::Stopping);
        self.waker.wake();
    }

    /// Whether pushes are refused for want of space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.status.phase() == Phase::Full
    }
}
