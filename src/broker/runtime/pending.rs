//! The tasks that wait for a read, whatever its source.
//!
//! A read carries only the key of its task, and its completion takes the task out of this table. Keys are never reused,
//! so a late completion finds nothing. A shutdown or a storage failure finds every waiting task here.

use std::collections::BTreeMap;

use super::storage::Job;
use crate::index::Lookup;

/// Reads for blocked tasks that may be under way at once.
pub(super) const LOADS_MAX: usize = 64;

/// Of those, so many may be under way when one is begun for a read-only task.
pub(super) const LOOKS_MAX: usize = LOADS_MAX / 2;

/// Bytes of runs that may be held for blocked tasks; one run is loaded whatever its size.
pub(super) const LOAD_BYTES_MAX: u64 = 64 << 20;

/// Lookups that are asked for at once; who needs more asks again.
pub(super) const LOOKUPS_MAX: usize = 4096;

/// Where a task's data comes from.
pub(super) enum Source {
    /// A segment, an index file or a file with reasons. Only these reads count against the scheduler's limits.
    File,
    /// The pager's current or next batch.
    Tables,
    /// The archive. These lookups are repeated after a fetch.
    Archive(Vec<Lookup>),
}

#[derive(Default)]
pub(super) struct PendingReads {
    jobs: BTreeMap<u64, (Job, Source)>,
    last_key: u64,
    files: usize,
    fetches: usize,
}

impl PendingReads {
    pub(super) fn len(&self) -> usize {
        self.jobs.len()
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

    pub(super) fn insert(&mut self, job: Job, source: Source) -> u64 {
        self.files += usize::from(matches!(source, Source::File));
        self.fetches += usize::from(matches!(source, Source::Archive(_)));
        let key = self.new_key();
        self.jobs.insert(key, (job, source));
        key
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<Job> {
        let (job, source) = self.jobs.remove(&key)?;
        self.files -= usize::from(matches!(source, Source::File));
        self.fetches -= usize::from(matches!(source, Source::Archive(_)));
        Some(job)
    }

    /// Removes the tasks that wait for the archive, oldest first.
    pub(super) fn take_archived(&mut self) -> Vec<(Job, Vec<Lookup>)> {
        let waiting = self.jobs.iter_mut().filter_map(|(key, (_, source))| match source {
            Source::Archive(lookups) => Some((*key, std::mem::take(lookups))),
            Source::File | Source::Tables => None,
        });
        let waiting: Vec<_> = waiting.collect();
        waiting.into_iter().filter_map(|(key, lookups)| Some((self.remove(key)?, lookups))).collect()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Job> {
        std::iter::from_fn(|| self.remove(*self.jobs.keys().next()?))
    }
}
