//! Starts the broker.
//!
//! The new storage thread locks the data directory, opens the I/O ring, recovers the state, and starts the maintenance,
//! lookup and compression threads. Only then does [`start`] return a handle. [`assemble`] builds the same parts without
//! threads, so that the simulator can run them step by step.

use std::panic::RefUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc as std_mpsc};
use std::{fmt, io};

use comb_storage::engine::recovery::RecoveryError;
use comb_storage::engine::start::{Contents, Environment, Shared, Workers, start as start_engine};
use comb_storage::engine::superblock::WrittenVersion;
use comb_storage::engine::{
    Engine, EngineSettings, KnownCommits, Layout, LossMarker, last_confirmed, may_have_lost_power,
};
use comb_storage::format::attribute::Run;
use comb_storage::io as seam;
use comb_storage::io::{
    AnyRing, Backend, Clock, DurableEndWriter, Fs, IdSource, LockGuard, OsFs, Ring, SyncMode, Waker,
};
use comb_storage::types::{Epoch, LogId, WallTime};
use thiserror::Error;

use super::core::Core;
use super::handle::Handle;
use super::start_memory::recover;
use super::status::{Phase, Status};
use super::storage::{Ended, Storage};
use crate::encryption::Keyring;
use crate::memory::Limit;
use crate::protocol::OptionsPatch;
use crate::protocol::settings::CoreSettings;
use crate::queue::ephemeral;
use crate::staging::metering::Metering;
use crate::state::State;
use crate::state::rows::RowLimits;

/// Maximum number of unfinished I/O operations. It covers the commits in flight and the reads of suspended tasks.
const RING_CAPACITY: usize = 256;

/// The settings of the broker. `wiring` derives them from the configuration.
#[derive(Clone, Debug)]
pub struct BrokerSettings {
    /// The data directory.
    pub data: PathBuf,
    /// The I/O backend.
    pub backend: Backend,
    /// The capacity of each task queue. Further requests are rejected with status 429.
    pub queue_commands: usize,
    /// Maximum number of leased messages whose offsets are cached for their acks.
    pub remembered_messages: u32,
    /// The limits that apply to requests.
    pub core: CoreSettings,
    /// The settings of the engine.
    pub engine: EngineSettings,
    /// Options of new queues.
    pub queue_defaults: OptionsPatch,
    /// Keys for encryption at rest.
    pub keys: Arc<Keyring>,
    /// Memory limits of key-value entries, timers and stream state.
    pub row_limits: RowLimits,
    /// The memory limit. With `None`, memory is neither measured nor limited.
    pub memory_limit: Option<Limit>,
    /// Overrides the number of partitions that the memory limit keeps resident.
    pub resident_partitions: Option<usize>,
    /// Called once if recovery fails. Recovery is repeated if it has restored any file.
    pub repair: Option<Repair>,
}

/// Restores lost files of a locked data directory from elsewhere, and returns whether it changed any.
#[derive(Clone)]
pub struct Repair(pub Arc<dyn Fn(&Layout) -> bool + Send + Sync + RefUnwindSafe>);

impl fmt::Debug for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Repair")
    }
}

#[cfg(feature = "sim")]
impl BrokerSettings {
    /// Sets `memory.limit` for a simulation.
    pub fn limit_memory(&mut self, bytes: u64) {
        self.memory_limit = Limit::lowest(Some(bytes), None, None);
    }
}

/// Why the broker did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory cannot be used, or another process holds it.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The log cannot be recovered.
    #[error("{0}")]
    Recovery(#[from] RecoveryError),
}

/// A broker that has recovered and is serving requests.
pub struct Running {
    /// The handle for sending requests.
    pub handle: Handle,
    /// Asks the broker to end its long polls, finish its tasks and stop. It returns at once.
    pub stop: Box<dyn FnOnce() + Send>,
    /// Blocks until the storage thread has ended.
    pub join: Box<dyn FnOnce() -> Ended + Send>,
}

/// Starts the storage thread and waits until it has recovered the data directory. Progress and phase are reported
/// through the status.
///
/// It is inline, so that only its caller compiles the storage thread. Call it through `comb_cluster::start_single`.
///
/// # Errors
/// The data directory cannot be used; nothing in it was changed unless the error says so.
#[inline]
pub fn start(settings: BrokerSettings, status: Arc<Status>) -> Result<Running, StartError> {
    let (ready, is_ready) = std_mpsc::sync_channel(1);
    let shared = Arc::clone(&status);
    let thread = seam::spawn("storage", move || run(settings, shared, ready))?;
    match is_ready.recv() {
        Ok((handle, waker)) => {
            let stop = move || {
                status.enter(Phase::Stopping);
                waker.wake();
            };
            let join = move || match thread.join() {
                Ok(Ok(ended)) => ended,
                Ok(Err(error)) => Ended::Poisoned(error.to_string()),
                Err(_) => Ended::Poisoned("the storage thread panicked".to_owned()),
            };
            Ok(Running { handle, stop: Box::new(stop), join: Box::new(join) })
        }
        // The thread has dropped the sender, so it ended before it was ready.
        Err(_) => match thread.join() {
            Ok(Err(error)) => Err(error),
            Ok(Ok(_)) | Err(_) => Err(io::Error::other("the storage thread ended during recovery").into()),
        },
    }
}

/// The broker's interfaces to the operating system, which a simulation replaces.
pub struct Seams<F, R> {
    /// The file system.
    pub fs: F,
    /// The asynchronous I/O of the storage thread.
    pub ring: R,
    /// The source of boot time and wall time.
    pub clock: Clock,
    /// The source of ids and random numbers.
    pub ids: IdSource,
}

/// The parts of a recovered broker. The caller runs them on threads or, in a simulation, step by step.
pub struct Assembled<F: Fs, R: Ring<File = F::File>> {
    /// The storage thread's state.
    pub storage: Storage<R>,
    /// The state and channels of the other threads.
    pub workers: Workers<F>,
    /// The handle for sending requests.
    pub handle: Handle,
}

/// Recovers a data directory and builds the parts of a broker, without starting their threads.
///
/// # Errors
/// The data directory cannot be used.
pub fn assemble<F: Fs, R: Ring<File = F::File>>(
    seams: Seams<F, R>,
    settings: &BrokerSettings,
    status: Arc<Status>,
) -> Result<Assembled<F, R>, StartError> {
    let waker = seams.ring.waker();
    let (recovered, workers) =
        open(seams, settings, &status, &WrittenVersion::default(), &KnownCommits::default())?;
    let epoch = recovered.engine.epoch();
    let (storage, handle) = recovered.serve(epoch, settings, waker, status)?;
    Ok(Assembled { storage, workers, handle })
}

/// A recovered data directory that is not serving requests yet.
pub(super) struct OpenedStorage<R: Ring> {
    pub(super) state: State,
    pub(super) engine: Engine<R>,
    pub(super) clock: Clock,
    pub(super) ids: IdSource,
}

pub(super) fn open<F: Fs, R: Ring<File = F::File>>(
    seams: Seams<F, R>,
    settings: &BrokerSettings,
    status: &Status,
    version: &WrittenVersion,
    known: &KnownCommits,
) -> Result<(OpenedStorage<R>, Workers<F>), StartError> {
    tracing::debug!(?settings, "opening storage");
    let Seams { fs, ring, clock, ids } = seams;
    let layout = Layout::new(&settings.data);
    let began_us = clock.boot_us();
    let progress = |done, all| status.set_progress(done, all);
    settings.memory_limit.inspect(|limit| status.memory.set_limit(*limit));
    let attempt = || {
        recover(
            &fs,
            &layout,
            &settings.engine,
            LogId(ids.random_u128()),
            &progress,
            &status.memory,
            (version.get(), known.clone()),
        )
    };
    let repair = || settings.repair.as_ref().is_some_and(|repair| (repair.0)(&layout));
    let recovered = match attempt() {
        Err(StartError::Recovery(error)) if !matches!(error, RecoveryError::Newer { .. }) && repair() => {
            attempt()?
        }
        recovered => recovered?,
    };
    let report = recovered.report;
    status.has_corrupt_tail.store(recovered.had_corrupt_tail, Ordering::Release);
    tracing::info!(
        checkpoint = report.checkpoint.0,
        groups = report.groups,
        runs = report.runs,
        last_seq = recovered.parts.last_seq.0,
        epoch = recovered.parts.epoch.0,
        took_ms = (clock.boot_us() - began_us) / 1000,
        "{} {}",
        if recovered.parts.epoch.0 <= 1 && recovered.parts.last_seq.0 == 0 {
            "created a new, empty log in"
        } else {
            "recovered"
        },
        layout.root().display()
    );
    recovered.parts.readers.set_open_max(seam::page_cache::open_files_max());
    if let Some(limit) = settings.memory_limit {
        recovered.parts.readers.set_table_bytes_max((limit.bytes / 64) as usize);
    }
    // Reset the gauge that an earlier term as leader may have left, because that compaction has ended.
    status.meters().rewrites.waiting_segments.set(0);
    let shared = Shared {
        meters: Arc::clone(status.meters()),
        pins: status.pins().clone(),
        tier: Arc::clone(&status.tier),
        compression: Arc::clone(&status.compression),
        version: version.clone(),
    };
    let environment = Environment { fs, layout, ring, clock: clock.clone(), shared };
    let (now, last_stamp) = (recovered.parts.log_time, recovered.last_stamp);
    let (mut state, engine, workers) = start_engine(environment, &settings.engine, recovered, |state| {
        let (needs, map_batch) = super::filters::first_needs(&status.memory, state, now);
        let (reasons, compacted_round) =
            (state.dead_letters().reasons().totals(), state.erasure().map_or(0, |it| it.compacted));
        Contents { index: state.index_mut(), needs, map_batch, reasons, compacted_round }
    })?;
    #[cfg(feature = "sim")]
    if let Some(partitions) = super::sim::RESIDENT.get() {
        state.store.limits.fix(partitions);
        state.store.limits.keeps_histories = false;
    }
    settings.resident_partitions.inspect(|partitions| state.store.limits.fix(*partitions));
    state.note_stamp(last_stamp);
    Ok((OpenedStorage { state, engine, clock, ids }, workers))
}

impl<R: Ring> OpenedStorage<R> {
    /// Builds the state of the storage thread, and the handle to it. `epoch` must be higher than that of every earlier
    /// core of this log.
    pub(super) fn serve(
        self,
        epoch: Epoch,
        settings: &BrokerSettings,
        waker: Waker,
        status: Arc<Status>,
    ) -> io::Result<(Storage<R>, Handle)> {
        let OpenedStorage { state, engine, clock, ids } = self;
        let now = engine.log_time();
        let (capacity, remembered) = (settings.queue_commands, settings.remembered_messages);
        let (handle, end) =
            Handle::new(capacity, remembered, waker, Arc::clone(&status), ids.clone(), state.log());
        status.recovered_ephemeral.get_or_init(|| ephemeral::declarations(&state));
        let run = Run { started: WallTime(clock.wall_us()), first_seq: engine.staged() };
        let mut core = Core::new(state, engine, settings.core.clone(), clock, ids, epoch, now);
        core.features.keeper.run = Some(run);
        status.run.store(0, Ordering::Release);
        core.shared.meters = Metering::new(Arc::clone(status.meters()));
        core.set_queue_defaults(settings.queue_defaults.clone());
        core.with(|cx, _| cx.set_row_limits(settings.row_limits));
        status.encryption.add_keys(&settings.keys).map_err(io::Error::other)?;
        core.shared.encryption = Arc::clone(&status.encryption);
        core.shared.tier = Arc::clone(&status.tier);
        core.with(|cx, _| cx.open_encryption());
        core.with(|cx, _| cx.open_policies());
        status.set_epoch(epoch.0);
        status.set_positions(core.journal.watermark().0, core.journal.staged().0);
        status.recovered();
        let mut storage = Storage::new(core, end, status);
        storage.timeline.window_seconds = settings.engine.recovery_window_seconds;
        storage.core.features.rounds.within_seconds = settings.engine.erase_within_seconds;
        #[cfg(feature = "sim")]
        if let (seconds @ 1.., _) = super::sim::ERASURE.get() {
            storage.core.features.rounds.within_seconds = seconds;
        }
        Ok((storage, handle))
    }
}

/// Opens the ring of a storage thread.
pub fn open_ring(fs: &OsFs, backend: Backend, status: &Status) -> io::Result<AnyRing> {
    // The `threads` backend always uses a separate fdatasync, which every tool that traces system calls recognizes.
    let sync = match backend {
        Backend::Threads => SyncMode::LinkedFsync,
        Backend::Auto | Backend::Uring => fs.sync_mode(),
    };
    let ring = seam::open_ring(backend, RING_CAPACITY, sync)?;
    status.set_backend(ring.name());
    tracing::info!(direct = fs.is_direct(), backend = ring.name(), "storage");
    Ok(ring)
}

/// Only a cluster node may write to a directory that has a Raft log, or has lost one.
pub fn reject_member(fs: &OsFs, root: &std::path::Path) -> io::Result<()> {
    if !Layout::new(root).is_member(fs)? {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} belongs to a cluster node; start combd with that node's cluster settings, or make a \
         single-node copy with `combctl backup`; a node that never joined a cluster has no \
         SUPERBLOCK file and no data, so its directory can be emptied",
        root.display()
    )))
}

/// The body of the storage thread. It sends the handle through `ready` once it has recovered.
#[inline]
fn run(
    settings: BrokerSettings,
    status: Arc<Status>,
    ready: std_mpsc::SyncSender<(Handle, Waker)>,
) -> Result<Ended, StartError> {
    let clock = Clock::system();
    let ids = IdSource::system(clock.clone());
    let root = &settings.data;
    Layout::new(root).check_location()?;
    seam::create_data_dir(root)?;
    let _lock = LockGuard::acquire(root)?;
    let fs = OsFs::for_serving(root)?;
    reject_member(&fs, root)?;
    seam::reservation::reserve(root)?;
    // A node that never joined a cluster leaves the mark without any data.
    comb_storage::io::remove_if_there(&fs, &Layout::new(root).member_mark())?;
    let ring = open_ring(&fs, settings.backend, &status)?;
    let waker = ring.waker();
    let seams = Seams { fs, ring, clock, ids };
    let confirmed = last_confirmed(&seams.fs, &Layout::new(root));
    let known = KnownCommits { confirmed, ..KnownCommits::default() };
    let was_cut = may_have_lost_power(&seams.fs, &Layout::new(root));
    status.may_have_lost_power.store(was_cut, Ordering::Release);
    let (mut opened, workers) = open(seams, &settings, &status, &WrittenVersion::default(), &known)?;
    if was_cut && !opened.state.ledger().contracts.is_empty() {
        LossMarker::PowerCut.create(&OsFs::buffered(), &Layout::new(root))?;
    }
    opened.engine.publish_watermark_to(DurableEndWriter::open(root));
    let epoch = opened.engine.epoch();
    let (storage, handle) = opened.serve(epoch, &settings, waker.clone(), status)?;
    let join_workers = workers.spawn(&waker)?;
    // If the caller has stopped waiting, the phase is `Stopping`, and the loop ends by itself.
    let _ = ready.send((handle, waker));
    let ended = storage.run();
    join_workers();
    Ok(ended)
}
