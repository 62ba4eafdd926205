//! Removes the files that the log no longer needs: dropped segments, old checkpoints, cursor files and tables.
//!
//! A segment is *dropped* by a record in the log when it has no live data. The maintenance thread later deletes its
//! file, moves it to the history, or *recycles* it: overwrites it with zeros to make a new segment.
//!
//! Invariants:
//! - A segment's file is removed only when the older retained checkpoint includes the drop. Recovery then never needs
//!   it, even if it falls back to that checkpoint.
//! - A file is recycled only if it has no reader and no other hard link.
//! - If a request still holds the segment's reader, the file is opened for it before it is unlinked.
//! - At most two files are kept for recycling.
//! - A pinned checkpoint delays all files that became obsolete after it, which keeps the order that `history` requires.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::engine::history::History;
use crate::engine::maintenance::Maintenance;
use crate::engine::preparation::FrameSizes;
use crate::engine::readers::Reader;
use crate::engine::space::Stretch;
use crate::engine::superblock::WrittenVersion;
use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::format::run::RUN_HEADER_BYTES;
use crate::io::{Fs, FsFile, OpenMode, Unavailable, remove_if_there};
use crate::log::files::Blank;
use crate::log::sealed::IndexError;
use crate::log::walk::Walk;
use crate::types::{FileNumber, Offset, Seq};

use super::headroom::Headroom;
use super::index_file::IndexFileError;
use super::pins::{FileId, Pins};
use super::tier::{Tier, Wait};

/// The maximum number of dropped segments whose files are kept for recycling.
const RECYCLABLE_MAX: usize = 2;

/// The approximate size of the frames that one `Job::Collect` returns.
const COLLECTED_BYTES: usize = 1 << 20;

/// The maximum size of a `Stretch` that combines several runs. It keeps the list short, while the live size of a partly
/// live stretch can still be estimated well.
const STRETCH_BYTES: u64 = 64 << 10;

/// A dropped segment whose file has not been removed yet.
#[derive(Debug)]
pub struct Dropped<File> {
    /// The number of the segment.
    pub segment: FileNumber,
    /// The seq of the commit that dropped the segment, or of a later commit.
    pub seq: Seq,
    /// The segment's reader. Requests that are still reading hold other references to it.
    pub reader: Arc<Reader<File>>,
}

/// A file that no retained checkpoint needs.
#[derive(Debug)]
pub(super) enum Obsolete<File> {
    Checkpoint(Seq),
    CursorFile(FileNumber),
    Table(u64),
    Segment(Dropped<File>),
}

impl<File> Obsolete<File> {
    fn id(&self) -> FileId {
        let (kind, number, dropped) = match self {
            Obsolete::Checkpoint(seq) => (FileKind::Checkpoint, FileNumber(seq.0), None),
            Obsolete::Table(number) => (FileKind::Checkpoint, FileNumber(*number), None),
            Obsolete::CursorFile(number) => (FileKind::Cursor, *number, None),
            Obsolete::Segment(dropped) => (FileKind::Segment, dropped.segment, Some(dropped.seq)),
        };
        FileId { kind, number, dropped }
    }
}

/// The message frames of a segment, each as the position of its body in the file and the body.
pub type Frames = Vec<(u64, bytes::Bytes)>;

/// The files that wait to be removed or recycled. It also holds the maintenance thread's other private state, because
/// `Maintenance` is a released type and cannot gain fields.
#[derive(Debug)]
pub struct Removal<File> {
    pub(super) dropped: Vec<Dropped<File>>,
    pub(super) recyclable: Vec<PathBuf>,
    /// Whether a segment was created from the disk reserve. The next dropped segment is then not recycled, which
    /// returns the space.
    pub(super) owes: bool,
    pub(super) collecting: Option<(FileNumber, Walk<File>)>,
    pub(super) history: History,
    pub(crate) tier: Arc<Tier>,
    pub(super) frame_sizes: FrameSizes,
    pub(super) id_maps: Option<super::id_maps::IdMapManager<File>>,
    pub(super) headroom: Arc<Headroom>,
    /// The format version in which the superblock is written.
    pub(super) version: WrittenVersion,
    pub(super) tables: super::tables::work::TableWork,
    pub(crate) extractions: super::extraction::Extractions,
    pins: Pins,
    /// Obsolete files that wait for a pin to be released, with their sizes.
    held: Vec<(Obsolete<File>, u64)>,
}

impl<File> Default for Removal<File> {
    fn default() -> Removal<File> {
        Removal::new(History::default(), Pins::default(), WrittenVersion::default())
    }
}

impl<File> Removal<File> {
    fn holds_checkpoint(&self) -> bool {
        self.held.iter().any(|(file, _)| matches!(file, Obsolete::Checkpoint(_)))
    }

    /// Returns whether a file still exists for an obsolete table, or for a segment that was dropped at or before `seq`.
    pub(super) fn keeps_files_of(&self, seq: Seq) -> bool {
        let is_old = |file: &Obsolete<File>| {
            matches!(file, Obsolete::Table(_)) || file.id().dropped.is_some_and(|it| it <= seq)
        };
        self.dropped.iter().any(|it| it.seq <= seq) || self.held.iter().any(|(file, _)| is_old(file))
    }

    pub(crate) fn new(history: History, pins: Pins, version: WrittenVersion) -> Removal<File> {
        Removal {
            version,
            history,
            pins,
            held: Vec::new(),
            extractions: Default::default(),
            tables: Default::default(),
            tier: Arc::default(),
            dropped: Vec::new(),
            recyclable: Vec::new(),
            owes: false,
            collecting: None,
            frame_sizes: FrameSizes::default(),
            id_maps: None,
            headroom: Arc::default(),
        }
    }
}

impl<F: Fs> Maintenance<F> {
    /// Removes the segments whose drop both retained checkpoints include. A removal that fails is retried at the next
    /// call.
    pub(super) fn remove_dropped(&mut self) {
        let [(older, _), _] = self.checkpoints.as_slice() else { return };
        let (gone, wait) =
            std::mem::take(&mut self.removal.dropped).into_iter().partition(|dropped| dropped.seq <= *older);
        self.removal.dropped = wait;
        for dropped in gone {
            self.filters.remove(dropped.segment);
            self.removal.id_maps.iter_mut().for_each(|keeper| keeper.dropped(dropped.segment));
            // If the removal fails, `discard` logs it and puts the segment back on the list.
            let _ = self.retire(Obsolete::Segment(dropped));
        }
    }

    /// The pins that delay the removal of files.
    #[must_use]
    pub fn pins(&self) -> Pins {
        self.removal.pins.clone()
    }

    /// Removes an obsolete file now, or queues it until no pin holds it.
    pub(super) fn retire(&mut self, file: Obsolete<F::File>) -> io::Result<()> {
        let (pins, id) = (self.pins(), file.id());
        let locked = pins.lock();
        if self.removal.held.iter().any(|(held, _)| held.id() == id) {
            return Ok(());
        }
        if !self.removal.holds_checkpoint() && !locked.holds(id) {
            return self.discard(file);
        }
        let size =
            |path: &PathBuf| self.fs.open(path, OpenMode::Read).and_then(|file| file.bytes()).unwrap_or(0);
        let bytes = match file {
            Obsolete::Table(number) => self.layout.table(number).iter().map(size).sum(),
            _ => size(&self.layout.path(id.kind, id.number)),
        };
        pins.set_held_bytes(pins.held_bytes() + bytes);
        self.removal.held.push((file, bytes));
        Ok(())
    }

    /// Removes the obsolete files whose pins are gone. This happens before every job, and once a second in [`Maintenance::run`].
    pub fn remove_released(&mut self) {
        self.remove_held(0);
    }

    /// Like `remove_released`, but revokes pins while fewer than `wanted_bytes` are free.
    pub(super) fn remove_held(&mut self, wanted_bytes: u64) {
        if self.removal.held.is_empty() {
            return;
        }
        let (pins, mut free_bytes, mut is_blocked) = (self.pins(), None, false);
        for (file, bytes) in std::mem::take(&mut self.removal.held) {
            let measure = || self.fs.free_bytes(self.layout.root()).unwrap_or(u64::MAX);
            let is_short = wanted_bytes > 0 && *free_bytes.get_or_insert_with(measure) < wanted_bytes;
            let (id, locked) = (file.id(), pins.lock());
            locked.revoke(id, if is_short { u64::MAX } else { pins.held_bytes() });
            if is_blocked || locked.holds(id) {
                is_blocked |= id.kind == FileKind::Checkpoint;
                self.removal.held.push((file, bytes));
                continue;
            }
            pins.set_held_bytes(pins.held_bytes().saturating_sub(bytes));
            if let Err(error) = self.discard(file).and_then(|()| self.fs.sync_dir(&self.layout.dir(id.kind)))
            {
                tracing::error!(
                    "cannot remove an obsolete file: {error}; check the disk and the directory's permissions"
                );
            }
            free_bytes = None;
        }
    }

    fn discard(&mut self, file: Obsolete<F::File>) -> io::Result<()> {
        let FileId { kind, number, .. } = file.id();
        if let Obsolete::Table(number) = file {
            self.removal.tables.assert_unused(number);
            return self
                .layout
                .table(number)
                .iter()
                .try_for_each(|path| self.removal.history.discard(&self.fs, path));
        }
        let Obsolete::Segment(dropped) = file else {
            return self.removal.history.discard(&self.fs, &self.layout.path(kind, number));
        };
        match self.remove(&dropped) {
            Ok(recycled) => tracing::debug!(segment = %number, recycled, "removed a segment"),
            Err(error) => {
                tracing::error!(
                    "cannot remove segment {number}: {error}; retrying. Check the disk and the directory's permissions"
                );
                self.removal.dropped.push(dropped);
            }
        }
        Ok(())
    }

    /// Removes a segment and its index file. Returns whether the segment's file was kept for recycling.
    fn remove(&mut self, dropped: &Dropped<F::File>) -> io::Result<bool> {
        assert!(
            self.checkpoints.iter().all(|(seq, _)| dropped.seq <= *seq),
            "invariant violated: a kept checkpoint needs segment {}",
            dropped.segment
        );
        let path = self.layout.path(FileKind::Segment, dropped.segment);
        self.removal.history.discard(&self.fs, &self.layout.index(dropped.segment))?;
        // The engine no longer hands out this reader, so the reference count cannot increase.
        let is_ours = Arc::strong_count(&dropped.reader) == 1;
        let there = match self.fs.open(&path, OpenMode::Read) {
            Ok(file) => Some(file.bytes()?),
            // An earlier attempt removed the file and failed in a later step.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if !is_ours && there.is_some() {
            dropped.reader.keep()?;
        }
        let is_kept = self.removal.history.keep(&self.fs, &path);
        let recycle = is_ours
            && !is_kept
            && !std::mem::take(&mut self.removal.owes)
            && self.removal.recyclable.len() < RECYCLABLE_MAX
            && there == Some(self.settings.segment_bytes)
            && self.fs.links(&path)? == 1;
        if recycle {
            let dead = self.layout.spare_dir().join(format!("{:016}.dead.tmp", dropped.segment.0));
            remove_if_there(&self.fs, &dead)?;
            self.fs.rename(&path, &dead)?;
            self.removal.recyclable.push(dead);
        } else {
            remove_if_there(&self.fs, &path)?;
        }
        self.fs.sync_dir(&self.layout.dir(FileKind::Segment))?;
        Ok(recycle)
    }

    /// Creates a segment by zeroing the file of a dropped one, which needs no new disk space. Returns `false` if no
    /// suitable file is available.
    pub(super) fn recycle(&mut self, header: &FileHeader, blank: Blank) -> io::Result<bool> {
        if header.kind != FileKind::Segment || header.file_bytes != self.settings.segment_bytes {
            return Ok(false);
        }
        let Some(dead) = self.removal.recyclable.pop() else { return Ok(false) };
        let file = self.fs.open(&dead, OpenMode::Write)?;
        blank.initialize(&file, header)?;
        self.fs.rename(&dead, &self.layout.path(header.kind, header.number))?;
        self.fs.sync_dir(&self.layout.dir(header.kind))?;
        self.fs.sync_dir(&self.layout.spare_dir())?;
        Ok(true)
    }

    /// Reads the next message frames of a sealed segment. Only the released `Job::Collect` uses this.
    pub(super) fn collect(&mut self, segment: FileNumber, begin: bool) -> Result<Frames, IndexFileError> {
        let path = self.layout.path(FileKind::Segment, segment);
        let walk = match self.removal.collecting.take() {
            Some((number, walk)) if number == segment && !begin => Some(walk),
            _ if begin => {
                let file = self.fs.open(&path, OpenMode::Read)?;
                let walk = Walk::open(file, self.log, FileKind::Segment, segment)
                    .map_err(|error| IndexFileError::segment(&path, error))?;
                self.removal.tier.attach(walk.content(), Wait::Never);
                Some(walk)
            }
            _ => None,
        };
        let mut frames = Frames::new();
        let Some(mut walk) = walk else { return Ok(frames) };
        let mut bytes = 0;
        while bytes < COLLECTED_BYTES {
            let found = match walk.next_message_frame(&path) {
                Err(IndexFileError::Io(error)) if Unavailable::of(&error) == Some(&Unavailable::Pending) => {
                    break;
                }
                found => found?,
            };
            let Some(found) = found else { return Ok(frames) };
            bytes += found.body.len();
            frames.push((found.position + FRAME_HEADER_BYTES as u64, found.body));
        }
        self.removal.collecting = Some((segment, walk));
        Ok(frames)
    }

    /// Lists the stretches of consecutive messages in a segment, from its index file.
    pub(super) fn list(&self, segment: FileNumber) -> Result<Vec<Stretch>, IndexError> {
        let sealed = self.open_index(segment)?;
        let mut stretches: Vec<Stretch> = Vec::new();
        let listed = sealed.each_run(&mut |run| {
            if run.bare {
                return;
            }
            let end = Offset(run.base.0 + u64::from(run.count));
            let bytes = RUN_HEADER_BYTES as u64 + u64::from(run.bytes);
            match stretches.last_mut() {
                Some(last)
                    if (last.partition, last.end) == (run.partition, run.base)
                        && last.bytes + bytes <= STRETCH_BYTES =>
                {
                    last.end = end;
                    last.bytes += bytes;
                }
                _ => stretches.push(Stretch { partition: run.partition, base: run.base, end, bytes }),
            }
        });
        // If the archive has lost the index file, use the spans in its stub. They cover the same messages, so the
        // segment can still be dropped when none of them is retained. Their sizes are estimates.
        let is_lost = listed.is_err() && self.removal.tier.fetcher.is_lost(segment);
        let Some(stub) = sealed.content().offloaded().filter(|_| is_lost) else {
            return listed.map(|()| stretches);
        };
        let run_bytes = stub.header.copy.messages.logical_bytes / u64::from(sealed.info().runs.max(1));
        stretches.clear();
        sealed.spans(&mut |span| {
            let bytes = run_bytes * u64::from(span.runs);
            stretches.extend((!span.bare).then_some(Stretch {
                partition: span.partition,
                base: span.base,
                end: span.end,
                bytes,
            }));
        })?;
        Ok(stretches)
    }
}
