//! The segments that hold no live data, so that recovery does not need their files.

use std::collections::BTreeMap;

use comb_storage::types::FileNumber;

/// Inclusive ranges of segments, by their first. Adjacent ranges are merged, so there are few.
#[derive(Debug, Default)]
pub(super) struct DroppedSegments(BTreeMap<FileNumber, FileNumber>);

impl DroppedSegments {
    pub(super) fn add(&mut self, mut first: FileNumber, mut last: FileNumber) {
        while let Some((&from, &to)) = self.0.range(..=last.next()).next_back()
            && to.next() >= first
        {
            self.0.remove(&from);
            (first, last) = (first.min(from), last.max(to));
        }
        self.0.insert(first, last);
    }

    pub(super) fn contains(&self, segment: FileNumber) -> bool {
        self.0.range(..=segment).next_back().is_some_and(|(_, last)| segment <= *last)
    }

    pub(super) fn ranges(&self) -> impl ExactSizeIterator<Item = (FileNumber, FileNumber)> {
        self.0.iter().map(|(first, last)| (*first, *last))
    }
}
