//! The thread that uploads snapshots and deletes expired objects.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use comb_storage::engine::export::{Export, ImageFile};
use comb_storage::engine::{Local, Objects as _, Receipt, STUB_BYTES_MAX, Suspect, history, is_damage};
use comb_storage::format::file_header::FileKind;
use comb_storage::io::{BLOCK_BYTES, Fs as _, OpenMode, entropy};
use comb_storage::log::copy_of;
use comb_storage::log::files::is_blank;
use comb_storage::meters::Problem;
use comb_storage::problems::Code;
use comb_storage::types::FileNumber;

use super::archiver::{Control, RETRY_PAUSE, Shared, Task};
use super::image::Image;
use super::inventory::Inventory;
use super::object::{Entry, HOLDS, Manifest, Part, SnapshotId, StoredFile};
use super::retention::Retention;
use super::store::Store;
use super::tail::LogFiles;
use super::tiering::{OBJECT_US, Stores, compress};
use super::{ArchiveError, Result};

/// How often the thread checks whether a snapshot is due.
const TICK: Duration = Duration::from_millis(250);

/// The maximum pause after repeated failures. Each attempt reads the checkpoint again.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The longest pause between two searches for unused copies of segments.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// A snapshot is taken when as many segments were offloaded as the last one had locally, but at least this many.
const OFFLOADED_MIN: u64 = 8;

/// When a task that failed is tried again.
#[derive(Default)]
struct Backoff {
    pause: Duration,
    until_us: u64,
}

impl Backoff {
    fn record(&mut self, shared: &Shared, task: Task, problem: Option<Problem>) {
        self.pause =
            problem.as_ref().map_or(Duration::ZERO, |_| (self.pause * 2).clamp(RETRY_PAUSE, MAX_PAUSE));
        self.until_us = shared.clock.boot_us() + self.pause.as_micros() as u64;
        shared.report(task, problem);
    }
}

pub(super) struct Snapshots<'a> {
    shared: &'a Shared,
    files: LogFiles,
    /// The snapshots in the archive, oldest first.
    listed: Vec<SnapshotId>,
    /// The newest snapshot, if its manifest is readable.
    newest: Option<(SnapshotId, Manifest)>,
    next_list_us: u64,
    inventory: Inventory,
    next_check_us: u64,
    /// A snapshot from which the last commit cannot be restored, because objects are lost.
    incomplete: Option<SnapshotId>,
    /// `Control::resets` when the snapshots were listed.
    resets: u64,
    retention: Retention,
    /// When the unused copies of segments were last deleted.
    swept_us: u64,
    /// A snapshot is due when this segment has been offloaded. A restore from the last one would copy too much.
    offloaded_due: u64,
    /// The corrupt file that stopped the last snapshot. The next one checks it before it uploads anything.
    suspect: Option<String>,
    /// `Control::changed_seq` at the first step.
    first_change: Option<u64>,
    has_taken: bool,
}

impl<'a> Snapshots<'a> {
    pub(super) fn new(shared: &'a Shared, files: LogFiles) -> Snapshots<'a> {
        Snapshots {
            shared,
            files,
            listed: Vec::new(),
            newest: None,
            next_list_us: 0,
            inventory: Inventory::default(),
            next_check_us: 0,
            incomplete: None,
            resets: 0,
            retention: Retention::default(),
            swept_us: shared.clock.boot_us(),
            offloaded_due: u64::MAX,
            suspect: None,
            first_change: None,
            has_taken: false,
        }
    }

    pub(super) fn run(mut self) {
        let (shared, mut store) = (self.shared, None);
        let (mut snapshots, mut expiries) = (Backoff::default(), Backoff::default());
        loop {
            let control = shared.wait(TICK, |control| control.is_shipped);
            if control.is_stopped {
                return;
            }
            let now_us = shared.clock.boot_us();
            if let Some(head) = control.head.filter(|_| control.is_shipped || now_us >= snapshots.until_us) {
                let opened =
                    store.take().map_or_else(|| Store::open_for_writing(&shared.options.location), Ok);
                let result = opened.and_then(|opened| self.step(store.insert(opened), &head, &control));
                snapshots.record(
                    shared,
                    Task::Snapshots,
                    result.err().map(problem).or_else(|| self.corruption()),
                );
            }
            let may_expire = control.head.is_some() && !control.is_finishing && now_us >= expiries.until_us;
            if let Some(store) = store.as_ref().filter(|_| may_expire) {
                expiries.record(shared, Task::Retention, self.expire(store).err().map(expiry_problem));
            }
            if control.is_shipped {
                return;
            }
        }
    }

    fn step(&mut self, store: &Store, head: &Entry, control: &Control) -> Result<()> {
        if self.shared.clock.boot_us() >= self.next_list_us || self.resets != control.resets {
            self.list(store)?;
            self.resets = control.resets;
        }
        if self.shared.clock.boot_us() >= self.next_check_us && !control.is_finishing {
            self.check(store, head)?;
        }
        let limits = &self.shared.options.limits;
        // A clone that has changed nothing must leave the archive to its original.
        let has_written =
            control.changed_seq > *self.first_change.get_or_insert(control.changed_seq) || self.has_taken;
        let is_due = match self.usable() {
            Some((id, manifest)) if id.entry > head.base => {
                let age = Duration::from_micros(self.shared.clock.wall_us().abs_diff(id.time_us));
                let is_large = head.log_bytes.saturating_sub(manifest.log_bytes) >= limits.snapshot_bytes;
                let is_large = is_large || self.shared.status.tier.highest() >= self.offloaded_due;
                let has_changed = control.changed_seq > id.seq || self.corruption().is_some();
                // A second snapshot stands in if the manifest, the checkpoint or an unfinished file of the first is damaged.
                let is_alone = has_written
                    && self.listed.iter().filter(|it| it.entry > head.base).count() == 1
                    && limits.retention >= limits.snapshot_interval;
                !control.is_finishing
                    && (is_alone
                        || (has_changed && age >= limits.snapshot_interval)
                        || (head.last_seq > id.seq && is_large))
            }
            _ => true,
        };
        if is_due {
            self.next_list_us = 0;
            self.take(store, head)?;
            self.has_taken = true;
            self.list(store)?;
        }
        Ok(())
    }

    fn usable(&self) -> Option<&(SnapshotId, Manifest)> {
        self.newest.as_ref().filter(|(id, _)| self.incomplete != Some(*id))
    }

    /// Checks that the objects of the newest snapshot and of the log after it exist. If not, a new snapshot replaces it.
    fn check(&mut self, store: &Store, head: &Entry) -> Result<()> {
        if let Some((id, manifest)) = self.newest.as_ref().filter(|(id, _)| id.entry > head.base) {
            let files = manifest.files.len() - self.inventory.complete(store, manifest)?.len();
            let end = store.log_end(id.entry)?;
            let lost = (files > 0).then(|| format!("{files} files of its newest snapshot"));
            if let Some(lost) = lost.or_else(|| (end <= head.number).then(|| Entry::name(end))) {
                let cause = format!("the archive has lost {lost}, so a new snapshot uploads what is local");
                tracing::error!("{cause}");
                self.shared
                    .status
                    .meters()
                    .problems
                    .note(Code::ArchiveDamaged.because(cause).subject("snapshots/"));
                self.incomplete = Some(*id);
                self.shared.publish(|meters| meters.snapshot_entry.set(0));
            }
        }
        let pause_us = self.shared.options.limits.check_us.max(self.inventory.listed as u64 * OBJECT_US);
        self.next_check_us = self.shared.clock.boot_us() + pause_us;
        Ok(())
    }

    fn corrupt_files(&self) -> impl Iterator<Item = &str> {
        let files = self.newest.iter().flat_map(|(_, manifest)| &manifest.files);
        files.filter(|file| file.is_corrupt).map(|file| file.name.as_str())
    }

    /// The problem that lasts while the newest snapshot has a corrupt file.
    fn corruption(&self) -> Option<Problem> {
        let name = self.corrupt_files().next()?;
        Some(Problem::failure(format!(
            "{name} was already corrupt when it was archived, so a restore is incomplete; run `combctl verify` on this node"
        )))
    }

    fn list(&mut self, store: &Store) -> Result<()> {
        let listed = store.snapshots()?;
        // The objects of an emptied archive were put back, and may have replaced log objects of the new one.
        if listed.first().zip(self.listed.first()).is_some_and(|(new, old)| new < old) {
            self.incomplete = listed.last().copied();
        }
        self.listed = listed;
        if self.listed.last() != self.newest.as_ref().map(|(id, _)| id) {
            self.newest = match self.listed.last() {
                Some(id) => readable(store.manifest(id))?.map(|(manifest, _)| (*id, manifest)),
                None => None,
            };
            let files = self.newest.iter().flat_map(|(_, manifest)| &manifest.files);
            let local = files
                .filter(|file| {
                    !file.is_index() && file.file_bytes >= STUB_BYTES_MAX && file.segment().is_some()
                })
                .count();
            self.offloaded_due = self.shared.status.tier.highest() + OFFLOADED_MIN.max(local as u64);
            if let Some(problem) = self.corruption() {
                self.shared.report(Task::Snapshots, Some(problem));
            }
        }
        let newest = self.usable().map(|(id, _)| id);
        self.shared.publish(|meters| {
            meters.snapshot_entry.set(newest.map_or(0, |id| id.entry));
            meters.snapshot_us.set(newest.map_or(0, |id| id.time_us));
        });
        self.next_list_us = self.shared.clock.boot_us() + self.shared.options.limits.check_us;
        Ok(())
    }

    /// Uploads an image that is not older than `head`.
    fn take(&mut self, store: &Store, head: &Entry) -> Result<()> {
        let (mut reusable, mut files) = (self.reusable(store, head)?, Vec::new());
        let (shared, LogFiles { fs, layout, .. }) = (self.shared, &self.files);
        let export = Export::take(fs, layout, shared.status.pins(), || shared.watermark())?;
        if let Some(segment) = export.missing_segment {
            let name = format!("segments/{:016}.seg", segment.0);
            shared.status.tier.repair(segment);
            shared.status.suspects.note(Suspect::of(name.as_ref()));
            // A first snapshot is still useful to a salvage.
            if self.has_valid_copy(&name, head) {
                return Err(corrupt_source(&name));
            }
        }
        let id = SnapshotId { seq: export.seq.0, entry: head.number + 1, time_us: shared.clock.wall_us() };
        let image_bytes: u64 = export.files.iter().map(|file| file.file_bytes).sum();
        export.pin.set_budget(image_bytes.saturating_add(shared.options.limits.backlog_bytes));
        let identities: Vec<_> = export.files.iter().filter_map(ImageFile::identity).collect();
        for kind in [FileKind::Checkpoint, FileKind::Cursor, FileKind::Segment] {
            let last = identities.iter().rfind(|(of, _)| *of == kind);
            export.pin.release_after(kind, last.map_or(FileNumber(0), |(_, number)| *number));
        }
        let (image, upload) = (Image { files: &self.files, export }, (id.seq, entropy::random_u64()));
        let export = &image.export;
        for (index, file) in export.files.iter().enumerate() {
            if self.suspect.as_ref() == Some(&file.name)
                && self.has_valid_copy(&file.name, head)
                && !image.read(index, &StoredFile::new(file, upload), |_, _| Ok(()))?
            {
                return Err(corrupt_source(&file.name));
            }
        }
        self.suspect = None;
        let stores = Stores::new(shared.options.connection());
        for ((index, file), (kind, number)) in export.files.iter().enumerate().zip(identities) {
            export.pin.release_before(kind, number);
            if kind != FileKind::Checkpoint {
                export.pin.release(FileKind::Checkpoint);
            }
            // A stub has another size than the file that it replaced.
            let is_same = |stored: &StoredFile| {
                (stored.is_table() || number < export.last_segment) && stored.file_bytes == file.file_bytes
            };
            if let Some(stored) = reusable.remove(&file.name).filter(is_same) {
                files.push(stored);
                continue;
            }
            let stored = StoredFile::new(file, upload);
            let is_indexed =
                export.files.get(index + 1).is_some_and(|next| next.identity() == Some((kind, number)));
            let copy = match stored.is_index() {
                _ if shared.status.tier.is_remote(number) => None,
                true => files.last().and_then(|segment: &StoredFile| segment.copy.clone()),
                false if is_indexed => self.tiered_copy(&stores, number)?,
                false => None,
            };
            if copy.is_some() {
                files.push(StoredFile { copy, ..stored });
                continue;
            }
            let is_valid =
                image.read(index, &stored, |name, data| self.upload_part(store, export, name, data))?;
            // The index of an offloaded segment cannot be rebuilt.
            if !is_valid && kind == FileKind::Segment && shared.status.tier.repair(number) {
                return Err(corrupt_source(&file.name));
            }
            if !is_valid {
                self.shared.status.suspects.note(Suspect::of(file.name.as_ref()));
            }
            match is_valid {
                true => files.push(stored),
                // A restore rebuilds an index.
                false if stored.is_index() => {}
                false if self.has_valid_copy(&file.name, head) => {
                    return Err(corrupt_source(self.suspect.insert(stored.name)));
                }
                // Without this snapshot, the valid files could not be restored either.
                false => files.push(StoredFile { is_corrupt: true, ..stored }),
            }
        }
        let (last_segment, superblock) = (export.last_segment.0, Bytes::from(export.superblock.clone()));
        drop(image);
        let manifest =
            Manifest { log: head.log, lineage: head.lineage, log_bytes: head.log_bytes, last_segment, files };
        self.await_log(&id, head)?;
        let deadline_us = shared.clock.boot_us() + MAX_PAUSE.as_micros() as u64;
        let publish = || {
            // Retention may already have deleted the parts of a snapshot that another one has overtaken.
            if store.snapshots()?.last().is_none_or(|newest| newest.seq <= id.seq) {
                shared.upload(store, &id.name(), &manifest, vec![superblock.clone()])?;
                tracing::info!(seq = id.seq, "archived a snapshot");
            }
            Ok(())
        };
        self.repeat(publish, || shared.clock.boot_us() >= deadline_us)
    }

    /// With tiering, uploads a finished segment in the form that offloading needs, so that it is stored once. Returns the
    /// name of its receipt, or `None` if the segment has to be archived in parts.
    fn tiered_copy(&self, stores: &Stores, segment: FileNumber) -> Result<Option<String>> {
        let (Shared { options, status, .. }, LogFiles { fs, layout, log, .. }) = (self.shared, &self.files);
        let Some(url) = stores.own().filter(|_| options.offloads) else {
            return Ok(None);
        };
        let is_stub = copy_of(&fs.open(&layout.path(FileKind::Segment, segment), OpenMode::Read)?)?.is_some();
        if is_stub || self.shared.control().is_stopped {
            return Ok(None);
        }
        let open = || Local::open(fs, layout, *log, segment);
        let upload = || {
            compress(options, status, *log, segment);
            open()?.upload(stores, url)
        };
        match open().and_then(|local| Receipt::secure(stores, url, &local.name(), Some(upload))) {
            Err(error) if is_damage(&error) => Ok(None),
            receipt => Ok(receipt?.map(|receipt| receipt.copy().name())),
        }
    }

    /// Whether the newest snapshot and the log after it hold the valid contents of a file.
    fn has_valid_copy(&self, name: &str, head: &Entry) -> bool {
        self.usable().is_some_and(|(id, _)| id.entry > head.base)
            && self.corrupt_files().all(|corrupt| corrupt != name)
    }

    /// The tables, finished segments and index files of the previous snapshot whose parts all exist. Another node may have
    /// uploaded them: within one lineage, a finished segment has the same messages at the same positions on every node.
    fn reusable(&mut self, store: &Store, head: &Entry) -> Result<HashMap<String, StoredFile>> {
        let Some((_, previous)) =
            self.newest.as_ref().filter(|(_, previous)| previous.lineage == head.lineage)
        else {
            return Ok(HashMap::new());
        };
        let complete = self.inventory.complete(store, previous)?.into_iter();
        let finished =
            complete.filter(|file| (file.is_table() || file.is_finished_in(previous)) && !file.is_corrupt);
        Ok(finished.map(|file| (file.name.clone(), file.clone())).collect())
    }

    fn upload_part(&self, store: &Store, export: &Export, name: &str, data: &Bytes) -> Result<()> {
        let blocks = data.chunks(BLOCK_BYTES).rposition(|block| !is_blank(block)).map_or(0, |last| last + 1);
        let (header, body) = (Part { bytes: data.len() as u64 }, data.slice(..blocks * BLOCK_BYTES));
        self.repeat(
            || self.shared.upload(store, name, &header, vec![body.clone()]),
            || export.pin.is_revoked(),
        )
    }

    /// Repeats a failed upload, so that a short outage does not restart a large snapshot.
    fn repeat(&self, upload: impl Fn() -> Result<()>, is_too_late: impl Fn() -> bool) -> Result<()> {
        loop {
            match upload() {
                // The name is unique, so the object is from an attempt whose response was lost.
                Ok(()) | Err(ArchiveError::Exists(_)) => {
                    self.shared.report(Task::Snapshots, self.corruption());
                    return Ok(());
                }
                Err(error) => {
                    let control = self.shared.control();
                    if control.is_stopped || control.is_shipped || is_too_late() {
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
        self.shared.update(|control| control.wanted_seq = id.seq);
        let reached = |control: &Control| control.head.filter(|head| head.last_seq >= id.seq);
        loop {
            let control =
                self.shared.wait(RETRY_PAUSE, |control| control.is_shipped || reached(control).is_some());
            match reached(&control) {
                Some(head) if head.lineage == since.lineage && head.number >= since.number => return Ok(()),
                None if !control.is_shipped && !control.is_stopped => {}
                _ => {
                    return Err(ArchiveError::Store(
                        "the archived commits do not reach the snapshot; it will be taken again".to_owned(),
                    ));
                }
            }
        }
    }

    fn expire(&mut self, store: &Store) -> Result<()> {
        let erasure = &self.shared.status.meters().erasure;
        let round = erasure.requested.get();
        if erasure.holds.lock().0 != round {
            let holds = store.holds()?.into_iter().map(|(name, hold)| format!("{name} of {}", hold.holder));
            *erasure.holds.lock() = (round, holds.collect());
        }
        // Older snapshots and log objects may hold the last copy of what is lost.
        let (url, findings) = (
            self.shared.options.location.to_string(),
            self.shared.status.meters().tiering.findings.load_full(),
        );
        if self.usable().is_none()
            || findings.iter().any(|it| it.affected.subject.as_ref().is_none_or(|it| *it == url))
        {
            return Ok(());
        }
        let now_us = self.shared.clock.wall_us();
        let cutoff_us = now_us.saturating_sub(self.shared.options.limits.retention.as_micros() as u64);
        if self.retention.is_due(&self.listed, cutoff_us) {
            self.retention.expire(store, cutoff_us, now_us)?;
            self.list(store)?;
        }
        let has_copies =
            self.shared.options.offloads || self.shared.status.meters().tiering.enabled.get() == 1;
        let interval = if has_copies {
            self.shared.options.limits.snapshot_interval.min(SWEEP_INTERVAL)
        } else {
            24 * SWEEP_INTERVAL
        };
        let due_us = self.swept_us + interval.as_micros() as u64;
        if self.shared.clock.boot_us() >= due_us.max(self.shared.control().keeps_copies_until_us) {
            self.sweep_copies(store)?;
            self.swept_us = self.shared.clock.boot_us();
        }
        Ok(())
    }

    /// Deletes the copies of segments that neither a snapshot nor this node's files refer to.
    fn sweep_copies(&mut self, store: &Store) -> Result<()> {
        let LogFiles { fs, layout, .. } = &self.files;
        let (mut needed, newer) = self.retention.segments(store)?;
        needed.extend(layout.numbers(fs, FileKind::Segment)?.0);
        let retired: HashSet<_> = history::list(fs, layout)?.into_iter().map(|file| file.original).collect();
        let held = store.sweep_copies(|segment| {
            segment >= newer
                || needed.contains(&segment)
                || retired.contains(&layout.path(FileKind::Segment, segment))
        })?;
        let problems = &self.shared.status.meters().problems;
        problems.clear(Code::ArchiveHeld);
        held.into_iter().for_each(|problem| problems.raise(problem));
        Ok(())
    }
}

pub(super) fn corrupt_source(name: &str) -> ArchiveError {
    ArchiveError::Invalid(format!(
        "{name} is corrupt or missing on this node, so the archive keeps its earlier snapshot and all commits since; \
         run `combctl verify`, and repair the node or restore it from the archive"
    ))
}

fn problem(error: ArchiveError) -> Problem {
    Problem::failure(format!("cannot write a snapshot: {error}"))
}

fn expiry_problem(error: ArchiveError) -> Problem {
    let remedy = match error.damaged_object().is_some_and(|name| name.starts_with(HOLDS)) {
        true => {
            "Restore that hold in the store. Delete it only if no backup or restored directory needs offloaded segments"
        }
        false => {
            "Check the permission to delete, and that archive.retention_seconds is not shorter than a retention lock of the store"
        }
    };
    Problem::failure(format!("cannot delete expired objects: {error}; uploads continue. {remedy}"))
}

/// `None` if the object is missing or corrupt.
pub(super) fn readable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.damaged_object().is_some() => Ok(None),
        result => result.map(Some),
    }
}
