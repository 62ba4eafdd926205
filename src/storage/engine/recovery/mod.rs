//! Rebuilds the state from the data directory at every start.
//!
//! 1. Read the superblock and load the newest valid checkpoint (`checkpoint`).
//! 2. Index the messages that the checkpoint covers, from index files if possible (`index_segments`).
//! 3. Replay the later commits in seq order (`replay`). A commit is applied only if its cursor frame and the message
//!    frame that it refers to are both valid. Replay stops at the first one that is not.
//! 4. Decide whether that is a torn write or corruption, by the rules in `log/tail.rs`. Discard a torn
//!    write, and fail on corruption (`repair`).
//! 5. Write the message frames that existed only as copies in cursor frames (`redo`).
//! 6. Sync all files, increase the epoch and open the active files (`finish`).
//!
//! Replay uses the same `Machine::apply` as a running daemon, so it produces the same state. Discarded bytes are first
//! copied to `quarantine/` if there is space, and a crash during any step only makes the next start repeat it. Files
//! are open only while they are read, so descriptors and read buffers do not grow with the log.

pub(crate) mod bounded;
mod checkpoint;
pub(crate) mod confirmed;
mod error;
mod listed;
pub mod marks;
pub(crate) mod redo;
mod repair;
pub(crate) mod substitute;

pub use error::RecoveryError;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use bounded::{MemoryChecks, MemoryGuard, Unbounded};
use error::{impossible, not_applied, undecodable};
use listed::ListedFile;
use marks::{Mark, hit};
use redo::Redo;

use self::confirmed::{KnownCommits, LossMarker};
use crate::cursor::read_body;
use crate::engine::commit::Parts;
use crate::engine::index_file::{self, IndexFileError};
use crate::engine::machine::Machine;
use crate::engine::reasons::RecordFile;
use crate::engine::tables::work::find_rebuildable;
use crate::engine::{EngineSettings, superblock};
use crate::format::DecodeError;
use crate::format::attribute::previous_commit::Repetition;
use crate::format::checkpoint::CheckpointInfo;
use crate::format::file_header::FileKind;
use crate::format::frame::{FRAME_HEADER_BYTES, FrameKind, MessageRef, SealBody};
use crate::format::run::Runs;
use crate::format::superblock::Superblock;
use crate::format::table::manifest::TableFile;
use crate::index::runs::Place;
use crate::index::sizes::RunSizes;
use crate::io::{Fs, FsFile as _, OpenMode};
use crate::log::appender::Resume;
use crate::log::files::Layout;
use crate::log::sealed::{IndexError, Sealed};
use crate::log::tail::Verdict;
use crate::log::walk::{Found, OpenError, Walk};
use crate::types::{Epoch, FileNumber, IdHash, LogId, LogTime, MessageId, Seq, WallTime};

/// A summary of what recovery did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The seq of the checkpoint that was loaded, or 0 if there was none.
    pub checkpoint: Seq,
    /// The number of commits that were replayed.
    pub groups: u64,
    /// The number of runs that were read from segments and indexed.
    pub runs: u64,
    /// The highest seq that the log records as durable. It can be lower than that of the last recovered commit.
    pub vouched: Seq,
    /// The seq of the first commit that was discarded as a torn write, if any.
    pub cut: Option<Seq>,
}

/// The result of a successful recovery.
pub struct Recovered<M, File> {
    /// The recovered state.
    pub machine: M,
    /// The open files and positions from which the engine is constructed.
    pub parts: Parts<File>,
    /// The superblock with the new epoch, and the slot of the file that holds it.
    pub superblock: (Superblock, usize),
    /// The retained checkpoints, oldest first, each with the first cursor file that its replay needs.
    pub checkpoints: Vec<(Seq, FileNumber)>,
    /// The newest wall-clock timestamp that the checkpoint records.
    pub last_stamp: WallTime,
    /// The summary of what recovery did.
    pub report: Report,
    /// Whether a last commit was discarded that looks corrupt instead of torn, so that it may have been confirmed.
    pub had_corrupt_tail: bool,
}

/// A callback that receives the number of bytes read so far and the total size of the log files.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// Recovers a data directory, or initializes it with the id `new_log` if it is empty.
///
/// # Errors
/// The directory cannot be recovered safely. The error names the file and position.
pub fn recover<M: Machine + Default, F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    new_log: LogId,
    progress: Progress<'_>,
) -> Result<Recovered<M, F::File>, RecoveryError> {
    let version = crate::format::FORMAT_VERSION;
    recover_within(
        fs,
        layout,
        settings,
        new_log,
        progress,
        &mut Unbounded,
        (version, KnownCommits::default()),
    )
}

/// Like [`recover`], and leaves the directory at format `version`. `known` says which corrupt commits the Raft log
/// can replace, and which were confirmed. It fails with `io::ErrorKind::OutOfMemory` if the guard stops it.
pub fn recover_within<M: Machine + Default, F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    new_log: LogId,
    progress: Progress<'_>,
    guard: &mut dyn MemoryGuard<M>,
    (version, known): (u16, KnownCommits),
) -> Result<Recovered<M, F::File>, RecoveryError> {
    layout.create(fs)?;
    let superblock = || open_superblock(fs, layout, new_log, version);
    let (found, checks_tables) = (superblock()?, guard.checks_tables());
    let newest = Recovery::<M, F>::begin(fs, layout, settings, found, progress, guard, false)?;
    let tables = if checks_tables { &newest.tables[..] } else { &[] };
    let Some(lost) = find_rebuildable(fs, layout, &found.0, tables) else {
        return newest.complete(version, &known);
    };
    drop(newest);
    tracing::error!("{lost}. Its partitions are now rebuilt from the older checkpoint and the log");
    let mut attempt = |skips_newest| {
        Recovery::<M, F>::begin(fs, layout, settings, superblock()?, progress, guard, skips_newest)?
            .complete(version, &known)
    };
    attempt(true).or_else(|error| {
        tracing::error!(
            "the partition table cannot be rebuilt, so requests for some partitions fail: {error}"
        );
        attempt(false)
    })
}

fn open_superblock<F: Fs>(
    fs: &F,
    layout: &Layout,
    new_log: LogId,
    version: u16,
) -> Result<(Superblock, usize), RecoveryError> {
    if let Some(found) = superblock::read(fs, layout)? {
        return Ok(found);
    }
    let mut files = 0;
    for kind in [FileKind::Segment, FileKind::Cursor, FileKind::Checkpoint] {
        files += layout.numbers(fs, kind)?.0.len();
    }
    if files > 0 {
        return Err(RecoveryError::MissingSuperblock { dir: layout.root().to_owned(), files });
    }
    let fresh = Superblock {
        generation: 1,
        log: new_log,
        epoch: Epoch(0),
        checkpoint: Seq(0),
        previous_checkpoint: Seq(0),
        clean_seq: Seq(0),
    };
    hit(Mark::FreshDirectory);
    superblock::create(fs, layout, &fresh.encode_as(version))?;
    Ok((fresh, 0))
}

struct Recovery<'a, M, F: Fs> {
    fs: &'a F,
    layout: &'a Layout,
    settings: &'a EngineSettings,
    superblock: (Superblock, usize),
    progress: Progress<'a>,
    machine: M,
    segments: Vec<ListedFile<F::File>>,
    cursors: Vec<ListedFile<F::File>>,
    /// The index in `segments` of the file in which the next message frame is expected.
    segment_at: usize,
    /// The index in `cursors` of the file that replay is reading, or in which it stopped.
    cursor_at: usize,
    checkpoint: Option<CheckpointInfo>,
    checkpoint_bytes: u64,
    /// Whether the checkpoint has supplied the spans of earlier segments, so that index files need not.
    has_spans: bool,
    /// The tables of the newest checkpoint, if the machine leaves partitions in them.
    tables: Vec<TableFile>,
    /// Whether reading the newest checkpoint or one of its tables failed in a way that may not recur at the next start.
    is_newest_unread: bool,
    checkpoints: Vec<(Seq, FileNumber)>,
    /// The seq of the last complete commit that was applied.
    last_seq: Seq,
    log_time: LogTime,
    epoch: Epoch,
    durable_seq: Seq,
    redo: Redo,
    /// Where appends continue after the last complete commit: an index in `segments` and a position in that file.
    segment_end: Option<(usize, Resume)>,
    cursor_end: Option<(usize, Resume)>,
    /// The file and position of the invalid message frame, if replay stopped at a commit with a valid cursor frame.
    torn_messages: Option<(PathBuf, u64)>,
    had_corrupt_tail: bool,
    cursor_bytes: u64,
    message_bytes: u64,
    read_bytes: u64,
    all_bytes: u64,
    ids: Vec<(IdHash, MessageId)>,
    /// Segments before the checkpoint whose rows stay in memory, because there is no disk space for an index file.
    unindexed: Vec<FileNumber>,
    /// Segments whose index files were rebuilt during this start.
    rebuilt: Vec<FileNumber>,
    checks: MemoryChecks<'a, M>,
    /// Fully replayed segments, each with the seq of the first commit that has messages in a later segment.
    left: VecDeque<(FileNumber, Seq)>,
    /// Replayed segments whose rows `shed_rows` has evicted.
    shed: Vec<FileNumber>,
    /// What the next commit repeats of the last replayed one.
    repetition: Repetition,
    report: Report,
}

impl<'a, M: Machine + Default, F: Fs> Recovery<'a, M, F> {
    /// Lists the files and loads the checkpoint.
    fn begin(
        fs: &'a F,
        layout: &'a Layout,
        settings: &'a EngineSettings,
        superblock: (Superblock, usize),
        progress: Progress<'a>,
        guard: &'a mut dyn MemoryGuard<M>,
        skips_newest: bool,
    ) -> Result<Recovery<'a, M, F>, RecoveryError> {
        let log = superblock.0.log;
        let mut recovery = Recovery {
            fs,
            layout,
            settings,
            superblock,
            progress,
            machine: M::default(),
            segments: Vec::new(),
            cursors: Vec::new(),
            segment_at: 0,
            cursor_at: 0,
            checkpoint: None,
            checkpoint_bytes: 0,
            has_spans: false,
            tables: Vec::new(),
            is_newest_unread: skips_newest,
            checkpoints: Vec::new(),
            last_seq: Seq(0),
            log_time: LogTime(0),
            epoch: superblock.0.epoch,
            durable_seq: superblock.0.clean_seq.max(superblock.0.checkpoint),
            redo: Redo::new(&superblock.0),
            segment_end: None,
            cursor_end: None,
            torn_messages: None,
            had_corrupt_tail: LossMarker::Commit.exists(fs, layout),
            cursor_bytes: 0,
            message_bytes: 0,
            read_bytes: 0,
            all_bytes: 0,
            ids: Vec::new(),
            unindexed: Vec::new(),
            rebuilt: Vec::new(),
            checks: MemoryChecks::new(guard),
            left: VecDeque::new(),
            shed: Vec::new(),
            repetition: Repetition::default(),
            report: Report::default(),
        };
        recovery.machine.set_log(log);
        recovery.checks.guard.prepare(&mut recovery.machine);
        let mut corrupt = Vec::new();
        for kind in [FileKind::Segment, FileKind::Cursor] {
            let (numbers, unknown_names) = layout.numbers(fs, kind)?;
            for name in unknown_names {
                tracing::warn!(
                    "ignoring {}, which is not a file of this log; move it out of the data directory",
                    layout.dir(kind).join(name).display()
                );
            }
            for number in numbers {
                let mut listed = match ListedFile::open(fs, layout, log, kind, number) {
                    Err(error @ RecoveryError::File { error: OpenError::Header(_), .. }) => {
                        corrupt.push((kind, number, error));
                        ListedFile::unreadable(
                            layout.path(kind, number),
                            settings.header(kind, log, number, Epoch(0), Seq(0)),
                        )
                    }
                    listed => listed?,
                };
                listed.close()?;
                recovery.all_bytes += listed.header.file_bytes;
                match kind {
                    FileKind::Segment => recovery.segments.push(listed),
                    FileKind::Cursor | FileKind::Checkpoint => recovery.cursors.push(listed),
                }
            }
        }
        recovery.restore_checkpoint()?;
        for (kind, number, error) in corrupt {
            if !recovery.is_obsolete(kind, number) {
                return Err(error);
            }
            let path = layout.path(kind, number);
            tracing::error!(
                "the header of {} is corrupt, but the file is no longer needed; check the disk",
                path.display()
            );
        }
        Ok(recovery)
    }

    /// Replays the log after the loaded checkpoint, checks the result, and repairs the tail.
    fn complete(
        mut self,
        version: u16,
        known: &KnownCommits,
    ) -> Result<Recovered<M, F::File>, RecoveryError> {
        // Ignore cursor files before the checkpoint's. They are being removed, and a crash can leave gaps among them.
        let first = self.checkpoint.map_or(FileNumber(1), |info| FileNumber(info.cursor_file));
        let cursors = self.cursors.iter().map(|open| open.number).filter(|number| *number >= first);
        let cursors: Vec<FileNumber> = cursors.collect();
        self.check_numbers(FileKind::Cursor, first, &cursors)?;
        let segments: Vec<FileNumber> = self.segments.iter().map(|open| open.number).collect();
        self.check_numbers(FileKind::Segment, FileNumber(1), &segments)?;
        self.index_segments()?;
        self.replay()?;
        self.check_written()?;
        let is_complete = self
            .check_caught_up()
            .and_then(|()| self.machine.verify().map_err(|error| self.incomplete(error)))
            .and_then(|()| self.check_rebuilt());
        if let Err(error) = is_complete {
            return Err(self.reject_newer_frames().err().filter(|it| !it.is_corruption()).unwrap_or(error));
        }
        self.checks.complete(&mut self.machine)?;
        self.resolve_tail(version, known)?;
        self.redo.write(self.fs, self.layout)?;
        self.finish(version)
    }

    /// Returns whether a file is only waiting to be removed, because the loaded checkpoint does not need it.
    fn is_obsolete(&self, kind: FileKind, number: FileNumber) -> bool {
        self.checkpoint.is_some_and(|info| match kind {
            FileKind::Segment => number < info.segment && self.machine.is_dropped(number),
            FileKind::Cursor | FileKind::Checkpoint => number.0 < info.cursor_file,
        })
    }

    /// Fails if a file is missing between `first` and the last of `numbers`, unless it is a dropped segment.
    fn check_numbers(
        &self,
        kind: FileKind,
        first: FileNumber,
        numbers: &[FileNumber],
    ) -> Result<(), RecoveryError> {
        let missing = |number: FileNumber, why: &str| RecoveryError::MissingFile {
            path: self.layout.path(kind, number),
            why: why.to_owned(),
        };
        // The first files are created before the first epoch is durable, so they must exist in any later epoch.
        if numbers.is_empty() && self.superblock.0.epoch > Epoch(0) {
            return Err(missing(
                first,
                "the superblock shows that the log has been written to, but there is no file of this kind",
            ));
        }
        let mut expected = first;
        for number in numbers {
            while expected < *number {
                // Only a segment may be missing, and only if the loaded checkpoint records that it was dropped.
                if kind != FileKind::Segment {
                    return Err(missing(
                        expected,
                        "later cursor files exist, and recovery must replay all of them in order",
                    ));
                }
                if !self.machine.is_dropped(expected) {
                    let why = "later segments exist, and the log does not record its deletion";
                    return Err(missing(expected, why));
                }
                expected = expected.next();
            }
            expected = number.next();
        }
        Ok(())
    }

    /// Restores the machine's strict checks once replay has passed every commit that the checkpoint's records reflect.
    fn end_catching_up(&mut self) {
        if self.checkpoint.is_none_or(|info| self.last_seq >= info.until) {
            self.machine.set_catching_up(false);
        }
    }

    /// Fails if the log ends before the last commit that the checkpoint reflects. The superblock names a checkpoint
    /// only after that commit is durable, so this is corruption, and the partly replayed state is inconsistent.
    fn check_caught_up(&mut self) -> Result<(), RecoveryError> {
        let Some(info) = self.checkpoint.filter(|info| self.last_seq < info.until) else { return Ok(()) };
        let (path, position, or) = self.first_invalid_frame()?;
        Err(RecoveryError::Refused {
            path,
            position,
            seq: self.last_seq.next(),
            verdict: Verdict::Corruption,
            detail: format!(
                "the log ends at seq {}, but the checkpoint at seq {} includes changes up to seq {}{or}",
                self.last_seq, info.seq, info.until
            ),
        })
    }

    fn count(&mut self, bytes: u64) {
        self.read_bytes += bytes;
        (self.progress)(self.read_bytes.min(self.all_bytes), self.all_bytes);
    }

    /// Indexes the messages that the checkpoint covers: from index files for earlier segments, and from frames for the
    /// segment in which replay starts. All these commits were durable, so an invalid frame is corruption.
    fn index_segments(&mut self) -> Result<(), RecoveryError> {
        let Some(info) = self.checkpoint else { return Ok(()) };
        loop {
            let Some(open) = self.segments.get_mut(self.segment_at) else {
                return Err(RecoveryError::MissingFile {
                    path: self.layout.path(FileKind::Segment, info.segment),
                    why: format!("the checkpoint at seq {} refers to this file", info.seq),
                });
            };
            if open.number >= info.segment {
                return self.index_frames(&info);
            }
            let number = open.number;
            if self.machine.is_dropped(number) {
                self.next_segment()?;
                continue;
            }
            if !self.attach_index(number)? {
                self.index_frames(&info)?;
                self.unindexed.push(number);
            }
            self.checks.result()?;
            self.next_segment()?;
        }
    }

    /// Loads a segment's spans from its index file, rebuilding the file if necessary. Returns `false` if there is no
    /// disk space to rebuild it.
    fn attach_index(&mut self, segment: FileNumber) -> Result<bool, RecoveryError> {
        let log = self.superblock.0.log;
        let path = self.layout.index(segment);
        let mut is_attached = false;
        if let Err(error) = self.attach_spans(&path, segment, &mut is_attached) {
            if matches!(error, IndexError::Header(DecodeError::Version { .. })) {
                return Err(RecoveryError::index(path, error));
            }
            tracing::warn!("rebuilding {}: {error}", path.display());
            match index_file::rebuild(self.fs, self.layout, log, segment) {
                Ok(()) => self.rebuilt.push(segment),
                Err(IndexFileError::Io(full)) if full.kind() == io::ErrorKind::StorageFull => {
                    // The fallback of indexing the segment's frames is not possible once a part of its index has been
                    // applied.
                    if is_attached {
                        return Err(RecoveryError::index(path, error));
                    }
                    tracing::warn!("the index of segment {segment} stays in memory: {full}");
                    return Ok(false);
                }
                Err(error) => return Err(error.into()),
            }
            self.attach_spans(&path, segment, &mut is_attached)
                .map_err(|error| RecoveryError::index(path, error))?;
        }
        Ok(true)
    }

    /// Adds a segment and its spans from the index file to the state. Sets `is_attached` once a failure would leave
    /// only some of the spans applied.
    fn attach_spans(
        &mut self,
        path: &Path,
        segment: FileNumber,
        is_attached: &mut bool,
    ) -> Result<(), IndexError> {
        let file = self.fs.open(path, OpenMode::Read)?;
        let sealed = Sealed::open(file, self.superblock.0.log, segment)?;
        if self.has_spans {
            self.machine.attach_segment(sealed.info());
            return Ok(());
        }
        // Verify all spans before applying any of them.
        sealed.spans(&mut |_| ())?;
        self.machine.attach_segment(sealed.info());
        *is_attached = true;
        let mut sizes = RunSizes::default();
        if sealed.content().offloaded_by().is_some() || sealed.each_run(&mut |run| sizes.push(&run)).is_err()
        {
            // Recovery can do without the span sizes. If the run rows are corrupt, the first lookup rebuilds the file.
            sizes = RunSizes::default();
        }
        let (machine, checks) = (&mut self.machine, &mut self.checks);
        sealed.spans(&mut |span| {
            if checks.allows(machine) {
                machine.attach_span(segment, &span, &|from| sizes.of(&span, from));
            }
        })
    }

    /// Indexes the current segment from its frames, up to the position at which the checkpoint's replay starts.
    fn index_frames(&mut self, info: &CheckpointInfo) -> Result<(), RecoveryError> {
        loop {
            let Some(open) = self.segments.get_mut(self.segment_at) else { return Ok(()) };
            let (number, path) = (open.number, open.path.clone());
            let walk = open.walk(self.fs)?;
            let resume = walk.resume();
            if number == info.segment && resume.position >= info.segment_position {
                self.segment_end = Some((self.segment_at, resume));
                return Ok(());
            }
            match walk.next_frame()? {
                Some(found) if found.header.kind == FrameKind::Commit && found.header.seq <= info.seq => {
                    self.count(found.body.len() as u64);
                    self.apply_runs(&path, number, &found)?;
                    self.machine.forget_notes();
                }
                Some(found) if found.header.kind == FrameKind::Seal => {
                    hit(Mark::SegmentSealed);
                    return Ok(());
                }
                Some(_) => {}
                None if number < info.segment && walk.ends_here()? => {
                    hit(Mark::SegmentUnsealed);
                    return Ok(());
                }
                None => {
                    if let Some(error) = walk.newer_frame()? {
                        return Err(RecoveryError::Newer { path, error });
                    }
                    if number == info.segment && self.index_substitute(info, resume.position)? {
                        continue;
                    }
                    return Err(Self::covered(path, resume, info));
                }
            }
        }
    }

    /// Returns the error for an invalid frame among the commits that a checkpoint covers.
    fn covered(path: PathBuf, resume: Resume, info: &CheckpointInfo) -> RecoveryError {
        RecoveryError::Refused {
            path,
            position: resume.position,
            seq: resume.last_seq.next(),
            verdict: Verdict::Corruption,
            detail: format!("the checkpoint at seq {} shows that this data was committed", info.seq),
        }
    }

    fn next_segment(&mut self) -> io::Result<()> {
        self.segments.get_mut(self.segment_at).map_or(Ok(()), ListedFile::close)?;
        self.segment_at += 1;
        Ok(())
    }

    fn next_cursor(&mut self) -> io::Result<()> {
        self.cursors.get_mut(self.cursor_at).map_or(Ok(()), ListedFile::close)?;
        self.cursor_at += 1;
        Ok(())
    }

    fn apply_runs(&mut self, path: &Path, segment: FileNumber, found: &Found) -> Result<(), RecoveryError> {
        let mut ids = std::mem::take(&mut self.ids);
        for item in Runs::new(&found.body) {
            let item = item.map_err(|error| undecodable(path, found, error))?;
            self.checks.check(&mut self.machine)?;
            ids.clear();
            item.ids(&mut ids).map_err(|error| undecodable(path, found, error))?;
            let position = found.position + FRAME_HEADER_BYTES as u64 + u64::from(item.position);
            self.machine
                .apply_run(&item.header, &ids, Place { segment, position })
                .map_err(|error| not_applied(path, found, &error))?;
            self.report.runs += 1;
        }
        self.ids = ids;
        Ok(())
    }

    /// Replays the cursor files from the checkpoint up to the first commit that is incomplete.
    fn replay(&mut self) -> Result<(), RecoveryError> {
        self.end_catching_up();
        self.redo.note_written(self.checkpoint.map_or(Seq(0), |info| info.until));
        let first = self.checkpoint.map_or(FileNumber(1), |info| FileNumber(info.cursor_file));
        let Some(at) = self.cursors.iter().position(|open| open.number == first) else {
            if self.cursors.is_empty() {
                return Ok(());
            }
            return Err(RecoveryError::MissingFile {
                path: self.layout.path(FileKind::Cursor, first),
                why: "recovery must start its replay in this file".to_owned(),
            });
        };
        self.cursor_at = at;
        loop {
            let Some(open) = self.cursors.get_mut(self.cursor_at) else { return Ok(()) };
            let path = open.path.clone();
            let walk = open.walk(self.fs)?;
            let before = walk.resume();
            let Some(found) = walk.next_frame()? else {
                if self.skip_covered_commits()? {
                    continue;
                }
                self.cursor_end = Some((self.cursor_at, before));
                if !self.continues_in_next_file()? {
                    return Ok(());
                }
                hit(Mark::CursorUnsealed);
                self.next_cursor()?;
                continue;
            };
            self.count(found.body.len() as u64);
            self.durable_seq = self.durable_seq.max(found.header.watermark);
            self.epoch = self.epoch.max(found.header.epoch);
            self.redo.note(&found);
            self.check_written()?;
            match found.header.kind {
                FrameKind::Commit if found.header.seq <= self.last_seq => hit(Mark::GroupCovered),
                FrameKind::Commit => {
                    if !self.replay_commit(&path, &found)? {
                        hit(Mark::MessagesTorn);
                        self.redo.discard(found.header.seq);
                        self.cursor_end = Some((self.cursor_at, before));
                        return Ok(());
                    }
                }
                FrameKind::Noop => hit(Mark::Noop),
                FrameKind::Seal => {
                    let seal =
                        SealBody::decode(&found.body).map_err(|error| impossible(&path, &found, &error))?;
                    hit(Mark::CursorSealed);
                    self.cursor_end = Some((self.cursor_at, before));
                    self.next_cursor()?;
                    if self.cursors.get(self.cursor_at).is_none_or(|next| next.number != seal.successor) {
                        return Err(RecoveryError::MissingFile {
                            path: self.layout.path(FileKind::Cursor, seal.successor),
                            why: format!("the seal of {} names it as the next file", path.display()),
                        });
                    }
                }
            }
            // Advance the log time only after the commit is applied. A discarded commit must not affect it, or the next
            // start would recover a different time.
            self.log_time = self.log_time.max(found.header.log_time);
        }
    }

    /// Returns whether the next cursor file begins with the expected frame. The current file can lack its seal, because
    /// that is written after the first frames of the next file.
    fn continues_in_next_file(&mut self) -> Result<bool, RecoveryError> {
        let next_seq = self.last_seq.next();
        let log = self.superblock.0.log;
        let Some(next) = self.cursors.get(self.cursor_at + 1) else { return Ok(false) };
        let file = self.fs.open(&next.path, OpenMode::Read)?;
        let mut peek = Walk::open(file, log, FileKind::Cursor, next.number)
            .map_err(|error| RecoveryError::file(&next.path, error))?;
        Ok(match peek.next_frame()? {
            Some(found) if found.header.kind == FrameKind::Commit => found.header.seq == next_seq,
            Some(found) => found.header.seq == self.last_seq,
            None => false,
        })
    }

    /// Applies one commit. Returns `false`, and applies nothing, if its message frame is missing or invalid.
    fn replay_commit(&mut self, path: &Path, found: &Found) -> Result<bool, RecoveryError> {
        let seq = found.header.seq;
        if seq != self.last_seq.next() {
            let error =
                format!("commit {} is followed by commit {seq}, which is out of sequence", self.last_seq);
            return Err(impossible(path, found, &error));
        }
        let (reference, deltas) = read_body(&found.body).map_err(|error| impossible(path, found, &error))?;
        let messages = match &reference {
            None => None,
            Some(reference) => match self.message_frame(seq, reference)? {
                Some(messages) => Some(messages),
                None => {
                    let segment = self.layout.path(FileKind::Segment, reference.segment);
                    self.torn_messages = Some((segment, reference.position));
                    return Ok(false);
                }
            },
        };
        let (mut records, encoded) = (0, deltas.encoded());
        let file = RecordFile::Cursor(found.header.file);
        let body_end = found.position + (FRAME_HEADER_BYTES + found.body.len()) as u64;
        for (record, end) in deltas.with_ends(body_end) {
            let record = record.map_err(|error| undecodable(path, found, error))?;
            self.checks.check(&mut self.machine)?;
            self.machine.apply_record(&record).map_err(|error| not_applied(path, found, &error))?;
            self.checks.guard.long_reasons().place(&mut self.machine, &record, file, end);
            records += 1;
        }
        if records != found.header.records {
            let error = format!("{records} records where the header says {}", found.header.records);
            return Err(impossible(path, found, &error));
        }
        self.repetition.set(encoded, messages.is_some());
        if let Some((path, segment, messages)) = messages {
            self.count(messages.body.len() as u64);
            self.message_bytes += messages.header.frame_bytes();
            self.apply_runs(&path, segment, &messages)?;
            if let Some(open) = self.segments.get_mut(self.segment_at) {
                self.segment_end = Some((self.segment_at, open.walk(self.fs)?.resume()));
            }
        }
        self.machine.forget_notes();
        self.last_seq = seq;
        self.end_catching_up();
        self.cursor_bytes += found.header.frame_bytes();
        self.report.groups += 1;
        self.shed_rows();
        Ok(true)
    }

    /// Returns the message frame that a cursor frame refers to, if it is valid and matches the reference.
    fn message_frame(
        &mut self,
        seq: Seq,
        reference: &MessageRef,
    ) -> Result<Option<(PathBuf, FileNumber, Found)>, RecoveryError> {
        loop {
            let Some(open) = self.segments.get_mut(self.segment_at) else { return Ok(None) };
            if open.number < reference.segment {
                // The commit is in a later segment, so only no-op frames and a seal may remain in this one.
                let walk = open.walk(self.fs)?;
                while let Some(found) = walk.next_frame()? {
                    self.durable_seq = self.durable_seq.max(found.header.watermark);
                    self.redo.note_written(found.header.watermark);
                    if found.header.kind == FrameKind::Commit {
                        return Ok(None);
                    }
                }
                hit(Mark::SegmentLeft);
                self.left.push_back((open.number, seq));
                self.next_segment()?;
                continue;
            }
            if open.number > reference.segment {
                return Ok(None);
            }
            if open.was_compressed {
                self.redo.discard(seq);
            }
            let walk = open.walk(self.fs)?;
            if walk.resume().position > reference.position {
                return Ok(None);
            }
            let Some(found) = self.redo.next_frame(walk, seq, reference)? else { return Ok(None) };
            self.durable_seq = self.durable_seq.max(found.header.watermark);
            self.epoch = self.epoch.max(found.header.epoch);
            if found.position < reference.position && found.header.kind == FrameKind::Noop {
                continue;
            }
            let whole = found.position == reference.position
                && found.header.kind == FrameKind::Commit
                && found.header.seq == seq
                && found.header.body_bytes == reference.body_bytes
                && found.header.body_hash == reference.body_hash;
            return Ok(whole.then(|| (open.path.clone(), open.number, found)));
        }
    }
}
