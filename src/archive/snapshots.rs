//! The thread that uploads snapshots and deletes expired objects.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;

use super::archiver::{Control, RETRY_PAUSE, Shared, Task};
use super::object::{Entry, FILES, LOG, Manifest, PART_BYTES, Part, SnapshotId, StoredFile};
use super::store::{Store, TEMPORARY};
use super::tail::LogFiles;
use super::{ArchiveError, Result};
use crate::engine::export::{Export, ImageFile};
use crate::format::file_header::FileKind;
use crate::io::{BLOCK_BYTES, entropy};
use crate::log::files::is_blank;
use crate::meters::archive::Problem;
use crate::types::FileNumber;

/// How often the thread checks whether a snapshot is due.
const TICK: Duration = Duration::from_millis(250);

/// How often the list of snapshots is read again.
const LIST_INTERVAL_US: u64 = 60_000_000;

/// The maximum pause after repeated failures. Each attempt reads the checkpoint again.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The age at which an unfinished object of a directory archive is deleted.
const TEMPORARY_SECONDS: i64 = 3600;

pub(super) struct Snapshots<'a> {
    shared: &'a Shared,
    files: LogFiles,
    /// The snapshots in the archive, oldest first.
    listed: Vec<SnapshotId>,
    /// The newest snapshot, if its manifest is readable.
    newest: Option<(SnapshotId, Manifest)>,
    next_list_us: u64,
}

impl<'a> Snapshots<'a> {
    pub(super) fn new(shared: &'a Shared, files: LogFiles) -> Snapshots<'a> {
        Snapshots { shared, files, listed: Vec::new(), newest: None, next_list_us: 0 }
    }

    pub(super) fn run(mut self) {
        let (shared, mut store) = (self.shared, None);
        let mut pause = Duration::ZERO;
        loop {
            let control = shared.wait(pause, |control| control.is_shipped);
            if control.is_stopped {
                return;
            }
            let result = control.head.map(|head| {
                let opened =
                    store.take().map_or_else(|| Store::open_for_writing(&shared.options.location), Ok)?;
                self.step(store.insert(opened), &head, &control)
            });
            pause = match &result {
                Some(Err(_)) => (pause * 2).clamp(RETRY_PAUSE, MAX_PAUSE),
                _ => TICK,
            };
            if let Some(result) = result {
                shared.report(Task::Snapshots, result.err().map(problem));
            }
            if control.is_shipped {
                return;
            }
        }
    }

    fn step(&mut self, store: &Store, head: &Entry, control: &Control) -> Result<()> {
        if self.shared.clock.boot_us() >= self.next_list_us || self.shared.meters().snapshot_entry.get() == 0
        {
            self.list(store)?;
        }
        let limits = &self.shared.options.limits;
        let is_due = match &self.newest {
            Some((id, manifest)) if id.entry > head.base => {
                let age = Duration::from_micros(self.shared.clock.wall_us().abs_diff(id.time_us));
                let is_large = head.log_bytes.saturating_sub(manifest.log_bytes) >= limits.snapshot_bytes;
                !control.is_finishing
                    && head.last_seq > id.seq
                    && (age >= limits.snapshot_interval || is_large)
            }
            _ => true,
        };
        if is_due {
            self.next_list_us = 0;
            self.take(store, head)?;
            self.list(store)?;
        }
        if control.is_finishing { Ok(()) } else { self.expire(store) }
    }

    fn list(&mut self, store: &Store) -> Result<()> {
        self.listed = store.snapshots()?;
        if self.listed.last() != self.newest.as_ref().map(|(id, _)| id) {
            self.newest = match self.listed.last() {
                Some(id) => readable(store.manifest(id))?.map(|(manifest, _)| (*id, manifest)),
                None => None,
            };
        }
        let newest = self.newest.as_ref().map(|(id, _)| id);
        self.shared.publish(|meters| {
            meters.snapshot_entry.set(newest.map_or(0, |id| id.entry));
            meters.snapshot_us.set(newest.map_or(0, |id| id.time_us));
        });
        self.next_list_us = self.shared.clock.boot_us() + LIST_INTERVAL_US;
        Ok(())
    }

    /// Uploads an image that is not older than `head`.
    fn take(&self, store: &Store, head: &Entry) -> Result<()> {
        let (shared, LogFiles { fs, layout, .. }) = (self.shared, &self.files);
        let reusable = self.reusable(store, head)?;
        let export = Export::take(fs, layout, shared.status.pins(), || shared.watermark())?;
        let id = SnapshotId { seq: export.seq.0, entry: head.number + 1, time_us: shared.clock.wall_us() };
        let image_bytes: u64 = export.files.iter().map(|file| file.file_bytes).sum();
        export.pin.set_budget(image_bytes.saturating_add(shared.options.limits.backlog_bytes));
        let identities: Vec<_> = export.files.iter().filter_map(ImageFile::identity).collect();
        for kind in [FileKind::Checkpoint, FileKind::Cursor, FileKind::Segment] {
            let last = identities.iter().rfind(|(of, _)| *of == kind);
            export.pin.release_after(kind, last.map_or(FileNumber(0), |(_, number)| *number));
        }
        let (upload, mut files) = ((id.seq, entropy::random_u64()), Vec::new());
        for ((index, file), (kind, number)) in export.files.iter().enumerate().zip(identities) {
            export.pin.release_before(kind, number);
            if kind != FileKind::Checkpoint {
                export.pin.release(FileKind::Checkpoint);
            }
            if let Some(stored) = reusable.get(file.name.as_str()).filter(|_| number < export.last_segment) {
                files.push(StoredFile::clone(stored));
                continue;
            }
            let stored = StoredFile {
                name: file.name.clone(),
                bytes: file.bytes,
                file_bytes: file.file_bytes,
                upload,
            };
            for (name, position) in stored.parts() {
                self.upload_part(
                    store,
                    &export,
                    &name,
                    &export.read(fs, index, position, PART_BYTES as usize)?,
                )?;
            }
            files.push(stored);
        }
        let (last_segment, superblock) = (export.last_segment.0, export.superblock.clone());
        drop(export);
        self.await_log(&id, head)?;
        // Retention may already have deleted the parts of a snapshot that another one has overtaken.
        if store.snapshots()?.last().is_some_and(|newest| newest.seq > id.seq) {
            return Ok(());
        }
        let manifest =
            Manifest { log: head.log, lineage: head.lineage, log_bytes: head.log_bytes, last_segment, files };
        shared.upload(store, &id.name(), &manifest, vec![superblock.into()])?;
        tracing::info!(seq = id.seq, "archived a snapshot");
        Ok(())
    }

    /// The finished segments and index files of the previous snapshot whose parts all exist. Another node may have
    /// uploaded them: within one lineage, a finished segment has the same messages at the same positions on every node.
    fn reusable(&self, store: &Store, head: &Entry) -> Result<HashMap<&str, &StoredFile>> {
        let Some((_, previous)) =
            self.newest.as_ref().filter(|(_, previous)| previous.lineage == head.lineage)
        else {
            return Ok(HashMap::new());
        };
        let present: HashSet<String> =
            store.list(FILES, None)?.into_iter().map(|object| object.name).collect();
        let is_reusable = |file: &&StoredFile| {
            let identity = file.image_file().identity();
            identity
                .is_some_and(|(kind, number)| kind == FileKind::Segment && number.0 < previous.last_segment)
                && file.parts().all(|(name, _)| present.contains(&name))
        };
        Ok(previous.files.iter().filter(is_reusable).map(|file| (file.name.as_str(), file)).collect())
    }

    /// Repeats a failed upload while the image is pinned, so that a short outage does not restart a large snapshot.
    fn upload_part(&self, store: &Store, export: &Export, name: &str, data: &Bytes) -> Result<()> {
        let blocks = data.chunks(BLOCK_BYTES).rposition(|block| !is_blank(block)).map_or(0, |last| last + 1);
        let (header, body) = (Part { bytes: data.len() as u64 }, data.slice(..blocks * BLOCK_BYTES));
        loop {
            match self.shared.upload(store, name, &header, vec![body.clone()]) {
                // The name is unique, so the object is from an attempt whose response was lost.
                Ok(()) | Err(ArchiveError::Exists(_)) => {
                    self.shared.report(Task::Snapshots, None);
                    return Ok(());
                }
                Err(error) => {
                    let control = self.shared.control();
                    if control.is_stopped || control.is_shipped || export.pin.is_revoked() {
                        return Err(error);
                    }
                    self.shared.report(Task::Snapshots, Some(problem(error)));
                    self.shared.wait(RETRY_PAUSE, |control| control.is_shipped);
                }
            }
        }
    }

    /// Waits until the archive's log has reached the snapshot. A node whose history has diverged never gets that far.
    fn await_log(&self, id: &SnapshotId, since: &Entry) -> Result<()> {
        let reached = |control: &Control| control.head.filter(|head| head.last_seq >= id.seq);
        loop {
            let control =
                self.shared.wait(RETRY_PAUSE, |control| control.is_shipped || reached(control).is_some());
            match reached(&control) {
                Some(head) if head.lineage == since.lineage && head.number >= since.number => return Ok(()),
                None if !control.is_shipped && !control.is_stopped => {}
                _ => return Err(ArchiveError::Store("the archive's log does not lead to it".to_owned())),
            }
        }
    }

    /// Keeps the newest snapshot that is older than the retention period, and everything after it.
    fn expire(&mut self, store: &Store) -> Result<()> {
        let now_us = self.shared.clock.wall_us();
        let cutoff_us = now_us.saturating_sub(self.shared.options.limits.retention.as_micros() as u64);
        let old = self.listed.iter().take_while(|id| id.time_us <= cutoff_us).count();
        if old < 2 {
            return Ok(());
        }
        // Another leader may have added snapshots that refer to old files.
        let listed = store.snapshots()?;
        let Some(oldest) = self.listed.get(old - 1).filter(|id| listed.contains(id)) else {
            return self.list(store);
        };
        let (expired, kept): (Vec<SnapshotId>, Vec<_>) = listed.into_iter().partition(|id| id < oldest);
        let mut needed = HashSet::new();
        for id in &kept {
            let files = readable(store.manifest(id))?.into_iter().flat_map(|(manifest, _)| manifest.files);
            files.for_each(|file| needed.extend(file.parts().map(|(name, _)| name)));
        }
        store.delete(expired.iter().map(SnapshotId::name).collect())?;
        // The object before the first needed one stays, because it may be the last.
        let first_entry = kept.iter().map(|id| id.entry.saturating_sub(1)).min().unwrap_or(0);
        // Parts with a later seq may belong to a snapshot that is being uploaded.
        let newest_seq = kept.last().map_or(0, |id| id.seq);
        let mut obsolete = store.list(LOG, None)?;
        obsolete.retain(|object| Entry::number_in(&object.name).is_some_and(|number| number < first_entry));
        obsolete.extend(store.list(FILES, None)?.into_iter().filter(|object| {
            StoredFile::seq_in(&object.name).is_some_and(|seq| seq < newest_seq)
                && !needed.contains(&object.name)
        }));
        if self.shared.options.location.directory().is_some() {
            let before = (now_us / 1_000_000) as i64 - TEMPORARY_SECONDS;
            obsolete.extend(
                store.list(TEMPORARY, None)?.into_iter().filter(|object| object.modified_seconds < before),
            );
        }
        tracing::info!(
            snapshots = expired.len(),
            objects = obsolete.len(),
            "deleting expired archive objects"
        );
        store.delete(obsolete.into_iter().map(|object| object.name).collect())?;
        self.list(store)
    }
}

fn problem(error: ArchiveError) -> Problem {
    Problem::failure(format!("cannot write or expire a snapshot: {error}"))
}

/// `None` if the object is missing or corrupt.
pub(super) fn readable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.damaged_object().is_some() => Ok(None),
        result => result.map(Some),
    }
}
