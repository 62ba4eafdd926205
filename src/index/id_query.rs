//! Queries for the messages with a transaction id. Every query has a limit, because millions of messages can share an
//! id when deduplication is off.

use std::cmp::Reverse;
use std::ops::Range;

use super::{IdHit, Ids, Index};
use crate::types::{IdHash, LogTime, Offset, PartitionId};

/// Selects the oldest or newest messages with a transaction id in a range of offsets.
#[derive(Clone, Debug)]
pub(crate) struct IdQuery {
    pub(crate) partition: PartitionId,
    pub(crate) hash: IdHash,
    /// Messages appended before this time are left out.
    pub(crate) since: LogTime,
    pub(crate) offsets: Range<Offset>,
    pub(crate) newest_first: bool,
    pub(crate) limit: usize,
}

#[cfg(test)]
thread_local! {
    /// The number of hits that queries on this thread have examined.
    pub(crate) static EXAMINED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl IdQuery {
    /// Returns a query for the newest message with this id, at any offset and of any age.
    pub(crate) fn newest(partition: PartitionId, hash: IdHash) -> IdQuery {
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
        #[cfg(test)]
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
    pub(crate) fn merge_found(&self, result: &mut Ids, found: &[IdHit]) {
        let found = found.split_at(found.partition_point(|hit| hit.logged >= self.since)).0;
        let at_or_above = |offset| found.partition_point(|hit| hit.offset >= offset);
        let in_range = found.get(at_or_above(self.offsets.end)..at_or_above(self.offsets.start));
        self.merge_ascending(result, in_range.unwrap_or_default().iter().rev().copied());
    }
}

impl Index {
    /// Runs a query on the segments whose rows are in memory.
    pub(crate) fn query_resident(&self, query: &IdQuery) -> Ids {
        let mut result = Ids::new();
        self.resident_since(query.since).for_each(|(_, rows)| rows.query(query, &mut result));
        result
    }
}
