//! Releases the filters of finished segments while few ids are searched, and asks for them again when searches resume.
//!
//! A segment without a filter is searched in its index file, as after a start, so no result changes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Index;
use crate::types::{FileNumber, LogTime};

/// Searches are counted over this period.
const PERIOD_SECONDS: u64 = 20;

/// Filters are released if a period would need fewer reads of index files without them, and loaded at twice as many.
const READS_MAX: u64 = 10_000;

/// What the maintenance thread has to do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FilterChange {
    Release(Vec<FileNumber>),
    Load(Vec<FileNumber>),
    /// Build a second filter for each of these segments.
    Double(Vec<FileNumber>),
}

#[derive(Debug, Default)]
pub(super) struct Resting {
    /// Ids that were searched in this period. Only the storage thread counts; `Index` has to stay `Sync`.
    searches: AtomicU64,
    period_end: LogTime,
    pub(super) released: BTreeSet<FileNumber>,
}

impl Resting {
    pub(super) fn count(&self, ids: usize) {
        self.searches.store(self.searches.load(Ordering::Relaxed) + ids as u64, Ordering::Relaxed);
    }
}

impl Index {
    /// When `tend_filters` may release filters, if they take more than `kept_bytes`.
    pub(crate) fn filters_due(&self, kept_bytes: u64) -> Option<LogTime> {
        (self.tiers.bytes() > kept_bytes).then_some(self.resting.period_end)
    }

    /// Decides whether filters are released or loaded. Nothing is released while all filters fit `kept_bytes`.
    pub(crate) fn tend_filters(&mut self, now: LogTime, kept_bytes: u64) -> Option<FilterChange> {
        let searches = *self.resting.searches.get_mut();
        if searches * self.resting.released.len() as u64 >= 2 * READS_MAX {
            return Some(FilterChange::Load(
                std::mem::take(&mut self.resting.released).into_iter().collect(),
            ));
        }
        if now < self.resting.period_end {
            return None;
        }
        let is_first = self.resting.period_end == LogTime(0);
        (self.resting.period_end, *self.resting.searches.get_mut()) = (now.plus_seconds(PERIOD_SECONDS), 0);
        if is_first || self.tiers.bytes() <= kept_bytes {
            return None;
        }
        let finished = self.segments.iter().filter(|(number, it)| {
            it.is_finished() && !self.is_paged(**number) && self.tiers.knows(**number)
        });
        let finished: Vec<FileNumber> = finished.map(|(number, _)| *number).collect();
        if finished.is_empty()
            || searches * (finished.len() + self.resting.released.len()) as u64 >= READS_MAX
        {
            return None;
        }
        self.resting.released.extend(&finished);
        Some(FilterChange::Release(finished))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::tiers::{Builder, Keys, Leaf};
    use crate::types::{IdHash, PartitionId};

    const ID: (PartitionId, IdHash) = (PartitionId(1), IdHash(7));
    const FINISHED: FileNumber = FileNumber(1);
    const LIVE: FileNumber = FileNumber(2);

    fn at(seconds: u64) -> LogTime {
        LogTime(0).plus_seconds(seconds)
    }

    /// Two indexed segments with filters. The finished one holds `ID`.
    fn index() -> (Index, Builder) {
        let (mut index, mut filters) = (Index::default(), Builder::default());
        for (number, live) in [(FINISHED, 0), (LIVE, 1000)] {
            let segment = index.known(number);
            (segment.indexed, segment.messages, segment.live) = (true, 1000, live);
            let mut leaf = Leaf::empty(1000, LogTime(0));
            leaf.insert(Keys::of(ID.0, IdHash(if live == 0 { 7 } else { 8 })));
            filters.insert(number, leaf);
        }
        index.set_tiers(filters.tiers());
        assert_eq!(index.tend_filters(at(1), 0), None);
        (index, filters)
    }

    #[test]
    fn a_finished_segment_is_still_searched_without_its_filter_and_gets_it_back() {
        let (mut index, mut filters) = index();
        let before = index.memory();
        assert_eq!(index.tend_filters(at(20), 0), None);
        assert_eq!(index.tend_filters(at(21), 0), Some(FilterChange::Release(vec![FINISHED])));
        filters.remove(FINISHED);
        index.set_tiers(filters.tiers());
        assert_eq!(index.may_know_each([ID].into_iter(), LogTime(0)), [true]);
        assert_eq!(index.elsewhere(ID.0, ID.1, LogTime(0)).as_slice(), [FINISHED]);
        let after = index.memory();
        assert!(
            after.filters < before.filters && after.filters + after.build >= before.filters + before.build
        );

        assert_eq!(index.tend_filters(at(22), 0), None);
        index.resting.count(2 * READS_MAX as usize);
        assert_eq!(index.tend_filters(at(22), 0), Some(FilterChange::Load(vec![FINISHED])));
    }

    #[test]
    fn filters_stay_while_they_are_small_or_in_use() {
        let (mut index, _) = index();
        assert_eq!(index.tend_filters(at(21), 1 << 20), None);
        index.resting.count(READS_MAX as usize);
        assert_eq!(index.tend_filters(at(41), 0), None);
        assert_eq!(index.tend_filters(at(61), 0), Some(FilterChange::Release(vec![FINISHED])));
    }
}
