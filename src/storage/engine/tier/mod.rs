//! Tiering: replaces old segments with small local stubs, and reads them from their copies in the archive.
//!
//! Such a segment is called *remote*. `offload` uploads segments and writes the stubs, `fetch` downloads *chunks* of
//! the copies into `cache`, `reader` serves reads from that cache, and `check` verifies the archive.
//! `docs/storage/TIERING.md` describes its use, and ADR 75 the design. This module starts no threads;
//! `archive::tiering` does.
//!
//! Invariants:
//! - The storage, lookup and maintenance threads never wait for the object store. They get `Unavailable::Pending` and
//!   try again.
//! - Only bytes that match the checksums in the stub enter the cache. Any other outcome of a fetch is `Unavailable`.
//! - A segment becomes remote only on the storage thread, so that cannot happen in the middle of a task's step.

mod cache;
pub(crate) mod check;
pub(crate) mod copies;
mod fetch;
pub(crate) mod offload;
mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::{fmt, io};

pub use self::fetch::{FetchLimits, Fetcher, HeldChunks, Need};
use self::offload::SegmentSurvey;
pub use self::reader::Wait;
use self::reader::{OpenFiles, RemoteReader};
use super::Layout;
use super::readers::Readers;
use crate::format::file_header::FileKind;
use crate::format::stub::{Half, RemoteCopy};
use crate::index::runs::Run;
use crate::io::{Clock, Fs, FsFile, OpenMode, ReadAt, Unavailable, Waker};
use crate::log::content::Content;
use crate::log::offloaded::copy_of;
use crate::meters::Meters;
use crate::sync::Mutex;
use crate::types::FileNumber;

/// The stub of a segment is smaller than this.
pub const STUB_BYTES_MAX: u64 = 128 << 10;

pub fn path_of(layout: &Layout, segment: FileNumber, half: Half) -> PathBuf {
    match half {
        Half::Messages => layout.path(FileKind::Segment, segment),
        Half::Index => layout.index(segment),
    }
}

/// Returns the archived copies that the stubs of a data directory refer to.
pub fn stubs_in(fs: &impl Fs, layout: &Layout) -> io::Result<Vec<RemoteCopy>> {
    let (directory, mut copies) = (layout.dir(FileKind::Segment), Vec::new());
    for entry in fs.list(&directory)? {
        if entry.bytes < STUB_BYTES_MAX && !entry.directory && entry.name.ends_with(".seg") {
            match fs.open(&directory.join(entry.name), OpenMode::Read) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => copies.extend(copy_of(&file?)?),
            }
        }
    }
    Ok(copies)
}

/// What the offloader and the storage thread hand to each other.
#[derive(Default)]
struct Exchange {
    /// Verified copies that reads should use from now on.
    verified: Vec<RemoteCopy>,
    survey: Option<SegmentSurvey>,
    /// Remote segments with a corrupt stub or local index.
    corrupt: BTreeSet<FileNumber>,
}

/// The remote segments of one open data directory.
#[derive(Default)]
pub struct Tier {
    pub fetcher: Arc<Fetcher>,
    files: Arc<OpenFiles>,
    readers: Mutex<BTreeMap<FileNumber, Arc<RemoteReader>>>,
    /// An upper bound for the numbers of remote segments, which lets reads of newer segments skip the lock.
    highest: AtomicU64,
    exchange: Mutex<Exchange>,
    wants_survey: AtomicBool,
    /// Whether segments should be offloaded but must wait for a new checkpoint, because recovery would still replay
    /// them.
    wants_checkpoint: AtomicBool,
    overdue: AtomicU64,
    /// Whether the engine has ended. The offloader holds this lock while it replaces a file.
    is_closed: Mutex<bool>,
}

impl fmt::Debug for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tier").finish_non_exhaustive()
    }
}

fn extent(run: &Run) -> Range<u64> {
    run.place.position..run.place.position + run.stored_bytes()
}

impl Tier {
    pub fn add(&self, copy: RemoteCopy) {
        let copy = Arc::new(copy);
        self.fetcher.add(&copy);
        self.highest.fetch_max(copy.segment.0, SeqCst);
        let reader = self.reader(Arc::clone(&copy), Half::Messages, Wait::Block);
        let old = self.readers.lock().insert(copy.segment, reader);
        // Discard the cached chunks if the segment was uploaded again with different stored bytes.
        if let Some(old) =
            old.filter(|old| (&old.copy.messages, &old.copy.index) != (&copy.messages, &copy.index))
        {
            old.discard_cached();
        }
    }

    /// Forgets a dropped segment. Reads that are under way continue.
    pub(crate) fn forget(&self, segment: FileNumber) {
        if self.readers.lock().remove(&segment).is_some() {
            self.fetcher.forget(segment);
        }
    }

    fn get(&self, segment: FileNumber) -> Option<Arc<RemoteReader>> {
        (segment.0 <= self.highest.load(SeqCst)).then(|| self.readers.lock().get(&segment).cloned())?
    }

    pub fn highest(&self) -> u64 {
        self.highest.load(SeqCst)
    }

    /// Whether no segment has been remote since the start.
    pub fn is_unused(&self) -> bool {
        self.highest.load(SeqCst) == 0
    }

    pub fn is_remote(&self, segment: FileNumber) -> bool {
        self.get(segment).is_some()
    }

    /// Returns the reader of a remote segment. Its reads block on the object store unless their chunks are cached.
    pub(crate) fn source(&self, segment: FileNumber) -> Option<Arc<dyn ReadAt>> {
        Some(self.get(segment)?)
    }

    /// Creates a reader for the uncompressed contents of an archived segment or index file.
    pub fn reader(&self, copy: Arc<RemoteCopy>, half: Half, wait: Wait) -> Arc<RemoteReader> {
        Arc::new(RemoteReader::new(&self.fetcher, &self.files, copy, half, wait))
    }

    /// Connects a stub to its archived copy, so that it can read any range. It does nothing for other files.
    pub(crate) fn attach(&self, content: &Content<impl FsFile>, wait: Wait) {
        if let Some(stub) = content.offloaded() {
            stub.remote
                .get_or_init(|| self.reader(Arc::new(stub.header.copy.clone()), stub.header.half, wait));
        }
    }

    /// Keeps a remote run's chunks in the cache until `held` is dropped, and fails if they are not cached yet. It does
    /// nothing for a local run.
    pub fn hold(&self, run: &Run, need: Need, held: &mut HeldChunks) -> Result<(), Unavailable> {
        let Some(reader) = self.get(run.place.segment) else { return Ok(()) };
        self.fetcher.hold(&reader.copy, Half::Messages, &extent(run), need, held)
    }

    /// Whether a fetch for this run is queued or under way.
    pub fn is_coming(&self, run: &Run) -> bool {
        self.get(run.place.segment).is_some_and(|reader| self.fetcher.is_coming(&reader.copy, &extent(run)))
    }

    /// Fails with `Pending` or the fetch's error if a request is waiting for a chunk of this run.
    pub fn awaited(&self, run: &Run) -> Result<(), Unavailable> {
        self.get(run.place.segment).map_or(Ok(()), |reader| self.fetcher.awaited(&reader.copy, &extent(run)))
    }

    /// Discards the cached chunks of a remote segment, and asks the offloader to rewrite its stubs. Returns `false` for
    /// a local segment.
    pub fn repair(&self, segment: FileNumber) -> bool {
        let Some(reader) = self.get(segment) else { return false };
        self.exchange.lock().corrupt.insert(segment);
        reader.discard_cached()
    }

    /// Returns the newest segment whose offloading was postponed so that it could be compacted instead.
    pub fn overdue(&self) -> FileNumber {
        FileNumber(self.overdue.load(SeqCst))
    }

    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.wants_checkpoint.load(SeqCst)
    }

    /// Records that the engine has requested a checkpoint. The offloader asks again if it needs another.
    pub(super) fn note_checkpoint(&self) {
        self.wants_checkpoint.store(false, SeqCst);
    }

    pub(crate) fn close(&self) {
        *self.is_closed.lock() = true;
        self.fetcher.close();
    }

    /// Lets downloads wake the storage thread and count themselves in the engine's metrics.
    pub(super) fn connect(&self, waker: Waker, clock: Clock, meters: Arc<Meters>) {
        self.fetcher.waker.get_or_init(|| waker);
        self.fetcher.observe(clock, meters);
    }
}

/// The engine's reference to its `Tier`. Dropping it closes the tier.
#[derive(Default)]
pub(crate) struct OwnedTier(Arc<Tier>);

impl Drop for OwnedTier {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl OwnedTier {
    /// Takes over `tier`, and makes it read the segments in `copies` from the archive.
    pub(super) fn new(tier: &Arc<Tier>, copies: Vec<RemoteCopy>) -> OwnedTier {
        copies.into_iter().for_each(|copy| tier.add(copy));
        // A survey also makes pushes independent of remote indexes, so the first one must not wait for a store check.
        tier.wants_survey.store(!tier.is_unused(), SeqCst);
        OwnedTier(Arc::clone(tier))
    }

    pub(super) fn get(&self) -> &Arc<Tier> {
        &self.0
    }

    /// Gives the offloader a survey if it has requested one. `survey` receives a function that tells whether a request
    /// is still reading a local segment.
    pub(super) fn answer_offloader(
        &self,
        readers: &Readers<impl FsFile>,
        survey: impl FnOnce(&dyn Fn(FileNumber) -> bool) -> SegmentSurvey,
    ) {
        let tier = self.get();
        if !tier.wants_survey.load(SeqCst) {
            return;
        }
        let mut exchange = tier.exchange.lock();
        tier.wants_survey.store(false, SeqCst);
        let in_use = exchange.verified.drain(..).filter(|copy| readers.get(copy.segment).is_some());
        in_use.for_each(|copy| tier.add(copy));
        let is_read = |segment| readers.get(segment).is_some_and(|reader| Arc::strong_count(reader) > 1);
        exchange.survey = Some(survey(&is_read));
    }
}
