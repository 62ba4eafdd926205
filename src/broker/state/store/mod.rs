//! Partitions outside memory (`docs/adr/0069`).
//!
//! A partition is *changed* or *stored*. A changed one is in memory and in the next checkpoint. A stored one has a current
//! row in exactly one table and is part of its queue's summary. It is *cold* if it is not also in memory.
//!
//! Invariants:
//! - A record makes the partitions that it names changed before it is applied.
//! - A partition that other state refers to stays changed (`State::can_store`), so only requests and walks meet cold ones.
//! - Nothing here is in a commit, so every node decides for itself.

mod access;
mod checkpoint;
pub(crate) mod counts;
pub(crate) mod deferred;
mod flush;
mod letters;
pub(crate) mod loads;
mod merge;
pub(crate) mod offline;
mod residence;
pub(crate) mod salvage;
mod summary;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use comb_storage::chunked::ChunkedQueue;
use comb_storage::engine::tables::Directory;
use comb_storage::engine::{Table, TableJob};
use comb_storage::format::index::Filter;
use comb_storage::format::table::IdSet;
use comb_storage::types::{FileNumber, LogTime, PartitionId, QueueId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) use self::flush::QUEUE_PARTITIONS_MIN;
use self::summary::Stored;
use super::memory::PLAIN_BYTES;
use crate::memory::Shares;
use crate::protocol::error::MissedLoad;

/// Maximum partitions that a walk loads at a time, and that one step stores or evicts.
const BATCH: usize = 1024;
/// The pause after a table could not be read or written.
pub(crate) const RETRY_US: u64 = 5_000_000;

/// What the memory budget allows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The partitions that stay in memory when it `is_tight`.
    pub(crate) resident: usize,
    /// The partitions that fit their share of `memory.limit`. `resident` can be lower.
    pub(crate) affordable: usize,
    /// Memory is low, so only a quarter of them stay until it has recovered.
    is_reduced: bool,
    pub(crate) is_tight: bool,
    /// Partitions with failures are stored too.
    pub(crate) is_urgent: bool,
    /// Those with a `FailureHistory` stay all the same, because only `memory.partitions` is exceeded.
    pub(crate) keeps_histories: bool,
    /// So many changed partitions are worth a table.
    pub(crate) changed: u64,
    /// For the Bloom filters of names.
    pub(crate) filter_bytes: u64,
    /// `memory.partitions`.
    fixed: Option<usize>,
}

impl Limits {
    pub(crate) fn fix(&mut self, resident: usize) {
        *self = Limits { resident, is_tight: true, is_urgent: true, fixed: Some(resident), ..*self };
    }

    /// Follows the budget, given the mean memory of a resident partition.
    pub(crate) fn follow(&mut self, shares: &Shares, partition_bytes: u64, in_memory: usize) {
        let share = shares.limit.bytes / 8;
        let affordable = (share / partition_bytes).max(1) as usize;
        // Eviction continues below the threshold of `memory_low`, so that the problem does not return at once.
        let is_reduced = shares.is_under_pressure()
            || (self.is_reduced && in_memory > self.resident && shares.fullness() > 0.7);
        *self = Limits {
            resident: affordable
                .div_ceil(if is_reduced { 4 } else { 1 })
                .min(self.fixed.unwrap_or(usize::MAX)),
            affordable,
            is_reduced,
            is_tight: self.fixed.is_some() || shares.fullness() > 0.5,
            is_urgent: self.fixed.is_some() || shares.fullness() > 0.7,
            keeps_histories: shares.fullness() <= 0.7,
            changed: (Limits::default().changed * PLAIN_BYTES / partition_bytes).max(BATCH as u64),
            filter_bytes: share,
            fixed: self.fixed,
        };
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            resident: 1 << 40,
            affordable: 1 << 40,
            is_reduced: false,
            is_tight: false,
            is_urgent: false,
            keeps_histories: true,
            changed: 1 << 17,
            filter_bytes: u64::MAX,
            fixed: None,
        }
    }
}

/// A table in use.
#[derive(Debug)]
struct OpenTable {
    table: Arc<Table>,
    /// The partitions whose row in it is current.
    live: IdSet,
    filter: Option<Filter>,
}

impl OpenTable {
    fn number(&self) -> u64 {
        self.table.file.number
    }
}

/// Everything that the state knows about partition tables.
#[derive(Debug, Default)]
pub(crate) struct Store {
    /// `None` in a state that keeps everything in memory.
    directory: Option<Directory>,
    pub(crate) limits: Limits,
    /// The source of table numbers.
    salt: u64,
    /// The seed of the hashes of names.
    seed: u64,
    tables: Vec<OpenTable>,
    queues: BTreeMap<QueueId, Stored>,
    /// Includes internal partitions.
    pub(crate) changed: IdSet,
    /// Rises when the consumer groups of any queue may have changed.
    pub(super) groups_version: u64,
    /// Candidates for eviction, oldest first. Those that a walk loaded do not displace the others.
    cached: ChunkedQueue<PartitionId>,
    walked: ChunkedQueue<PartitionId>,
    /// The partitions in memory after the last step of eviction.
    left_resident: usize,
    pub(crate) letters: letters::Letters,
    loads: loads::Loads,
    deferred: deferred::Deferred,
    flush: flush::Flush,
    merge: merge::Merge,
    /// While a checkpoint is taken: the partitions that were changed at its start, and the active segment then.
    pub(super) frozen: Option<(IdSet, FileNumber)>,
    /// Recovery took the spans in earlier segments from the checkpoint.
    pub(super) spans_before: FileNumber,
    /// The messages that those segments had at that checkpoint.
    sealed: BTreeMap<FileNumber, u64>,
    /// Partitions that recovery stored before it had found all their messages.
    incomplete: IdSet,
    /// For the maintenance thread.
    pub(crate) jobs: Vec<TableJob>,
    /// The bytes of the tables that were written or released since the last checkpoint began.
    pub(crate) unlisted_bytes: u64,
    /// Checkpoints that are needed before no kept one refers to a corrupt table.
    pub(crate) checkpoints_owed: u8,
    /// The last error of reading or writing, and when it happened.
    failure: Option<(String, LogTime)>,
    /// An offline command only reads the state, so a measured size is no reason to keep a partition in memory.
    pub(super) is_read_only: bool,
    /// An offline command also stores partitions whose segments have no index file, and builds that file when it needs it.
    pub(crate) stores_unindexed: bool,
    /// An offline command needs only the messages of one partition.
    pub(crate) focus: Option<Box<deferred::Focus>>,
    /// The first missed load that `Core` has not reported yet.
    pub(crate) missed_load: OnceLock<MissedLoad>,
    pub(crate) logged_miss: Option<MissedLoad>,
}

/// Numbers for operators.
#[derive(Clone, Debug, Default)]
pub struct TableReport {
    pub stored: u64,
    pub stored_letters: u64,
    pub loaded_letters: u64,
    pub tables: Vec<Weak<Table>>,
    /// Of both copies.
    pub bytes: u64,
    /// The numbers of the tables with a corrupt copy, and of those with a block that is corrupt in both.
    pub degraded: Vec<u64>,
    pub lost: Vec<u64>,
    /// The lost partitions whose records the start had to leave out.
    pub deferred: u64,
    /// Degraded tables that were replaced.
    pub repaired: u64,
    pub loaded: u64,
    /// Loads that the storage thread had to wait for.
    pub blocking_loads: u64,
    /// An error of the last minute.
    pub failure: Option<String>,
}

impl Store {
    /// Lets the state use the tables of a directory.
    pub(crate) fn attach(&mut self, directory: &Directory, salt: u64) {
        (self.directory, self.salt, self.seed) = (Some(directory.clone()), salt, salt);
    }

    /// Whether any partition or dead letter is stored.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        !self.queues.is_empty() || !self.letters.is_empty()
    }

    /// Whether the runtime has anything to do for it.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.is_used()
            || !self.tables.is_empty()
            || !self.jobs.is_empty()
            || self.is_flushing()
            || self.letters.is_flushing()
            || self.is_loading()
            || self.checkpoints_owed > 0
            || self.due().is_some()
    }

    /// How many partitions one step stores or evicts. Every request waits for several steps.
    fn per_step(&self) -> usize {
        if self.limits.is_urgent { BATCH / 2 } else { BATCH / 4 }
    }

    /// How many partitions to load ahead.
    pub(crate) fn batch(&self) -> usize {
        (self.limits.resident / 4).clamp(1, BATCH)
    }

    /// The bytes that writing all stored partitions once more would take in one copy.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.tables
            .iter()
            .map(|open| open.table.file.bytes / open.table.file.rows.max(1) * open.live.len())
            .sum()
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.tables.iter().map(|open| &open.table)
    }

    /// The queue of a stored partition.
    pub(crate) fn queue_of(&self, id: PartitionId) -> Option<QueueId> {
        self.queues.iter().find(|(_, stored)| stored.summary.stored.contains(id)).map(|(queue, _)| *queue)
    }

    fn table_of(&self, id: PartitionId) -> Option<usize> {
        self.tables.iter().position(|open| open.live.contains(id))
    }

    fn name_hash(&self, queue: QueueId, name: &str) -> u64 {
        xxh3_64_with_seed(name.as_bytes(), self.seed ^ queue.0.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    /// A number of 16 digits, which no checkpoint has.
    fn new_number(&mut self) -> u64 {
        const FIRST: u64 = 10_u64.pow(15);
        self.salt = self.salt.wrapping_add(1);
        FIRST + xxh3_64_with_seed(&self.salt.to_le_bytes(), self.seed) % (8 * FIRST)
    }

    fn fail(&mut self, text: String, now: LogTime) {
        if self.failure.as_ref().is_none_or(|(_, time)| time.plus_seconds(1) <= now) {
            tracing::error!("{text}");
            self.failure = Some((text, now));
        }
    }

    /// When timed work is next due.
    pub(crate) fn due(&self) -> Option<LogTime> {
        let forgets = self.failure.as_ref().map(|(_, time)| time.plus_seconds(60));
        [self.flush.retry, self.merge.retry, self.loads.retry, self.letters.retry, forgets]
            .into_iter()
            .flatten()
            .min()
    }

    /// Ends the pauses that are over.
    pub(crate) fn pass_time(&mut self, now: LogTime) {
        self.failure.take_if(|(_, time)| time.plus_seconds(60) <= now);
        self.flush.is_retry_due |= self.flush.retry.take_if(|time| *time <= now).is_some();
        self.merge.retry.take_if(|time| *time <= now);
        self.letters.retry.take_if(|time| *time <= now);
        if self.loads.retry.take_if(|time| *time <= now).is_some() {
            self.loads.unreadable = IdSet::default();
        }
    }

    /// The memory that does not belong to a resident partition.
    pub(super) fn memory_bytes(&self) -> u64 {
        let filter = |open: &OpenTable| open.filter.as_ref().map_or(0, |filter| filter.bytes().len() as u64);
        let tables =
            self.tables.iter().map(|open| open.live.bytes() + open.table.memory_bytes() + filter(open));
        tables.sum::<u64>() + 8 * (self.cached.len() + self.walked.len()) as u64 + self.flush.memory_bytes()
    }

    pub(super) fn summary_bytes(&self, queue: QueueId) -> u64 {
        self.queues.get(&queue).map_or(0, Stored::memory_bytes)
    }

    pub(crate) fn report(&self) -> TableReport {
        TableReport {
            stored: self.tables.iter().map(|open| open.live.len()).sum::<u64>() - self.letters.len(),
            stored_letters: self.letters.len(),
            loaded_letters: self.letters.loaded,
            tables: self.tables().map(Arc::downgrade).collect(),
            bytes: self.tables().map(|table| 2 * table.file.bytes).sum(),
            degraded: self
                .tables()
                .filter(|table| table.is_degraded())
                .map(|table| table.file.number)
                .collect(),
            lost: self.lost_tables(),
            deferred: self.deferred.partitions.len(),
            repaired: self.merge.repaired,
            loaded: self.loads.loaded,
            blocking_loads: self.loads.blocking,
            failure: self.failure.as_ref().map(|(text, _)| text.clone()),
        }
    }
}
