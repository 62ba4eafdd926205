//! Pins keep obsolete log files in place while another thread reads them.
//!
//! Invariants:
//! - When [`Pins::pin`] returns, no removal is in progress, and none starts for a file that the pin holds.
//! - Pins never keep the log from growing. Maintenance revokes a pin that exceeds its budget, or when disk space is short.
//! - A pin is revoked before any of its files is removed or recycled.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use crate::format::file_header::FileKind;
use crate::sync::Mutex;
use crate::types::{FileNumber, Seq};

/// The pins of one data directory. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Pins(Arc<PinRegistry>);

#[derive(Debug, Default)]
struct PinRegistry {
    /// Maintenance holds this lock while it removes a file.
    pins: Mutex<Vec<Weak<PinState>>>,
    held_bytes: AtomicU64,
    closer: Mutex<Option<Weak<Closer>>>,
    /// Shared only with the engine, so a reference count of 1 means that the engine has stopped.
    unwritten: Arc<Unwritten>,
}

/// The range of commits that are durable but whose frames still wait to be written in a batch. A thread that reads the
/// log files does not find them yet.
#[derive(Debug, Default)]
pub struct Unwritten {
    /// The seq of the first unwritten commit, or 0 if there is none.
    first: AtomicU64,
    last: AtomicU64,
}

impl Unwritten {
    pub(super) fn add(&self, seq: Seq) {
        self.last.store(seq.0, SeqCst);
        _ = self.first.compare_exchange(0, seq.0, SeqCst, SeqCst);
    }

    pub(super) fn set_first(&self, first: Option<Seq>) {
        self.first.store(first.map_or(0, |first| first.0), SeqCst);
    }

    /// Returns the highest seq, at most `watermark`, up to which all commits are in the log files.
    pub fn written_of(&self, watermark: Seq) -> Seq {
        watermark.min(Seq(self.first.load(SeqCst).wrapping_sub(1)))
    }

    /// Waits until the durable commits up to `seq` are in the log files. The storage thread must not call it, because
    /// that thread writes them.
    pub fn wait(self: &Arc<Self>, seq: Seq) -> io::Result<()> {
        let seq = seq.min(Seq(self.last.load(SeqCst)));
        while Arc::strong_count(self) > 1 && self.written_of(seq) < seq {
            crate::io::background::sleep(Duration::from_millis(5));
        }
        match self.written_of(seq) < seq {
            true => Err(io::Error::other("storage stopped before it had written its last commits")),
            false => Ok(()),
        }
    }
}

/// A callback that closes the engine's descriptors of a segment and its index file.
pub(crate) type Closer = dyn Fn(FileNumber) + Send + Sync;

#[derive(Debug, Default)]
struct PinState {
    segments: PinnedRange,
    cursor_files: PinnedRange,
    checkpoints: PinnedRange,
    dropped_through: AtomicU64,
    budget_bytes: AtomicU64,
    is_revoked: AtomicBool,
}

/// The inclusive range of file numbers that a pin holds for one kind of file.
#[derive(Debug)]
struct PinnedRange {
    first: AtomicU64,
    last: AtomicU64,
}

impl Default for PinnedRange {
    fn default() -> PinnedRange {
        PinnedRange { first: AtomicU64::new(0), last: AtomicU64::new(u64::MAX) }
    }
}

/// Identifies an obsolete file, to check whether a pin holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileId {
    pub(super) kind: FileKind,
    pub(super) number: FileNumber,
    /// For a segment, the seq of the commit that dropped it, or of a later commit.
    pub(super) dropped: Option<Seq>,
}

impl PinState {
    fn numbers(&self, kind: FileKind) -> &PinnedRange {
        match kind {
            FileKind::Segment => &self.segments,
            FileKind::Cursor => &self.cursor_files,
            FileKind::Checkpoint => &self.checkpoints,
        }
    }

    fn holds(&self, file: FileId) -> bool {
        let PinnedRange { first, last } = self.numbers(file.kind);
        !self.is_revoked.load(SeqCst)
            && (first.load(SeqCst)..=last.load(SeqCst)).contains(&file.number.0)
            && file.dropped.is_none_or(|seq| seq.0 > self.dropped_through.load(SeqCst))
    }
}

impl Pins {
    /// Suspends the removal and recycling of segments, index files, cursor files and checkpoints until the guard is
    /// dropped. Waits for a removal that is in progress, so the storage thread must not call it.
    #[must_use]
    pub fn pin(&self) -> Pin {
        let state = Arc::new(PinState { budget_bytes: AtomicU64::new(u64::MAX), ..PinState::default() });
        self.lock().0.push(Arc::downgrade(&state));
        Pin(state)
    }

    /// The size of the obsolete files that are kept only because of pins.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.0.held_bytes.load(SeqCst)
    }

    pub fn unwritten(&self) -> &Arc<Unwritten> {
        &self.0.unwritten
    }

    /// Runs `work` while no file is removed or recycled.
    pub fn without_removal<T>(&self, work: impl FnOnce() -> T) -> T {
        let _locked = self.lock();
        work()
    }

    /// Closes the engine's descriptors after a segment or its index file was replaced, so that reads use the new file
    /// and the old one's space is freed.
    pub fn replaced(&self, segment: FileNumber) {
        let closer = self.0.closer.lock().clone();
        if let Some(close) = closer.and_then(|closer| closer.upgrade()) {
            close(segment);
        }
    }

    pub(super) fn set_closer(&self, closer: &Arc<Closer>) {
        *self.0.closer.lock() = Some(Arc::downgrade(closer));
    }

    pub(super) fn set_held_bytes(&self, bytes: u64) {
        self.0.held_bytes.store(bytes, SeqCst);
    }

    pub(super) fn lock(&self) -> Locked<'_> {
        let mut pins = self.0.pins.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        Locked(pins)
    }
}

/// The locked list of pins. No pin can be added while it exists.
pub(super) struct Locked<'a>(MutexGuard<'a, Vec<Weak<PinState>>>);

impl Locked<'_> {
    fn holders(&self, file: FileId) -> impl Iterator<Item = Arc<PinState>> {
        self.0.iter().filter_map(Weak::upgrade).filter(move |pin| pin.holds(file))
    }

    pub(super) fn holds(&self, file: FileId) -> bool {
        self.holders(file).next().is_some()
    }

    /// Revokes each pin that holds `file` and has a budget of at most `bytes`.
    pub(super) fn revoke(&self, file: FileId, bytes: u64) {
        for pin in self.holders(file).filter(|pin| pin.budget_bytes.load(SeqCst) <= bytes) {
            pin.is_revoked.store(true, SeqCst);
        }
    }
}

/// A guard that keeps files from being removed until it is dropped. Neither its methods nor dropping it block.
#[derive(Debug)]
pub struct Pin(Arc<PinState>);

impl Pin {
    /// Releases the files of a kind with numbers below `first`. An index file is released with its segment.
    pub fn release_before(&self, kind: FileKind, first: FileNumber) {
        self.0.numbers(kind).first.fetch_max(first.0, SeqCst);
    }

    /// Releases the files of a kind with numbers above `last`.
    pub fn release_after(&self, kind: FileKind, last: FileNumber) {
        self.0.numbers(kind).last.fetch_min(last.0, SeqCst);
    }

    /// Releases the segments that were dropped up to this commit. They hold no messages of later commits.
    pub fn release_dropped_through(&self, seq: Seq) {
        self.0.dropped_through.fetch_max(seq.0, SeqCst);
    }

    /// Releases all files of a kind.
    pub fn release(&self, kind: FileKind) {
        self.release_before(kind, FileNumber(u64::MAX));
    }

    /// Allows the maintenance thread to revoke the pin once the obsolete files held by pins reach this total size.
    pub fn set_budget(&self, bytes: u64) {
        self.0.budget_bytes.store(bytes, SeqCst);
    }

    /// Returns whether the files are no longer protected. Data that was read before this returned `false` is valid.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.0.is_revoked.load(SeqCst)
    }
}
