//! Finds the stored bytes of messages, and tracks the reads that other threads perform for the storage thread.
//!
//! The storage thread never waits for a disk. It gets recent messages from the *tail cache*, which holds the newest
//! message frames. For older ones it hands out a reader for the local segment, or for the copy in the archive if
//! tiering has offloaded the segment. If it needs the bytes itself, it starts a *load* on an I/O thread, or a request
//! to the lookup thread, and later finds the result under a key that the caller chose.
//!
//! Invariants, asserted in release builds:
//! - Every segment that the index refers to has a reader, from the time it becomes active until it is dropped.
//! - No two unfinished loads have the same ticket, so a result cannot reach the wrong caller.

use std::io;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use hashbrown::HashMap;

use super::commit::pipeline::READ;
use super::lookup::{Answer, Ask, LookedUp, LookupChannels, Unpack};
use super::pins::Closer;
use super::readers::{Reader, Readers};
use super::tier::offload::SegmentSurvey;
use super::tier::{OwnedTier, Tier};
use crate::engine::ReadError;
use crate::index::Lookup;
use crate::io::{FsFile, ReadAt};
use crate::log::appender::Appender;
use crate::log::cache::TailCache;
use crate::types::FileNumber;

/// Maximum time that a frame stays in the tail cache, in microseconds. The limit keeps an idle daemon small.
const TAIL_US: u64 = 10_000_000;

/// An idle engine evicts expired frames this much later, so that it does not wake up once for each commit.
const TAIL_SLACK_US: u64 = 500_000;

const GONE: &str = "the index lookup thread has stopped; restart the daemon";

/// The sources of stored messages, and the reads in progress.
pub(super) struct SegmentReads<File> {
    readers: Readers<File>,
    tier: OwnedTier,
    tail: TailCache,
    /// The caller's key for the ticket of each unfinished load.
    loads: HashMap<u64, u64>,
    /// The keys and results of finished loads.
    loaded: Vec<(u64, io::Result<Bytes>)>,
    asks: mpsc::Sender<Ask>,
    answers: mpsc::Receiver<LookedUp>,
    /// The number of requests that the lookup thread has not responded to yet.
    unanswered: usize,
    /// The responses of the lookup thread that the caller has not taken yet.
    looked_up: Vec<(u64, Vec<Answer>)>,
    unpacked: Vec<(u64, io::Result<Bytes>)>,
}

impl<File: FsFile> SegmentReads<File> {
    pub(super) fn new(
        readers: Readers<File>,
        (asks, answers): LookupChannels,
        tier: OwnedTier,
        tail_bytes_max: u64,
    ) -> Self {
        let tail = TailCache::new(tail_bytes_max);
        SegmentReads {
            readers,
            tier,
            tail,
            loads: HashMap::new(),
            loaded: Vec::new(),
            asks,
            answers,
            unanswered: 0,
            looked_up: Vec::new(),
            unpacked: Vec::new(),
        }
    }

    /// Makes a segment readable that has just become the active one.
    pub(super) fn add_segment(&mut self, active: &Appender<File>) {
        self.readers.add(active.number(), active.file_bytes());
    }

    /// Stops handing out a dropped segment. Returns its reader, unless the segment was dropped before.
    pub(super) fn remove_segment(&mut self, segment: FileNumber) -> Option<Arc<Reader<File>>> {
        // If the send fails, the thread has ended and has no file to close.
        let _ = self.asks.send(Ask::Forget(segment));
        self.tier().forget(segment);
        self.readers.remove(segment)
    }

    pub(super) fn file_bytes(&self, segment: FileNumber) -> Option<u64> {
        self.readers.get(segment).map(|reader| reader.file_bytes)
    }

    /// Returns a reader for the archived copy of a segment if tiering uses one, and otherwise for the local file.
    pub(super) fn reader(&self, segment: FileNumber) -> Arc<dyn ReadAt> {
        self.tier().source(segment).unwrap_or_else(|| match self.readers.get(segment) {
            Some(reader) => Arc::clone(reader) as Arc<dyn ReadAt>,
            None => unreachable!("the index refers to segment {segment}, which does not exist"),
        })
    }

    /// Returns a function with which other threads close a segment and its index after replacing their files. It
    /// keeps the lookup thread running until it is dropped.
    pub(super) fn closer(&self) -> Arc<Closer> {
        let (close_segment, asks) = (self.readers.closer(), self.asks.clone());
        Arc::new(move |segment| {
            close_segment(segment);
            let _ = asks.send(Ask::Forget(segment));
        })
    }

    pub(super) fn tier(&self) -> &Arc<Tier> {
        self.tier.get()
    }

    /// Gives the offloader a survey of the segments if it has requested one.
    pub(super) fn answer_offloader(&self, survey: impl FnOnce(&dyn Fn(FileNumber) -> bool) -> SegmentSurvey) {
        self.tier.answer_offloader(&self.readers, survey);
    }

    pub(super) fn tail(&self) -> &TailCache {
        &self.tail
    }

    pub(super) fn tail_mut(&mut self) -> &mut TailCache {
        &mut self.tail
    }

    /// Evicts frames that have been in the tail cache for longer than `TAIL_US`.
    pub(super) fn expire_tail(&mut self, now_us: u64) {
        self.tail.forget_before(now_us.saturating_sub(TAIL_US));
    }

    /// The boot time at which an idle engine should call `expire_tail`.
    pub(super) fn tail_due_us(&self) -> Option<u64> {
        self.tail.oldest_us().map(|added_us| added_us + TAIL_US + TAIL_SLACK_US)
    }

    /// Registers a load, and returns the token for its I/O operation. Without a key, its result is discarded.
    pub(super) fn begin_load(&mut self, ticket: u64, key: Option<u64>) -> u64 {
        let previous = key.and_then(|key| self.loads.insert(ticket, key));
        assert!(previous.is_none(), "invariant violated: two loads have the ticket {ticket}");
        ticket << 1 | READ
    }

    pub(super) fn finish_load(&mut self, ticket: u64, result: io::Result<Option<Bytes>>) {
        if let Some(key) = self.loads.remove(&ticket) {
            self.loaded.push((key, result.map(Option::unwrap_or_default)));
        }
    }

    pub(super) fn unpack(&mut self, key: u64, message: Unpack) {
        match self.asks.send(Ask::Unpack { key, message }) {
            Ok(()) => self.unanswered += 1,
            Err(_) => self.unpacked.push((key, Err(io::Error::other(GONE)))),
        }
    }

    /// Removes the results of the loads and of the calls of `unpack` that have finished.
    pub(super) fn take_loaded(&mut self) -> Vec<(u64, io::Result<Bytes>)> {
        self.receive();
        let mut loaded = std::mem::take(&mut self.loaded);
        loaded.append(&mut self.unpacked);
        loaded
    }

    pub(super) fn look_up(&mut self, key: u64, lookups: Vec<Lookup>) {
        if let Err(mpsc::SendError(Ask::Look { lookups, .. })) = self.asks.send(Ask::Look { key, lookups }) {
            let failed = lookups.into_iter().map(|lookup| (lookup, Err(ReadError::Failed(GONE.to_owned()))));
            return self.looked_up.push((key, failed.collect()));
        }
        self.unanswered += 1;
    }

    pub(super) fn take_looked_up(&mut self) -> Vec<(u64, Vec<Answer>)> {
        self.receive();
        std::mem::take(&mut self.looked_up)
    }

    fn receive(&mut self) {
        while self.unanswered > 0
            && let Ok(answer) = self.answers.try_recv()
        {
            self.unanswered -= 1;
            match answer {
                LookedUp::Index(key, answers) => self.looked_up.push((key, answers)),
                LookedUp::Entry(key, entry) => self.unpacked.push((key, entry)),
            }
        }
    }

    /// Whether no load is running, and no request to the lookup thread is running or has a result waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.loads.is_empty() && self.unanswered == 0 && self.looked_up.is_empty() && self.unpacked.is_empty()
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::engine::Layout;
    use crate::io::{AlignedBuf, DirectFile, OsFs};

    /// Returns a part that knows segment 1, and has no lookup thread.
    fn reads() -> SegmentReads<DirectFile> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let fs = OsFs::new(dir.path()).expect("a writable directory");
        let mut readers = Readers::new(&fs, &Layout::new(dir.path()));
        readers.add(FileNumber(1), 8192);
        SegmentReads::new(readers, (mpsc::channel().0, mpsc::channel().1), OwnedTier::default(), 1 << 20)
    }

    #[test]
    fn loads_return_under_their_keys_in_the_order_of_completion() {
        let mut reads = reads();
        for (ticket, key) in [(1, Some(10)), (2, None), (3, Some(30))] {
            assert_eq!(reads.begin_load(ticket, key) >> 1, ticket);
        }
        reads.finish_load(3, Err(io::Error::other("unreadable")));
        reads.finish_load(2, Ok(None));
        assert!(!reads.is_idle());
        reads.finish_load(1, Ok(Some(Bytes::from_static(b"run"))));
        let loaded: Vec<_> =
            reads.take_loaded().into_iter().map(|(key, result)| (key, result.ok())).collect();
        assert_eq!(loaded, [(30, None), (10, Some(Bytes::from_static(b"run")))]);
        assert!(reads.is_idle());
    }

    #[test]
    fn frames_leave_the_tail_cache_when_they_expire() {
        let mut reads = reads();
        reads.tail_mut().insert((FileNumber(1), 4096), &Arc::new(AlignedBuf::from(&b"run"[..])), 3, 5);
        reads.expire_tail(5 + TAIL_US);
        assert!(reads.tail().get(FileNumber(1), 4096, 3).is_some());
        reads.expire_tail(reads.tail_due_us().expect("a frame is cached"));
        assert_eq!((reads.tail().get(FileNumber(1), 4096, 3), reads.tail_due_us()), (None, None));
    }

    #[test]
    fn the_removal_of_a_segment_sees_who_still_reads_it() {
        let mut reads = reads();
        let _held = reads.reader(FileNumber(1));
        assert_eq!(reads.remove_segment(FileNumber(1)).map(|reader| Arc::strong_count(&reader)), Some(2));
        assert!(reads.remove_segment(FileNumber(1)).is_none());
    }

    #[test]
    #[should_panic(expected = "does not exist")]
    fn a_read_of_an_unknown_segment_is_detected() {
        reads().reader(FileNumber(2));
    }
}
