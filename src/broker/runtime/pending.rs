//! The tasks that wait for a read from a file, from the partition tables or from the archive.
//!
//! A read carries only the key of its task, and its completion removes the task from `PendingReads`. Keys are never
//! reused, so a late completion cannot resume the wrong task. Keeping all these tasks in one table also lets a shutdown
//! or a storage failure find every one of them.

use std::collections::BTreeMap;

use comb_storage::engine::HeldChunks;
use comb_storage::index::Lookup;
use comb_storage::types::{FileNumber, Offset, PartitionId};

use super::paging::PinnedPartitions;
use super::task_queue::QueuedTask;
use crate::protocol::step::Caller;

/// Maximum number of concurrent file reads for suspended tasks.
pub(super) const READS_MAX: usize = 64;

/// A low-priority read, such as one for a read-only task, starts only while fewer file reads than this are in progress.
pub(super) const MINOR_READS_MAX: usize = READS_MAX / 2;

/// Maximum total size of the messages held for suspended tasks. One run is always loaded, whatever its size.
pub(super) const LOAD_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of index lookups in one batch. A task that needs more requests them in its next step.
pub(super) const LOOKUPS_MAX: usize = 4096;

/// A task that has started, and the data that was read for it. `Storage::release_resources` frees that data when the
/// task finishes or parks.
pub(super) struct ActiveTask {
    pub(super) caller: Caller,
    pub(super) entry: QueuedTask,
    /// The task's keys in `Shared::loaded`, which holds the messages that were read for it.
    pub(super) loaded: Vec<(PartitionId, Offset)>,
    /// The size of those reads, which counts against `LOAD_BYTES_MAX`.
    pub(super) bytes: u64,
    /// The task's keys in `Shared::finds`, which holds the results of its index lookups.
    pub(super) finds: Vec<Lookup>,
    /// The segments that its latest index lookups search.
    pub(super) searched: Vec<FileNumber>,
    pub(super) pins: PinnedPartitions,
    /// Keeps offloaded messages in the local cache while they are read for the task.
    pub(super) held: HeldChunks,
    /// The value of `AwaitingFetch::fetches` when its index lookups were sent.
    pub(super) fetches: u64,
    /// Whether a fetch from the archive has already failed for this task.
    pub(super) has_met_outage: bool,
}

impl ActiveTask {
    pub(super) fn new(caller: Caller, entry: QueuedTask) -> ActiveTask {
        ActiveTask {
            caller,
            entry,
            loaded: Vec::new(),
            bytes: 0,
            finds: Vec::new(),
            searched: Vec::new(),
            held: HeldChunks::default(),
            fetches: 0,
            has_met_outage: false,
            pins: None,
        }
    }
}

/// Where a task's data comes from.
pub(super) enum ReadSource {
    /// A segment, an index file, or a file with the reasons of dead letters. Only these reads count against
    /// `READS_MAX`.
    File,
    /// The partition tables, through the pager's current or next batch.
    Tables,
    /// The archive. The listed index lookups are repeated after a fetch has finished.
    Archive(Vec<Lookup>),
}

#[derive(Default)]
pub(super) struct PendingReads {
    suspended: BTreeMap<u64, (ActiveTask, ReadSource)>,
    last_key: u64,
    files: usize,
    fetches: usize,
}

impl PendingReads {
    pub(super) fn len(&self) -> usize {
        self.suspended.len()
    }

    pub(super) fn file_reads(&self) -> usize {
        self.files
    }

    pub(super) fn awaits_archive(&self) -> bool {
        self.fetches > 0
    }

    pub(super) fn new_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    pub(super) fn insert(&mut self, active: ActiveTask, source: ReadSource) -> u64 {
        self.files += usize::from(matches!(source, ReadSource::File));
        self.fetches += usize::from(matches!(source, ReadSource::Archive(_)));
        let key = self.new_key();
        self.suspended.insert(key, (active, source));
        key
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<ActiveTask> {
        let (active, source) = self.suspended.remove(&key)?;
        self.files -= usize::from(matches!(source, ReadSource::File));
        self.fetches -= usize::from(matches!(source, ReadSource::Archive(_)));
        Some(active)
    }

    /// Removes the tasks that wait for the archive, oldest first.
    pub(super) fn take_archived(&mut self) -> Vec<(ActiveTask, Vec<Lookup>)> {
        let waiting = self.suspended.iter_mut().filter_map(|(key, (_, source))| match source {
            ReadSource::Archive(lookups) => Some((*key, std::mem::take(lookups))),
            ReadSource::File | ReadSource::Tables => None,
        });
        let waiting: Vec<_> = waiting.collect();
        waiting.into_iter().filter_map(|(key, lookups)| Some((self.remove(key)?, lookups))).collect()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = ActiveTask> {
        std::iter::from_fn(|| self.remove(*self.suspended.keys().next()?))
    }
}
