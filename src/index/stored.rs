//! Index operations for partitions whose spans are stored in partition tables instead of in memory.

use std::sync::Arc;

use super::Index;
use super::rows::SegmentRows;
use crate::types::FileNumber;

impl Index {
    /// Adds to a segment's live count the messages whose spans are in a partition table.
    pub(crate) fn add_live(&mut self, segment: FileNumber, messages: u64) {
        self.known(segment).live += messages;
    }

    pub(crate) fn is_indexed(&self, segment: FileNumber) -> bool {
        self.segments.get(&segment).is_some_and(|segment| segment.indexed)
    }

    /// Returns the oldest segment that has no index file yet.
    pub(crate) fn first_unindexed(&self) -> Option<FileNumber> {
        self.with_rows.iter().copied().find(|number| !self.is_indexed(*number))
    }

    /// About how many partitions have messages in a segment whose rows are in memory.
    pub(crate) fn partitions_in(&self, segment: FileNumber) -> usize {
        self.resident(segment).map_or(0, |rows| rows.partitions().len())
    }

    /// Makes a known segment resident with empty rows, so that `add` can fill them. Recovery needs this if there is no
    /// disk space for the segment's index file.
    pub(crate) fn reopen(&mut self, segment: FileNumber) {
        self.known(segment).rows.get_or_insert_with(|| Arc::new(SegmentRows::with_capacity(0)));
        self.with_rows.insert(segment);
        self.unknown.remove(&segment);
    }

    /// Adds a run's messages to its segment's count without creating a row. The run must never be looked up.
    pub(crate) fn add_unlisted(&mut self, run: &crate::format::run::RunHeader, segment: FileNumber) {
        if self.resident(segment).is_none() {
            self.reopen(segment);
        }
        self.known(segment).messages += u64::from(run.count);
    }
}
