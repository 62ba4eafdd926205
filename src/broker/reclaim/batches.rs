//! Decides when sparse segments are compacted, and which of them together (ADR 81).
//!
//! Survivors are appended to the active segment. If they are few, they end up among short-lived messages again, and are
//! moved again. Sparse segments therefore wait until their survivors fill most of a segment.
//!
//! A segment is sparse below 25% live. A class is compacted when its live data fills three quarters of a segment,
//! when it has 32 segments (8 without live messages), or when it takes a quarter of the free space. A segment does
//! not wait if a tenth belongs to a deleted queue, for ten minutes after a full disk, or, unless its messages were
//! moved before, after 5 seconds without pushes or before it is offloaded. The limit of 1.5 times the live data
//! runs for at most a quarter of the time while there are pushes. The buffer holds one segment, and at most 1/32 of
//! the memory limit.

use std::collections::BTreeMap;

use comb_storage::types::FileNumber;

/// Maximum segments of one class that wait, and of one batch.
const WAITING_MAX: u64 = 32;

/// The same for segments without live messages.
const WAITING_IDS_MAX: u64 = 8;

/// The segments of one class take at most this fraction of the free space.
const FREE_DIVISOR: u64 = 4;

/// Only segments of one class are compacted together, so that many new ones do not keep moving the same old messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// It has no live messages.
    Ids,
    /// Its messages have not been moved yet.
    New,
    /// They have, and a batch of such segments is still sparse.
    Few,
    Moved,
}

/// A segment that is worth compacting.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Candidate {
    pub(super) segment: FileNumber,
    pub(super) message_bytes: u64,
    pub(super) id_bytes: u64,
    pub(super) has_survivors: bool,
    pub(super) is_remote: bool,
    /// It does not wait for others.
    pub(super) is_urgent: bool,
}

/// The candidates of one pass over the segments.
pub(super) struct Batches {
    segment_bytes: u64,
    waiting_max: u64,
    /// By whether they are remote, and by class.
    classes: BTreeMap<(bool, Class), Batch>,
    candidates: u64,
}

#[derive(Default)]
struct Batch {
    segments: Vec<FileNumber>,
    urgent: Vec<FileNumber>,
    bytes: u64,
    is_full: bool,
}

impl Batches {
    pub(super) fn new(segment_bytes: u64, free_bytes: u64) -> Batches {
        let waiting_max = (free_bytes / FREE_DIVISOR / segment_bytes).min(WAITING_MAX);
        Batches { segment_bytes, waiting_max, classes: BTreeMap::new(), candidates: 0 }
    }

    pub(super) fn add(&mut self, candidate: Candidate) {
        self.candidates += 1;
        let class = match candidate.message_bytes {
            0 => Class::Ids,
            _ if !candidate.has_survivors => Class::New,
            bytes if bytes * WAITING_MAX * super::space::SPARSE < self.segment_bytes => Class::Few,
            _ => Class::Moved,
        };
        let (bytes, waiting_max) = match class {
            Class::Ids => (candidate.id_bytes, self.waiting_max.min(WAITING_IDS_MAX)),
            _ => (candidate.message_bytes, self.waiting_max),
        };
        let batch = self.classes.entry((candidate.is_remote, class)).or_default();
        if !batch.is_full {
            batch.segments.push(candidate.segment);
            batch.urgent.extend(candidate.is_urgent.then_some(candidate.segment));
            batch.bytes += bytes;
            batch.is_full =
                batch.bytes >= self.segment_bytes / 4 * 3 || batch.segments.len() as u64 >= waiting_max;
        }
    }

    pub(super) fn candidates(&self) -> u64 {
        self.candidates
    }

    /// The segments to compact now. Of several batches, the one with the oldest segment is chosen, so that none starves.
    pub(super) fn due(self) -> Option<Vec<FileNumber>> {
        let due =
            self.classes.into_values().map(|batch| if batch.is_full { batch.segments } else { batch.urgent });
        due.filter(|segments| !segments.is_empty()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 1 << 20;

    /// How many such segments it takes to start a batch.
    fn needed(candidate: Candidate, free_segments: u64) -> Option<usize> {
        (1..100).find(|count| {
            let mut batches = Batches::new(SEGMENT, free_segments * SEGMENT);
            (0..*count).for_each(|_| batches.add(candidate));
            batches.due().is_some()
        })
    }

    #[test]
    fn waiting_is_bounded_by_the_survivors_the_count_and_the_free_space() {
        let with = |message_bytes| Candidate { message_bytes, ..Candidate::default() };
        assert_eq!(needed(with(SEGMENT / 8), 1000), Some(6));
        assert_eq!(needed(with(1), 1000), Some(32));
        assert_eq!(needed(with(0), 1000), Some(8));
        assert_eq!(needed(with(1), 20), Some(5));
        assert_eq!(needed(with(1), 0), Some(1));
        assert_eq!(needed(Candidate { is_urgent: true, ..with(1) }, 1000), Some(1));
    }

    #[test]
    fn new_segments_take_no_moved_or_remote_ones_along() {
        let mut batches = Batches::new(SEGMENT, 8 * SEGMENT);
        for number in 1..=4 {
            let (segment, has_survivors, is_remote) = (FileNumber(number), number == 1, number == 2);
            batches.add(Candidate {
                segment,
                message_bytes: 1,
                has_survivors,
                is_remote,
                ..Candidate::default()
            });
        }
        assert_eq!(batches.due(), Some(vec![FileNumber(3), FileNumber(4)]));
    }
}
