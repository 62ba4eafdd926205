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

use super::Layout;
use super::history::History;
use super::pins::{FileId, Pins};
use super::readers::Reader;
use super::tables::work::TableWork;
use crate::format::file_header::{FileHeader, FileKind};
use crate::io::{Fs, FsFile, OpenMode, remove_if_there};
use crate::log::files::Blank;
use crate::types::{FileNumber, Seq};

/// The maximum number of dropped segments whose files are kept for recycling.
const RECYCLABLE_MAX: usize = 2;

/// A dropped segment whose file has not been removed yet.
#[derive(Debug)]
pub struct Dropped<File> {
    /// The number of the segment.
    pub(super) segment: FileNumber,
    /// The seq of the commit that dropped the segment, or of a later commit.
    pub(super) seq: Seq,
    /// The segment's reader. Requests that are still reading hold other references to it.
    pub(super) reader: Arc<Reader<File>>,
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

/// The retained checkpoints, and the files that wait to be removed or recycled. The methods that can remove a table take
/// the [`TableWork`], to assert that the table is unused.
pub(super) struct Removal<F: Fs> {
    fs: F,
    layout: Layout,
    segment_bytes: u64,
    /// The retained checkpoints, oldest first, each with the first cursor file that its replay needs.
    checkpoints: Vec<(Seq, FileNumber)>,
    dropped: Vec<Dropped<F::File>>,
    recyclable: Vec<PathBuf>,
    /// Whether a segment was created from the disk reserve. The next dropped segment is then not recycled, which
    /// returns the space.
    owes: bool,
    history: History,
    pins: Pins,
    /// Obsolete files that wait for a pin to be released, with their sizes.
    held: Vec<(Obsolete<F::File>, u64)>,
}

impl<F: Fs> Removal<F> {
    pub(super) fn new(
        fs: &F,
        layout: &Layout,
        segment_bytes: u64,
        checkpoints: Vec<(Seq, FileNumber)>,
        history: History,
        pins: &Pins,
    ) -> Removal<F> {
        Removal {
            fs: fs.clone(),
            layout: layout.clone(),
            segment_bytes,
            checkpoints,
            dropped: Vec::new(),
            recyclable: Vec::new(),
            owes: false,
            history,
            pins: pins.clone(),
            held: Vec::new(),
        }
    }

    /// The seq of the newest valid checkpoint, or 0 if there is none.
    pub(super) fn newest_checkpoint(&self) -> Seq {
        self.checkpoints.last().map_or(Seq(0), |(seq, _)| *seq)
    }

    /// Adds a checkpoint that the superblock names. Then removes all but the two newest checkpoints, and the cursor files
    /// that the older of the two does not need.
    pub(super) fn add_checkpoint(
        &mut self,
        seq: Seq,
        cursor_file: FileNumber,
        tables: &TableWork,
    ) -> io::Result<()> {
        self.checkpoints.push((seq, cursor_file));
        while self.checkpoints.len() > 2 {
            let (old, _) = self.checkpoints.remove(0);
            self.retire(Obsolete::Checkpoint(old), tables)?;
        }
        if let [(_, first_needed), _] = *self.checkpoints.as_slice() {
            let (numbers, _) = self.layout.numbers(&self.fs, FileKind::Cursor)?;
            for number in numbers.into_iter().filter(|number| *number < first_needed) {
                self.retire(Obsolete::CursorFile(number), tables)?;
            }
            self.fs.sync_dir(&self.layout.dir(FileKind::Cursor))?;
        }
        self.fs.sync_dir(&self.layout.dir(FileKind::Checkpoint))
    }

    pub(super) fn add_dropped(&mut self, dropped: Dropped<F::File>) {
        self.dropped.push(dropped);
    }

    /// The number of dropped segments that wait for a checkpoint.
    pub(super) fn waiting(&self) -> usize {
        self.dropped.len()
    }

    pub(super) fn note_reserve_used(&mut self) {
        self.owes = true;
    }

    /// Stops recycling the files that are kept for it, so that the caller can delete them.
    pub(super) fn forget_recyclable(&mut self) {
        self.recyclable.clear();
    }

    /// The wall-clock time at which the newest file of the history expires, or 0 if there is none.
    pub(super) fn history_end_us(&self) -> u64 {
        self.history.end_us()
    }

    pub(super) fn expire_history(&mut self) {
        self.history.expire(&self.fs);
    }

    /// Deletes history, and then pinned files, until this many bytes are free.
    pub(super) fn make_space(&mut self, bytes: u64, tables: &TableWork) {
        self.history.make_space(&self.fs, bytes);
        self.remove_held(bytes, tables);
        // With a recovery window, the released files have only moved to the history.
        self.history.make_space(&self.fs, bytes);
    }

    fn holds_checkpoint(&self) -> bool {
        self.held.iter().any(|(file, _)| matches!(file, Obsolete::Checkpoint(_)))
    }

    /// Returns whether a file still exists for an obsolete table, or for a segment that was dropped at or before `seq`.
    pub(super) fn keeps_files_of(&self, seq: Seq) -> bool {
        let is_old = |file: &Obsolete<F::File>| {
            matches!(file, Obsolete::Table(_)) || file.id().dropped.is_some_and(|it| it <= seq)
        };
        self.dropped.iter().any(|it| it.seq <= seq) || self.held.iter().any(|(file, _)| is_old(file))
    }

    /// Removes the segments whose drop both retained checkpoints include, and calls `forget` for each. A removal that
    /// fails is retried at the next call.
    pub(super) fn remove_dropped(&mut self, tables: &TableWork, mut forget: impl FnMut(FileNumber)) {
        let [(older, _), _] = self.checkpoints.as_slice() else { return };
        let (gone, wait) =
            std::mem::take(&mut self.dropped).into_iter().partition(|dropped| dropped.seq <= *older);
        self.dropped = wait;
        for dropped in gone {
            forget(dropped.segment);
            // If the removal fails, `discard` logs it and puts the segment back on the list.
            let _ = self.retire(Obsolete::Segment(dropped), tables);
        }
    }

    pub(super) fn pins(&self) -> Pins {
        self.pins.clone()
    }

    /// Removes an obsolete file now, or queues it until no pin holds it.
    pub(super) fn retire(&mut self, file: Obsolete<F::File>, tables: &TableWork) -> io::Result<()> {
        let (pins, id) = (self.pins(), file.id());
        let locked = pins.lock();
        if self.held.iter().any(|(held, _)| held.id() == id) {
            return Ok(());
        }
        if !self.holds_checkpoint() && !locked.holds(id) {
            return self.discard(file, tables);
        }
        let size =
            |path: &PathBuf| self.fs.open(path, OpenMode::Read).and_then(|file| file.bytes()).unwrap_or(0);
        let bytes = match file {
            Obsolete::Table(number) => self.layout.table(number).iter().map(size).sum(),
            _ => size(&self.layout.path(id.kind, id.number)),
        };
        pins.set_held_bytes(pins.held_bytes() + bytes);
        self.held.push((file, bytes));
        Ok(())
    }

    /// Removes the obsolete files whose pins are gone. It revokes pins while fewer than `wanted_bytes` are free.
    pub(super) fn remove_held(&mut self, wanted_bytes: u64, tables: &TableWork) {
        if self.held.is_empty() {
            return;
        }
        let (pins, mut free_bytes, mut is_blocked) = (self.pins(), None, false);
        for (file, bytes) in std::mem::take(&mut self.held) {
            let measure = || self.fs.free_bytes(self.layout.root()).unwrap_or(u64::MAX);
            let is_short = wanted_bytes > 0 && *free_bytes.get_or_insert_with(measure) < wanted_bytes;
            let (id, locked) = (file.id(), pins.lock());
            locked.revoke(id, if is_short { u64::MAX } else { pins.held_bytes() });
            if is_blocked || locked.holds(id) {
                is_blocked |= id.kind == FileKind::Checkpoint;
                self.held.push((file, bytes));
                continue;
            }
            pins.set_held_bytes(pins.held_bytes().saturating_sub(bytes));
            if let Err(error) =
                self.discard(file, tables).and_then(|()| self.fs.sync_dir(&self.layout.dir(id.kind)))
            {
                tracing::error!(
                    "cannot remove an obsolete file: {error}; check the disk and the directory's permissions"
                );
            }
            free_bytes = None;
        }
    }

    fn discard(&mut self, file: Obsolete<F::File>, tables: &TableWork) -> io::Result<()> {
        let FileId { kind, number, .. } = file.id();
        if let Obsolete::Table(number) = file {
            tables.assert_unused(number);
            return self
                .layout
                .table(number)
                .iter()
                .try_for_each(|path| self.history.discard(&self.fs, path));
        }
        let Obsolete::Segment(dropped) = file else {
            return self.history.discard(&self.fs, &self.layout.path(kind, number));
        };
        match self.remove(&dropped) {
            Ok(recycled) => tracing::debug!(segment = %number, recycled, "removed a segment"),
            Err(error) => {
                tracing::error!(
                    "cannot remove segment {number}: {error}; retrying. Check the disk and the directory's permissions"
                );
                self.dropped.push(dropped);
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
        self.history.discard(&self.fs, &self.layout.index(dropped.segment))?;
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
        let is_kept = self.history.keep(&self.fs, &path);
        let recycle = is_ours
            && !is_kept
            && !std::mem::take(&mut self.owes)
            && self.recyclable.len() < RECYCLABLE_MAX
            && there == Some(self.segment_bytes)
            && self.fs.links(&path)? == 1;
        if recycle {
            let dead = self.layout.spare_dir().join(format!("{:016}.dead.tmp", dropped.segment.0));
            remove_if_there(&self.fs, &dead)?;
            self.fs.rename(&path, &dead)?;
            self.recyclable.push(dead);
        } else {
            remove_if_there(&self.fs, &path)?;
        }
        self.fs.sync_dir(&self.layout.dir(FileKind::Segment))?;
        Ok(recycle)
    }

    /// Creates a segment by zeroing the file of a dropped one, which needs no new disk space. Returns `false` if no
    /// suitable file is available.
    pub(super) fn recycle(&mut self, header: &FileHeader, blank: Blank) -> io::Result<bool> {
        if header.kind != FileKind::Segment || header.file_bytes != self.segment_bytes {
            return Ok(false);
        }
        let Some(dead) = self.recyclable.pop() else { return Ok(false) };
        let file = self.fs.open(&dead, OpenMode::Write)?;
        blank.initialize(&file, header)?;
        self.fs.rename(&dead, &self.layout.path(header.kind, header.number))?;
        self.fs.sync_dir(&self.layout.dir(header.kind))?;
        self.fs.sync_dir(&self.layout.spare_dir())?;
        Ok(true)
    }
}
