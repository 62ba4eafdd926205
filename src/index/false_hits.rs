//! Finds the segments whose lean Bloom filter causes many useless reads, so that they get a second filter.
//!
//! One filter admits about one absent id in 200. If the active partitions have messages in a few old segments, that
//! suspends most large pushes.

use std::collections::BTreeMap;

use super::Index;
use super::resting::FilterChange;
use super::tiers::DOUBLED_MAX;
use crate::types::{FileNumber, LogTime};

/// So many suspended pushes cost about as much as reading the ids of a segment.
const HITS_MIN: u32 = 256;

/// Hits are counted over this period, and at most `DOUBLED_MAX` filters are built in it.
const PERIOD_SECONDS: u64 = 600;

#[derive(Debug, Default)]
pub(super) struct FalseHits {
    counts: BTreeMap<FileNumber, u32>,
    /// The segments that have reached `HITS_MIN` in this period, and how many of them were requested.
    chosen: Vec<FileNumber>,
    requested: usize,
    period_end: LogTime,
}

impl Index {
    /// Counts a search in an index file that found nothing.
    pub(crate) fn note_useless_search(&mut self, segment: FileNumber) {
        let hits = &mut self.false_hits;
        if self.paged.is_lean && hits.chosen.len() < DOUBLED_MAX && self.tiers.knows(segment) {
            let count = hits.counts.entry(segment).or_default();
            *count = count.saturating_add(1);
            hits.chosen.extend((*count == HITS_MIN).then_some(segment));
        }
    }

    /// The second filters that have become due since the last call.
    pub(super) fn filters_to_double(&mut self, now: LogTime) -> Option<FilterChange> {
        let hits = &mut self.false_hits;
        let requested = std::mem::replace(&mut hits.requested, hits.chosen.len());
        let due = hits.chosen.get(requested..).unwrap_or_default().to_vec();
        if hits.period_end <= now {
            *hits = FalseHits { period_end: now.plus_seconds(PERIOD_SECONDS), ..FalseHits::default() };
        }
        (!due.is_empty()).then_some(FilterChange::Double(due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::tiers::{Builder, Leaf};

    #[test]
    fn only_frequent_false_hits_request_a_filter_and_the_requests_are_bounded() {
        let (mut index, mut filters) = (Index::default(), Builder::default());
        (1..=40).for_each(|number| filters.insert(FileNumber(number), Leaf::empty(1, LogTime(0))));
        index.set_tiers(filters.tiers());
        let check = |index: &mut Index, numbers: std::ops::RangeInclusive<u64>, hits, seconds| {
            for number in numbers {
                (0..hits).for_each(|_| index.note_useless_search(FileNumber(number)));
            }
            index.filters_to_double(LogTime(0).plus_seconds(seconds))
        };
        let doubled = |first, last| Some(FilterChange::Double((first..=last).map(FileNumber).collect()));
        assert_eq!(check(&mut index, 1..=1, HITS_MIN, 0), None, "shared filters need no help");
        index.paged.is_lean = true;
        assert_eq!(check(&mut index, 41..=41, HITS_MIN, 1), None, "a released filter stays released");
        assert_eq!(check(&mut index, 1..=1, HITS_MIN - 1, 2), None);
        assert_eq!(check(&mut index, 1..=1, 1, 3), doubled(1, 1));
        assert_eq!(check(&mut index, 1..=40, HITS_MIN, 4), doubled(2, 16));
        assert_eq!(check(&mut index, 1..=40, HITS_MIN, PERIOD_SECONDS), None);
        assert_eq!(check(&mut index, 40..=40, HITS_MIN, PERIOD_SECONDS + 1), doubled(40, 40));
    }
}
