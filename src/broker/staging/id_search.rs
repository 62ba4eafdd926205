//! Finds messages by transaction id or time, in memory and through index lookups.
//!
//! The cost on the storage thread depends on the number of results, not on how often an id was pushed.

use std::collections::VecDeque;

use super::Staging;
use crate::broker::state::Partition;
use crate::broker::state::slack::Slack;
use crate::index::id_query::IdQuery;
use crate::index::{Found, IdHit, Ids, Lookup};
use crate::types::{IdHash, LogTime, Offset, PartitionId, WallTime};

/// A lookup result with at least this many hits is cached.
const CACHED_FROM_HITS: usize = 1024;

/// Maximum hits in the cache, at 32 bytes each.
const CACHE_HITS: usize = 1 << 20;

/// Large lookup results, kept for a few seconds so that a series of requests does not occupy the lookup thread. Index
/// files are immutable, so an entry is never stale.
#[derive(Debug, Default)]
pub(in crate::broker) struct RepeatedIds(VecDeque<(Lookup, Ids)>);

impl Slack for RepeatedIds {
    fn give_back(&mut self) -> bool {
        self.0.pop_front().is_some()
    }
}

impl Staging<'_> {
    /// The first offset of a partition that was created at or after `time`, or the lookup that finds it.
    pub(in crate::broker) fn created_from(&self, of: &Partition, time: WallTime) -> Result<Offset, Lookup> {
        let first = self.state.index.first_created_from(of.id, &of.spans, time, of.next);
        first.or_else(|lookup| match self.finds.get(&lookup) {
            Some(Found::Created(offset)) => Ok(*offset),
            _ => Err(lookup),
        })
    }

    /// Runs a query. `enough` says whether the hits in memory already answer it. If this adds lookups to `asked`, the
    /// result is incomplete.
    pub(in crate::broker) fn query_ids(
        &self,
        query: &IdQuery,
        enough: impl FnOnce(&Ids) -> bool,
        asked: &mut Vec<Lookup>,
    ) -> Ids {
        let mut hits = self.state.index.query_resident(query);
        if enough(&hits) {
            return hits;
        }
        let IdQuery { partition, hash, .. } = *query;
        let mut read = |lookup| {
            let found = match self.finds.get(&lookup) {
                Some(Found::Ids(ids)) => Some(ids),
                _ => self.repeated_ids.0.iter().find(|(cached, _)| *cached == lookup).map(|(_, ids)| ids),
            };
            asked.extend(found.is_none().then_some(lookup));
            found
        };
        // Unless retention has removed messages, only the segments of the spans can have the ids.
        let whole = self.state.resident(partition).filter(|known| known.start <= query.offsets.start);
        for segment in self.state.index.segments_for(query, whole.map(|known| &known.spans), &mut read) {
            if let Some(found) = read(Lookup::Find { segment, partition, hash }) {
                query.merge_found(&mut hits, found);
            }
        }
        hits
    }

    /// Like `query_ids`, for the newest message that was appended at or after `since`.
    pub(in crate::broker) fn find_ids(
        &self,
        partition: PartitionId,
        hash: IdHash,
        since: LogTime,
        enough: impl FnOnce(&Ids) -> bool,
        asked: &mut Vec<Lookup>,
    ) -> Ids {
        self.query_ids(&IdQuery { since, ..IdQuery::newest(partition, hash) }, enough, asked)
    }

    /// A message with this id that was appended at or after `since`, from the first partition that has one.
    pub(in crate::broker) fn find_in_any(
        &self,
        mut partitions: impl Iterator<Item = PartitionId>,
        hash: IdHash,
        since: LogTime,
        asked: &mut Vec<Lookup>,
    ) -> Option<IdHit> {
        let any = |hits: &Ids| !hits.is_empty();
        partitions.find_map(|partition| self.find_ids(partition, hash, since, any, asked).first().copied())
    }

    /// Releases a lookup result when its command is done.
    pub(in crate::broker) fn release_lookup(&mut self, lookup: Lookup) {
        let Some(Found::Ids(ids)) = self.finds.remove(&lookup) else { return };
        let cache = &mut self.repeated_ids.0;
        if ids.len() >= CACHED_FROM_HITS
            && cache.iter().all(|(cached, _)| *cached != lookup)
            && cache.iter().map(|(_, ids)| ids.len()).sum::<usize>() + ids.len() <= CACHE_HITS
        {
            cache.push_back((lookup, ids));
        }
    }
}
