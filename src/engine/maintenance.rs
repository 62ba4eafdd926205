//! The maintenance thread, which does the slow file operations that must not block the storage thread.
//!
//! It preallocates log files, writes checkpoints, index files and the superblock, loads Bloom filters, and removes
//! obsolete files. The storage thread sends [`Job`]s over a channel. They run one at a time in that order, and each
//! returns one [`Outcome`].

use std::io;
use std::sync::{Arc, mpsc};

use crate::engine::EngineSettings;
use crate::engine::checkpoint::Writing;
use crate::engine::history::EXPIRY_INTERVAL;
use crate::engine::id_maps::{Disk, IdMapManager, Link, Needs};
use crate::engine::index_file::{self, IndexFileError};
use crate::engine::lane::Prepared;
use crate::engine::preparation::FrameSizes;
use crate::engine::removal::{Dropped, Frames, Obsolete, Removal};
use crate::engine::space::Stretch;
use crate::format::checkpoint::Ending;
use crate::format::file_header::FileKind;
use crate::format::superblock::Superblock;
use crate::index::id_map::MapMember;
use crate::index::rows::SegmentRows;
use crate::index::tiers::{self, Tiers};
use crate::io::{Fs, Waker, release_idle_memory, remove_if_there};
use crate::log::files::{Blank, Layout, prepare_as};
use crate::log::sealed::IndexError;
use crate::types::{Epoch, FileNumber, LogId, Seq};

/// A request from the storage thread to the maintenance thread.
#[derive(Debug)]
pub enum Job<File> {
    /// Preallocate the next segment or cursor file.
    Prepare {
        /// Whether to create a segment or a cursor file.
        kind: FileKind,
        /// The number of the new file.
        number: FileNumber,
        /// The highest seq staged so far, which is recorded in the file's header.
        after: Seq,
        /// The number of bytes that must remain free on the disk after the file is created.
        keep_free: u64,
        /// Whether the file uses the disk reserve, so that compaction can free space on a full disk. The next dropped
        /// segment is then deleted instead of recycled.
        relief: bool,
    },
    /// Start a checkpoint file under a temporary name, and abandon any unfinished one.
    CheckpointBegin {
        /// The seq of the checkpoint. Replay continues with the next commit.
        seq: Seq,
    },
    /// Append data to the checkpoint file in progress.
    CheckpointChunk {
        /// The seq of the checkpoint that the data belongs to.
        seq: Seq,
        /// The encoded records to append.
        bytes: Vec<u8>,
    },
    /// Complete the checkpoint file, record it in the superblock, and remove the files that are now obsolete.
    CheckpointEnd {
        /// The seq of the checkpoint. All commits that its records reflect must be durable.
        seq: Seq,
        /// The data that completes the file.
        ending: Box<Ending>,
        /// The first cursor file that a replay from this checkpoint needs.
        cursor_file: FileNumber,
    },
    /// Write the index file of a sealed segment.
    Index {
        /// The number of the sealed segment.
        segment: FileNumber,
        /// The segment's index rows, which the storage thread keeps using meanwhile.
        rows: Arc<SegmentRows>,
    },
    /// Read the next message frames of a sealed segment, continuing where the previous `Collect` ended.
    Collect {
        /// The segment to read.
        segment: FileNumber,
        /// Whether to start at the segment's first frame instead.
        begin: bool,
    },
    /// List the stretches of consecutive messages in a segment.
    List(FileNumber),
    /// Remove a dropped segment as soon as both retained checkpoints include the drop.
    Remove(Dropped<File>),
    /// Request the Bloom filters of these sealed segments. Later `Filters` jobs load them.
    LoadFilters(Vec<FileNumber>),
    /// Do one step of background work on filters, id maps and tables. It also frees the given replaced filters, which
    /// is too slow for the storage thread.
    Filters(Option<Arc<Tiers>>),
    /// Record a clean shutdown in the superblock, and end the thread.
    Close {
        /// The seq of the last commit.
        seq: Seq,
    },
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum Outcome<File> {
    /// A new file is preallocated and open for appending.
    Prepared(FileKind, Box<Prepared<File>>),
    /// A new file could not be preallocated.
    NotPrepared {
        /// Whether it was a segment or a cursor file.
        kind: FileKind,
        /// The cause of the failure.
        error: io::Error,
        /// The free space of the file system in bytes.
        free_bytes: u64,
    },
    /// The index file of a segment is durable.
    Indexed {
        /// The segment that was indexed.
        segment: FileNumber,
        /// The new set of Bloom filters, which includes this segment's.
        filters: Arc<Tiers>,
    },
    /// A `LoadFilters` or `Filters` job has finished.
    Filtered {
        /// The new set of Bloom filters, if it has changed.
        filters: Option<Arc<Tiers>>,
        /// Whether the storage thread should send another `Filters` job.
        more: bool,
    },
    /// The index file could not be written.
    NotIndexed {
        /// The segment whose index file is still missing.
        segment: FileNumber,
        /// The cause of the failure.
        error: io::Error,
    },
    /// The result of `CheckpointBegin`. After an error, the checkpoint is abandoned.
    CheckpointBegun(io::Result<()>),
    /// The result of `CheckpointChunk`. After an error, the checkpoint is abandoned.
    ChunkTaken(io::Result<()>),
    /// The result of `Collect`.
    Collected {
        /// The segment that was read.
        segment: FileNumber,
        /// The frames, or why the segment cannot be read.
        frames: Result<Frames, IndexFileError>,
        /// Whether the segment may have more frames.
        more: bool,
    },
    /// The result of `List`.
    Listed {
        /// The segment that was listed.
        segment: FileNumber,
        /// The stretches of consecutive messages, or why the index file cannot be read.
        stretches: Result<Vec<Stretch>, IndexError>,
    },
    /// The result of `Remove`: the number of dropped segments that still wait for a checkpoint.
    Waiting(usize),
    /// A checkpoint is durable and recorded in the superblock.
    Checkpointed {
        /// The seq of the checkpoint.
        seq: Seq,
        /// The number of dropped segments that wait for another checkpoint.
        waiting: usize,
    },
    /// A checkpoint could not be written. The earlier checkpoints remain valid.
    NotCheckpointed(io::Error),
    /// The superblock could not be written.
    SuperblockFailed(io::Error),
    /// The clean shutdown is durably recorded in the superblock.
    Closed,
}

/// The state of the maintenance thread.
pub struct Maintenance<F: Fs> {
    /// The file system that holds the data directory.
    pub fs: F,
    /// The paths in the data directory.
    pub layout: Layout,
    /// The engine's settings, which determine file sizes and the disk reserve.
    pub settings: EngineSettings,
    /// The id of the log, which goes into every new file.
    pub log: LogId,
    /// The number of the current run of the daemon.
    pub epoch: Epoch,
    /// The current superblock, and the slot of the file that holds it.
    pub superblock: (Superblock, usize),
    /// The retained checkpoints, oldest first, each with the first cursor file that its replay needs.
    pub checkpoints: Vec<(Seq, FileNumber)>,
    /// The checkpoint file that is being written, if any.
    pub writing: Option<Writing<F::File>>,
    /// The dropped segments and other obsolete files that wait for removal.
    pub removal: Removal<F::File>,
    /// The Bloom filters of sealed segments, of which the storage thread gets copies.
    pub filters: tiers::Builder,
}

impl<F: Fs> Maintenance<F> {
    /// Returns the handle through which the engine reports frame sizes, which decide how new segments are zeroed.
    pub(crate) fn frame_sizes(&self) -> FrameSizes {
        self.removal.frame_sizes.clone()
    }

    /// Opens the id maps. From then on, the storage thread's [`Needs`] decide which filters are in memory.
    pub(crate) fn open_id_maps(
        &mut self,
        setup: (Arc<Link>, Needs, usize),
        segments: impl Iterator<Item = (MapMember, u64)>,
    ) {
        let (disk, keeper, filters) = self.id_maps();
        *keeper = Some(IdMapManager::open(&disk, setup, segments, filters));
    }

    fn id_maps(&mut self) -> (Disk<'_, F>, &mut Option<IdMapManager<F::File>>, &mut tiers::Builder) {
        let keep_free = self.settings.reserve_bytes + 2 * self.settings.segment_bytes;
        let disk = Disk { fs: &self.fs, layout: &self.layout, log: self.log, keep_free };
        (disk, &mut self.removal.id_maps, &mut self.filters)
    }

    /// Runs jobs until a channel is closed or `Job::Close` has finished. It calls `waker` after each outcome.
    pub fn run(
        mut self,
        jobs: &mpsc::Receiver<Job<F::File>>,
        outcomes: &mpsc::Sender<Outcome<F::File>>,
        waker: &Waker,
    ) {
        while let Some(job) = self.next_job(jobs) {
            let closing = matches!(job, Job::Close { .. });
            let outcome = self.work(job);
            if outcomes.send(outcome).is_err() {
                return;
            }
            waker.wake();
            if closing {
                return;
            }
        }
    }

    /// Waits for a job. Meanwhile it trims the history and measures the free space.
    fn next_job(&mut self, jobs: &mpsc::Receiver<Job<F::File>>) -> Option<Job<F::File>> {
        let reserve_bytes = self.settings.reserve_bytes;
        loop {
            let wanted_bytes = reserve_bytes.max(self.removal.headroom.wanted_bytes(reserve_bytes));
            if !self.removal.history.is_empty() {
                self.removal.history.expire(&self.fs);
            }
            self.make_space(wanted_bytes);
            self.removal.headroom.set_free_bytes(self.fs.free_bytes(self.layout.root()).unwrap_or(u64::MAX));
            match jobs.recv_timeout(EXPIRY_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Timeout) => release_idle_memory(),
                job => return job.ok(),
            }
        }
    }

    /// Deletes history, and then pinned files, until this many bytes are free.
    pub(super) fn make_space(&mut self, bytes: u64) {
        self.removal.history.make_space(&self.fs, bytes);
        self.remove_held(bytes);
        // With a recovery window, the released files have only moved to the history.
        self.removal.history.make_space(&self.fs, bytes);
    }

    /// Runs one job on the calling thread.
    pub fn work(&mut self, job: Job<F::File>) -> Outcome<F::File> {
        self.remove_released();
        match job {
            Job::Prepare { kind, number, after, keep_free, relief } => {
                match self.prepare(kind, number, after, keep_free) {
                    Ok(prepared) => {
                        self.removal.owes |= relief;
                        Outcome::Prepared(kind, Box::new(prepared))
                    }
                    Err(error) => {
                        let free_bytes = self.fs.free_bytes(self.layout.root()).unwrap_or(0);
                        Outcome::NotPrepared { kind, error, free_bytes }
                    }
                }
            }
            Job::CheckpointBegin { seq } => Outcome::CheckpointBegun(self.begin_checkpoint(seq)),
            Job::CheckpointChunk { seq, bytes } => Outcome::ChunkTaken(self.append(seq, &bytes)),
            Job::CheckpointEnd { seq, ending, cursor_file } => {
                match self.end_checkpoint(seq, &ending, cursor_file) {
                    Ok(()) => {
                        self.remove_dropped();
                        self.retire_tables();
                        Outcome::Checkpointed { seq, waiting: self.removal.dropped.len() }
                    }
                    Err(error) => Outcome::NotCheckpointed(error),
                }
            }
            Job::Index { segment, rows } => {
                match index_file::write(&self.fs, &self.layout, self.log, segment, &rows) {
                    Ok(leaf) => {
                        self.removal.id_maps.iter_mut().for_each(|keeper| keeper.sealed(segment, &leaf));
                        self.filters.insert_sealed(segment, leaf);
                        Outcome::Indexed { segment, filters: self.filters.tiers() }
                    }
                    Err(error) => Outcome::NotIndexed { segment, error },
                }
            }
            Job::Collect { segment, begin } => {
                let frames = self.collect(segment, begin);
                let more = self.removal.collecting.is_some();
                Outcome::Collected { segment, frames, more }
            }
            Job::List(segment) => Outcome::Listed { segment, stretches: self.list(segment) },
            Job::Remove(dropped) => {
                self.removal.id_maps.iter_mut().for_each(|keeper| keeper.dropped(dropped.segment));
                self.removal.dropped.push(dropped);
                self.remove_dropped();
                Outcome::Waiting(self.removal.dropped.len())
            }
            Job::LoadFilters(segments) => {
                self.filters.want(segments);
                Outcome::Filtered { filters: None, more: true }
            }
            Job::Filters(replaced) => {
                drop(replaced);
                self.serve_extractions();
                let has_tables = self.tend_tables();
                match self.tend_filters() {
                    Outcome::Filtered { filters, more } => {
                        Outcome::Filtered { filters, more: more || has_tables }
                    }
                    other => other,
                }
            }
            Job::Close { seq } => {
                if let (disk, Some(keeper), _) = self.id_maps() {
                    keeper.abandon(&disk);
                }
                if let Some(unended) = self.writing.take() {
                    unended.abandon(&self.fs);
                }
                let written =
                    self.removal.version.write(&self.fs, &self.layout, &mut self.superblock, |block| {
                        block.clean_seq = seq;
                    });
                match written {
                    Ok(()) => Outcome::Closed,
                    Err(error) => Outcome::SuperblockFailed(error),
                }
            }
        }
    }

    fn tend_filters(&mut self) -> Outcome<F::File> {
        if let (disk, Some(keeper), filters) = self.id_maps()
            && filters.due().is_none()
        {
            let (has_changed, more) = keeper.step(&disk, filters);
            return Outcome::Filtered { filters: has_changed.then(|| filters.tiers()), more };
        }
        match index_file::read_due(&self.fs, &self.layout, self.log, &mut self.filters) {
            Ok(None) => Outcome::Filtered { filters: None, more: false },
            Ok(Some(changed)) => {
                Outcome::Filtered { filters: changed.then(|| self.filters.tiers()), more: true }
            }
            Err((segment, error)) => {
                index_file::warn_unfiltered(segment, &error);
                Outcome::Filtered { filters: None, more: true }
            }
        }
    }

    fn prepare(
        &mut self,
        kind: FileKind,
        number: FileNumber,
        after: Seq,
        keep_free: u64,
    ) -> io::Result<Prepared<F::File>> {
        let header = self.settings.header(kind, self.log, number, self.epoch, after);
        // A file from an earlier attempt was never given to the storage thread, so it holds no frames and can be
        // removed.
        remove_if_there(&self.fs, &self.layout.path(kind, number))?;
        let blank = match kind {
            FileKind::Segment => self.removal.frame_sizes.blank(header.file_bytes),
            FileKind::Cursor | FileKind::Checkpoint => Blank::Filled,
        };
        if self.recycle(&header, blank)? {
            return Prepared::open(&self.fs, &self.layout, &header, None);
        }
        self.make_space(header.file_bytes + keep_free);
        if self.recycle(&header, blank)? {
            return Prepared::open(&self.fs, &self.layout, &header, None);
        }
        let free_bytes = self.fs.free_bytes(self.layout.root())?;
        if free_bytes < header.file_bytes + keep_free {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "{free_bytes} bytes are free in {}, a new file takes {} and {keep_free} are kept free",
                    self.layout.root().display(),
                    header.file_bytes
                ),
            ));
        }
        prepare_as(&self.fs, &self.layout, &header, blank)?;
        Prepared::open(&self.fs, &self.layout, &header, None)
    }

    fn begin_checkpoint(&mut self, seq: Seq) -> io::Result<()> {
        if let Some(older) = self.writing.take() {
            older.abandon(&self.fs);
        }
        self.allow_checkpoint()?;
        self.writing = Some(Writing::begin(&self.fs, &self.layout, seq)?);
        Ok(())
    }

    /// Appends data to the checkpoint in progress. Data for an abandoned checkpoint is ignored.
    fn append(&mut self, seq: Seq, bytes: &[u8]) -> io::Result<()> {
        let Some(mut writing) = self.writing.take_if(|writing| writing.seq == seq) else { return Ok(()) };
        match writing.append(bytes) {
            Ok(()) => self.writing = Some(writing),
            Err(error) => {
                writing.abandon(&self.fs);
                return Err(error);
            }
        }
        Ok(())
    }

    fn end_checkpoint(&mut self, seq: Seq, ending: &Ending, cursor_file: FileNumber) -> io::Result<()> {
        let Some(writing) = self.writing.take_if(|writing| writing.seq == seq) else {
            return Err(io::Error::other("the checkpoint was abandoned before it was complete"));
        };
        if let Err(error) = self.allow_checkpoint() {
            writing.abandon(&self.fs);
            return Err(error);
        }
        writing.end(&self.fs, &self.layout, ending)?;
        // Keep the last valid checkpoint as the fallback. That is not `block.checkpoint` if recovery found that one
        // corrupt.
        let previous = self.checkpoints.last().map_or(Seq(0), |(seq, _)| *seq);
        self.removal.version.write(&self.fs, &self.layout, &mut self.superblock, |block| {
            block.previous_checkpoint = previous;
            block.checkpoint = seq;
        })?;
        self.checkpoints.push((seq, cursor_file));
        // The checkpoint is now in effect, so report success even if the cleanup fails. The engine must learn of it,
        // because the reasons of dead letters are read from the new file.
        if let Err(error) = self.retire_superseded() {
            tracing::error!(
                "cannot remove the files that a checkpoint made obsolete: {error}; check the disk and the \
                 directory's permissions"
            );
        }
        Ok(())
    }

    /// Removes all but the two newest checkpoints, and the cursor files that the older of the two does not need.
    fn retire_superseded(&mut self) -> io::Result<()> {
        while self.checkpoints.len() > 2 {
            let (old, _) = self.checkpoints.remove(0);
            self.retire(Obsolete::Checkpoint(old))?;
        }
        if let [(_, first_needed), _] = *self.checkpoints.as_slice() {
            let (numbers, _) = self.layout.numbers(&self.fs, FileKind::Cursor)?;
            for number in numbers.into_iter().filter(|number| *number < first_needed) {
                self.retire(Obsolete::CursorFile(number))?;
            }
            self.fs.sync_dir(&self.layout.dir(FileKind::Cursor))?;
        }
        self.fs.sync_dir(&self.layout.dir(FileKind::Checkpoint))
    }
}
