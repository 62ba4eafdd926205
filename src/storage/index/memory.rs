//! Estimates the memory that the index uses, for the memory budget.

use super::{Index, Segment};
use crate::types::FileNumber;

/// The bytes that resident rows take, per run and per message.
const ROWS: (u64, u64) = (64, 48);

/// The additional bytes that building an index file takes, per run and per message.
const BUILD: (u64, u64) = (220, 64);

/// The bytes that one entry of `Index::segments` takes.
const SEGMENT_BYTES: u64 = 200;

/// Returns the peak memory for this many runs and messages, which is reached while their index file is built.
pub fn unindexed_bytes(runs: u64, messages: u64) -> u64 {
    runs * (ROWS.0 + BUILD.0) + messages * (ROWS.1 + BUILD.1)
}

/// The memory of the index in bytes, by purpose.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexMemory {
    /// The Bloom filters of sealed segments and id maps.
    pub filters: u64,
    /// Memory that cannot be evicted: the rows of segments without an index file, and the list of segments.
    pub unindexed: u64,
    /// Rows that can be evicted, because index files also hold them.
    pub cached: u64,
    /// The additional memory needed to build the largest index file that is still missing.
    pub build: u64,
}

impl Segment {
    /// Returns [`unindexed_bytes`] for the runs and messages of this segment.
    pub fn peak_bytes(&self) -> u64 {
        unindexed_bytes(self.runs, self.messages + self.bare)
    }

    /// Returns the share of `peak_bytes` that a copy of `kept` of the segment's messages and bare ids needs.
    pub fn peak_bytes_of(&self, kept: u64) -> u64 {
        let all = self.messages + self.bare;
        (u128::from(self.peak_bytes()) * u128::from(kept.min(all)) / u128::from(all.max(1))) as u64
    }
}

impl Index {
    pub fn segment(&self, number: FileNumber) -> Option<&Segment> {
        self.segments.get(&number)
    }

    pub fn memory(&self) -> IndexMemory {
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
