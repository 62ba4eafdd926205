//! Decides where a transaction id has to be searched: in resident rows, in id maps or in index files.
//!
//! Resident rows give exact results. For other segments, Bloom filters and the partition's spans narrow down the
//! candidates, and the caller sends a `Lookup` for each one that remains. A segment without a filter is always a
//! candidate, so an id is never missed.
//!
//! Every [`IdQuery`] has a limit, because millions of messages can share an id when deduplication is off.

use std::cmp::Reverse;
use std::ops::Range;

use smallvec::SmallVec;

use super::id_map::{FilterProbe, IdMap, MapMember};
use super::rows::SegmentRows;
use super::spans::{Span, Spans};
use super::tiers::Candidates;
use super::{Found, IdHit, Ids, Index, Lookup};
use crate::format::id_map::stamp;
use crate::format::index::id_key;
use crate::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId};

/// With at most this many spans, checking their segments is cheaper than probing every filter.
const FEW_SPANS: usize = 16;

/// Selects the oldest or newest messages with a transaction id in a range of offsets.
#[derive(Clone, Debug)]
pub struct IdQuery {
    pub partition: PartitionId,
    pub hash: IdHash,
    /// Messages appended before this time are left out.
    pub since: LogTime,
    pub offsets: Range<Offset>,
    pub newest_first: bool,
    pub limit: usize,
}

#[cfg(any(test, feature = "sim"))]
thread_local! {
    /// The number of hits that queries on this thread have examined.
    pub static EXAMINED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl IdQuery {
    /// Returns a query for the newest message with this id, at any offset and of any age.
    pub fn newest(partition: PartitionId, hash: IdHash) -> IdQuery {
        IdQuery {
            partition,
            hash,
            since: LogTime(0),
            offsets: Offset(0)..Offset(u64::MAX),
            newest_first: true,
            limit: 1,
        }
    }

    /// Filters `hits`, which can be in any order, and merges them into the sorted and limited `result`. A message that
    /// compaction has copied is reported once.
    pub(super) fn merge(&self, result: &mut Ids, hits: impl Iterator<Item = IdHit>) {
        #[cfg(any(test, feature = "sim"))]
        let hits = hits.inspect(|_| EXAMINED.set(EXAMINED.get() + 1));
        result.extend(hits.filter(|hit| hit.logged >= self.since && self.offsets.contains(&hit.offset)));
        if self.newest_first {
            result.sort_by_key(|hit| Reverse(hit.offset));
        } else {
            result.sort_by_key(|hit| hit.offset);
        }
        result.dedup_by_key(|hit| hit.offset);
        result.truncate(self.limit);
    }

    /// Like `merge`, for hits that already match the query and are in ascending order. It examines at most `limit` of
    /// them.
    pub(super) fn merge_ascending(&self, result: &mut Ids, hits: impl DoubleEndedIterator<Item = IdHit>) {
        if self.newest_first {
            self.merge(result, hits.rev().take(self.limit));
        } else {
            self.merge(result, hits.take(self.limit));
        }
    }

    /// Merges the result of a `Lookup::Find`, which is sorted by descending offset, into `result`.
    pub fn merge_found(&self, result: &mut Ids, found: &[IdHit]) {
        let found = found.split_at(found.partition_point(|hit| hit.logged >= self.since)).0;
        let at_or_above = |offset| found.partition_point(|hit| hit.offset >= offset);
        let in_range = found.get(at_or_above(self.offsets.end)..at_or_above(self.offsets.start));
        self.merge_ascending(result, in_range.unwrap_or_default().iter().rev().copied());
    }
}

impl Index {
    /// For each hash, returns whether the partition may have a message with that id that was appended at or after
    /// `not_before`. `false` is certain. The probes of a batch are independent, so their CPU cache misses overlap;
    /// checking the ids one by one takes several times as long (`cargo bench -p comb-storage`).
    #[must_use]
    pub fn may_know(
        &self,
        partition: PartitionId,
        hashes: impl Iterator<Item = IdHash> + Clone,
        not_before: LogTime,
    ) -> Vec<bool> {
        self.may_know_each(hashes.map(|hash| (partition, hash)), not_before)
    }

    /// Loads the hash table entries that `add` will need into the CPU cache. In a loop this short, the cache misses
    /// overlap.
    pub fn prefetch_ids(&self, partition: PartitionId, ids: &[(IdHash, MessageId)]) {
        if let Some(rows) = self.with_rows.last().and_then(|newest| self.resident(*newest)) {
            rows.prefetch(ids.iter().map(|(hash, _)| (partition, *hash)));
        }
    }

    /// Like `may_know`, for ids of several partitions.
    pub fn may_know_each(
        &self,
        hashes: impl Iterator<Item = (PartitionId, IdHash)> + Clone,
        not_before: LogTime,
    ) -> Vec<bool> {
        self.demand.count(hashes.size_hint().0, not_before);
        if self.lacks_filters(not_before) {
            return hashes.map(|_| true).collect();
        }
        let keys: SmallVec<[u64; 4]> =
            hashes.clone().map(|(partition, hash)| id_key(partition, hash)).collect();
        let mut may = self.tiers.may_hold_each(&keys, not_before);
        // The filters have already covered the sealed segments, so only resident segments without a filter remain.
        for (_, rows) in self.resident_since(not_before).filter(|(number, _)| !self.tiers.knows(**number)) {
            rows.prefetch(hashes.clone());
            for (may, (partition, hash)) in may.iter_mut().zip(hashes.clone()) {
                *may |= rows.has(partition, hash);
            }
        }
        may
    }

    /// Iterates over the resident rows of the segments with an append at or after `not_before`, newest first.
    fn resident_since(&self, not_before: LogTime) -> impl Iterator<Item = (&FileNumber, &SegmentRows)> {
        let segments =
            self.with_rows.iter().rev().filter_map(|number| Some((number, self.segments.get(number)?)));
        segments
            .filter(move |(_, segment)| segment.last_logged >= not_before)
            .filter_map(|(number, segment)| Some((number, segment.rows.as_deref()?)))
    }

    /// Iterates over the messages of a partition with this id, in the resident segments that have an append at or after
    /// `not_before`.
    pub fn find_resident(
        &self,
        partition: PartitionId,
        hash: IdHash,
        not_before: LogTime,
    ) -> impl Iterator<Item = IdHit> {
        self.resident_since(not_before).flat_map(move |(_, rows)| rows.find(partition, hash))
    }

    /// Returns the non-resident segments that may hold this id and have an append at or after `not_before`, newest
    /// first. Segments without a filter are included.
    #[must_use]
    pub fn elsewhere(&self, partition: PartitionId, hash: IdHash, not_before: LogTime) -> Candidates {
        let mut candidates = self.tiers.candidates(id_key(partition, hash), not_before);
        candidates.extend(self.unfiltered_since(not_before));
        self.on_disk(candidates, not_before)
    }

    /// Returns the non-resident segments that may hold a match for `query`, newest first. Unlike `elsewhere`, it
    /// searches id maps instead of returning all their members.
    ///
    /// `read` returns the result of a lookup in an id map. If that is not available yet, the list is incomplete and the
    /// caller must repeat the query. Pass the partition's `spans` only if they cover every message that can match.
    pub fn segments_for<'a>(
        &self,
        query: &IdQuery,
        spans: Option<&Spans>,
        read: &mut dyn FnMut(Lookup) -> Option<&'a Found>,
    ) -> Candidates {
        let IdQuery { partition, hash, since, .. } = *query;
        self.demand.count(1, since);
        let (key, mut candidates) = (id_key(partition, hash), Candidates::new());
        let mut named = |map: &IdMap| {
            read(Lookup::Map { map: map.number, partition, hash })
                .map(|found| map.named_by(found))
                .unwrap_or_default()
        };
        let spans = spans.map(|spans| spans.from(query.offsets.start).as_slice()).map(|spans| {
            let spans = spans.split_at(spans.partition_point(|span| span.base < query.offsets.end)).0;
            spans.split_at(spans.partition_point(|span| span.last_logged < since)).1
        });
        if let Some(spans) = spans.filter(|spans| spans.len() <= FEW_SPANS || self.lacks_filters(since)) {
            let (probe, mut seen) =
                (FilterProbe::new(key), SmallVec::<[(&IdMap, FileNumber, bool); 4]>::new());
            for segment in spans.iter().map(Span::segment) {
                if let Some((_, first, has_more)) = seen.iter_mut().rfind(|(map, ..)| map.covers(segment)) {
                    *has_more |= *first != segment;
                } else if self.is_on_disk(segment, since) {
                    let may_hold = self.tiers.leaves.get(&segment).is_none_or(|leaf| leaf.may_hold(key));
                    match self.tiers.map_of(segment) {
                        Some(map) => seen.push((map, segment, false)),
                        None => candidates.extend(may_hold.then_some(segment)),
                    }
                }
            }
            for (map, first, has_more) in seen.into_iter().filter(|(map, ..)| map.may_hold(&probe)) {
                // With a single candidate whose index file is local, reading that file is as fast as reading the map.
                match has_more || self.is_unreadable(first) {
                    true => candidates.extend(named(map)),
                    false => candidates.push(first),
                }
            }
        } else {
            let is_needed = |map: &&IdMap| map.members_since(since).any(|it| self.is_on_disk(it, since));
            candidates.extend(self.tiers.maps_holding(key, since).filter(is_needed).flat_map(named));
            candidates.extend(self.tiers.leaves_holding(key, since).chain(self.unfiltered_since(since)));
        }
        self.on_disk(candidates, since)
    }

    /// Returns whether a segment is not resident and has an append at or after `since`.
    fn is_on_disk(&self, segment: FileNumber, since: LogTime) -> bool {
        self.segments.get(&segment).is_some_and(|it| it.rows.is_none() && it.last_logged >= since)
    }

    fn on_disk(&self, mut candidates: Candidates, since: LogTime) -> Candidates {
        candidates.retain(|segment| self.is_on_disk(*segment, since));
        candidates.sort_unstable_by(|one, other| other.cmp(one));
        candidates.dedup();
        candidates
    }

    /// Iterates over the segments that have neither resident rows nor a filter, and an append at or after `since`.
    #[inline]
    fn unfiltered_since(&self, since: LogTime) -> impl Iterator<Item = FileNumber> {
        // Skip the set if all its segments are too old, because it can hold thousands.
        let unknown = (since <= self.unknown_logged).then_some(&self.unknown).into_iter().flatten();
        unknown.rev().copied().filter(move |segment| self.is_on_disk(*segment, since))
    }

    #[inline]
    fn lacks_filters(&self, since: LogTime) -> bool {
        self.unfiltered_since(since).next().is_some()
            || self.tiers.maps_since(since).any(|map| map.filter.is_none())
    }

    pub fn has_filters(&self) -> bool {
        !self.tiers.leaves.is_empty() || !self.tiers.maps.is_empty()
    }

    /// Iterates over the segments that have an index file. Each comes with its *stamp*, a hash of its counters that
    /// shows whether an id map was built from the same contents.
    pub(crate) fn members(&self) -> impl Iterator<Item = (MapMember, u64)> {
        self.segments().filter(|(_, it)| it.indexed).map(|(segment, it)| {
            let (ids, last_logged) = (it.messages + it.bare, it.last_logged);
            (
                MapMember { segment, ids: ids.max(1), last_logged },
                stamp(ids, it.runs, it.entry_bytes, last_logged),
            )
        })
    }

    /// Runs a query on the segments whose rows are in memory.
    pub fn query_resident(&self, query: &IdQuery) -> Ids {
        let mut result = Ids::new();
        self.resident_since(query.since).for_each(|(_, rows)| rows.query(query, &mut result));
        result
    }
}
