//! Long reasons of dead letters, which the state leaves in the cursor files and checkpoints that already hold them.
//!
//! When a record with a long reason is durable, the engine tells the state where it is, and the state keeps only a
//! prefix and a [`StoredReason`]. Each checkpoint copies the reasons and becomes their new location.
//!
//! Invariant: the newest location of a reason is in a file that is kept. A file is removed only when two later
//! checkpoints exist, and a checkpoint begins only after the state has learned the locations in the previous one.

pub(super) mod copy;
pub(crate) mod read;

use std::collections::VecDeque;
use std::sync::Arc;

use self::read::{ReasonFiles, ReasonRead};
use super::Layout;
use super::machine::Machine;
use super::tables::Directory;
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::format::reason;
use crate::format::record::Record;
use crate::io::Fs;
use crate::log::appender::Frame;
use crate::types::{DeadLetterId, FileNumber, Seq};

/// The maximum number of locations that are passed to the state in one step. A reason's first location requires hashing
/// up to 8 KiB.
const PLACED_PER_STEP: usize = 256;

/// A file that holds records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordFile {
    Cursor(FileNumber),
    Checkpoint(Seq),
}

/// The location of a reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReasonPlace {
    pub(super) file: RecordFile,
    /// The position in the file after the reason's last byte.
    pub(super) end: u64,
}

/// What the state keeps to read a reason back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredReason {
    hash: u128,
    bytes: usize,
    place: ReasonPlace,
    /// The previous location. Its file is kept until the next checkpoint, so it is read if the current copy is corrupt.
    previous: Option<ReasonPlace>,
}

impl StoredReason {
    pub fn new(text: &str, place: ReasonPlace) -> StoredReason {
        StoredReason { hash: reason::hash(text.as_bytes()), bytes: text.len(), place, previous: None }
    }

    pub fn move_to(&mut self, place: ReasonPlace) {
        self.previous = Some(std::mem::replace(&mut self.place, place));
    }

    pub fn hash(&self) -> u128 {
        self.hash
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The total size of the reasons that a state has left on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReasonTotals {
    pub live_bytes: u64,
    /// The total size of the reasons of removed dead letters. It never decreases.
    pub removed_bytes: u64,
}

/// Where recovery leaves long reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LongReasons {
    InMemory,
    OnDisk,
}

impl LongReasons {
    /// Tells the machine where a record's long reason is, if reasons stay on disk. Call it after applying the record,
    /// which ends at `end` in `file`.
    pub(super) fn place(self, machine: &mut impl Machine, record: &Record<'_>, file: RecordFile, end: u64) {
        if let (LongReasons::OnDisk, Some(def)) = (self, reason::long_in(record)) {
            machine.place_reason(def.id, ReasonPlace { file, end });
        }
    }
}

/// The locations of the long reasons in one cursor frame or checkpoint.
#[derive(Debug)]
struct ReasonEnds {
    /// The commit that must be durable before the reasons can be read.
    seq: Seq,
    file: RecordFile,
    ends: Vec<(DeadLetterId, u64)>,
}

/// The engine's bookkeeping of long reasons.
pub(super) struct Reasons {
    files: Arc<dyn ReasonFiles>,
    /// Locations that the state has not learned yet, oldest first.
    written: VecDeque<ReasonEnds>,
    totals: ReasonTotals,
    /// `removed_bytes` at the start of the older and the newer kept checkpoint.
    removed_before: [u64; 2],
    /// The size of the newest checkpoint without its long reasons.
    other_bytes: u64,
}

impl Reasons {
    /// Notes the reasons of a cursor frame, whose body ends with `records`.
    pub(super) fn note_frame(&mut self, seq: Seq, file: FileNumber, frame: &Frame, records: &[u8]) {
        let mut ends = reason::long_ends(records);
        if ends.is_empty() {
            return;
        }
        let body_end = frame.position + FRAME_HEADER_BYTES as u64 + u64::from(frame.body_bytes);
        ends.iter_mut().for_each(|(_, end)| *end += body_end - records.len() as u64);
        self.written.push_back(ReasonEnds { seq, file: RecordFile::Cursor(file), ends });
    }

    /// Notes the reasons of a checkpoint that is now durable.
    pub(super) fn note_checkpoint(&mut self, seq: Seq, file_bytes: u64, copied: copy::Copied) {
        self.removed_before = [self.removed_before[1], copied.removed_before];
        self.other_bytes = file_bytes.saturating_sub(copied.bytes);
        if !copied.ends.is_empty() {
            self.written.push_back(ReasonEnds { seq, file: RecordFile::Checkpoint(seq), ends: copied.ends });
        }
    }

    /// Whether the state has yet to learn the locations in the newest checkpoint.
    pub(super) fn is_moving(&self) -> bool {
        self.written.iter().any(|written| matches!(written.file, RecordFile::Checkpoint(_)))
    }

    /// Whether `Engine::place_reasons` has work.
    pub(super) fn is_due(&self, watermark: Seq) -> bool {
        self.written.front().is_some_and(|written| written.seq <= watermark)
    }

    /// Whether the kept files hold at least `minimum_bytes` of removed reasons, and more than the two checkpoints that
    /// free them would write.
    pub(super) fn is_wasteful(&self, minimum_bytes: u64) -> bool {
        let waste = self.totals.removed_bytes - self.removed_before[0];
        waste >= minimum_bytes.max(2 * (self.other_bytes + self.totals.live_bytes))
    }

    /// Creates a tracker that reads long reasons from this directory. `totals` are those of the recovered state.
    pub(super) fn on_disk(
        fs: &impl Fs,
        layout: &Layout,
        checkpoint_bytes: u64,
        totals: ReasonTotals,
    ) -> Reasons {
        let other_bytes = checkpoint_bytes.saturating_sub(totals.live_bytes + totals.removed_bytes);
        Reasons {
            files: Arc::new(Directory::new(fs, layout)),
            written: VecDeque::new(),
            totals: ReasonTotals::default(),
            removed_before: [0; 2],
            other_bytes,
        }
    }

    /// Tells the state a bounded number of new locations, from the commits up to `watermark`.
    pub(super) fn place(&mut self, machine: &mut impl Machine, totals: ReasonTotals, watermark: Seq) {
        self.totals = totals;
        for _ in 0..PLACED_PER_STEP {
            let Some(next) = self.written.front_mut().filter(|next| next.seq <= watermark) else { return };
            match next.ends.pop() {
                Some((id, end)) => machine.place_reason(id, ReasonPlace { file: next.file, end }),
                None => drop(self.written.pop_front()),
            }
        }
    }

    /// Returns a job that performs `read` when an I/O thread calls its `read_at`.
    pub(super) fn read_job(&self, read: Arc<ReasonRead>) -> Arc<dyn crate::io::ReadAt> {
        read::job(Arc::clone(&self.files), read)
    }
}
