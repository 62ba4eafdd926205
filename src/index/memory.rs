//! The memory of the index.

use std::sync::Arc;

use super::{Index, Segment};
use crate::types::FileNumber;

/// Resident rows: bytes per run and per message.
const ROWS: (u64, u64) = (64, 48);

/// What building an index file needs in addition, per run and per message.
const BUILD: (u64, u64) = (220, 64);

/// An entry in the table of segments.
const SEGMENT_BYTES: u64 = 200;

/// The peak memory for the rows of so many runs and messages, which is reached while their index file is built.
pub(crate) fn unindexed_bytes(runs: u64, messages: u64) -> u64 {
    runs * (ROWS.0 + BUILD.0) + messages * (ROWS.1 + BUILD.1)
}

/// Bytes by purpose.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IndexMemory {
    /// Bloom filters.
    pub(crate) filters: u64,
    /// Rows of segments that have no index file, and the table of segments.
    pub(crate) unindexed: u64,
    /// Rows that can be read again from index files.
    pub(crate) cached: u64,
    /// What building the largest of the missing index files will need.
    pub(crate) build: u64,
}

impl Segment {
    /// [`unindexed_bytes`] of this segment.
    pub(crate) fn peak_bytes(&self) -> u64 {
        unindexed_bytes(self.runs, self.messages + self.bare)
    }

    /// The same for a copy of this many of its messages and ids.
    pub(crate) fn peak_bytes_of(&self, kept: u64) -> u64 {
        let all = self.messages + self.bare;
        (u128::from(self.peak_bytes()) * u128::from(kept.min(all)) / u128::from(all.max(1))) as u64
    }
}

impl Index {
    pub(crate) fn segment(&self, number: FileNumber) -> Option<&Segment> {
        self.segments.get(&number)
    }

    /// Makes capacity for more ids in the active segment. Growing in stages would rehash a large table in one step.
    pub(crate) fn reserve_ids(&mut self, number: FileNumber, ids: usize) {
        if let Some(rows) = self.segments.get_mut(&number).and_then(|it| Arc::get_mut(it.rows.as_mut()?)) {
            rows.reserve(ids);
        }
    }

    pub(crate) fn memory(&self) -> IndexMemory {
        let mut memory = IndexMemory { cached: self.cold.bytes(), ..IndexMemory::default() };
        for segment in self.with_rows.iter().filter_map(|number| self.segments.get(number)) {
            let rows = segment.rows.as_ref().map_or(0, |rows| rows.bytes());
            if segment.indexed {
                memory.cached += rows;
            } else {
                memory.unindexed += rows;
                memory.build =
                    memory.build.max(segment.runs * BUILD.0 + (segment.messages + segment.bare) * BUILD.1);
            }
        }
        memory.filters = self.tiers.bytes();
        memory.unindexed += self.segments.len() as u64 * SEGMENT_BYTES;
        memory
    }
}
