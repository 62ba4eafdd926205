//! The tasks that wait for a read from a file, from the partition tables or from the archive.
//!
//! A read carries only a key that leads to its task, and the completion of a task's last read removes the task from
//! `PendingReads`. Keys are never reused, so a late completion cannot resume the wrong task. Keeping all these tasks in
//! one table also lets a shutdown or a storage failure find every one of them.

use std::collections::BTreeMap;

use comb_storage::engine::HeldChunks;
use comb_storage::index::Lookup;
use comb_storage::io::Unavailable;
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

/// A key of `Shared::loaded`.
type Place = (PartitionId, Offset);

/// A task that has started, and the data that was read for it. `Storage::release_resources` frees that data when the
/// task finishes or parks.
pub(super) struct ActiveTask {
    pub(super) caller: Caller,
    pub(super) entry: QueuedTask,
    /// The task's keys in `Shared::loaded`, which holds the messages that were read for it.
    pub(super) loaded: Vec<Place>,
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
    /// Index files. The lookups of a task count as one read against `READS_MAX`.
    Index,
    /// Segments, or a file with the reasons of dead letters. Each unfinished load counts against `READS_MAX`.
    Loads {
        unfinished: usize,
        /// Why a finished load could not be served without the archive.
        obstacle: Option<Unavailable>,
    },
    /// The partition tables, through the pager's current or next batch.
    Tables,
    /// The archive. The listed index lookups are repeated after a fetch has finished.
    Archive(Vec<Lookup>),
}

pub(super) struct FinishedLoad {
    pub(super) place: Option<Place>,
    /// After its task's last load: the task, and the obstacle that any of its loads has met.
    pub(super) resumed: Option<(ActiveTask, Option<Unavailable>)>,
}

#[derive(Default)]
pub(super) struct PendingReads {
    suspended: BTreeMap<u64, (ActiveTask, ReadSource)>,
    /// For each unfinished load, the key of its task and where its result belongs.
    loads: BTreeMap<u64, (u64, Option<Place>)>,
    last_key: u64,
    lookups: usize,
    fetches: usize,
}

impl PendingReads {
    pub(super) fn len(&self) -> usize {
        self.suspended.len()
    }

    pub(super) fn file_reads(&self) -> usize {
        self.lookups + self.loads.len()
    }

    pub(super) fn awaits_archive(&self) -> bool {
        self.fetches > 0
    }

    pub(super) fn new_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    pub(super) fn insert(&mut self, active: ActiveTask, source: ReadSource) -> u64 {
        self.lookups += usize::from(matches!(source, ReadSource::Index));
        self.fetches += usize::from(matches!(source, ReadSource::Archive(_)));
        let key = self.new_key();
        self.suspended.insert(key, (active, source));
        key
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<ActiveTask> {
        let (active, source) = self.suspended.remove(&key)?;
        self.lookups -= usize::from(matches!(source, ReadSource::Index));
        self.fetches -= usize::from(matches!(source, ReadSource::Archive(_)));
        Some(active)
    }

    /// Suspends a task until the loads that `add_load` adds for the returned key have finished.
    pub(super) fn insert_loading(&mut self, active: ActiveTask) -> u64 {
        self.insert(active, ReadSource::Loads { unfinished: 0, obstacle: None })
    }

    /// Returns the key for a load of a task.
    pub(super) fn add_load(&mut self, task: u64, place: Option<Place>) -> u64 {
        if let Some((_, ReadSource::Loads { unfinished, .. })) = self.suspended.get_mut(&task) {
            *unfinished += 1;
        }
        let key = self.new_key();
        self.loads.insert(key, (task, place));
        key
    }

    /// Ends a load, which `cause` may have prevented. Returns `None` if its task has ended.
    pub(super) fn finish_load(&mut self, key: u64, cause: Option<&Unavailable>) -> Option<FinishedLoad> {
        let (task, place) = self.loads.remove(&key)?;
        let (_, ReadSource::Loads { unfinished, obstacle }) = self.suspended.get_mut(&task)? else {
            return None;
        };
        *unfinished -= 1;
        *obstacle = obstacle.take().or(cause.cloned());
        let resumed = (*unfinished == 0).then(|| obstacle.take());
        Some(FinishedLoad {
            place,
            resumed: resumed.and_then(|obstacle| Some((self.remove(task)?, obstacle))),
        })
    }

    /// Removes the tasks that wait for the archive, oldest first.
    pub(super) fn take_archived(&mut self) -> Vec<(ActiveTask, Vec<Lookup>)> {
        let waiting = self.suspended.iter_mut().filter_map(|(key, (_, source))| match source {
            ReadSource::Archive(lookups) => Some((*key, std::mem::take(lookups))),
            ReadSource::Index | ReadSource::Loads { .. } | ReadSource::Tables => None,
        });
        let waiting: Vec<_> = waiting.collect();
        waiting.into_iter().filter_map(|(key, lookups)| Some((self.remove(key)?, lookups))).collect()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = ActiveTask> {
        std::iter::from_fn(|| self.remove(*self.suspended.keys().next()?))
    }
}
