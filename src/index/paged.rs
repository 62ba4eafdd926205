//! Bounds the memory of the Bloom filters. A segment whose filter is not in memory is searched in its index file.
//!
//! Filters are kept for the newest segments within the deduplication window. Older ones return while they are searched
//! often. If they exceed the bound, they first become *lean*: older segments keep only one filter, a third of the memory,
//! and a search asks only the segments of its partition. Without that, one large queue would make every push read files.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::id_query::IdQuery;
use super::resting::FilterChange;
use super::spans::{Span, Spans};
use super::tiers::{Candidates, Keys};
use super::{Index, Segment};
use crate::types::{FileNumber, IdHash, LogTime, PartitionId};

/// Older filters are loaded if their absence could cause so many reads between two checks.
const READS_MAX: u64 = 2_000;
/// They then stay for this long.
const WANTED_SECONDS: u64 = 600;

/// A start loads at most this many filters before it serves, and at most this many bytes of them.
const START_FILTERS_MAX: usize = 512;
const START_BYTES_MAX: u64 = 64 << 20;

/// Which filters may be in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FilterBound {
    /// The start of the longest deduplication window.
    pub(crate) since: LogTime,
    /// The newest filters stay up to this size, whatever their age.
    pub(crate) least_bytes: u64,
    pub(crate) most_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Paged {
    pub(super) segments: BTreeSet<FileNumber>,
    /// The last append to any of them.
    newest: LogTime,
    /// All earlier segments are among them.
    unpaged: FileNumber,
    /// Ids that were searched in them since the last check.
    searches: AtomicU64,
    wanted_until: LogTime,
    /// The size of the other filters at the last check.
    kept_bytes: u64,
    pub(super) is_lean: bool,
}

impl Paged {
    #[inline]
    pub(super) fn count(&self, ids: usize, not_before: LogTime) {
        if not_before <= self.newest {
            self.searches.store(self.searches.load(Relaxed) + ids as u64, Relaxed);
        }
    }
}

impl Index {
    /// The size of the filters that the last `page_filters` has kept.
    pub(crate) fn kept_filter_bytes(&self) -> u64 {
        self.paged.kept_bytes
    }

    pub(crate) fn has_lean_filters(&self) -> bool {
        self.paged.is_lean
    }

    #[cfg(feature = "sim")]
    pub(crate) fn set_lean_filters(&mut self, is_lean: bool) {
        self.paged.is_lean = is_lean;
    }

    /// Whether `elsewhere` can be slow or name many segments in vain.
    #[inline]
    pub(crate) fn lacks_filters(&self, not_before: LogTime) -> bool {
        self.paged.is_lean || (!self.paged.segments.is_empty() && not_before <= self.paged.newest)
    }

    /// Like `may_know_each`, and selective with lean or paged filters too. An id comes with the spans of its partition,
    /// unless retention has removed some.
    #[inline]
    pub(crate) fn may_know_in<'a>(
        &self,
        ids: impl Iterator<Item = (PartitionId, IdHash, Option<&'a Spans>)> + Clone,
        since: LogTime,
    ) -> Vec<bool> {
        let hashes = ids.clone().map(|(partition, hash, _)| (partition, hash));
        if !self.lacks_filters(since) {
            return self.may_know_each(hashes, since);
        }
        let keys: Vec<_> = hashes.clone().map(|(partition, hash)| Keys::of(partition, hash)).collect();
        self.resting.count(keys.len());
        let mut may: Vec<_> = ids.clone().map(|(.., spans)| spans.is_none()).collect();
        let spans = ids.enumerate().filter_map(|(index, (.., spans))| Some((index, spans?)));
        let pairs =
            spans.flat_map(|(index, spans)| recent(spans, since).map(move |segment| (index, segment)));
        self.tiers.mark_held(&keys, pairs, |segment| self.resident(segment).is_none(), &mut may);
        self.or_resident(may, &hashes, since)
    }

    /// Like `elsewhere`, for messages that are in these spans.
    pub(crate) fn elsewhere_in(&self, spans: &Spans, query: &IdQuery) -> Candidates {
        self.resting.count(1);
        self.paged.count(1, query.since);
        let keys = Keys::of(query.partition, query.hash);

        let mut candidates: Candidates = recent(spans, query.since)
            .filter(|number| {
                !self.tiers.rules_out(*number, keys)
                    && self.segments.get(number).is_some_and(|it| it.rows.is_none())
            })
            .collect();
        candidates.sort_unstable_by(|one, other| other.cmp(one));
        candidates.dedup();
        candidates
    }

    /// Whether a search has to read the index file of this segment, and will have to for a while.
    pub(crate) fn is_paged(&self, segment: FileNumber) -> bool {
        self.paged.segments.contains(&segment)
    }

    /// The segments without rows or a filter in memory that were written to at or after a time.
    #[inline]
    pub(super) fn unfiltered_since(&self, not_before: LogTime) -> impl Iterator<Item = FileNumber> {
        // There can be thousands of old ones.
        let first = if self.paged.newest < not_before { self.paged.unpaged } else { FileNumber(0) };
        let is_recent = move |number: &FileNumber| {
            self.segments.get(number).is_some_and(|it| it.last_logged >= not_before)
        };
        self.unknown.range(first..).rev().copied().filter(is_recent)
    }

    /// The segments, written to at or after a time, whose filters a start loads before it serves. Newest first.
    pub(crate) fn filters_for_start(&self, since: LogTime) -> Vec<FileNumber> {
        let mut bytes = 0;
        let fits = |number: &FileNumber| {
            bytes += self.segments.get(number).map_or(0, |segment| segment.filter_bytes(true));
            bytes <= START_BYTES_MAX
        };
        let wanted = self.unfiltered_since(since).filter(|number| !self.is_paged(*number));
        wanted.take(START_FILTERS_MAX).take_while(fits).collect()
    }

    /// Decides which filters are released, loaded or doubled.
    pub(crate) fn page_filters(
        &mut self,
        now: LogTime,
        bound: FilterBound,
    ) -> impl Iterator<Item = FilterChange> + use<> {
        let paged = &mut self.paged;
        if std::mem::take(paged.searches.get_mut()) * paged.segments.len() as u64 >= READS_MAX {
            paged.wanted_until = now.plus_seconds(WANTED_SECONDS);
        }
        let is_wanted = now < paged.wanted_until;
        let is_useful = |segment: &Segment| is_wanted || segment.last_logged >= bound.since;
        let useful = self.segments.values().filter(|segment| segment.indexed && is_useful(segment));
        let full: u64 = useful.map(|segment| segment.filter_bytes(false)).sum();
        // Building the shared filters again reads every index file, so that needs a margin.
        paged.is_lean =
            full + if paged.is_lean { full / 2 } else { 0 } > bound.most_bytes.max(bound.least_bytes);
        let (mut bytes, mut released, mut loaded) = (0, Vec::new(), Vec::new());
        (paged.kept_bytes, paged.newest) = (0, LogTime(0));
        for (number, segment) in self.segments.iter().rev().filter(|(_, segment)| segment.indexed) {
            bytes += segment.filter_bytes(paged.is_lean);
            if bytes <= bound.least_bytes || (is_useful(segment) && bytes <= bound.most_bytes) {
                paged.kept_bytes = bytes;
                loaded.extend(paged.segments.take(number));
            } else {
                paged.newest = paged.newest.max(segment.last_logged);
                self.resting.released.remove(number);
                released.extend(paged.segments.insert(*number).then_some(*number));
            }
        }
        paged.unpaged = self
            .segments
            .keys()
            .copied()
            .find(|number| !paged.segments.contains(number))
            .unwrap_or(paged.unpaged);
        let released = (!released.is_empty()).then_some(FilterChange::Release(released));
        let loaded = (!loaded.is_empty()).then_some(FilterChange::Load(loaded));
        [released, loaded, self.filters_to_double(now)].into_iter().flatten()
    }
}

/// The segments of the spans that were appended to at or after a time.
fn recent(spans: &Spans, since: LogTime) -> impl Iterator<Item = FileNumber> {
    spans.iter().rev().take_while(move |span| span.last_logged >= since).map(Span::segment)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_loads_a_bounded_number_of_the_newest_filters() {
        for (messages, since, oldest) in [(10, 991, 991), (10, 0, 489), (1 << 20, 0, 959)] {
            let mut index = Index::default();
            for number in 1..=1000 {
                let segment = index.known(FileNumber(number));
                (segment.messages, segment.last_logged) = (messages, LogTime(number));
                index.unknown.insert(FileNumber(number));
            }
            index.paged.segments.insert(FileNumber(1001));
            index.known(FileNumber(1001)).last_logged = LogTime(1001);
            index.unknown.insert(FileNumber(1001));
            let expected: Vec<_> = (oldest..=1000).rev().map(FileNumber).collect();
            assert_eq!(index.filters_for_start(LogTime(since)), expected);
        }
    }

    #[test]
    fn filters_follow_the_window_the_bound_and_the_searches() {
        let mut index = Index::default();
        for number in 1..=4 {
            let segment = index.known(FileNumber(number));
            (segment.indexed, segment.messages, segment.last_logged) = (true, 1000, LogTime(number));
        }
        let check = |index: &mut Index, filters: u64| {
            let bound = FilterBound { since: LogTime(2), least_bytes: 1500, most_bytes: filters * 4500 };
            index.page_filters(LogTime(5), bound).collect::<Vec<_>>()
        };
        let numbers = |numbers: &[u64]| numbers.iter().copied().map(FileNumber).collect();
        assert_eq!(check(&mut index, 9), [FilterChange::Release(numbers(&[1]))]);
        assert!(!index.has_lean_filters());
        assert_eq!((check(&mut index, 1), index.has_lean_filters()), (vec![], true));
        assert_eq!((check(&mut index, 3), index.has_lean_filters()), (vec![], true));
        assert_eq!(check(&mut index, 0), [FilterChange::Release(numbers(&[3, 2]))]);
        assert_eq!(check(&mut index, 9), [FilterChange::Load(numbers(&[3, 2]))]);
        assert!(!index.has_lean_filters());
        index.paged.count(READS_MAX as usize, LogTime(2));
        assert_eq!(check(&mut index, 9), []);
        index.paged.count(READS_MAX as usize, LogTime(0));
        assert_eq!(check(&mut index, 9), [FilterChange::Load(numbers(&[1]))]);
    }
}
