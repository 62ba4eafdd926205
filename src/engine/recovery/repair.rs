//! The end of recovery: the tail rule, what it cuts, and the lanes that go on.
//!
//! Invariant: nothing is zeroed before its copy in quarantine, or in the Raft log, is durable.

use std::io;
use std::path::{Path, PathBuf};

use super::marks::{Mark, hit};
use super::{ListedFile, Recovered, Recovery, RecoveryError};
use crate::engine::commit::Parts;
use crate::engine::lane::{Lane, Prepared};
use crate::engine::machine::{Impossible, Machine};
use crate::engine::readers::Readers;
use crate::engine::superblock;
use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::FrameKind;
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt, remove_if_there};
use crate::log::content::expand;
use crate::log::files::{prepare, scrub};
use crate::log::tail::{Findings, UNWRITTEN_COMMITS_MAX, Verdict, decide};
use crate::types::{Epoch, FileNumber, Seq, WallTime};

/// No later frame shows whether the last commit was durable, so its corruption looks like an interrupted write.
const CUT_ADVICE: &str = "After a power cut or a crash this is normal, and the write was not confirmed. A disk that has \
    corrupted the last confirmed write looks the same, so check the disk if it has reported errors";

impl<M: Machine + Default, F: Fs> Recovery<'_, M, F> {
    /// Fails if replay stopped at a frame of a newer version. Returns the ends of the segment and cursor lanes.
    pub(super) fn reject_newer_frames(&mut self) -> Result<[(usize, u64); 2], RecoveryError> {
        // A group that was not whole moved the segment's walk past it: go back to the end of the last whole one.
        let (segment_at, segment_from) = self.append_position(FileKind::Segment)?;
        let (cursor_at, cursor_from) = self.append_position(FileKind::Cursor)?;
        for open in self.segments.get_mut(segment_at).into_iter().chain(self.cursors.get_mut(cursor_at)) {
            if let Some(error) = open.walk(self.fs)?.newer_frame()? {
                return Err(RecoveryError::Newer { path: open.path.clone(), error });
            }
        }
        Ok([(segment_at, segment_from), (cursor_at, cursor_from)])
    }

    /// Fails if replay used a copy for a frame that its segment is now known to have had.
    pub(super) fn check_written(&self) -> Result<(), RecoveryError> {
        let Some((seq, at)) = self.redo.corrupt() else { return Ok(()) };
        Err(RecoveryError::Refused {
            path: self.layout.path(FileKind::Segment, at.segment),
            position: at.position,
            seq,
            verdict: Verdict::Corruption,
            detail: format!("commits up to seq {} are known to be durable", self.durable_seq.max(seq)),
        })
    }

    /// Collects what stands behind the last whole group in both lanes, decides, and repairs.
    pub(super) fn resolve_tail(
        &mut self,
        version: u16,
        replayable: &std::ops::Range<Seq>,
    ) -> Result<(), RecoveryError> {
        let stop = self.last_seq.next();
        let [(segment_at, segment_from), (cursor_at, cursor_from)] = self.reject_newer_frames()?;
        let mut found = Findings { vouched: self.durable_seq, ..Findings::default() };
        // A member writes both files in batches, and Raft applies again what a torn batch has lost.
        let is_member = !self.layout.raft_files(self.fs)?.is_empty();
        let batched = if is_member { UNWRITTEN_COMMITS_MAX } else { 0 };
        let mut depth = self.settings.pipeline_depth.max(batched);
        let mut dirty = Vec::new();
        for (kind, at, from) in
            [(FileKind::Segment, segment_at, segment_from), (FileKind::Cursor, cursor_at, cursor_from)]
        {
            let files = match kind {
                FileKind::Segment => &mut self.segments,
                FileKind::Cursor | FileKind::Checkpoint => &mut self.cursors,
            };
            for (index, open) in files.iter_mut().enumerate().skip(at) {
                let from = if index == at { from } else { BLOCK_BYTES as u64 };
                let header = open.header;
                depth = depth.max(header.pipeline_depth);
                let later = open.walk(self.fs)?.later_frames(from)?;
                open.close()?;
                found.vouched = found.vouched.max(later.watermark);
                if kind == FileKind::Segment {
                    self.redo.note_written(later.watermark);
                }
                found.highest_seq = found.highest_seq.max(later.highest_seq.filter(|seq| *seq >= stop));
                let window = header.max_frame_bytes * u64::from(header.pipeline_depth.max(batched) + 1);
                found.too_wide |= later.count > 0 && later.last_position > from + window;
                found.damage |= later.dirty_end > from;
                if later.dirty_end > from {
                    dirty.push((kind, index, from, later.dirty_end));
                }
            }
        }
        self.check_written()?;
        let verdict = decide(stop, depth, &found);
        hit(match verdict {
            Verdict::Corruption => Mark::Corruption,
            Verdict::Impossible => Mark::Impossible,
            Verdict::NotATornWrite => Mark::NotATornWrite,
            Verdict::CutInFlight => Mark::CutInFlight,
            Verdict::TornTail => Mark::TornTail,
            Verdict::CleanEnd => Mark::CleanEnd,
        });
        let cursor = self.cursors.get(cursor_at).map(|open| open.path.clone()).unwrap_or_default();
        // A corrupt segment is repaired from another member instead, and the checkpoints must remain usable.
        // A backup may share sealed segments.
        let can_replay = || {
            self.torn_messages.is_none()
                && self
                    .segments
                    .iter()
                    .skip(segment_at)
                    .all(|it| self.fs.links(&it.path).is_ok_and(|links| links == 1))
                && (self.checkpoint.is_none() || self.last_seq > self.superblock.0.checkpoint)
                && [stop, found.vouched.max(found.highest_seq.unwrap_or(stop))]
                    .iter()
                    .all(|seq| replayable.contains(seq))
        };
        match verdict {
            Verdict::Corruption | Verdict::Impossible | Verdict::NotATornWrite if can_replay() => {
                tracing::error!(
                    "{} is corrupt at byte {cursor_from}; applying the commits from seq {stop} again from the Raft log. Check the disk",
                    cursor.display()
                );
                self.withdraw_unread_checkpoint(version)?;
                for (kind, index, from, to) in std::mem::take(&mut dirty) {
                    let files = if kind == FileKind::Segment { &self.segments } else { &self.cursors };
                    let Some(listed) = files.get(index) else { continue };
                    self.make_writable(listed)?;
                    scrub(&self.fs.open(&listed.path, OpenMode::Write)?, from, to)?;
                }
            }
            Verdict::Corruption | Verdict::Impossible | Verdict::NotATornWrite => {
                let (path, position, or) = self.first_invalid_frame()?;
                return Err(RecoveryError::Refused {
                    path,
                    position,
                    seq: stop,
                    verdict,
                    detail: format!(
                        "commits up to seq {} are known to be durable, highest later seq found: {}{or}",
                        found.vouched,
                        found.highest_seq.map_or_else(|| "none".to_owned(), |seq| seq.to_string()),
                    ),
                });
            }
            Verdict::CutInFlight | Verdict::TornTail if is_member => {
                tracing::warn!(
                    "recovering from an interrupted write: discarding seq {stop} and later commits at {} \
                     byte {cursor_from}; the Raft log or another member supplies them again",
                    cursor.display()
                );
                self.report.cut = Some(stop);
            }
            Verdict::CutInFlight => {
                tracing::warn!(
                    "recovering from an interrupted write: discarding seq {stop} and later commits at {} \
                     byte {cursor_from}. Copies are saved in {}. {CUT_ADVICE}",
                    cursor.display(),
                    self.layout.quarantine_dir().display()
                );
                self.report.cut = Some(stop);
            }
            Verdict::TornTail => {
                tracing::warn!(
                    "discarding a torn tail (an interrupted write) at seq {stop}, {} byte {cursor_from}. \
                     {CUT_ADVICE}",
                    cursor.display()
                );
                self.report.cut = Some(stop);
            }
            Verdict::CleanEnd => {}
        }
        self.withdraw_unread_checkpoint(version)?;
        for (kind, index, from, to) in dirty {
            self.cut(kind, index, from, to)?;
        }
        Ok(())
    }

    /// Must precede every repair: those can remove frames, or reopen a segment, that the unread checkpoint relies on.
    fn withdraw_unread_checkpoint(&mut self, version: u16) -> Result<(), RecoveryError> {
        if std::mem::take(&mut self.is_newest_unread) {
            superblock::WrittenVersion::new(version).write(
                self.fs,
                self.layout,
                &mut self.superblock,
                |block| {
                    block.checkpoint = std::mem::take(&mut block.previous_checkpoint);
                },
            )?;
        }
        Ok(())
    }

    /// Index of the file in which a lane ends and the byte where its next frame goes: behind the last whole group,
    /// and behind the noops that follow it.
    ///
    /// The roll to the last segment may be lost although a record that came behind it, and that dropped the segment
    /// before, is not: nothing may ever be appended to a segment that is dropped.
    fn append_position(&mut self, kind: FileKind) -> Result<(usize, u64), RecoveryError> {
        if kind == FileKind::Segment {
            let is_dropped = |open: &ListedFile<F::File>| self.machine.is_dropped(open.number);
            while self.segments.get(self.segment_at).is_some_and(is_dropped) {
                hit(Mark::DroppedEnd);
                self.segment_at += 1;
            }
            if let Some(last) = self.segments.last().filter(|_| self.segment_at == self.segments.len()) {
                return Err(RecoveryError::MissingFile {
                    path: self.layout.path(kind, last.number.next()),
                    why: "the log records every remaining segment as deleted, so a newer segment must have existed".to_owned(),
                });
            }
        }
        let (files, at, end) = match kind {
            FileKind::Segment => (&mut self.segments, self.segment_at, &mut self.segment_end),
            FileKind::Cursor | FileKind::Checkpoint => {
                (&mut self.cursors, self.cursor_at, &mut self.cursor_end)
            }
        };
        let Some(open) = files.get_mut(at) else { return Ok((at, BLOCK_BYTES as u64)) };
        // Where the lane has moved on to a file without a whole group, it goes on at that file's beginning.
        let mut resume = match *end {
            Some((index, resume)) if index == at => resume,
            _ => open.walk(self.fs)?.beginning(),
        };
        let walk = open.walk(self.fs)?;
        walk.rewind(resume);
        while let Some(found) = walk.next_frame()? {
            match found.header.kind {
                FrameKind::Noop => {
                    self.durable_seq = self.durable_seq.max(found.header.watermark);
                    self.redo.note_written(found.header.watermark);
                    resume = walk.resume();
                }
                FrameKind::Commit | FrameKind::Seal | FrameKind::Rewrite => break,
            }
        }
        *end = Some((at, resume));
        Ok((at, resume.position))
    }

    /// File and byte of the first thing that is not whole, for a refusal; and what it may be instead, as words.
    pub(super) fn first_invalid_frame(&mut self) -> Result<(PathBuf, u64, String), RecoveryError> {
        if let Some((path, position)) = self.torn_messages.take() {
            return Ok((path, position, String::new()));
        }
        let (at, from) = self.append_position(FileKind::Cursor)?;
        let Some(open) = self.cursors.get_mut(at) else {
            return Ok((self.layout.dir(FileKind::Cursor), 0, String::new()));
        };
        let path = open.path.clone();
        let walk = open.walk(self.fs)?;
        if let Some((_, resume)) = self.cursor_end {
            walk.rewind(resume);
        }
        // A file that was left for its successor ends in its seal, in nothing, or in a torn seal.
        let is_left = match walk.next_frame()? {
            Some(found) => found.header.kind == FrameKind::Seal,
            None => walk.ends_here()?,
        };
        let later = walk.later_frames(from)?;
        let is_clean = is_left && (walk.resume().position > from || later.dirty_end == from);
        // Nor need it be this file's damage where no group follows: a noop that a crash took leaves a gap before the seal.
        let may_be_next = is_left || later.highest_seq.is_none();
        if let Some(next) = self.cursors.get_mut(at + 1).filter(|_| may_be_next) {
            let walk = next.walk(self.fs)?;
            let beginning = walk.beginning();
            let first = beginning.position;
            if walk.later_frames(first)?.dirty_end > first {
                walk.rewind(beginning);
                return Ok(match is_clean {
                    // What should stand in front of a whole frame there is what this file lost.
                    _ if walk.next_frame()?.is_some() => (path, from, String::new()),
                    true => (next.path.clone(), first, String::new()),
                    false => (path, from, format!(", or at the beginning of {}", next.path.display())),
                });
            }
        }
        Ok((path, from, String::new()))
    }

    /// The refusal where messages are missing that the records promise. It names a segment that probably lost its end, which
    /// looks like one that was left without a seal. Index files that this start made of what is left go: they would be taken
    /// for those of the whole segment when it is back.
    pub(super) fn incomplete(&mut self, error: Impossible) -> RecoveryError {
        for segment in std::mem::take(&mut self.rebuilt) {
            if let Err(error) = remove_if_there(self.fs, &self.layout.index(segment)) {
                tracing::warn!(
                    "cannot remove the incomplete index of segment {segment}: {error}; delete that index \
                     file before you restore the segment"
                );
            }
        }
        RecoveryError::Incomplete { place: self.unsealed(), error }
    }

    fn unsealed(&mut self) -> String {
        let machine = &self.machine;
        let left = self.segments.iter_mut().take(self.segment_at);
        for open in left.filter(|open| !machine.is_dropped(open.number)) {
            let Ok(walk) = open.walk(self.fs) else { continue };
            walk.rewind(walk.beginning());
            let mut is_sealed = false;
            while let Ok(Some(found)) = walk.next_frame() {
                is_sealed = found.header.kind == FrameKind::Seal;
            }
            if !is_sealed {
                let end = walk.resume().position;
                return format!("{} ends at byte {end} without a seal", open.path.display());
            }
        }
        self.layout.root().display().to_string()
    }

    /// The log ends in a compressed segment only if durable commits were lost, as before a replay from the Raft log.
    fn make_writable(&self, listed: &ListedFile<F::File>) -> io::Result<()> {
        if listed.was_compressed {
            expand(self.fs, self.layout, &listed.path, false)?;
        }
        Ok(())
    }

    /// Copies a stretch to quarantine, durably, then zeroes it. A start needs no free space: where there is none for
    /// the copy, the stretch goes without one.
    fn cut(&mut self, kind: FileKind, index: usize, from: u64, to: u64) -> Result<(), RecoveryError> {
        let files = match kind {
            FileKind::Segment => &self.segments,
            FileKind::Cursor | FileKind::Checkpoint => &self.cursors,
        };
        let Some(open) = files.get(index) else { return Ok(()) };
        let name = open.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        // Starts that were killed before they were through have the same epoch, and their copy is the better one: the
        // stretch may be half zeroed by now.
        let epoch = self.superblock.0.epoch;
        let copy = self
            .layout
            .quarantine_dir()
            .join(format!("{name}.{from}.seq{}.epoch{epoch}", self.last_seq.next()));
        self.make_writable(open)?;
        let file = self.fs.open(&open.path, OpenMode::Write)?;
        let copied = match copy_of(self.fs, &copy, to - from)? {
            true => {
                hit(Mark::QuarantinedBefore);
                Ok(())
            }
            false => {
                hit(Mark::Quarantined);
                remove_if_there(self.fs, &copy)?;
                copy_out(self.fs, &file, from, to, &copy)
            }
        };
        match copied {
            Ok(()) => self.report.quarantined_bytes += to - from,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                hit(Mark::QuarantineFull);
                tracing::warn!(
                    "no disk space for {}: the unacknowledged bytes {from} to {to} of {name} are discarded without a copy",
                    copy.display()
                );
                remove_if_there(self.fs, &copy)?;
            }
            Err(error) => return Err(error.into()),
        }
        self.fs.sync_dir(&self.layout.quarantine_dir())?;
        scrub(&file, from, to)?;
        Ok(())
    }

    /// Makes what was read durable, raises the epoch, and opens the lanes.
    pub(super) fn finish(mut self, version: u16) -> Result<Recovered<M, F::File>, RecoveryError> {
        let log = self.superblock.0.log;
        for kind in [FileKind::Segment, FileKind::Cursor] {
            let empty = match kind {
                FileKind::Segment => self.segments.is_empty(),
                FileKind::Cursor | FileKind::Checkpoint => self.cursors.is_empty(),
            };
            if empty {
                hit(Mark::FirstFiles);
                let header = self.settings.header(kind, log, FileNumber(1), Epoch(0), Seq(0));
                prepare(self.fs, self.layout, &header)?;
            }
        }
        self.drop_outdated_spares()?;
        self.drop_leftovers()?;
        // Nothing is served before everything that was read is synced; the other files were when they were closed.
        for open in self.segments.iter_mut().chain(&mut self.cursors) {
            open.close()?;
        }
        for kind in [FileKind::Segment, FileKind::Cursor] {
            self.fs.sync_dir(&self.layout.dir(kind))?;
        }
        let epoch = Epoch(self.epoch.0 + 1);
        superblock::WrittenVersion::new(version).write(
            self.fs,
            self.layout,
            &mut self.superblock,
            |block| {
                block.epoch = epoch;
                block.clean_seq = Seq(0);
            },
        )?;
        let segments = self.open_lane(FileKind::Segment)?;
        let cursors = self.open_lane(FileKind::Cursor)?;
        let mut readers = Readers::new(self.fs, self.layout);
        readers.add(segments.active.number(), segments.active.file_bytes());
        self.segments.iter().for_each(|open| readers.add(open.number, open.header.file_bytes));
        self.report.vouched = self.durable_seq.min(self.last_seq);
        let mut unindexed = self.unindexed;
        let active = segments.active.number();
        // What was replayed is in memory; whatever is in front of the active file is not written any more.
        let replayed = self.checkpoint.map_or(FileNumber(1), |info| info.segment);
        let numbers = self.segments.iter().map(|open| open.number);
        unindexed.extend(numbers.filter(|number| *number >= replayed && *number < active));
        let machine = &self.machine;
        let numbers = self.segments.iter().map(|open| open.number);
        let dropped: Vec<FileNumber> = numbers.filter(|number| machine.is_dropped(*number)).collect();
        unindexed.retain(|number| !dropped.contains(number) && !self.shed.contains(number));
        Ok(Recovered {
            machine: self.machine,
            parts: Parts {
                log,
                epoch,
                last_seq: self.last_seq,
                log_time: self.log_time,
                segments,
                cursors,
                readers,
                checkpoint: self.superblock.0.checkpoint,
                checkpoint_bytes: self.checkpoint_bytes,
                cursor_bytes: self.cursor_bytes,
                unindexed,
                dropped,
                message_bytes: self.message_bytes,
            },
            superblock: self.superblock,
            checkpoints: self.checkpoints,
            last_stamp: self.checkpoint.map_or(WallTime(0), |info| info.last_stamp),
            report: self.report,
        })
    }

    /// Removes the empty files behind the end of each lane that were prepared under other settings, last one first:
    /// a frame that the present settings allow must find a file that may hold it.
    fn drop_outdated_spares(&mut self) -> Result<(), RecoveryError> {
        let log = self.superblock.0.log;
        for kind in [FileKind::Segment, FileKind::Cursor] {
            let wanted = self.settings.header(kind, log, FileNumber(1), Epoch(0), Seq(0));
            let (files, at) = match kind {
                FileKind::Segment => (&mut self.segments, self.segment_at),
                FileKind::Cursor | FileKind::Checkpoint => (&mut self.cursors, self.cursor_at),
            };
            let is_outdated = |open: &ListedFile<F::File>| {
                let header = &open.header;
                (header.file_bytes, header.max_frame_bytes, header.pipeline_depth)
                    != (wanted.file_bytes, wanted.max_frame_bytes, wanted.pipeline_depth)
            };
            // Numbers have no gaps, so everything behind the first outdated one goes.
            let Some(first) = files.iter().skip(at + 1).position(is_outdated) else { continue };
            // A start before this one may have removed later ones and failed before that was durable.
            self.fs.sync_dir(&self.layout.dir(kind))?;
            while files.len() > at + 1 + first {
                let Some(open) = files.pop() else { break };
                hit(Mark::SpareOutdated);
                self.fs.remove(&open.path)?;
                // Each for itself: a machine that stops here must not keep a later one without an earlier one.
                self.fs.sync_dir(&self.layout.dir(kind))?;
            }
        }
        Ok(())
    }

    /// Removes what a process left that died while it prepared a file or wrote a checkpoint: half-made files, and
    /// checkpoints that the superblock does not name.
    fn drop_leftovers(&self) -> Result<(), RecoveryError> {
        for entry in self.fs.list(&self.layout.spare_dir())? {
            if !entry.directory && entry.name.ends_with(".tmp") {
                hit(Mark::LeftoverFile);
                self.fs.remove(&self.layout.spare_dir().join(entry.name))?;
            }
        }
        let (segments, indexes) = (&self.segments, self.layout.indexes(self.fs)?);
        // Of a segment that goes on, an index can only be from a roll that was lost.
        let active = segments.get(self.segment_at).map_or(FileNumber(1), |open| open.number);
        for number in indexes {
            if number >= active || segments.binary_search_by_key(&number, |open| open.number).is_err() {
                self.fs.remove(&self.layout.index(number))?;
            }
        }
        let named = [self.superblock.0.checkpoint, self.superblock.0.previous_checkpoint];
        let (numbers, _) = self.layout.numbers(self.fs, FileKind::Checkpoint)?;
        for number in numbers.into_iter().filter(|number| !named.contains(&Seq(number.0))) {
            hit(Mark::LeftoverCheckpoint);
            self.fs.remove(&self.layout.path(FileKind::Checkpoint, number))?;
        }
        Ok(())
    }

    fn open_lane(&self, kind: FileKind) -> Result<Lane<F::File>, RecoveryError> {
        let (files, at, end) = match kind {
            FileKind::Segment => (&self.segments, self.segment_at, self.segment_end),
            FileKind::Cursor | FileKind::Checkpoint => (&self.cursors, self.cursor_at, self.cursor_end),
        };
        let mut active = None;
        let mut prepared = Vec::new();
        let fresh: FileHeader =
            self.settings.header(kind, self.superblock.0.log, FileNumber(1), Epoch(0), Seq(0));
        let headers: Vec<FileHeader> =
            if files.is_empty() { vec![fresh] } else { files.iter().map(|open| open.header).collect() };
        for (index, header) in headers.iter().enumerate() {
            if index < at {
                continue; // read on demand
            }
            files.get(index).map_or(Ok(()), |listed| self.make_writable(listed))?;
            let resume = end.filter(|_| index == at).map(|(_, resume)| resume);
            let file = Prepared::open(self.fs, self.layout, header, resume)?;
            if index == at {
                active = Some(file.appender);
            } else {
                prepared.push(file);
            }
        }
        let active = active.unwrap_or_else(|| unreachable!("a lane has a file at least"));
        Ok(Lane::new(kind, active, prepared, Vec::new()))
    }
}

/// Whether a whole copy is there already; it is durable then.
fn copy_of<F: Fs>(fs: &F, path: &Path, bytes: u64) -> io::Result<bool> {
    let file = match fs.open(path, OpenMode::Write) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other?,
    };
    let whole = file.bytes()? >= bytes;
    if whole {
        file.sync_data()?;
    }
    Ok(whole)
}

/// Copies a stretch of a file into a new one, durably but for its name.
fn copy_out<F: Fs>(fs: &F, from_file: &F::File, from: u64, to: u64, copy: &Path) -> io::Result<()> {
    let target = fs.open(copy, OpenMode::Create)?;
    let mut position = from;
    while position < to {
        let bytes = usize::try_from((to - position).min(1 << 20)).unwrap_or(BLOCK_BYTES);
        let mut data = AlignedBuf::with_capacity(bytes);
        data.extend_from_slice(&from_file.read_at(position, bytes)?);
        data.pad_to_block();
        target.write_at(position - from, &data)?;
        position += bytes as u64;
    }
    target.sync_data()
}
