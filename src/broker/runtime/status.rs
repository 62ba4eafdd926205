//! What `/health` reports, and the meters: shared, lock-free where it is hot.
//!
//! Written by the storage thread and, for a stop, by the daemon; read by anyone.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use super::origin::ArchiveComparison;
use super::shard_status::ShardStatus;
use super::task_queue::TaskQueue;
use crate::broker::protocol::pop::Source;
use crate::broker::state::State;
use crate::broker::state::store::TableReport;
use crate::encryption::Encryption;
use crate::engine::compression;
use crate::engine::export::Pins;
use crate::engine::integrity::{Suspect, Suspects};
use crate::format::attribute::catalog::ContractVersion;
use crate::format::attribute::ephemeral::Declaration;
use crate::memory::Budget;
use crate::meters::Meters;
use crate::problems::Problem;
use crate::sync::Mutex;

/// Where the daemon is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Reading the log; nothing is served.
    Recovering = 0,
    /// Serving.
    Ready = 1,
    /// A write or sync failed; nothing is acknowledged any more.
    Poisoned = 2,
    /// Answering what is in flight, taking nothing new.
    Stopping = 3,
    /// Serving, but pushes are refused for want of space.
    Full = 4,
    /// Serving, but the disk has not answered for seconds. Nobody enters it: readers tell it by `Status::is_stalled`.
    Stalled = 5,
}

impl Phase {
    /// Whether requests are taken.
    #[must_use]
    pub fn serves(self) -> bool {
        matches!(self, Phase::Ready | Phase::Full | Phase::Stalled)
    }
}

/// A group commit that takes longer, in microseconds, says that the disk does not answer.
const STALLED_US: u64 = 5_000_000;

/// Shared status.
#[derive(Debug, Default)]
pub struct Status {
    phase: AtomicU8,
    epoch: AtomicU64,
    watermark: AtomicU64,
    staged: AtomicU64,
    /// Boot time at which the oldest group was handed over that is still being written, in microseconds; 0 for none.
    oldest_commit_us: AtomicU64,
    recovered_bytes: AtomicU64,
    recover_bytes: AtomicU64,
    cause: Mutex<Option<String>>,
    backend: Mutex<&'static str>,
    meters: Arc<Meters>,
    pins: Pins,
    pub(crate) tier: Arc<crate::engine::tier::Tier>,
    pub(super) compression: Arc<compression::Shared>,
    pub(crate) suspects: Suspects,
    /// The log of a cluster member, once it is recovered.
    pub(crate) member_log: OnceLock<crate::types::LogId>,
    /// The committed format version of a cluster; 0 on a single node.
    format_version: AtomicU16,
    pub(crate) shard: ShardStatus,
    /// A random number for this process.
    pub(crate) instance: OnceLock<u64>,
    /// The start of this run once the log lists it, and 0 before. Positions name it.
    pub(crate) run: AtomicU64,
    pub(crate) archive_comparison: watch::Sender<ArchiveComparison>,
    /// A cluster member has started on an outdated copy, and has not caught up for long.
    pub(crate) is_old_copy: std::sync::atomic::AtomicBool,
    has_contracts: AtomicBool,
    has_contract_versions: AtomicBool,
    pub(crate) memory: Arc<Budget>,
    pub(crate) encryption: Arc<Encryption>,
    /// The ephemeral queues that were declared when the process started.
    pub(crate) recovered_ephemeral: OnceLock<Vec<Declaration>>,
    pub(super) tasks: TaskQueue,
    tables: Mutex<TableReport>,
}

impl Status {
    /// The newest format version that may be written.
    pub(crate) fn format_version(&self) -> u16 {
        match self.format_version.load(Ordering::Acquire) {
            0 => crate::format::FORMAT_VERSION,
            version => version,
        }
    }

    pub(super) fn set_format_version(&self, version: u16) {
        self.format_version.store(version, Ordering::Release);
    }

    /// The partitions in memory and on disk.
    pub(crate) fn tables(&self) -> TableReport {
        self.tables.lock().clone()
    }

    pub(super) fn set_tables(&self, report: TableReport) {
        match report.lost.is_empty() {
            true => self.suspects.clear(Suspect::Table),
            false => self.suspects.note(Suspect::Table),
        }
        *self.tables.lock() = report;
    }

    /// The phase.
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

    /// Enters a phase. Poison is final.
    pub fn enter(&self, phase: Phase) {
        let enter = |now| (now != Phase::Poisoned as u8).then_some(phase as u8);
        // Failure means that it is poisoned.
        let _ = self.phase.fetch_update(Ordering::AcqRel, Ordering::Acquire, enter);
    }

    /// Goes from one phase to another; whatever else was entered meanwhile stands.
    pub fn turn(&self, from: Phase, to: Phase) {
        // Failure means that another phase was entered already.
        let _ = self.phase.compare_exchange(from as u8, to as u8, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Switches between `Ready` and `Full`, and leaves any other phase unchanged.
    pub(super) fn set_full(&self, is_full: bool) {
        let (from, to) = if is_full { (Phase::Ready, Phase::Full) } else { (Phase::Full, Phase::Ready) };
        if self.phase() == from {
            self.turn(from, to);
        }
    }

    /// Recovery is through; a stop that came meanwhile stands.
    pub fn recovered(&self) {
        self.turn(Phase::Recovering, Phase::Ready);
    }

    /// Keeps the first cause and poisons.
    pub fn poison(&self, cause: &str) {
        let mut kept = self.cause.lock();
        kept.get_or_insert_with(|| cause.to_owned());
        self.phase.store(Phase::Poisoned as u8, Ordering::Release);
    }

    /// The first cause of the poison.
    #[must_use]
    pub fn cause(&self) -> Option<String> {
        self.cause.lock().clone()
    }

    /// Sets the epoch of this process.
    pub fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Relaxed);
    }

    /// Sets the positions of the log.
    pub fn set_positions(&self, watermark: u64, staged: u64) {
        self.watermark.store(watermark, Ordering::Release);
        self.staged.store(staged, Ordering::Relaxed);
    }

    /// Sets when the oldest group was handed over that is still being written, in microseconds of boot time.
    pub fn set_oldest_commit(&self, began_us: Option<u64>) {
        self.oldest_commit_us.store(began_us.unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether a group has been under way for so long, at this boot time in microseconds, that the disk does not answer.
    #[must_use]
    pub fn is_stalled(&self, now_us: u64) -> bool {
        let began_us = self.oldest_commit_us.load(Ordering::Relaxed);
        began_us > 0 && now_us.saturating_sub(began_us) > STALLED_US
    }

    /// (epoch, watermark, last staged seq).
    #[must_use]
    pub fn positions(&self) -> (u64, u64, u64) {
        (
            self.epoch.load(Ordering::Relaxed),
            self.watermark.load(Ordering::Acquire),
            self.staged.load(Ordering::Relaxed),
        )
    }

    /// Sets recovery progress in bytes: done, in all.
    pub fn set_progress(&self, done: u64, all: u64) {
        self.recovered_bytes.store(done, Ordering::Relaxed);
        self.recover_bytes.store(all, Ordering::Relaxed);
    }

    /// Recovery progress in bytes: done, in all.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        (self.recovered_bytes.load(Ordering::Relaxed), self.recover_bytes.load(Ordering::Relaxed))
    }

    /// Call it before results are released, so that a caller sees the contract that it has put.
    pub(super) fn note_contracts(&self, state: &State) {
        self.has_contracts.store(!state.ledger.contracts.is_empty(), Ordering::Relaxed);
        self.has_contract_versions.store(state.attributes.count::<ContractVersion>() > 0, Ordering::Relaxed);
    }

    pub(crate) fn has_contracts(&self) -> bool {
        self.has_contracts.load(Ordering::Relaxed)
    }

    /// Whether the catalog has a version of a current or former contract.
    pub(crate) fn has_contract_versions(&self) -> bool {
        self.has_contract_versions.load(Ordering::Relaxed)
    }

    /// What is counted in this process.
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
    pub(crate) fn compression(&self) -> compression::Totals {
        self.compression.totals()
    }

    /// Counts a read that found stored messages corrupt. A cluster member then repairs the file.
    pub(crate) fn note_corruption(&self, source: &Source, problem: Problem) {
        self.meters.problems.note(problem);
        self.meters.corrupt_reads.add_shared(1);
        if let Source::File { file, .. } = source {
            self.suspects.note(Suspect::of(file.path()));
        }
    }

    /// Sets the name of the io back end in use.
    pub fn set_backend(&self, name: &'static str) {
        *self.backend.lock() = name;
    }

    /// Name of the io back end in use; empty before it is opened.
    #[must_use]
    pub fn backend(&self) -> &'static str {
        *self.backend.lock()
    }
}
