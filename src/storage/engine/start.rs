//! Builds an engine and the state of its threads from a recovered data directory.

use std::io;
use std::sync::{Arc, mpsc};

use super::commit::{Channels, Engine};
use super::compression::{self, Compressor};
pub use super::id_maps::Needs;
use super::lookup::{Ask, LookedUp, LookupWorker};
use super::maintenance::{Job, Maintenance, Outcome};
use super::pins::Pins;
use super::reasons::ReasonTotals;
use super::recovery::Recovered;
use super::superblock::WrittenVersion;
use super::tier::{OwnedTier, Tier, stubs_in};
use super::{EngineSettings, Layout};
use crate::index::Index;
use crate::io::{Clock, Fs, Ring, Waker, page_cache, spawn};
use crate::meters::Meters;
use crate::types::LogTime;

/// What an engine runs on.
pub struct Environment<F, R> {
    /// The file system that holds the data directory.
    pub fs: F,
    /// The paths in the data directory.
    pub layout: Layout,
    /// The asynchronous I/O of the storage thread.
    pub ring: R,
    /// The source of boot time and wall time.
    pub clock: Clock,
    /// The state that the rest of the process also uses.
    pub shared: Shared,
}

/// The state that an engine shares with the threads outside it, such as those of the archive.
#[derive(Default)]
pub struct Shared {
    pub meters: Arc<Meters>,
    pub pins: Pins,
    pub tier: Arc<Tier>,
    pub compression: Arc<compression::Shared>,
    pub version: WrittenVersion,
}

/// What the engine needs to know about the recovered state.
pub struct Contents<'a> {
    /// The index, which receives the first Bloom filters.
    pub index: &'a mut Index,
    /// The filters that are needed at first.
    pub needs: Needs,
    /// The number of segments without an id map at which one is built, however few ids they have.
    pub map_batch: usize,
    /// The sizes of the long reasons of dead letters.
    pub reasons: ReasonTotals,
    /// The last round of erasure whose compaction is complete.
    pub compacted_round: u64,
}

impl<'a> Contents<'a> {
    /// For a state without dead letters or erasures, which wants a filter for every segment.
    pub fn of(index: &'a mut Index) -> Contents<'a> {
        let needs =
            Needs { window: LogTime(0), ledger: LogTime(0), reach: Default::default(), bytes: 1 << 30 };
        Contents { index, needs, map_batch: 1000, reasons: Default::default(), compacted_round: 0 }
    }
}

/// The state and channels of the maintenance, compression and lookup threads. A simulation steps them itself.
pub struct Workers<F: Fs> {
    /// The maintenance thread's state.
    pub maintenance: Maintenance<F>,
    /// Jobs for the maintenance thread.
    pub jobs: mpsc::Receiver<Job<F::File>>,
    /// The channel for the results of those jobs.
    pub outcomes: mpsc::Sender<Outcome<F::File>>,
    /// The compression thread's state.
    pub compressor: Compressor<F>,
    /// The lookup thread's state.
    pub lookups: LookupWorker<F>,
    /// Requests for the lookup thread.
    pub asks: mpsc::Receiver<Ask>,
    /// The channel for the results of those requests.
    pub looked_up: mpsc::Sender<LookedUp>,
}

impl<F: Fs> Workers<F> {
    /// Starts the three threads. Call the returned function after dropping the engine; it waits for them to end.
    pub fn spawn(self, waker: &Waker) -> io::Result<impl FnOnce() + use<F>> {
        let Workers { maintenance, jobs, outcomes, lookups, asks, looked_up, compressor } = self;
        let (maintenance_waker, lookups_waker) = (waker.clone(), waker.clone());
        let maintenance =
            spawn("maintenance", move || maintenance.run(&jobs, &outcomes, &maintenance_waker))?;
        let lookups = spawn("lookups", move || lookups.run(&asks, &looked_up, &lookups_waker))?;
        let ((stop, stopped), waker) = (mpsc::channel(), waker.clone());
        let compressor = spawn("compress", move || compressor.run(stopped, &waker))?;
        Ok(move || {
            drop(stop);
            if compressor.join().is_err() {
                tracing::error!("the compression thread panicked");
            }
            if maintenance.join().is_err() {
                tracing::error!("the maintenance thread panicked");
            }
            if lookups.join().is_err() {
                tracing::error!("the lookup thread panicked");
            }
        })
    }
}

/// Returns the recovered state, the engine that continues its log, and the engine's workers, which do not run yet.
///
/// # Errors
/// The history or the stubs of the directory cannot be read.
pub fn start<M, F: Fs, R: Ring<File = F::File>>(
    environment: Environment<F, R>,
    settings: &EngineSettings,
    recovered: Recovered<M, F::File>,
    contents_of: impl FnOnce(&mut M) -> Contents<'_>,
) -> io::Result<(M, Engine<R>, Workers<F>)> {
    let Recovered { mut machine, parts, superblock, checkpoints, .. } = recovered;
    let copies = stubs_in(&environment.fs, &environment.layout)?;
    let mut contents = contents_of(&mut machine);
    let maintenance = Maintenance::open(&environment, settings, superblock, checkpoints, &mut contents)?;
    let Environment { fs, layout, ring, clock, shared } = environment;
    shared.tier.connect(ring.waker(), clock.clone(), Arc::clone(&shared.meters));
    let tier = OwnedTier::new(&shared.tier, copies);
    let mut lookups = LookupWorker::new(fs, layout, parts.log);
    lookups.set_open_max(page_cache::open_files_max());
    lookups.connect(&shared, settings.index_reads);
    let compressor = Compressor::new(
        &maintenance,
        &shared.compression,
        &shared.meters,
        clock.clone(),
        settings.compression,
    );

    let ((job_sender, jobs), (outcomes, outcome_receiver)) = (mpsc::channel(), mpsc::channel());
    let ((ask_sender, asks), (looked_up, answers)) = (mpsc::channel(), mpsc::channel());
    let channels =
        Channels { jobs: job_sender, outcomes: outcome_receiver, lookups: (ask_sender, answers), tier };
    let engine = Engine::new(ring, clock, parts, channels, &maintenance, &shared, &contents);
    Ok((machine, engine, Workers { maintenance, jobs, outcomes, compressor, lookups, asks, looked_up }))
}
