//! The maintenance thread: everything slow that must not be on the storage thread. Prepares files, writes
//! checkpoints and the superblock, removes files that nothing needs.
//!
//! It talks to the storage thread by messages and shares no state with it.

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
use crate::io::{Fs, IDLE_RELEASE, Waker, release_thread_memory, remove_if_there};
use crate::log::files::{Blank, Layout, prepare_as};
use crate::log::sealed::IndexError;
use crate::types::{Epoch, FileNumber, LogId, Seq};

/// Something to do.
#[derive(Debug)]
pub enum Job<File> {
    /// Prepare the next file of a lane.
    Prepare {
        /// Segment or cursor file.
        kind: FileKind,
        /// Its number.
        number: FileNumber,
        /// Highest seq staged.
        after: Seq,
        /// So many bytes have to be free beside it.
        keep_free: u64,
        /// It is to help on a full disk, and to be given back.
        relief: bool,
    },
    /// Begin a checkpoint file under a temporary name; one that was not ended is dropped.
    CheckpointBegin {
        /// Replay goes on behind it.
        seq: Seq,
    },
    /// Append to it.
    CheckpointChunk {
        /// Which.
        seq: Seq,
        /// The next bytes.
        bytes: Vec<u8>,
    },
    /// Give it its end and its name, name it in the superblock, drop what the kept ones make superfluous.
    CheckpointEnd {
        /// Which; the watermark covers everything that is in it.
        seq: Seq,
        /// The last bytes.
        ending: Box<Ending>,
        /// First cursor file that replay needs from it on.
        cursor_file: FileNumber,
    },
    /// Write the index file of a sealed segment.
    Index {
        /// The segment.
        segment: FileNumber,
        /// Its rows.
        rows: Arc<SegmentRows>,
    },
    /// Read some frames of a sealed segment, from where the last such job of it ended.
    Collect {
        /// The segment.
        segment: FileNumber,
        /// Begin at its beginning.
        begin: bool,
    },
    /// List the stretches of messages that a segment has.
    List(FileNumber),
    /// Remove a segment that was dropped, once both kept checkpoints are past that.
    Remove(Dropped<File>),
    /// Load the filters of these sealed segments, in steps: each answers with what there is to do next.
    LoadFilters(Vec<FileNumber>),
    /// Go on with filters, one segment's worth, and drop those that were replaced: that may take a while.
    Filters(Option<Arc<Tiers>>),
    /// Write the clean-shutdown mark and end.
    Close {
        /// Last seq.
        seq: Seq,
    },
}

/// What came of it.
#[derive(Debug)]
pub enum Outcome<File> {
    /// A file is ready.
    Prepared(FileKind, Box<Prepared<File>>),
    /// A file could not be prepared.
    NotPrepared {
        /// Which kind.
        kind: FileKind,
        /// Why.
        error: io::Error,
        /// Bytes free on the file system.
        free_bytes: u64,
    },
    /// The index file of a segment is there.
    Indexed {
        /// The segment.
        segment: FileNumber,
        /// All filters, with those of the segment.
        filters: Arc<Tiers>,
    },
    /// A step of work on filters was done.
    Filtered {
        /// All filters, if they changed.
        filters: Option<Arc<Tiers>>,
        /// There is more to do.
        more: bool,
    },
    /// The index file could not be written.
    NotIndexed {
        /// Of this segment.
        segment: FileNumber,
        /// Why.
        error: io::Error,
    },
    /// The file of a checkpoint was begun, or it is abandoned.
    CheckpointBegun(io::Result<()>),
    /// A chunk was appended, or the checkpoint is abandoned.
    ChunkTaken(io::Result<()>),
    /// Frames of a segment.
    Collected {
        /// The segment.
        segment: FileNumber,
        /// The frames; or why the segment cannot be read.
        frames: Result<Frames, IndexFileError>,
        /// There are more.
        more: bool,
    },
    /// Stretches of messages.
    Listed {
        /// Of this segment.
        segment: FileNumber,
        /// The stretches; or why the index cannot be read.
        stretches: Result<Vec<Stretch>, IndexError>,
    },
    /// So many dropped segments wait for checkpoints.
    Waiting(usize),
    /// A checkpoint is durable and named.
    Checkpointed {
        /// It began here.
        seq: Seq,
        /// Dropped segments that wait for another one.
        waiting: usize,
    },
    /// A checkpoint could not be written; the older ones still count.
    NotCheckpointed(io::Error),
    /// The superblock could not be written.
    SuperblockFailed(io::Error),
    /// The clean mark is durable.
    Closed,
}

/// The thread's end of the conversation.
pub struct Maintenance<F: Fs> {
    /// The file system.
    pub fs: F,
    /// Where things are.
    pub layout: Layout,
    /// Sizes.
    pub settings: EngineSettings,
    /// The log.
    pub log: LogId,
    /// This process start.
    pub epoch: Epoch,
    /// The superblock and its slot.
    pub superblock: (Superblock, usize),
    /// First cursor file that each kept checkpoint needs: (seq, file), older first.
    pub checkpoints: Vec<(Seq, FileNumber)>,
    /// The checkpoint that is being written; none at first.
    pub writing: Option<Writing<F::File>>,
    /// Segments that go away.
    pub removal: Removal<F::File>,
    /// Filters of sealed segments.
    pub filters: tiers::Builder,
}

impl<F: Fs> Maintenance<F> {
    /// Where the engine reports the frame sizes that segments are prepared for.
    pub(crate) fn frame_sizes(&self) -> FrameSizes {
        self.removal.frame_sizes.clone()
    }

    /// From now on, the filters follow the needs of the storage thread.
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

    /// Works until the other end is gone or `Close` was done.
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
        let (reserve_bytes, mut idle) = (self.settings.reserve_bytes, std::time::Duration::ZERO);
        loop {
            let wanted_bytes = reserve_bytes.max(self.removal.headroom.wanted_bytes(reserve_bytes));
            if !self.removal.history.is_empty() {
                self.removal.history.expire(&self.fs);
            }
            self.make_space(wanted_bytes);
            self.removal.headroom.set_free_bytes(self.fs.free_bytes(self.layout.root()).unwrap_or(u64::MAX));
            match jobs.recv_timeout(EXPIRY_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Timeout) => idle += EXPIRY_INTERVAL,
                job => return job.ok(),
            }
            if idle >= IDLE_RELEASE {
                idle -= IDLE_RELEASE;
                release_thread_memory();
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

    /// Does one job.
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
        // What an earlier try left under this name was never handed to the storage thread, so it holds no frame.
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

    /// Chunks of a checkpoint that was abandoned are passed over.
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
        // The one before is the last that is known to be whole: a damaged one is not kept by name.
        let previous = self.checkpoints.last().map_or(Seq(0), |(seq, _)| *seq);
        self.removal.version.write(&self.fs, &self.layout, &mut self.superblock, |block| {
            block.previous_checkpoint = previous;
            block.checkpoint = seq;
        })?;
        self.checkpoints.push((seq, cursor_file));
        // The checkpoint counts from here on, and the engine must learn that: it moves the reasons of dead letters.
        if let Err(error) = self.retire_superseded() {
            tracing::error!(
                "cannot remove the files that a checkpoint made obsolete: {error}; check the disk and the \
                 directory's permissions"
            );
        }
        Ok(())
    }

    /// Two checkpoints are kept, and the cursor files from the older one on.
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
