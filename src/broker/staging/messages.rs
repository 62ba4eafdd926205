//! Finds and reads stored messages.
//!
//! Messages are found by offset, transaction id or time, in memory and through index lookups. The cost of a search by
//! id on the storage thread depends on the number of results, not on how often the id was pushed.
//!
//! A [`Span`] holds contiguous messages of one partition, as a pop or a fetch returns them. Gathering one changes
//! nothing.

use std::collections::VecDeque;

use bytes::Bytes;
use comb_storage::format::entry::{self, Entry};
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::index::{Found, IdHit, IdQuery, Ids, Lookup, RUNS_PER_LOOKUP, Run};
use comb_storage::types::{IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};
use smallvec::SmallVec;

use super::Staging;
use crate::protocol::pop::{Piece, Source};
use crate::protocol::step::Wait;
use crate::state::Partition;
use crate::state::slack::Slack;

/// A lookup result with at least this many hits is cached.
const CACHED_FROM_HITS: usize = 1024;

/// Maximum hits in the cache, at 32 bytes each.
const CACHE_HITS: usize = 1 << 20;

/// A message on its way to the dead letters, or to the lane.
#[derive(Debug)]
pub(crate) struct Copy {
    pub(crate) entry: Bytes,
    pub(crate) id: MessageId,
    pub(crate) hash: IdHash,
    pub(crate) created: WallTime,
}

impl Copy {
    /// Bytes of its run.
    pub(crate) fn run_bytes(&self) -> u64 {
        (RUN_HEADER_BYTES + self.entry.len()) as u64
    }
}

/// What came of the search for a message's bytes.
pub(crate) enum Fetched {
    Copy(Copy),
    Load(Wait),
    Expired,
    Unreadable(String),
}

/// A contiguous span of one partition.
pub(crate) struct Span {
    /// Runs with the first and the last offset of the span in each.
    parts: SmallVec<[(Run, Offset, Offset); 4]>,
    /// Its messages.
    pub(crate) messages: u32,
    /// Bytes of its runs, in whole.
    pub(crate) bytes: u64,
}

impl Span {
    /// The messages from `next` on that are visible and within limits: so many, of so many bytes. Runs count in whole,
    /// because they are read in whole, and packed ones as what they inflate to. If `must`, at least one message is taken,
    /// and of a run that is too large by itself about as many as its mean message size allows.
    ///
    /// # Errors
    /// Not even the first of them is known: what has to be looked up.
    pub(crate) fn gather(
        runs: impl Iterator<Item = Result<Run, Lookup>>,
        next: Offset,
        visible: impl Fn(&Run) -> bool,
        limits: (u32, u64),
        must: bool,
    ) -> Result<Span, Lookup> {
        let (batch, bytes) = limits;
        let mut span = Span { parts: SmallVec::new(), messages: 0, bytes: 0 };
        let mut expected = next;
        for run in runs {
            let run = match run {
                Ok(run) => run,
                // What is at hand is enough for now.
                Err(_) if !span.parts.is_empty() => break,
                Err(lookup) => return Err(lookup),
            };
            let left = batch - span.messages;
            let fresh = span.parts.is_empty();
            let first = run.base.max(expected);
            if left == 0 || !visible(&run) || (!fresh && first != expected) {
                break;
            }
            let there = u32::try_from(run.end().0 - first.0).unwrap_or(u32::MAX);
            let mut count = there.min(left);
            if run.read_bytes() > bytes.saturating_sub(span.bytes) {
                if !(must && fresh) {
                    break;
                }
                let fitting = bytes.saturating_mul(u64::from(run.count)) / run.read_bytes().max(1);
                count = count.min(u32::try_from(fitting).unwrap_or(u32::MAX).max(1));
            }
            expected = Offset(first.0 + u64::from(count));
            span.parts.push((run, first, Offset(expected.0 - 1)));
            span.messages += count;
            span.bytes = span.bytes.saturating_add(run.read_bytes());
            if expected < run.end() {
                break;
            }
        }
        Ok(span)
    }

    /// Its runs, each with the first offset that the span has of it.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (&Run, Offset)> {
        self.parts.iter().map(|(run, first, _)| (run, *first))
    }

    /// Keeps only this many runs.
    pub(crate) fn truncate(&mut self, runs: usize) {
        for (run, first, last) in self.parts.drain(runs..) {
            self.messages -= (last.0 + 1 - first.0) as u32;
            self.bytes -= run.read_bytes();
        }
    }

    /// Last offset; none without messages.
    pub(crate) fn last(&self) -> Option<Offset> {
        self.parts.last().map(|(_, _, last)| *last)
    }

    /// Bytes of its messages, where a run has others too by their mean size.
    pub(crate) fn wanted_bytes(&self) -> u64 {
        let part = |(run, first, last): &(Run, Offset, Offset)| {
            (last.0 - first.0 + 1) * run.read_bytes() / u64::from(run.count.max(1))
        };
        self.parts.iter().map(part).sum()
    }
}

/// Large lookup results, kept for a few seconds so that a series of requests does not occupy the lookup thread. Index
/// files are immutable, so an entry is never stale.
#[derive(Debug, Default)]
pub(crate) struct RepeatedIds(VecDeque<(Lookup, Ids)>);

impl Slack for RepeatedIds {
    fn give_back(&mut self) -> bool {
        self.0.pop_front().is_some()
    }
}

impl Staging<'_> {
    /// The stored bytes of one message.
    pub(crate) fn fetch(&self, partition: &Partition, offset: Offset) -> Fetched {
        if offset < partition.start {
            return Fetched::Expired;
        }
        let run = match self.state.runs(partition, offset).next() {
            Some(Ok(run)) if run.base <= offset => run,
            Some(Err(lookup)) => return Fetched::Load(Wait::Index(vec![lookup])),
            _ => return Fetched::Unreadable("it is not in the index".to_owned()),
        };
        let first = if run.packing.is_packed() { offset } else { run.base };
        let entries = match self.entries(partition.id, &run, offset) {
            Ok(Ok(entries)) => entries,
            Ok(Err(cause)) => return Fetched::Unreadable(cause),
            Err(block) => return Fetched::Load(block),
        };
        let mut start = 0;
        for _ in first.0..offset.0 {
            match entry::skip(entries.get(start..).unwrap_or_default()) {
                Ok(bytes) => start += bytes,
                Err(error) => return Fetched::Unreadable(error.to_string()),
            }
        }
        match Entry::decode_at(entries.get(start..).unwrap_or_default(), partition.id, offset) {
            Err(error) => Fetched::Unreadable(error.to_string()),
            Ok((entry, bytes)) => {
                let mut copy = Vec::with_capacity(bytes);
                entry.encode(&mut copy); // what is stored is bound to its place
                Fetched::Copy(Copy {
                    id: entry.id,
                    hash: entry.hash,
                    created: run.created,
                    entry: copy.into(),
                })
            }
        }
    }

    /// The entries of a run, or why they cannot be read. A compressed run yields only the entry at `offset`, and always needs
    /// a load, because the storage thread does not decompress.
    pub(crate) fn entries(
        &self,
        partition: PartitionId,
        run: &Run,
        offset: Offset,
    ) -> Result<Result<Bytes, String>, Wait> {
        if !run.packing.is_packed()
            && let Source::Memory(entries) = self.journal.source(run)
        {
            return Ok(Ok(entries));
        }
        let first = if run.packing.is_packed() { offset } else { run.base };
        self.loaded.get(&(partition, first)).cloned().ok_or_else(|| Wait::Load(vec![(partition, offset)]))
    }

    /// The run that holds a message, for whoever goes on with older ones: a look-up begins below it.
    pub(crate) fn run_before(&self, partition: &Partition, offset: Offset) -> Result<Option<Run>, Lookup> {
        match self.state.runs(partition, offset).next().transpose() {
            Ok(run) => Ok(run.filter(|run| run.base <= offset)),
            Err(Lookup::Runs { segment, partition: id, from }) => {
                let begin = partition.spans.holding(from).map_or(from, |span| span.base);
                let below = begin.max(Offset((from.0 + 1).saturating_sub(RUNS_PER_LOOKUP.into())));
                // If that was answered already and did not reach so far, it is asked exactly.
                let is_known = self.state.index().cold.get(segment, id, below).is_some();
                Err(Lookup::Runs { segment, partition: id, from: if is_known { from } else { below } })
            }
            Err(lookup) => Err(lookup),
        }
    }

    /// Some messages of a run, and where their bytes are.
    pub(crate) fn piece(&self, partition: PartitionId, run: &Run, first: Offset, last: Offset) -> Piece {
        Piece {
            run: run.header(partition),
            source: self.journal.source(run),
            first,
            last,
            inflated: self.inflated.place(partition, run, first, last),
        }
    }

    /// Where the messages of a span are to be had.
    pub(crate) fn pieces(&self, partition: PartitionId, span: &Span) -> SmallVec<[Piece; 1]> {
        span.parts.iter().map(|(run, first, last)| self.piece(partition, run, *first, *last)).collect()
    }

    /// The first offset of a partition that was created at or after `time`, or the lookup that finds it.
    pub(crate) fn created_from(&self, of: &Partition, time: WallTime) -> Result<Offset, Lookup> {
        let first = self.state.index().first_created_from(of.id, &of.spans, time, of.next);
        first.or_else(|lookup| match self.finds.get(&lookup) {
            Some(Found::Created(offset)) => Ok(*offset),
            _ => Err(lookup),
        })
    }

    /// Runs a query. `enough` says whether the hits in memory already answer it. If this adds lookups to `asked`, the
    /// result is incomplete.
    pub(crate) fn query_ids(
        &self,
        query: &IdQuery,
        enough: impl FnOnce(&Ids) -> bool,
        asked: &mut Vec<Lookup>,
    ) -> Ids {
        let mut hits = self.state.index().query_resident(query);
        if enough(&hits) {
            return hits;
        }
        let IdQuery { partition, hash, .. } = *query;
        let mut read_map = |lookup| {
            let found = self.finds.get(&lookup);
            asked.extend(found.is_none().then_some(lookup));
            found
        };
        // Unless retention has removed messages, only the segments of the spans can have the ids.
        let whole = self.state.resident(partition).filter(|known| known.start <= query.offsets.start);
        for segment in self.state.index().segments_for(query, whole.map(|known| &known.spans), &mut read_map)
        {
            let lookup = Lookup::Find { segment, partition, hash };
            let found = match self.finds.get(&lookup) {
                Some(Found::Ids(ids)) => Some(ids),
                _ => self.repeated_ids.0.iter().find(|(cached, _)| *cached == lookup).map(|(_, ids)| ids),
            };
            match found {
                Some(found) => query.merge_found(&mut hits, found),
                None => asked.push(lookup),
            }
        }
        hits
    }

    /// Like `query_ids`, for the newest message that was appended at or after `since`.
    pub(crate) fn find_ids(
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
    pub(crate) fn find_in_any(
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
    pub(crate) fn release_lookup(&mut self, lookup: Lookup) {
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
