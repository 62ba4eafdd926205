//! Deletes expired objects. An expiry reads only the manifests that are new, and does not list the log that it keeps.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use comb_storage::types::FileNumber;

use super::Result;
use super::object::{Entry, FILES, LOG, SnapshotId, StoredFile};
use super::snapshots::readable;
use super::store::{Store, TEMPORARY};

/// How often the files are listed, to find those of snapshots that were never finished.
const SWEEP_INTERVAL_US: u64 = 86_400_000_000;

/// The age at which an unfinished object of a directory archive is deleted.
const TEMPORARY_SECONDS: i64 = 3600;

#[derive(Default)]
pub(super) struct Retention {
    /// The snapshots whose files are in `files`, each with the segment of its last messages.
    known: BTreeMap<SnapshotId, u64>,
    /// Each file by its stem, with the newest snapshot that contains it.
    files: HashMap<String, (StoredFile, SnapshotId)>,
    swept_us: Option<u64>,
    /// An expiry failed, possibly after it had deleted the manifests.
    is_unfinished: bool,
}

/// The number of expired snapshots. The newest one that is older than the cutoff is kept.
fn expired(snapshots: &[SnapshotId], cutoff_us: u64) -> usize {
    snapshots.iter().take_while(|id| id.time_us <= cutoff_us).count().saturating_sub(1)
}

impl Retention {
    pub(super) fn is_due(&self, snapshots: &[SnapshotId], cutoff_us: u64) -> bool {
        self.is_unfinished || expired(snapshots, cutoff_us) > 0
    }

    pub(super) fn expire(&mut self, store: &Store, cutoff_us: u64, now_us: u64) -> Result<()> {
        self.is_unfinished = true;
        // Another leader may have added snapshots that refer to old files.
        let snapshots = store.snapshots()?;
        let (expired, kept) = snapshots.split_at(expired(&snapshots, cutoff_us));
        if let (Some(oldest), Some(newest)) = (kept.first(), kept.last()) {
            // Manifests go first, so that every listed snapshot can be restored.
            store.delete(expired.iter().map(|id| Ok(id.name())))?;
            self.learn(store, &snapshots, kept)?;
            // The object before the first needed one stays, because it may be the last.
            let first_entry =
                |ids: &[SnapshotId]| ids.iter().map(|id| id.entry.saturating_sub(1)).min().unwrap_or(0);
            delete_entries(store, first_entry(&snapshots), first_entry(kept))?;
            let unused = self.files.values().filter(|(_, user)| user < oldest);
            store.delete(unused.flat_map(|(file, _)| file.parts().map(|(name, _)| Ok(name))))?;
            self.files.retain(|_, (_, user)| *user >= *oldest);
            if self.swept_us.is_none_or(|swept_us| now_us.abs_diff(swept_us) >= SWEEP_INTERVAL_US) {
                self.sweep(store, newest, now_us)?;
            }
            tracing::info!(snapshots = expired.len(), "deleted expired archive objects");
        }
        self.is_unfinished = false;
        Ok(())
    }

    /// The segments that a restore can need: those in the set, and all from the second value on.
    ///
    /// Any other segment was dropped before the oldest snapshot. That never changes, so a former leader may act on it too.
    pub(super) fn segments(&mut self, store: &Store) -> Result<(BTreeSet<FileNumber>, FileNumber)> {
        let snapshots = store.snapshots()?;
        self.learn(store, &snapshots, &snapshots)?;
        let listed = self.files.values().filter_map(|(file, _)| file.segment()).collect();
        Ok((listed, FileNumber(self.known.values().copied().min().unwrap_or(0))))
    }

    fn learn(&mut self, store: &Store, all: &[SnapshotId], kept: &[SnapshotId]) -> Result<()> {
        // Only a sweep finds the files of a snapshot that expired before it was read.
        if all.iter().take(all.len() - kept.len()).any(|id| !self.known.contains_key(id)) {
            self.swept_us = None;
        }
        self.known.retain(|id, _| kept.binary_search(id).is_ok());
        for id in kept {
            if !self.known.contains_key(id)
                && let Some((manifest, _)) = readable(store.manifest(id))?
            {
                for file in manifest.files {
                    let (_, user) = self.files.entry(file.stem()).or_insert((file, *id));
                    *user = (*user).max(*id);
                }
                self.known.insert(*id, manifest.last_segment);
            }
        }
        Ok(())
    }

    fn sweep(&mut self, store: &Store, newest: &SnapshotId, now_us: u64) -> Result<()> {
        // Parts with a later seq may belong to a snapshot that is being uploaded.
        let is_unused = |name: &String| {
            StoredFile::seq_in(name).is_some_and(|seq| seq < newest.seq)
                && name.rsplit_once('.').is_some_and(|(stem, _)| !self.files.contains_key(stem))
        };
        store.delete(store.names(FILES, None).filter(|name| name.as_ref().map_or(true, is_unused)))?;
        if store.is_directory() {
            let before = (now_us / 1_000_000) as i64 - TEMPORARY_SECONDS;
            let old = store
                .list(TEMPORARY, None)
                .filter(|it| !matches!(it, Ok(it) if it.modified_seconds >= before));
            store.delete(old.map(|object| Ok(object?.name)))?;
        }
        self.swept_us = Some(now_us);
        Ok(())
    }
}

/// Deletes the log objects before `end`. They start at `expected`, or earlier if an expiry was interrupted.
fn delete_entries(store: &Store, expected: u64, end: u64) -> Result<()> {
    if store.is_directory() {
        // A directory cannot be listed in order. Its objects are deleted in order, so the remaining ones are consecutive.
        let mut first = expected;
        while first > 1 && store.exists(&Entry::name(first - 1))? {
            first -= 1;
        }
        return store.delete((first..end).map(|number| Ok(Entry::name(number))));
    }
    let boundary = Entry::name(expected);
    let older = store.names(LOG, None).take_while(|name| !matches!(name, Ok(name) if *name >= boundary));
    let older = older.filter(|name| !matches!(name, Ok(name) if Entry::number_in(name).is_none()));
    store.delete(older.chain((expected..end).map(|number| Ok(Entry::name(number)))))
}
