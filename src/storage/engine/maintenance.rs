//! The maintenance thread, which does the slow file operations that must not block the storage thread.
//!
//! It preallocates log files, writes checkpoints, index files, partition tables and the superblock, builds Bloom
//! filters, reads segments for compaction, and removes obsolete files. The storage thread sends [`Job`]s over a channel.
//! They run one at a time in that order, and each returns one [`Outcome`]. Long work is divided into steps, and the
//! storage thread queues a step only after the previous one has ended, so other jobs run in between.

use std::io;
use std::sync::{Arc, mpsc};

use crate::engine::checkpoint::Writing;
use crate::engine::extraction::{Extraction, Extractor, SegmentNews};
use crate::engine::headroom::Headroom;
use crate::engine::history::{EXPIRY_INTERVAL, History};
use crate::engine::id_maps::{Disk, FilterJob, FilterStatus, IdMapManager};
use crate::engine::pins::Pins;
use crate::engine::preparation::FrameSizes;
use crate::engine::purge::{self, Boundary};
use crate::engine::removal::{Dropped, Obsolete, Removal};
use crate::engine::start::{Contents, Environment};
use crate::engine::superblock::WrittenVersion;
use crate::engine::tables::work::{self, TableJob, TableNews, TableWork};
use crate::engine::tier::Tier;
use crate::engine::{EngineSettings, index_file};
use crate::format::checkpoint::Ending;
use crate::format::file_header::FileKind;
use crate::format::superblock::Superblock;
use crate::index::rows::SegmentRows;
use crate::index::tiers::{self, Tiers};
use crate::io::{Fs, Waker, release_idle_memory, remove_if_there};
use crate::log::appender::Appender;
use crate::log::files::{Blank, Layout, prepare};
use crate::meters::erasure::Erased;
use crate::types::{FileNumber, LogId, Seq};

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
    /// List the stretches of consecutive messages in a sealed segment.
    ListStretches(FileNumber),
    /// List the runs of a sealed segment.
    ListRuns(FileNumber),
    /// Read the next runs that a compaction keeps.
    Extract(Extraction),
    /// Remove a dropped segment as soon as both retained checkpoints include the drop.
    Remove(Dropped<File>),
    /// Work on the Bloom filters and id maps.
    Filters(FilterJob),
    /// Work on the partition tables.
    Tables(TableJob),
    /// Delete the files that can still hold erased data, and then record this round of erasure.
    Purge(Boundary, Erased),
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
    Prepared(FileKind, Box<Appender<File>>),
    /// A new file could not be preallocated.
    NotPrepared {
        /// Whether it was a segment or a cursor file.
        kind: FileKind,
        /// The cause of the failure.
        error: io::Error,
        /// The free space of the file system in bytes.
        free_bytes: u64,
    },
    /// The result of `Index` for a segment: the new set of Bloom filters, once the index file is durable.
    Indexed(FileNumber, io::Result<Arc<Tiers>>),
    /// The result of `Filters`.
    Filtered {
        /// The new set of Bloom filters, if it has changed.
        filters: Option<Arc<Tiers>>,
        /// The state of the filters after this step.
        status: FilterStatus,
        /// Whether another step is needed.
        more: bool,
    },
    /// The result of `Tables`.
    Tables {
        /// The table that is complete, or the filter that was loaded.
        news: Option<TableNews>,
        /// Whether a table needs another step.
        is_writing: bool,
    },
    /// The result of `CheckpointBegin`. After an error, the checkpoint is abandoned.
    CheckpointBegun(io::Result<()>),
    /// The result of `CheckpointChunk`. After an error, the checkpoint is abandoned.
    ChunkTaken(io::Result<()>),
    /// The result of `ListStretches`, `ListRuns` or `Extract`.
    Segment(SegmentNews),
    /// The result of `Purge`: the finished round, or the obstacle.
    Purged(io::Result<Erased>),
    /// The result of `Remove`: the number of dropped segments that still wait for a checkpoint.
    Waiting(usize),
    /// The result of `CheckpointEnd` for a seq: the number of dropped segments that wait for another checkpoint. After an
    /// error, the earlier checkpoints remain valid.
    Checkpointed(Seq, io::Result<usize>),
    /// The result of `Close`.
    Closed(io::Result<()>),
}

/// The state of the maintenance thread. It passes each job to the part that does it.
pub struct Maintenance<F: Fs> {
    /// The file system that holds the data directory.
    pub fs: F,
    /// The paths in the data directory.
    pub layout: Layout,
    /// The id of the log, which goes into every new file.
    pub log: LogId,
    settings: EngineSettings,
    /// The current superblock, and the slot of the file that holds it.
    superblock: (Superblock, usize),
    /// The format version in which the superblock is written.
    version: WrittenVersion,
    /// The checkpoint file that is being written, if any.
    writing: Option<Writing<F::File>>,
    removal: Removal<F>,
    extractor: Extractor<F>,
    tables: TableWork,
    id_maps: IdMapManager<F::File>,
    /// The Bloom filters of sealed segments, of which the storage thread gets copies.
    filters: tiers::Builder,
    tier: Arc<Tier>,
    gauges: Gauges,
}

/// The measurements that the storage thread and the maintenance thread share.
#[derive(Clone, Default)]
pub(super) struct Gauges {
    pub(super) headroom: Arc<Headroom>,
    /// The sizes of the writes to segments, which decide how the next segment is prepared.
    pub(super) write_sizes: FrameSizes,
}

fn map_disk<'a, F>(fs: &'a F, layout: &'a Layout, log: LogId, settings: &EngineSettings) -> Disk<'a, F> {
    Disk { fs, layout, log, keep_free: settings.reserve_bytes + 2 * settings.segment_bytes }
}

/// Fails unless a new file of `bytes` bytes leaves `keep_free` bytes free.
fn check_space(fs: &impl Fs, layout: &Layout, bytes: u64, keep_free: u64) -> io::Result<()> {
    let free_bytes = fs.free_bytes(layout.root())?;
    if free_bytes >= bytes + keep_free {
        return Ok(());
    }
    let root = layout.root().display();
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        format!(
            "{free_bytes} bytes are free in {root}, a new file takes {bytes} and {keep_free} are kept free"
        ),
    ))
}

impl<F: Fs> Maintenance<F> {
    /// Opens the id maps, and gives the index its first filters. The others are built later, in the background.
    pub(super) fn open(
        Environment { fs, layout, clock, shared, .. }: &Environment<F, impl Sized>,
        settings: &EngineSettings,
        superblock: (Superblock, usize),
        checkpoints: Vec<(Seq, FileNumber)>,
        contents: &mut Contents<'_>,
    ) -> io::Result<Maintenance<F>> {
        let history = History::open(fs, layout, settings.recovery_window_seconds, clock.clone())?;
        let (log, mut filters) = (superblock.0.log, tiers::Builder::default());
        let (disk, members) = (map_disk(fs, layout, log, settings), contents.index.members());
        let id_maps = IdMapManager::open(&disk, contents.needs, contents.map_batch, members, &mut filters);
        contents.index.set_tiers(filters.tiers());
        Ok(Maintenance {
            removal: Removal::new(fs, layout, settings.segment_bytes, checkpoints, history, &shared.pins),
            extractor: Extractor::new(fs, layout, log, &shared.tier),
            fs: fs.clone(),
            layout: layout.clone(),
            log,
            settings: settings.clone(),
            superblock,
            version: shared.version.clone(),
            writing: None,
            tables: TableWork::default(),
            id_maps,
            filters,
            tier: Arc::clone(&shared.tier),
            gauges: Gauges::default(),
        })
    }

    pub(super) fn gauges(&self) -> Gauges {
        self.gauges.clone()
    }

    pub(super) fn filter_status(&self) -> FilterStatus {
        self.id_maps.status()
    }

    pub(super) fn settings(&self) -> &EngineSettings {
        &self.settings
    }

    pub(super) fn depends_on_one_checkpoint(&self) -> bool {
        work::depends_on_one_checkpoint(&self.fs, &self.layout, &self.superblock.0)
    }

    /// The pins that delay the removal of files.
    #[must_use]
    pub fn pins(&self) -> Pins {
        self.removal.pins()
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

    /// Waits for a job. Meanwhile it calls `tidy` once a second.
    fn next_job(&mut self, jobs: &mpsc::Receiver<Job<F::File>>) -> Option<Job<F::File>> {
        loop {
            self.tidy();
            match jobs.recv_timeout(EXPIRY_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Timeout) => release_idle_memory(),
                job => return job.ok(),
            }
        }
    }

    /// Trims the history, removes the obsolete files whose pins are gone, and measures the free space.
    pub fn tidy(&mut self) {
        let (reserve_bytes, headroom) = (self.settings.reserve_bytes, &self.gauges.headroom);
        self.removal.expire_history();
        self.removal.make_space(reserve_bytes.max(headroom.wanted_bytes(reserve_bytes)), &self.tables);
        headroom.set_free_bytes(self.fs.free_bytes(self.layout.root()).unwrap_or(u64::MAX));
    }

    /// Runs one job on the calling thread.
    pub fn work(&mut self, job: Job<F::File>) -> Outcome<F::File> {
        self.removal.remove_held(0, &self.tables);
        match job {
            Job::Prepare { kind, number, after, keep_free, relief } => {
                match self.prepare(kind, number, after, keep_free) {
                    Ok(prepared) => {
                        if relief {
                            self.removal.note_reserve_used();
                        }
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
                Outcome::Checkpointed(seq, self.end_checkpoint(seq, &ending, cursor_file))
            }
            Job::Index { segment, rows } => Outcome::Indexed(segment, self.index(segment, &rows)),
            Job::ListStretches(segment) => {
                Outcome::Segment(SegmentNews::Stretches(self.extractor.stretches(segment)))
            }
            Job::ListRuns(segment) => {
                Outcome::Segment(SegmentNews::Runs(self.extractor.run_rows(segment, |_| true)))
            }
            Job::Extract(rest) => Outcome::Segment(SegmentNews::Extracted(self.extractor.extract(rest))),
            Job::Remove(dropped) => {
                self.id_maps.dropped(dropped.segment);
                self.removal.add_dropped(dropped);
                self.remove_dropped();
                Outcome::Waiting(self.removal.waiting())
            }
            Job::Filters(job) => self.work_on_filters(job),
            Job::Tables(job) => self.work_on_tables(job),
            Job::Purge(boundary, erased) => {
                self.remove_dropped();
                let Maintenance { fs, layout, removal, tier, .. } = self;
                Outcome::Purged(purge::delete_files(fs, layout, removal, tier, boundary, erased))
            }
            Job::Close { seq } => {
                self.id_maps.abandon(&map_disk(&self.fs, &self.layout, self.log, &self.settings));
                if let Some(unended) = self.writing.take() {
                    unended.abandon(&self.fs);
                }
                let written = self.version.write(&self.fs, &self.layout, &mut self.superblock, |block| {
                    block.clean_seq = seq;
                });
                Outcome::Closed(written)
            }
        }
    }

    fn index(&mut self, segment: FileNumber, rows: &SegmentRows) -> io::Result<Arc<Tiers>> {
        let leaf = index_file::write(&self.fs, &self.layout, self.log, segment, rows)?;
        self.id_maps.sealed(segment, &leaf);
        self.filters.insert(segment, leaf);
        Ok(self.filters.tiers())
    }

    fn work_on_filters(&mut self, job: FilterJob) -> Outcome<F::File> {
        match job {
            FilterJob::Needs(needs) => self.id_maps.set_needs(needs),
            FilterJob::Free(replaced) => drop(replaced),
            FilterJob::Step => {}
        }
        let disk = map_disk(&self.fs, &self.layout, self.log, &self.settings);
        let (has_changed, more) = self.id_maps.step(&disk, &mut self.filters);
        Outcome::Filtered {
            filters: has_changed.then(|| self.filters.tiers()),
            status: self.id_maps.status(),
            more,
        }
    }

    fn work_on_tables(&mut self, job: TableJob) -> Outcome<F::File> {
        let releases = matches!(job, TableJob::Release(_));
        // A table may use the reserve, but must leave space for the next cursor file.
        let keep_free = self.settings.cursor_file_bytes;
        let news = self.tables.work(job, |bytes, tables| {
            self.removal.make_space(bytes + keep_free, tables);
            check_space(&self.fs, &self.layout, bytes, keep_free)
        });
        if releases {
            self.retire_tables();
        }
        Outcome::Tables { news, is_writing: self.tables.is_writing() }
    }

    fn retire_tables(&mut self) {
        self.tables.retire(&self.fs, &self.layout, &self.superblock.0, |number, tables| {
            self.removal.retire(Obsolete::Table(number), tables)
        });
    }

    fn remove_dropped(&mut self) {
        self.removal.remove_dropped(&self.tables, |segment| {
            self.filters.remove(segment);
            self.id_maps.dropped(segment);
        });
    }

    fn prepare(
        &mut self,
        kind: FileKind,
        number: FileNumber,
        after: Seq,
        keep_free: u64,
    ) -> io::Result<Appender<F::File>> {
        let header = self.settings.header(kind, self.log, number, self.superblock.0.epoch, after);
        // A file from an earlier attempt was never given to the storage thread, so it holds no frames and can be
        // removed.
        remove_if_there(&self.fs, &self.layout.path(kind, number))?;
        let blank = match kind {
            FileKind::Segment => self.gauges.write_sizes.blank(header.file_bytes),
            FileKind::Cursor | FileKind::Checkpoint => Blank::Filled,
        };
        if !self.removal.recycle(&header, blank)? {
            self.removal.make_space(header.file_bytes + keep_free, &self.tables);
            if !self.removal.recycle(&header, blank)? {
                check_space(&self.fs, &self.layout, header.file_bytes, keep_free)?;
                prepare(&self.fs, &self.layout, &header, blank)?;
            }
        }
        Appender::open(&self.fs, &self.layout, &header, None)
    }

    fn begin_checkpoint(&mut self, seq: Seq) -> io::Result<()> {
        if let Some(older) = self.writing.take() {
            older.abandon(&self.fs);
        }
        self.tables.allow_checkpoint(&self.fs, &self.layout, &self.superblock.0)?;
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

    /// Completes the checkpoint, removes the files that it makes obsolete, and returns the number of dropped segments
    /// that wait for another one.
    fn end_checkpoint(&mut self, seq: Seq, ending: &Ending, cursor_file: FileNumber) -> io::Result<usize> {
        let Some(writing) = self.writing.take_if(|writing| writing.seq == seq) else {
            return Err(io::Error::other("the checkpoint was abandoned before it was complete"));
        };
        if let Err(error) = self.tables.allow_checkpoint(&self.fs, &self.layout, &self.superblock.0) {
            writing.abandon(&self.fs);
            return Err(error);
        }
        writing.end(&self.fs, &self.layout, ending)?;
        // Keep the last valid checkpoint as the fallback. That is not `block.checkpoint` if recovery found that one
        // corrupt.
        let previous = self.removal.newest_checkpoint();
        self.version.write(&self.fs, &self.layout, &mut self.superblock, |block| {
            block.previous_checkpoint = previous;
            block.checkpoint = seq;
        })?;
        // The checkpoint is now in effect, so report success even if the cleanup fails. The engine must learn of it,
        // because the reasons of dead letters are read from the new file.
        if let Err(error) = self.removal.add_checkpoint(seq, cursor_file, &self.tables) {
            tracing::error!(
                "cannot remove the files that a checkpoint made obsolete: {error}; check the disk and the \
                 directory's permissions"
            );
        }
        self.remove_dropped();
        self.retire_tables();
        Ok(self.removal.waiting())
    }
}
