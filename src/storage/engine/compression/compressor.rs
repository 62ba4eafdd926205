//! The compression thread: finds the files to compress, and keeps the totals.
//!
//! It does the I/O and takes the locks at normal priority. Only pure computation runs at idle priority, so a busy
//! machine delays neither the other threads nor a shutdown.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::{Mode, Outlook, Shared, Totals, install, is_original};
use crate::engine::Layout;
use crate::engine::maintenance::Maintenance;
use crate::engine::pins::Pins;
use crate::format::compressed::CompressedHeader;
use crate::format::file_header::FileKind;
use crate::io::idle::IdleThread;
use crate::io::{BLOCK_BYTES, Clock, Fs, FsFile, OpenMode, ReadAt, Waker, release_idle_memory};
use crate::log::content::{CompressionRunner, Replacement};
use crate::log::files::numbered;
use crate::meters::Meters;
use crate::problems::Code;
use crate::types::{FileNumber, LogId};

const SECOND_US: u64 = 1_000_000;

/// The delay before a new segment is compressed. Consumers that keep up have read it by then.
const DELAY_US: u64 = 30 * SECOND_US;

/// The age at which a segment is compressed even though it still seems about to be dropped.
const MAX_DEFERRAL_US: u64 = 600 * SECOND_US;

const RETRY_US: u64 = 60 * SECOND_US;

/// The number of files that the storage thread is asked about at once. It is small, so that the response is still
/// accurate when the last file is compressed.
const QUESTION_FILES: usize = 8;

/// Identifies a sealed segment or its index file. A segment sorts before its index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SealedFileId {
    segment: FileNumber,
    is_index: bool,
}

#[derive(Clone, Copy, Debug)]
enum FileState {
    /// The file waits for compression. The fields are boot clock times: when it was found, and when it is considered
    /// next.
    Pending {
        since_us: u64,
        due_us: u64,
    },
    Compressed {
        original_bytes: u64,
    },
    /// The file compresses poorly or is a stub, or compression is off.
    Skipped,
}

/// The state of the compression thread.
pub struct Compressor<F: Fs> {
    fs: F,
    layout: Layout,
    log: LogId,
    reserve_bytes: u64,
    pins: Pins,
    shared: Arc<Shared>,
    meters: Arc<Meters>,
    clock: Clock,
    mode: Mode,
    /// The sealed segments and their index files, with their sizes on disk.
    files: BTreeMap<SealedFileId, (u64, FileState)>,
    next_listing_us: u64,
    asked: Vec<SealedFileId>,
    /// The files that the storage thread has approved for compression, each with its segment's number of live messages.
    approved: VecDeque<(SealedFileId, u64)>,
    staged: Option<(SealedFileId, Replacement<F>)>,
    idle: IdleThread,
    /// A channel whose sender is dropped at shutdown.
    stop: Option<mpsc::Receiver<()>>,
}

impl<F: Fs> Compressor<F> {
    pub fn new(
        maintenance: &Maintenance<F>,
        shared: &Arc<Shared>,
        meters: &Arc<Meters>,
        clock: Clock,
        mode: Mode,
    ) -> Compressor<F> {
        Compressor {
            fs: maintenance.fs.clone(),
            layout: maintenance.layout.clone(),
            log: maintenance.log,
            reserve_bytes: maintenance.settings().reserve_bytes,
            pins: maintenance.pins(),
            shared: Arc::clone(shared),
            meters: Arc::clone(meters),
            clock,
            mode,
            files: BTreeMap::new(),
            next_listing_us: 0,
            asked: Vec::new(),
            approved: VecDeque::new(),
            staged: None,
            idle: IdleThread::new("compress-idle"),
            stop: None,
        }
    }

    /// Works until the sender of `stop` is dropped.
    pub(crate) fn run(mut self, stop: mpsc::Receiver<()>, storage: &Waker) {
        self.stop = Some(stop);
        let mut pause_ms = 0;
        while self.wait(Duration::from_millis(pause_ms)).is_ok() {
            pause_ms = match self.step(storage) {
                true => 0,
                false if self.asked.is_empty() => {
                    release_idle_memory();
                    1000
                }
                false => (2 * pause_ms).clamp(2, 1000),
            };
        }
    }

    fn wait(&self, pause: Duration) -> io::Result<()> {
        match self.stop.as_ref().map(|stop| stop.recv_timeout(pause)) {
            Some(Err(mpsc::RecvTimeoutError::Disconnected)) => Err(io::ErrorKind::Interrupted.into()),
            _ => Ok(()),
        }
    }

    /// Does the next piece of work, and returns whether there was one.
    pub fn step(&mut self, storage: &Waker) -> bool {
        let now_us = self.clock.boot_us();
        if let Some((id, staged)) = self.staged.take() {
            let installed = install(&self.fs, &self.pins, id.segment, staged).and_then(|()| self.inspect(id));
            self.conclude(id, installed);
        } else if let Some((id, live)) = self.approved.pop_front() {
            match self.compress(id) {
                Ok(Some(staged)) => {
                    self.meters.rewrites.compressed_messages.add(if id.is_index { 0 } else { live });
                    self.staged = Some((id, staged));
                }
                Ok(None) => {
                    self.files.entry(id).and_modify(|(_, form)| *form = FileState::Skipped);
                    self.publish();
                }
                Err(error) => self.conclude(id, Err(error)),
            }
        } else if !self.asked.is_empty() {
            let Some(outlooks) = self.shared.take_answer() else { return false };
            for (id, (outlook, live)) in std::mem::take(&mut self.asked).into_iter().zip(outlooks) {
                let Some((_, FileState::Pending { since_us, due_us })) = self.files.get_mut(&id) else {
                    continue;
                };
                let age_us = now_us - *since_us;
                let is_overdue = self.mode == Mode::Eager || age_us >= MAX_DEFERRAL_US;
                if outlook == Outlook::Staying || (outlook == Outlook::Leaving && is_overdue) {
                    self.approved.push_back((id, live));
                }
                *due_us = now_us + (age_us / 4).clamp(SECOND_US, DELAY_US);
            }
        } else {
            if now_us >= self.next_listing_us {
                // Ignore an error, because the maintenance thread reports a directory that cannot be read.
                let _ = self.list();
                self.next_listing_us = now_us + (self.files.len() as u64 * 2000).clamp(10_000, DELAY_US / 2);
                self.publish();
            }
            if self.mode == Mode::Off {
                return false;
            }
            // Prefer the newest files, because they will be retained the longest.
            let now_us = self.clock.boot_us();
            let due = self.files.iter().rev().filter(
                |(_, (_, form))| matches!(form, FileState::Pending { due_us, .. } if *due_us <= now_us),
            );
            self.asked = due.map(|(id, _)| *id).take(QUESTION_FILES).collect();
            if self.asked.is_empty() {
                return false;
            }
            self.asked.reverse();
            self.shared.ask(self.asked.iter().map(|id| id.segment).collect());
            storage.wake();
        }
        true
    }

    fn path(&self, id: SealedFileId) -> PathBuf {
        if id.is_index {
            self.layout.index(id.segment)
        } else {
            self.layout.path(FileKind::Segment, id.segment)
        }
    }

    /// Updates `files` from the directory, in which other threads add, remove, rebuild and repair files.
    fn list(&mut self) -> io::Result<()> {
        let mut sizes = BTreeMap::new();
        for entry in self.fs.list(&self.layout.dir(FileKind::Segment))? {
            for (extension, is_index) in [("seg", false), ("idx", true)] {
                sizes.extend(
                    numbered(&entry.name, extension)
                        .map(|segment| (SealedFileId { segment, is_index }, entry.bytes)),
                );
            }
        }
        self.files.retain(|id, (bytes, _)| sizes.get(id) == Some(bytes));
        for id in sizes.keys().filter(|id| sizes.contains_key(&SealedFileId { is_index: true, ..**id })) {
            if !self.files.contains_key(id) {
                self.wait(Duration::ZERO)?;
                // Ignore an error: the next listing tries again, and the scrub reports an unreadable file.
                let _ = self.inspect(*id);
            }
        }
        Ok(())
    }

    fn inspect(&mut self, id: SealedFileId) -> io::Result<()> {
        let file = self.fs.open(&self.path(id), OpenMode::Read)?;
        let (first, since_us) = (file.read_at(0, BLOCK_BYTES)?, self.clock.boot_us());
        let form = match CompressedHeader::decode(&first) {
            Ok(header) => FileState::Compressed { original_bytes: header.original_bytes.into() },
            Err(_) if self.mode == Mode::Off || !CompressedHeader::is_uncompressed(&first) => {
                FileState::Skipped
            }
            Err(_) => FileState::Pending {
                since_us,
                due_us: since_us + if self.mode == Mode::Idle { DELAY_US } else { 0 },
            },
        };
        self.files.insert(id, (file.bytes()?, form));
        Ok(())
    }

    fn compress(&self, id: SealedFileId) -> io::Result<Option<Replacement<F>>> {
        match id.is_index {
            _ if !is_original(&self.fs, &self.path(id))? => Ok(None),
            true => Replacement::index(&self.fs, &self.layout, (self.log, id.segment), self),
            false => Replacement::segment(&self.fs, &self.layout, (self.log, id.segment), self),
        }
    }

    fn conclude(&mut self, id: SealedFileId, result: io::Result<()>) {
        let (path, now_us) = (self.path(id), self.clock.boot_us());
        if let Err(error) = result
            && let Some((_, FileState::Pending { since_us, due_us })) = self.files.get_mut(&id)
        {
            // Increase the retry delay with the file's age, so that a corrupt file is read less and less often.
            *due_us = now_us + ((now_us - *since_us) / 4).clamp(RETRY_US, 60 * RETRY_US);
            let is_expected = matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::NotFound);
            // Report the error only if the file still exists, because a dropped segment can be recycled while it is
            // read.
            if !is_expected && is_original(&self.fs, &path).unwrap_or(true) {
                tracing::warn!("cannot compress {}, so it stays as it is for now: {error}", path.display());
                let cause = format!("segment {} could not be compressed: {error}", id.segment);
                // `/health` is public, so it does not show where the data directory is.
                let cause = cause.replace(&format!("{}/", self.layout.root().display()), "");
                let problem = Code::CompressionFailing.because(cause);
                self.meters.problems.note(match error.kind() {
                    io::ErrorKind::InvalidData => {
                        self.meters.erasure.requests.lock().uncompressible = Some(id.segment);
                        problem.split_remedy().caused_by(Code::Corrupt)
                    }
                    _ => problem,
                });
            }
        }
        self.publish();
    }

    fn publish(&self) {
        let (mut totals, mut stored) = (Totals::default(), BTreeMap::new());
        let mut last_pending = None;
        for (id, (bytes, form)) in &self.files {
            match form {
                FileState::Compressed { original_bytes } => {
                    totals.stored_bytes += bytes;
                    totals.original_bytes += original_bytes;
                    stored.extend((!id.is_index).then_some((id.segment, 0)));
                }
                FileState::Pending { .. } => {
                    totals.pending_segments += u64::from(last_pending.replace(id.segment) != Some(id.segment))
                }
                FileState::Skipped => {}
            }
            stored.entry(id.segment).and_modify(|sum| *sum += bytes);
        }
        self.shared.publish(Totals { segments: stored.len() as u64, ..totals }, stored);
    }
}

impl<F: Fs> CompressionRunner for Compressor<F> {
    const NAME: &str = "background";

    fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.wait(Duration::ZERO)?;
        // Compression may use half of the disk reserve, because it frees more than it takes. The other half stays free
        // for acks and checkpoints.
        let free_bytes = self.fs.free_bytes(self.layout.root())?;
        if free_bytes < self.reserve_bytes / 2 {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "less than half of log.reserve_bytes is free; free disk space",
            ));
        }
        if self.mode == Mode::Eager || free_bytes < 2 * self.reserve_bytes {
            return Ok(job());
        }
        self.idle.run(job, || self.wait(Duration::ZERO))
    }
}
