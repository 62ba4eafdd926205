//! The last steps of recovery: classifying the tail of the log, discarding a torn write, and opening the active files.
//!
//! `resolve_tail` scans everything after the last complete commit, in both the segments and the cursor files, and lets
//! [`tail`](crate::log::tail) decide whether it is a torn write or corruption. A torn write is zeroed, so that its
//! remains cannot be mistaken for later frames. Before that, the bytes are durably copied to `quarantine/`, unless the
//! disk is full or the Raft log holds the commits.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use super::confirmed::{KnownCommits, LossMarker};
use super::marks::{Mark, hit};
use super::{ListedFile, Recovered, Recovery, RecoveryError};
use crate::engine::commit::Parts;
use crate::engine::lane::Lane;
use crate::engine::machine::{Impossible, Machine};
use crate::engine::readers::Readers;
use crate::engine::superblock::WrittenVersion;
use crate::format::file_header::{FileHeader, FileKind};
use crate::format::frame::FrameKind;
use crate::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile, OpenMode, ReadAt, remove_if_there};
use crate::log::appender::Appender;
use crate::log::content::expand;
use crate::log::files::{Blank, prepare, scrub};
use crate::log::tail::{Findings, UNWRITTEN_COMMITS_MAX, Verdict, decide};
use crate::types::{Epoch, FileNumber, Seq, WallTime};

/// The explanation in the warning about a torn write. No later frame shows whether the last commit was durable, so
/// a disk that has erased a part of it leaves the same bytes.
const CUT_ADVICE: &str = "After a power cut or a crash this is normal, and the write was not confirmed. After a power cut, a \
    disk that has erased a part of the last confirmed write looks the same, so if the disk has reported errors, check it, and run \
    `combctl contracts declare-restore` before workers under a contract resume";

/// Where the valid frames of a file end.
struct EndOfFrames {
    kind: FileKind,
    index: usize,
    position: u64,
    /// Whether an invalid frame follows that was written completely.
    is_corrupt: bool,
}

impl<M: Machine + Default, F: Fs> Recovery<'_, M, F> {
    fn files(&self, kind: FileKind) -> &[ListedFile<F::File>] {
        if kind == FileKind::Segment { &self.segments } else { &self.cursors }
    }

    /// Fails if replay stopped at a frame with a newer format. Otherwise returns the `append_position` of the segments
    /// and of the cursor files.
    pub(super) fn reject_newer_frames(&mut self) -> Result<[(usize, u64); 2], RecoveryError> {
        // Reading an incomplete commit may have advanced the segment's walk, so go back to the last complete one.
        let (segment_at, segment_from) = self.append_position(FileKind::Segment)?;
        let (cursor_at, cursor_from) = self.append_position(FileKind::Cursor)?;
        for open in self.segments.get_mut(segment_at).into_iter().chain(self.cursors.get_mut(cursor_at)) {
            if let Some(error) = open.walk(self.fs)?.newer_frame()? {
                return Err(RecoveryError::Newer { path: open.path.clone(), error });
            }
        }
        Ok([(segment_at, segment_from), (cursor_at, cursor_from)])
    }

    /// Fails if replay used the copy of a message frame that is now known to have reached its segment.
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

    /// Scans the files after the last complete commit, and discards a torn write or fails on corruption. A cluster
    /// member can also discard corrupt commits in the range `replayable`, which its Raft log supplies again.
    pub(super) fn resolve_tail(
        &mut self,
        version: u16,
        KnownCommits { replayable, confirmed }: &KnownCommits,
    ) -> Result<(), RecoveryError> {
        let stop = self.last_seq.next();
        let [(segment_at, segment_from), (cursor_at, cursor_from)] = self.reject_newer_frames()?;
        let mut found = Findings { vouched: self.durable_seq, ..Findings::default() };
        // A cluster member writes both files in batches, so more commits can be in flight. Raft reapplies any that are
        // lost.
        let is_member = self.layout.is_member(self.fs)?;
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
        let mut ends = Vec::new();
        if matches!(verdict, Verdict::CutInFlight | Verdict::TornTail) {
            ends.extend(
                [self.end_of_frames(FileKind::Segment)?, self.end_of_frames(FileKind::Cursor)?]
                    .into_iter()
                    .flatten(),
            );
        }
        let looks_corrupt = !is_member && ends.iter().any(|end| end.is_corrupt);
        let has_only_frames = dirty.iter().all(|(kind, index, _, to)| {
            ends.iter().any(|end| (end.kind, end.index) == (*kind, *index) && *to <= end.position)
        });
        hit(match verdict {
            Verdict::Corruption => Mark::Corruption,
            Verdict::Impossible => Mark::Impossible,
            Verdict::NotATornWrite => Mark::NotATornWrite,
            Verdict::CutInFlight => Mark::CutInFlight,
            Verdict::TornTail => Mark::TornTail,
            Verdict::CleanEnd => Mark::CleanEnd,
        });
        let cursor = self.cursors.get(cursor_at).map(|open| open.path.clone()).unwrap_or_default();
        // Corrupt commits can be discarded and replayed from the Raft log only if: no message frame is invalid (that is
        // repaired from another member); no segment to be zeroed is hard-linked by a backup; the checkpoints stay
        // usable; and the Raft log has all the affected commits.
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
                    let Some(listed) = self.files(kind).get(index) else { continue };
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
            _ if !is_member && *confirmed >= stop => {
                tracing::error!(
                    "the commits from seq {stop} to {confirmed} were durable, but are corrupt or missing at {} byte \
                     {cursor_from}, and are discarded; check the disk. Copies of their remains are saved in {}",
                    cursor.display(),
                    self.layout.quarantine_dir().display()
                );
                self.record_corrupt_tail(stop)?;
            }
            // The file was sealed, and the next one has no commit yet. Removing the seal reopens it, and loses nothing.
            Verdict::TornTail if has_only_frames => {}
            Verdict::CutInFlight | Verdict::TornTail if is_member => {
                tracing::warn!(
                    "recovering from an interrupted write: discarding seq {stop} and later commits at {} \
                     byte {cursor_from}; the Raft log or another member supplies them again",
                    cursor.display()
                );
                self.report.cut = Some(stop);
            }
            Verdict::CutInFlight | Verdict::TornTail if looks_corrupt => {
                tracing::error!(
                    "discarding a torn tail at seq {stop}, {} byte {cursor_from}. It looks corrupt rather than incomplete, so \
                     it may have been confirmed; check the disk. Copies are saved in {}",
                    cursor.display(),
                    self.layout.quarantine_dir().display()
                );
                self.record_corrupt_tail(stop)?;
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
            Verdict::CleanEnd if !is_member && self.superblock.0.clean_seq < self.last_seq => {
                tracing::info!(
                    "the previous run did not stop cleanly. If the machine went down too, a commit after seq {} that the disk has \
                     erased would leave no trace. If the disk has reported errors, run `combctl contracts declare-restore` before workers under a contract resume",
                    self.last_seq
                );
            }
            Verdict::CleanEnd => {}
        }
        self.withdraw_unread_checkpoint(version)?;
        for (kind, index, from, to) in dirty {
            self.cut(kind, index, from, to)?;
        }
        Ok(())
    }

    /// Durably records that the commits from `first` on may have been confirmed. This must precede their erasure, after
    /// which the next start could not tell.
    fn record_corrupt_tail(&mut self, first: Seq) -> io::Result<()> {
        (self.report.cut, self.had_corrupt_tail) = (Some(first), true);
        LossMarker::Commit.create(self.fs, self.layout)
    }

    /// Walks past the valid frames after the last complete commit, in the file of this kind that appends would go to.
    fn end_of_frames(&mut self, kind: FileKind) -> Result<Option<EndOfFrames>, RecoveryError> {
        let (index, _) = self.append_position(kind)?;
        let (files, end) = match kind {
            FileKind::Segment => (&mut self.segments, self.segment_end),
            FileKind::Cursor | FileKind::Checkpoint => (&mut self.cursors, self.cursor_end),
        };
        let Some((open, (_, resume))) = files.get_mut(index).zip(end) else { return Ok(None) };
        let walk = open.walk(self.fs)?;
        walk.rewind(resume);
        let is_corrupt = walk.ends_corrupt()?;
        Ok(Some(EndOfFrames { kind, index, position: walk.resume().position, is_corrupt }))
    }

    /// Removes the newest checkpoint from the superblock if it could not be read. This must precede every repair,
    /// because a repair can remove frames or reopen a segment that the checkpoint relies on.
    fn withdraw_unread_checkpoint(&mut self, version: u16) -> Result<(), RecoveryError> {
        if std::mem::take(&mut self.is_newest_unread) {
            WrittenVersion::new(version).write(self.fs, self.layout, &mut self.superblock, |block| {
                block.checkpoint = std::mem::take(&mut block.previous_checkpoint);
            })?;
        }
        Ok(())
    }

    /// Returns the index of the file and the byte position at which the next frame of this kind goes: after the last
    /// complete commit and any no-op frames that follow it.
    ///
    /// Dropped segments are skipped, because they must never be appended to. Replay can end in one if the record that
    /// dropped it is durable but the next segment has no commit yet.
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
        // If the current file has no complete commit, appends continue at its beginning.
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
                FrameKind::Commit | FrameKind::Seal => break,
            }
        }
        *end = Some((at, resume));
        Ok((at, resume.position))
    }

    /// Locates the first invalid frame, for an error message. Returns its file and position, and a text that names
    /// another possible location, or is empty.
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
        // A file that is no longer written ends in a seal, a torn seal or zeros.
        let is_left = match walk.next_frame()? {
            Some(found) => found.header.kind == FrameKind::Seal,
            None => walk.ends_here()?,
        };
        let later = walk.later_frames(from)?;
        let is_clean = is_left && (walk.resume().position > from || later.dirty_end == from);
        // The corruption can also be in the next file if no commit follows in this one, because a no-op frame that was
        // lost in a crash leaves a gap before the seal.
        let may_be_next = is_left || later.highest_seq.is_none();
        if let Some(next) = self.cursors.get_mut(at + 1).filter(|_| may_be_next) {
            let walk = next.walk(self.fs)?;
            let beginning = walk.beginning();
            let first = beginning.position;
            if walk.later_frames(first)?.dirty_end > first {
                walk.rewind(beginning);
                return Ok(match is_clean {
                    // The next file begins with a valid frame, so the missing commits belong to this file.
                    _ if walk.next_frame()?.is_some() => (path, from, String::new()),
                    true => (next.path.clone(), first, String::new()),
                    false => (path, from, format!(", or at the beginning of {}", next.path.display())),
                });
            }
        }
        Ok((path, from, String::new()))
    }

    /// Builds the error for messages that the state refers to but the segments lack. It names the first segment without
    /// a seal, which was probably truncated. The index files that this start rebuilt are removed, because they would be
    /// incomplete once the operator restores the segment.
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

    /// Decompresses a segment that has to be written. The log can end in a compressed segment only if durable commits
    /// were lost, as they are before a replay from the Raft log.
    fn make_writable(&self, listed: &ListedFile<F::File>) -> io::Result<()> {
        if listed.was_compressed {
            expand(self.fs, self.layout, &listed.path, false)?;
        }
        Ok(())
    }

    /// Durably copies the bytes `from..to` of a file to the quarantine directory, and then zeroes them. If the disk is
    /// full, the copy is skipped, because a start must not need free space.
    fn cut(&mut self, kind: FileKind, index: usize, from: u64, to: u64) -> Result<(), RecoveryError> {
        let Some(open) = self.files(kind).get(index) else { return Ok(()) };
        let name = open.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        // An interrupted start had the same epoch, and so used the same file name. If its copy is complete, keep it,
        // because the range may be partly zeroed by now.
        let epoch = self.superblock.0.epoch;
        let copy = self
            .layout
            .quarantine_dir()
            .join(format!("{name}.{from}.seq{}.epoch{epoch}", self.last_seq.next()));
        self.make_writable(open)?;
        let file = self.fs.open(&open.path, OpenMode::Write)?;
        let copied = if copy_of(self.fs, &copy, to - from)? {
            hit(Mark::QuarantinedBefore);
            Ok(())
        } else {
            hit(Mark::Quarantined);
            remove_if_there(self.fs, &copy)?;
            copy_out(self.fs, &file, from, to, &copy)
        };
        match copied {
            Ok(()) => {}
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

    /// Syncs the recovered files, increases the epoch, and opens the active segment and cursor file.
    pub(super) fn finish(mut self, version: u16) -> Result<Recovered<M, F::File>, RecoveryError> {
        let log = self.superblock.0.log;
        for kind in [FileKind::Segment, FileKind::Cursor] {
            if self.files(kind).is_empty() {
                hit(Mark::FirstFiles);
                let header = self.settings.header(kind, log, FileNumber(1), Epoch(0), Seq(0));
                prepare(self.fs, self.layout, &header, Blank::Filled)?;
            }
        }
        self.drop_outdated_spares()?;
        self.drop_leftovers()?;
        // Everything that was read must be durable before requests are served. Files closed earlier were synced then.
        for open in self.segments.iter_mut().chain(&mut self.cursors) {
            open.close()?;
        }
        for kind in [FileKind::Segment, FileKind::Cursor] {
            self.fs.sync_dir(&self.layout.dir(kind))?;
        }
        let epoch = Epoch(self.epoch.0 + 1);
        WrittenVersion::new(version).write(self.fs, self.layout, &mut self.superblock, |block| {
            block.epoch = epoch;
            block.clean_seq = Seq(0);
        })?;
        let segments = self.open_lane(FileKind::Segment)?;
        let cursors = self.open_lane(FileKind::Cursor)?;
        let mut readers = Readers::new(self.fs, self.layout);
        readers.add(segments.active.number(), segments.active.file_bytes());
        self.segments.iter().for_each(|open| readers.add(open.number, open.header.file_bytes));
        self.report.vouched = self.durable_seq.min(self.last_seq);
        let mut unindexed = self.unindexed;
        let active = segments.active.number();
        // Replayed segments before the active one receive no more appends, so their index files can be written.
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
                repetition: self.repetition,
            },
            superblock: self.superblock,
            checkpoints: self.checkpoints,
            last_stamp: self.checkpoint.map_or(WallTime(0), |info| info.last_stamp),
            report: self.report,
            had_corrupt_tail: self.had_corrupt_tail,
        })
    }

    /// Removes preallocated empty files whose sizes or pipeline depth differ from the current settings. Otherwise a
    /// frame that the settings allow might not fit in the next file.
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
            // File numbers must have no gaps, so all files from the first outdated one are removed, starting with the
            // last.
            let Some(first) = files.iter().skip(at + 1).position(is_outdated) else { continue };
            // An interrupted start may have removed later files without syncing the directory.
            self.fs.sync_dir(&self.layout.dir(kind))?;
            while files.len() > at + 1 + first {
                let Some(open) = files.pop() else { break };
                hit(Mark::SpareOutdated);
                self.fs.remove(&open.path)?;
                // Sync after each removal, so that a crash cannot leave a gap in the file numbers.
                self.fs.sync_dir(&self.layout.dir(kind))?;
            }
        }
        Ok(())
    }

    /// Removes the leftovers of a crash: temporary files, stale index files, and checkpoints that the superblock does
    /// not name.
    fn drop_leftovers(&self) -> Result<(), RecoveryError> {
        for entry in self.fs.list(&self.layout.spare_dir())? {
            if !entry.directory && entry.name.ends_with(".tmp") {
                hit(Mark::LeftoverFile);
                self.fs.remove(&self.layout.spare_dir().join(entry.name))?;
            }
        }
        let (segments, indexes) = (&self.segments, self.layout.indexes(self.fs)?);
        // An index file of the active segment is stale: the move to the next segment was lost in the crash.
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
        let mut opened = VecDeque::new();
        let fresh: FileHeader =
            self.settings.header(kind, self.superblock.0.log, FileNumber(1), Epoch(0), Seq(0));
        let headers: Vec<FileHeader> =
            if files.is_empty() { vec![fresh] } else { files.iter().map(|open| open.header).collect() };
        // Earlier files are opened on demand, when they are read.
        for (index, header) in headers.iter().enumerate().skip(at) {
            files.get(index).map_or(Ok(()), |listed| self.make_writable(listed))?;
            let resume = end.filter(|_| index == at).map(|(_, resume)| resume);
            opened.push_back(Appender::open(self.fs, self.layout, header, resume)?);
        }
        let active =
            opened.pop_front().unwrap_or_else(|| unreachable!("the log has at least one file of each kind"));
        Ok(Lane::new(kind, active, opened))
    }
}

/// Returns whether a complete quarantine copy already exists at `path`, and syncs it if so.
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

/// Copies the bytes `from..to` of a file into a new file and syncs it. The caller must sync the directory.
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
