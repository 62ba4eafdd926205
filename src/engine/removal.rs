//! Getting rid of segments that hold nothing that counts any more.
//!
//! Invariants:
//! - A file goes only when the older kept checkpoint is past the record that dropped its segment: no start, not even
//!   one that has to fall back to the older checkpoint, asks for it then.
//! - A file is written over only when nobody else holds it: no reader, open or not, and no other name of it.
//! - A file whose reader somebody holds is open for them before its name goes.
//! - Two dead files are kept to be written over at most; the rest is unlinked.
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

/// Dead files that are kept to be written over.
const RECYCLABLE_MAX: usize = 2;

/// Bytes of frames that one job collects, about.
const COLLECTED_BYTES: usize = 1 << 20;

/// Bytes of runs in a stretch, about, where there are several: so that there are few stretches, and what counts in one that
/// counts in part is known well enough.
const STRETCH_BYTES: u64 = 64 << 10;

/// A segment that was dropped.
#[derive(Debug)]
pub struct Dropped<File> {
    /// The segment.
    pub segment: FileNumber,
    /// The group whose record dropped it, or a later one.
    pub seq: Seq,
    /// The engine's reader of it. Whoever still reads holds it too.
    pub reader: Arc<Reader<File>>,
}

/// A file that no kept checkpoint needs.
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

/// Frames of a segment: where each one's body begins, and the body.
pub type Frames = Vec<(u64, bytes::Bytes)>;

/// What waits to be removed, and what may be written over.
#[derive(Debug)]
pub struct Removal<File> {
    pub(super) dropped: Vec<Dropped<File>>,
    pub(super) recyclable: Vec<PathBuf>,
    /// A segment was made of what is kept free: the next dead file gives its space back.
    pub(super) owes: bool,
    pub(super) collecting: Option<(FileNumber, Walk<File>)>,
    pub(super) history: History,
    pub(crate) tier: Arc<Tier>,
    pub(super) frame_sizes: FrameSizes,
    pub(super) id_maps: Option<super::id_maps::IdMapManager<File>>,
    pub(super) headroom: Arc<Headroom>,
    /// For the superblock writes that release files.
    pub(super) version: WrittenVersion,
    pub(super) tables: super::tables::work::TableWork,
    pub(crate) extractions: super::extraction::Extractions,
    pins: Pins,
    /// Obsolete files that wait for a pin, with their sizes.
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

    /// Whether a segment that was dropped up to this commit, or an obsolete table, still has its file.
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
    /// Removes what both kept checkpoints are past. Whatever fails is tried again at the next occasion.
    pub(super) fn remove_dropped(&mut self) {
        let [(older, _), _] = self.checkpoints.as_slice() else { return };
        let (gone, wait) =
            std::mem::take(&mut self.removal.dropped).into_iter().partition(|dropped| dropped.seq <= *older);
        self.removal.dropped = wait;
        for dropped in gone {
            self.filters.remove(dropped.segment);
            self.removal.id_maps.iter_mut().for_each(|keeper| keeper.dropped(dropped.segment));
            // A segment that cannot be removed returns to the list.
            let _ = self.retire(Obsolete::Segment(dropped));
        }
    }

    /// The pins that delay the removal of files.
    #[must_use]
    pub fn pins(&self) -> Pins {
        self.removal.pins.clone()
    }

    /// Removes an obsolete file now, or when no pin holds it.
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

    /// Removes a segment and its index; whether its file was kept to be written over.
    fn remove(&mut self, dropped: &Dropped<F::File>) -> io::Result<bool> {
        assert!(
            self.checkpoints.iter().all(|(seq, _)| dropped.seq <= *seq),
            "invariant violated: a kept checkpoint needs segment {}",
            dropped.segment
        );
        let path = self.layout.path(FileKind::Segment, dropped.segment);
        self.removal.history.discard(&self.fs, &self.layout.index(dropped.segment))?;
        // The engine gives nobody this reader any more, so the count only falls.
        let is_ours = Arc::strong_count(&dropped.reader) == 1;
        let there = match self.fs.open(&path, OpenMode::Read) {
            Ok(file) => Some(file.bytes()?),
            // An earlier try took the name away, and what came behind that failed.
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

    /// Makes the next segment out of a dead one, if there is one: zeros over its whole size, which takes no space.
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

    /// The next frames of a sealed segment. Only the released `Job::Collect` uses this.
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

    /// The stretches of messages that the index of a segment names.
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
        // The stub of a lost index still has its spans. They name the same messages, so the segment can be dropped when
        // none is retained. Their sizes are estimates.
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
