//! The state that the compression thread shares with the storage thread and with monitoring.
//!
//! Only the storage thread knows whether a segment is worth compressing. The compression thread posts a list of
//! segments, the *question*, and the storage thread responds with an [`Outlook`] for each.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use crate::engine::pins::{Closer, Pins};
use crate::sync::Mutex;
use crate::types::{FileNumber, Seq};

/// Statistics about the compressed files of a data directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub segments: u64,
    /// The size on disk of the compressed segments and index files.
    pub stored_bytes: u64,
    pub original_bytes: u64,
    /// Sealed segments that wait for compression.
    pub pending_segments: u64,
}

/// Whether a segment will be kept long enough to be worth compressing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// The segment is dropped, or may still be written.
    Unsuitable,
    /// Retention or compaction is about to drop the segment.
    Leaving,
    Staying,
}

/// The outlook and the number of live messages for each segment that the compression thread has asked about.
pub type Outlooks = Vec<(Outlook, u64)>;

#[derive(Debug, Default)]
pub struct Shared {
    /// Whether a question is pending. It lets the storage thread check without taking the lock.
    has_question: AtomicBool,
    inner: Mutex<Mailbox>,
}

#[derive(Debug, Default)]
struct Mailbox {
    question: Vec<FileNumber>,
    /// The response, and the commit that must be written before the compression thread may act on it.
    answer: Option<(Seq, Outlooks)>,
    totals: Totals,
    stored_bytes: BTreeMap<FileNumber, u64>,
}

impl Shared {
    pub fn totals(&self) -> Totals {
        self.inner.lock().totals
    }

    pub(super) fn publish(&self, totals: Totals, mut stored_bytes: BTreeMap<FileNumber, u64>) {
        let mut inner = self.inner.lock();
        inner.totals = totals;
        std::mem::swap(&mut inner.stored_bytes, &mut stored_bytes);
    }

    pub(super) fn ask(&self, segments: Vec<FileNumber>) {
        let mut inner = self.inner.lock();
        (inner.question, inner.answer) = (segments, None);
        self.has_question.store(true, SeqCst);
    }

    pub(super) fn take_answer(&self) -> Option<Outlooks> {
        self.inner.lock().answer.take_if(|_| !self.has_question.load(SeqCst)).map(|(_, outlooks)| outlooks)
    }
}

/// The engine's handle to the state that it shares with the compression thread.
pub(crate) struct Link {
    shared: Arc<Shared>,
    /// Keeps the callback that closes replaced files alive. `Pins` holds only a weak reference, so it ends with the
    /// engine.
    _closer: Arc<Closer>,
}

impl Link {
    /// Connects to the compression thread. `closer` closes a segment and its index after their files were replaced.
    pub(in crate::engine) fn new(shared: &Arc<Shared>, pins: &Pins, closer: Arc<Closer>) -> Link {
        pins.set_closer(&closer);
        Link { shared: Arc::clone(shared), _closer: closer }
    }

    /// Replies to the compression thread if it has asked about segments. `seqs` returns the last staged and the last
    /// written commit. The reply is released only when the commit that it is based on has been written.
    pub(in crate::engine) fn advise(
        &self,
        seqs: impl FnOnce() -> (Seq, Seq),
        outlooks: impl FnOnce(&[FileNumber]) -> Outlooks,
    ) {
        if self.shared.has_question.load(SeqCst) {
            let (staged, written) = seqs();
            let Mailbox { question, answer, .. } = &mut *self.shared.inner.lock();
            let (seq, _) = answer.get_or_insert_with(|| (staged, outlooks(question)));
            self.shared.has_question.store(written < *seq, SeqCst);
        }
    }

    /// The size on disk of a segment and its index, if the segment is compressed.
    pub(in crate::engine) fn stored_bytes(&self, segment: FileNumber) -> Option<u64> {
        self.shared.inner.lock().stored_bytes.get(&segment).copied()
    }
}
