//! The status of the broker that all threads share: its phase, log positions and meters, as `/health` reports them.
//!
//! The storage thread writes most of it, and the daemon sets the phase for a shutdown. Values that every request reads
//! are atomics.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use comb_storage::engine::export::Pins;
use comb_storage::engine::{Suspect, Suspects, compression};
use comb_storage::format::attribute::{ContractVersion, Declaration};
use comb_storage::meters::Meters;
use comb_storage::problems::Problem;
use comb_storage::sync::Mutex;
use tokio::sync::watch;

use super::handle::relay::Relay;
use super::origin::ArchiveComparison;
use super::shard_status::ShardStatus;
use crate::encryption::Encryption;
use crate::memory::Budget;
use crate::protocol::pop::Source;
use crate::state::State;
use crate::state::store::TableReport;

/// The phase of the broker, from recovery to shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The log is being recovered, and requests are rejected.
    Recovering = 0,
    /// Requests are served.
    Ready = 1,
    /// A write or an fsync has failed. No further change is confirmed.
    Poisoned = 2,
    /// Requests in progress are being finished, and new ones are rejected.
    Stopping = 3,
    /// Requests are served, but pushes are rejected because the disk is full.
    Full = 4,
    /// Requests are accepted, but a write has been pending for seconds. This phase is never stored; readers derive it
    /// from `Status::is_stalled`.
    Stalled = 5,
}

impl Phase {
    /// Whether new requests are accepted in this phase.
    #[must_use]
    pub fn serves(self) -> bool {
        matches!(self, Phase::Ready | Phase::Full | Phase::Stalled)
    }
}

/// The disk counts as stalled when a group commit takes longer than this, in microseconds.
const STALLED_US: u64 = 5_000_000;

/// The status of one broker, shared by the storage thread and all handles.
#[derive(Debug, Default)]
pub struct Status {
    phase: AtomicU8,
    epoch: AtomicU64,
    watermark: AtomicU64,
    staged: AtomicU64,
    /// The boot time at which the oldest commit in flight was submitted, in microseconds; 0 if there is none.
    oldest_commit_us: AtomicU64,
    recovered_bytes: AtomicU64,
    recover_bytes: AtomicU64,
    cause: Mutex<Option<String>>,
    backend: Mutex<&'static str>,
    meters: Arc<Meters>,
    pins: Pins,
    pub tier: Arc<comb_storage::engine::Tier>,
    pub(super) compression: Arc<compression::Shared>,
    pub suspects: Suspects,
    /// The id of a cluster member's log, once it is recovered.
    pub member_log: OnceLock<comb_storage::types::LogId>,
    pub shard: ShardStatus,
    /// A random number that identifies this process.
    pub instance: OnceLock<u64>,
    /// The start time of this run of the broker, which identifies it in the log positions sent to clients. It is 0
    /// until the log has recorded the run.
    pub run: AtomicU64,
    pub archive_comparison: watch::Sender<ArchiveComparison>,
    /// Whether this cluster member started on an outdated copy of its data, and is not yet considered to have caught
    /// up.
    pub is_old_copy: std::sync::atomic::AtomicBool,
    /// Whether recovery has discarded a commit that may have been confirmed.
    pub(super) has_corrupt_tail: AtomicBool,
    /// Whether a power cut may have hidden the loss of the last commit, and the ledger has yet to learn that.
    pub may_have_lost_power: AtomicBool,
    has_contracts: AtomicBool,
    has_contract_versions: AtomicBool,
    pub memory: Arc<Budget>,
    pub encryption: Arc<Encryption>,
    /// The ephemeral queues that were declared when the process started.
    pub recovered_ephemeral: OnceLock<Vec<Declaration>>,
    pub(super) relay: Relay,
    /// Asks the storage thread to release its free memory.
    pub(super) release_memory: AtomicBool,
    tables: Mutex<TableReport>,
}

impl Status {
    /// Statistics of the partitions in memory and on disk.
    pub fn tables(&self) -> TableReport {
        self.tables.lock().clone()
    }

    pub(super) fn set_tables(&self, report: TableReport) {
        match report.lost.is_empty() {
            true => self.suspects.clear(Suspect::Table),
            false => self.suspects.note(Suspect::Table),
        }
        *self.tables.lock() = report;
    }

    /// The current phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Acquire) {
            0 => Phase::Recovering,
            1 => Phase::Ready,
            2 => Phase::Poisoned,
            3 => Phase::Stopping,
            _ => Phase::Full,
        }
    }

    /// Sets the phase, unless it is `Poisoned`, which is final.
    pub fn enter(&self, phase: Phase) {
        let enter = |now| (now != Phase::Poisoned as u8).then_some(phase as u8);
        // The update fails only if the phase is `Poisoned`.
        let _ = self.phase.fetch_update(Ordering::AcqRel, Ordering::Acquire, enter);
    }

    /// Sets the phase to `to` if it is `from`.
    pub fn turn(&self, from: Phase, to: Phase) {
        // The exchange fails if another thread has changed the phase, and that change then takes precedence.
        let _ = self.phase.compare_exchange(from as u8, to as u8, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Switches between `Ready` and `Full`, and leaves any other phase unchanged.
    pub(super) fn set_full(&self, is_full: bool) {
        let (from, to) = if is_full { (Phase::Ready, Phase::Full) } else { (Phase::Full, Phase::Ready) };
        if self.phase() == from {
            self.turn(from, to);
        }
    }

    /// Enters `Ready` after recovery, unless a shutdown has begun meanwhile.
    pub fn recovered(&self) {
        self.turn(Phase::Recovering, Phase::Ready);
    }

    /// Enters `Poisoned`. Only the cause of the first failure is kept.
    pub fn poison(&self, cause: &str) {
        let mut kept = self.cause.lock();
        kept.get_or_insert_with(|| cause.to_owned());
        self.phase.store(Phase::Poisoned as u8, Ordering::Release);
    }

    /// The cause of the first storage failure, if there was one.
    #[must_use]
    pub fn cause(&self) -> Option<String> {
        self.cause.lock().clone()
    }

    /// Sets the epoch, which increases with every start or new leader.
    pub(crate) fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Relaxed);
    }

    /// Sets the seq of the last durable commit, and that of the last commit with staged changes.
    pub fn set_positions(&self, watermark: u64, staged: u64) {
        self.watermark.store(watermark, Ordering::Release);
        self.staged.store(staged, Ordering::Relaxed);
    }

    /// Sets the boot time, in microseconds, at which the oldest commit in flight was submitted.
    pub fn set_oldest_commit(&self, began_us: Option<u64>) {
        self.oldest_commit_us.store(began_us.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether a commit has been in flight for more than five seconds. `now_us` is the boot time in microseconds.
    #[must_use]
    pub fn is_stalled(&self, now_us: u64) -> bool {
        let began_us = self.oldest_commit_us.load(Ordering::Relaxed);
        began_us > 0 && now_us.saturating_sub(began_us) > STALLED_US
    }

    /// Returns the epoch, the watermark, and the seq of the last commit with staged changes.
    #[must_use]
    pub fn positions(&self) -> (u64, u64, u64) {
        (
            self.epoch.load(Ordering::Relaxed),
            self.watermark.load(Ordering::Acquire),
            self.staged.load(Ordering::Relaxed),
        )
    }

    /// Sets the bytes that recovery has read, and the total that it must read.
    pub fn set_progress(&self, done: u64, all: u64) {
        self.recovered_bytes.store(done, Ordering::Relaxed);
        self.recover_bytes.store(all, Ordering::Relaxed);
    }

    /// Returns the bytes that recovery has read, and the total that it must read.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        (self.recovered_bytes.load(Ordering::Relaxed), self.recover_bytes.load(Ordering::Relaxed))
    }

    /// Publishes whether `state` has contracts. Call it before results are released, so that a new contract applies to
    /// the client's next request.
    pub(super) fn note_contracts(&self, state: &State) {
        self.has_contracts.store(!state.ledger().contracts.is_empty(), Ordering::Relaxed);
        self.has_contract_versions
            .store(state.attributes().count::<ContractVersion>() > 0, Ordering::Relaxed);
    }

    pub fn has_contracts(&self) -> bool {
        self.has_contracts.load(Ordering::Relaxed)
    }

    /// Whether the catalog has a version of a current or former contract.
    pub fn has_contract_versions(&self) -> bool {
        self.has_contract_versions.load(Ordering::Relaxed)
    }

    /// The metrics of this process.
    #[must_use]
    pub fn meters(&self) -> &Arc<Meters> {
        &self.meters
    }

    /// The pins that delay the removal of obsolete log files.
    #[must_use]
    pub fn pins(&self) -> &Pins {
        &self.pins
    }

    /// The sizes of the compressed segments and index files.
    pub fn compression(&self) -> compression::Totals {
        self.compression.totals()
    }

    /// Counts a read that found stored messages corrupt. A cluster member then repairs the file.
    pub fn note_corruption(&self, source: &Source, problem: Problem) {
        self.meters.problems.note(problem);
        self.meters.corrupt_reads.add_shared(1);
        if let Source::File { file, .. } = source {
            self.suspects.note(Suspect::of(file.path()));
        }
    }

    /// Sets the name of the I/O backend in use.
    pub fn set_backend(&self, name: &'static str) {
        *self.backend.lock() = name;
    }

    /// The name of the I/O backend in use; empty until the backend is opened.
    #[must_use]
    pub fn backend(&self) -> &'static str {
        *self.backend.lock()
    }
}
