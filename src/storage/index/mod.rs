//! The in-memory index, which maps offsets to positions in segments, and transaction ids to offsets.
//!
//! Each partition has a list of [`Spans`] that says which segment holds which of its offsets. Each segment has *rows*:
//! one per run with its position, and one per message with its transaction id hash. Rows that are in memory are
//! *resident*. A message is *live* until retention or a deletion removes it, or compaction copies it elsewhere. A
//! *bare* run holds only the ids of removed messages, which deduplication still needs.
//!
//! The index does no I/O. If a query needs rows that are not resident, it returns a [`Lookup`]. The lookup thread
//! (`engine::lookup`) reads the index file, and the task repeats its query with the result.
//!
//! # How a pop finds its messages
//!
//! [`Index::runs`] finds the span that contains the offset. It takes the positions of the runs from the segment's
//! resident rows, or else from [`cold`], which caches the results of lookups.
//!
//! # How an ack finds its offset
//!
//! An ack names a partition and a transaction id. Usually the offset was remembered at delivery, and the index is not
//! needed. Otherwise the ack builds an `IdQuery` with the id's hash and the offsets that it can refer to:
//! 1. `Index::query_resident` probes the hash table of each resident segment. A matching row names its run, and the
//!    offset is the run's first offset plus the message's position in the run.
//! 2. If that does not settle the ack, `Index::segments_for` selects the other segments that may hold the id, using the
//!    partition's spans and the Bloom filters in `tiers.rs`. Among older segments, a [`Lookup::Map`] selects them.
//! 3. A [`Lookup::Find`] searches the index file of each of those segments.
//!
//! # What happens when a segment is sealed
//!
//! 1. Its rows stop changing. The maintenance thread shares them and writes the index file and a Bloom filter from them
//!    (`engine::index_file`). Queries keep using the rows.
//! 2. When the file is durable, [`Index::set_indexed`] records that and [`Index::set_tiers`] installs the filter.
//! 3. From then on, [`Index::evict`] may drop the rows. The spans and a few counters stay in memory.
//!
//! Invariants:
//! - The index is derived from the log, so a lost index file can be rebuilt and never moves a cursor.
//! - A query has the same result whether or not the rows are resident.
//! - If the log has two copies of an offset, the later copy is used.

pub mod cold;
pub(crate) mod demand;
pub(crate) mod id_map;
mod id_table;
pub(crate) mod memory;
mod row_lists;
pub(crate) mod rows;
pub(crate) mod runs;
pub(crate) mod search;
pub(crate) mod sizes;
pub(crate) mod spans;
pub(crate) mod tiers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cold::{ColdReader, ColdRows};
use smallvec::SmallVec;
use tiers::Tiers;

pub use self::memory::unindexed_bytes;
pub use self::rows::SegmentRows;
pub use self::runs::{Place, Run};
#[cfg(any(test, feature = "sim"))]
pub use self::search::EXAMINED;
pub use self::search::IdQuery;
pub use self::spans::{Span, Spans};
use crate::format::index::IndexInfo;
use crate::format::run::{BARE_BYTES, RUN_HEADER_BYTES, RunForm, RunHeader};
use crate::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};

/// Maximum runs that one `Lookup::Runs` returns.
pub const RUNS_PER_LOOKUP: u32 = 256;

/// A query that needs the index file of a segment, or an id map. The lookup thread runs it and returns a [`Found`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lookup {
    /// Finds up to 256 consecutive runs of a partition, starting with the one that contains `from`.
    Runs {
        /// The segment whose index file is searched.
        segment: FileNumber,
        /// The partition that the runs belong to.
        partition: PartitionId,
        /// The first offset that is needed.
        from: Offset,
    },
    /// Finds the first offset in `base..end` whose message was created at or after `time`.
    Created {
        /// The segment whose index file is searched.
        segment: FileNumber,
        /// The partition that the offsets belong to.
        partition: PartitionId,
        /// The first offset of the range.
        base: Offset,
        /// The exclusive end of the range. It is also the result if no message matches.
        end: Offset,
        /// The earliest creation time that matches.
        time: WallTime,
    },
    /// Finds the messages of a partition that have a given transaction id.
    Find {
        /// The segment whose index file is searched.
        segment: FileNumber,
        /// The partition that the messages belong to.
        partition: PartitionId,
        /// The hash of the transaction id.
        hash: IdHash,
    },
    /// Finds the segments that may hold a message of a partition with a given transaction id.
    Map {
        /// The number of the id map that is searched.
        map: u64,
        /// The partition that the message belongs to.
        partition: PartitionId,
        /// The hash of the transaction id.
        hash: IdHash,
    },
}

impl Lookup {
    /// Returns the segment whose index file is searched, or `None` for a search in an id map.
    #[must_use]
    pub fn segment(&self) -> Option<FileNumber> {
        match self {
            Lookup::Runs { segment, .. } | Lookup::Created { segment, .. } | Lookup::Find { segment, .. } => {
                Some(*segment)
            }
            Lookup::Map { .. } => None,
        }
    }

    /// Returns the partition that is searched for.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        match self {
            Lookup::Runs { partition, .. }
            | Lookup::Created { partition, .. }
            | Lookup::Find { partition, .. }
            | Lookup::Map { partition, .. } => *partition,
        }
    }
}

/// The result of a [`Lookup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// The result of `Lookup::Runs`: consecutive runs in offset order.
    Runs(Vec<Run>),
    /// The result of `Lookup::Created`: the first matching offset.
    Created(Offset),
    /// The result of `Lookup::Find`: the matching messages, newest first.
    Ids(Ids),
    /// The result of `Lookup::Map`: the segments that the map lists for the id.
    Segments(tiers::Candidates),
    /// The result of `Lookup::Map` if the map cannot be read. Any of its segments may then hold the id.
    UnreadableMap,
}

/// The messages that have a given transaction id. There is almost always at most one.
pub type Ids = SmallVec<[IdHit; 1]>;

/// A message that was found by its transaction id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdHit {
    /// The message's offset in its partition.
    pub offset: Offset,
    /// The message's own unique id, as opposed to its transaction id.
    pub id: MessageId,
    /// The log time at which the message was appended.
    pub logged: LogTime,
}

/// The counters of one segment, and its rows while they are resident.
#[derive(Debug, Default)]
pub struct Segment {
    rows: Option<Arc<SegmentRows>>,
    /// Whether the index file is durable, so that the rows may be evicted.
    indexed: bool,
    /// Whether a lookup in the index file has failed, or the file is in the archive. Sizes and ages are then estimated.
    is_unreadable: bool,
    /// The log time of the newest append.
    last_logged: LogTime,
    /// The number of messages with payloads, including those that are no longer live.
    messages: u64,
    /// The stored size of those messages, without run headers.
    entry_bytes: u64,
    /// The number of runs, including bare ones.
    runs: u64,
    /// The number of ids in bare runs.
    bare: u64,
    /// The number of messages that compaction has moved here. The index file does not store it.
    moved: u64,
    /// The number of messages that a span refers to and that have not been removed.
    live: u64,
    /// The last measurement of the live messages. Without one, estimates start from the size of all messages.
    weighed: Option<Weighed>,
}

/// A measurement of the live messages of a segment.
#[derive(Clone, Copy, Debug)]
pub struct Weighed {
    /// The number of live messages at the time of the measurement.
    pub live: u64,
    /// The stored size of their runs, including headers.
    pub bytes: u64,
    /// The log time of the measurement.
    pub at: LogTime,
}

impl Segment {
    /// Returns whether the segment's index file is durable.
    #[must_use]
    pub fn is_indexed(&self) -> bool {
        self.indexed
    }

    /// Returns the log time of the newest append to the segment.
    #[must_use]
    pub fn last_logged(&self) -> LogTime {
        self.last_logged
    }

    /// Returns the number of messages that have not been removed or moved to another segment.
    #[must_use]
    pub fn live(&self) -> u64 {
        self.live
    }

    /// Returns the number of messages with payloads, whether or not they are still live.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Returns whether the segment has an index file and so few live messages that it mainly serves deduplication.
    fn is_finished(&self) -> bool {
        self.indexed && self.live * FINISHED_SHARE <= self.messages + self.bare
    }

    /// Whether compaction has moved messages here, and at least half as many are still live.
    pub fn has_survivors(&self) -> bool {
        (1..=2 * self.live).contains(&self.moved)
    }

    /// Returns the number of ids that are stored without their messages.
    pub fn bare(&self) -> u64 {
        self.bare
    }

    /// Returns when the live messages were last measured, if ever.
    #[must_use]
    pub fn weighed(&self) -> Option<LogTime> {
        self.weighed.map(|weighed| weighed.at)
    }

    /// Returns whether the number of live messages has fallen since the last measurement.
    #[must_use]
    pub fn is_lighter(&self) -> bool {
        self.live < self.last_weighed().0
    }

    /// Returns the number and size of the live messages at the last measurement, or of all messages if there is none.
    fn last_weighed(&self) -> (u64, u64) {
        let all = (self.messages, self.entry_bytes + self.runs * RUN_HEADER_BYTES as u64);
        self.weighed.map_or(all, |weighed| (weighed.live, weighed.bytes))
    }

    /// Estimates the size of the live messages and bare ids. It assumes that the messages removed since the last
    /// measurement had the average size, so it can be wrong by any factor.
    #[must_use]
    pub fn useful_bytes(&self) -> u64 {
        let (live, bytes) = self.last_weighed();
        let left = u128::from(bytes) * u128::from(self.live) / u128::from(live.max(1));
        u64::try_from(left).unwrap_or(u64::MAX) + self.bare_bytes()
    }

    /// Returns the size of the ids that are stored without their messages.
    #[must_use]
    pub fn bare_bytes(&self) -> u64 {
        self.bare * BARE_BYTES as u64
    }

    /// Returns an upper bound for the size that `useful_bytes` estimates.
    #[must_use]
    pub fn useful_bytes_max(&self) -> u64 {
        let messages = if self.live == 0 { 0 } else { self.last_weighed().1 };
        messages + self.bare_bytes()
    }

    /// Returns an upper bound for the space needed to keep only the ids of the messages that are no longer live.
    #[must_use]
    pub fn ids_bytes_max(&self) -> u64 {
        self.messages.saturating_sub(self.live) * BARE_BYTES as u64 + self.runs * RUN_HEADER_BYTES as u64
    }

    /// Returns the size of the removed messages as last measured, and an estimate of the size of their ids alone.
    pub fn dead_bytes(&self) -> (u64, u64) {
        let dead @ 1.. = self.messages.saturating_sub(self.live) else { return (0, 0) };
        let live_bytes = self.useful_bytes_max() - self.bare_bytes();
        (
            (self.entry_bytes + self.header_bytes(self.messages)).saturating_sub(live_bytes),
            self.id_bytes(dead),
        )
    }

    /// Estimates the size of the bare runs that would hold `ids` of this segment's ids.
    pub fn id_bytes(&self, ids: u64) -> u64 {
        ids * BARE_BYTES as u64 + self.header_bytes(ids)
    }

    fn header_bytes(&self, ids: u64) -> u64 {
        self.runs * RUN_HEADER_BYTES as u64 * ids / (self.messages + self.bare).max(1)
    }

    /// Returns the size of all runs in the segment, live or not. The rest of the file is frame headers and padding.
    #[must_use]
    pub fn packed_bytes(&self) -> u64 {
        self.entry_bytes + self.runs * RUN_HEADER_BYTES as u64 + self.bare_bytes()
    }
}

/// The index of all segments. The spans are stored with their partitions and passed to the methods that need them.
#[derive(Debug, Default)]
pub struct Index {
    segments: BTreeMap<FileNumber, Segment>,
    /// Segments whose rows are in memory.
    with_rows: BTreeSet<FileNumber>,
    /// The Bloom filters of the segments that have an index file.
    tiers: Arc<Tiers>,
    /// Segments with neither resident rows nor a filter, as after a start. They may hold any id.
    unknown: BTreeSet<FileNumber>,
    /// An upper bound for the log time of the newest append to any segment in `unknown`.
    unknown_logged: LogTime,
    /// The cache of runs that were recently read from index files.
    pub cold: ColdRows,
    /// The number of ids in the newest segment. The hash table of the next segment starts with this capacity.
    expected_ids: usize,
    resident_bytes: u64,
    /// A counter that increases whenever a segment may have become eligible for eviction, compaction or removal.
    changes: u64,
    /// The segment whose rows are being evicted, and the number of its partitions that have been processed.
    evicting: Option<(FileNumber, usize)>,
    /// The value of `changes` when `finished_with_rows` last found nothing. The search repeats only after a change.
    searched: u64,
    pub demand: demand::SearchDemand,
}

/// The number of partitions that one call of `evict` processes, which takes tens of microseconds.
const EVICTED_PER_STEP: usize = 256;

/// A segment with at least this many ids is evicted even if memory is available, once at most one id in
/// `FINISHED_SHARE` belongs to a live message.
const FINISHED_IDS: u64 = 10_000;
const FINISHED_SHARE: u64 = 16;

impl Index {
    /// Adds a run that was appended to the active segment. Its ids always become searchable. If `readable` is set, its
    /// messages also become live and are added to `spans`, replacing any earlier copies.
    pub fn add(
        &mut self,
        spans: &mut Spans,
        run: &RunHeader,
        ids: &[(IdHash, MessageId)],
        place: Place,
        readable: bool,
    ) {
        let expected = self.expected_ids;
        let with_rows = &mut self.with_rows;
        let segment = self.segments.entry(place.segment).or_insert_with(|| {
            with_rows.insert(place.segment);
            Segment { rows: Some(Arc::new(SegmentRows::with_capacity(expected))), ..Segment::default() }
        });
        segment.last_logged = segment.last_logged.max(run.logged);
        let Some(rows) = segment.rows.as_mut().and_then(Arc::get_mut) else {
            unreachable!("runs are added only to the active segment, whose rows are not shared")
        };
        segment.runs += 1;
        let before = rows.bytes();
        let row = rows.push(run, ids, place.position);
        self.resident_bytes += rows.bytes() - before;
        self.expected_ids = rows.ids();
        if run.form == RunForm::Bare {
            segment.bare += u64::from(run.count);
            return;
        }
        segment.messages += u64::from(run.count);
        segment.moved += if run.form == RunForm::Moved { run.count.into() } else { 0 };
        segment.entry_bytes += u64::from(run.bytes);
        if readable {
            segment.live += u64::from(run.count);
            let RunHeader { base, count, bytes, packing, created, logged, .. } = *run;
            let at = Run { base, count, bytes, packing, created, logged, place };
            let before = rows.bytes();
            let covered = spans.place(&at, row, &mut rows.lists);
            if covered.is_some() {
                rows.note_partition(run.partition);
            }
            self.resident_bytes += rows.bytes() - before;
            for (segment, messages) in covered.into_iter().flatten() {
                self.died(segment, messages);
            }
        }
    }

    /// Adds a span from an index file to a partition's `spans`, replacing any earlier copies of its messages.
    pub fn attach(&mut self, spans: &mut Spans, span: Span) {
        self.known(span.segment()).live += span.messages();
        for (segment, messages) in spans.attach(span) {
            self.died(segment, messages);
        }
    }

    /// Adds a segment from the header of its index file, without resident rows.
    pub fn attach_segment(&mut self, info: &IndexInfo) {
        self.changes += 1;
        self.unknown_logged = self.unknown_logged.max(info.last_logged);
        let segment = self.known(info.segment);
        segment.indexed = true;
        segment.last_logged = segment.last_logged.max(info.last_logged);
        segment.messages = u64::from(info.messages - info.bare);
        segment.entry_bytes = info.entry_bytes;
        segment.runs = u64::from(info.runs);
        segment.bare = u64::from(info.bare);
    }

    /// Adds to a segment's live count the messages whose spans are in a partition table.
    pub fn add_live(&mut self, segment: FileNumber, messages: u64) {
        self.known(segment).live += messages;
    }

    pub fn is_indexed(&self, segment: FileNumber) -> bool {
        self.segments.get(&segment).is_some_and(|segment| segment.indexed)
    }

    /// Returns the oldest segment that has no index file yet.
    pub fn first_unindexed(&self) -> Option<FileNumber> {
        self.with_rows.iter().copied().find(|number| !self.is_indexed(*number))
    }

    /// About how many partitions have messages in a segment whose rows are in memory.
    pub fn partitions_in(&self, segment: FileNumber) -> usize {
        self.resident(segment).map_or(0, |rows| rows.partitions().len())
    }

    /// Makes a known segment resident with empty rows, so that `add` can fill them. Recovery needs this if there is no
    /// disk space for the segment's index file.
    pub fn reopen(&mut self, segment: FileNumber) {
        self.known(segment).rows.get_or_insert_with(|| Arc::new(SegmentRows::with_capacity(0)));
        self.with_rows.insert(segment);
        self.unknown.remove(&segment);
    }

    /// Adds a run's messages to its segment's count without creating a row. The run must never be looked up.
    pub fn add_unlisted(&mut self, run: &RunHeader, segment: FileNumber) {
        if self.resident(segment).is_none() {
            self.reopen(segment);
        }
        self.known(segment).messages += u64::from(run.count);
    }

    /// Removes the segments `first..=last` from the index. No span may still refer to them.
    pub fn drop_segments(&mut self, first: FileNumber, last: FileNumber) {
        let numbers: Vec<FileNumber> = self.segments.range(first..=last).map(|(number, _)| *number).collect();
        for number in numbers {
            self.unknown.remove(&number);
            self.with_rows.remove(&number);
            let known = self.segments.remove(&number);
            let rows = known.and_then(|known| known.rows);
            self.resident_bytes -= rows.map_or(0, |rows| rows.bytes()).min(self.resident_bytes);
            if self.evicting.is_some_and(|(evicting, _)| evicting == number) {
                self.evicting = None;
            }
        }
    }

    /// Iterates over all segments, oldest first.
    pub fn segments(&self) -> impl Iterator<Item = (FileNumber, &Segment)> {
        self.segments.iter().map(|(number, segment)| (*number, segment))
    }

    pub fn segment_count(&self) -> u64 {
        self.segments.len() as u64
    }

    /// The first known segment with this number or a higher one.
    pub fn segment_from(&self, number: FileNumber) -> Option<(FileNumber, &Segment)> {
        self.segments.range(number..).next().map(|(number, segment)| (*number, segment))
    }

    /// Returns the number of runs in a segment, including those that hold only ids.
    #[must_use]
    pub fn runs_of(&self, segment: FileNumber) -> u64 {
        self.segments.get(&segment).map_or(0, |segment| segment.runs)
    }

    /// Replaces the number of live messages of a segment with the result of a recount.
    pub fn set_live(&mut self, segment: FileNumber, live: u64) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.live = live;
        }
    }

    /// Stores a new measurement of a segment's live messages.
    pub fn set_weighed(&mut self, segment: FileNumber, weighed: Weighed) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.weighed = Some(weighed);
        }
    }

    /// Records that a segment's index file is durable, which allows its rows to be evicted.
    pub fn set_indexed(&mut self, segment: FileNumber) {
        self.known(segment).indexed = true;
        self.changes += 1;
    }

    /// Returns a counter that increases whenever a segment may have lost live messages or become removable.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the entry of a segment, creating one without resident rows if necessary.
    fn known(&mut self, segment: FileNumber) -> &mut Segment {
        let (unknown, tiers) = (&mut self.unknown, &self.tiers);
        self.segments.entry(segment).or_insert_with(|| {
            if !tiers.knows(segment) {
                unknown.insert(segment);
            }
            Segment::default()
        })
    }

    /// Installs new Bloom filters and returns the previous ones. Freeing those can be slow, so the caller should drop
    /// them on another thread.
    pub fn set_tiers(&mut self, tiers: Arc<Tiers>) -> Arc<Tiers> {
        let unknown = self.segments.iter().filter(|(number, it)| it.rows.is_none() && !tiers.knows(**number));
        self.unknown_logged = unknown.clone().map(|(_, it)| it.last_logged).max().unwrap_or_default();
        self.unknown = unknown.map(|(number, _)| *number).collect();
        std::mem::replace(&mut self.tiers, tiers)
    }

    /// Segments that have no filter and whose rows are not in memory.
    pub fn unknown(&self) -> impl Iterator<Item = FileNumber> {
        self.unknown.iter().copied()
    }

    /// Records that this many messages of a segment are no longer live.
    pub fn died(&mut self, segment: FileNumber, messages: u64) {
        self.changes += 1;
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.live = segment.live.saturating_sub(messages);
        }
    }

    /// The rows of a segment, while they are in memory.
    #[must_use]
    pub fn rows(&self, segment: FileNumber) -> Option<Arc<SegmentRows>> {
        self.segments.get(&segment)?.rows.clone()
    }

    fn resident(&self, segment: FileNumber) -> Option<&SegmentRows> {
        self.segments.get(&segment)?.rows.as_deref()
    }

    /// Returns the rows of a span's segment and the row numbers of the span's runs, if they are resident.
    fn resident_runs<'a>(&'a self, span: &'a Span) -> Option<(&'a SegmentRows, &'a [u32])> {
        // Fast path: most spans of a backlog are older than every resident segment.
        self.with_rows.first().filter(|oldest| **oldest <= span.segment())?;
        let rows = self.resident(span.segment())?;
        Some((rows, rows.lists.get(&span.rows)?))
    }

    /// Returns the number of live messages in a segment.
    #[must_use]
    pub fn live(&self, segment: FileNumber) -> u64 {
        self.segments.get(&segment).map_or(0, |segment| segment.live)
    }

    /// Returns the approximate memory that resident rows use, in bytes.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        self.resident_bytes
    }

    /// Does one step of evicting rows, and returns whether to call it again. Only segments with an index file are
    /// evicted: the oldest while the rows exceed `max_bytes`, and large ones with few live messages. `spans_of` gives
    /// access to a partition's spans, which are merged if compaction has fragmented them.
    pub fn evict(
        &mut self,
        max_bytes: u64,
        mut spans_of: impl FnMut(PartitionId, &mut dyn FnMut(&mut Spans)),
    ) -> bool {
        if self.evicting.is_none() && self.resident_bytes > max_bytes {
            let is_indexed = |number: &&FileNumber| self.segments.get(*number).is_some_and(|it| it.indexed);
            self.evicting = self.with_rows.iter().find(is_indexed).map(|number| (*number, 0));
        }
        if self.evicting.is_none() && self.searched != self.changes {
            self.evicting = self.finished_with_rows().map(|number| (number, 0));
            self.searched = if self.evicting.is_none() { self.changes } else { self.searched };
        }
        let Some((number, done)) = self.evicting else { return false };
        let Some(rows) = self.rows(number) else {
            self.evicting = None;
            self.with_rows.remove(&number);
            return true;
        };
        let partitions = if rows.has_moved { rows.partitions() } else { &[] };
        let to = (done + EVICTED_PER_STEP).min(partitions.len());
        for partition in partitions.get(done..to).unwrap_or_default() {
            spans_of(*partition, &mut |spans| spans.forget_rows(number));
        }
        if to < partitions.len() {
            self.evicting = Some((number, to));
            return true;
        }
        self.evicting = None;
        self.resident_bytes = self.resident_bytes.saturating_sub(rows.bytes());
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.rows = None;
            self.with_rows.remove(&number);
            if !self.tiers.knows(number) {
                self.unknown.insert(number);
                self.unknown_logged = self.unknown_logged.max(segment.last_logged);
            }
        }
        true
    }

    /// Finds a segment whose many resident rows mainly serve deduplication, which its filter and index file can do too.
    fn finished_with_rows(&self) -> Option<FileNumber> {
        let is_large = |it: &Segment| it.messages + it.bare >= FINISHED_IDS;
        let mut numbers = self.with_rows.iter().copied();
        numbers.find(|number| self.segments.get(number).is_some_and(|it| it.is_finished() && is_large(it)))
    }

    /// Appends to `asked` the lookups that are needed to locate `messages` messages from the offset `from`. It appends
    /// nothing if their rows are resident or cached.
    pub fn missing(
        &self,
        partition: PartitionId,
        spans: &Spans,
        from: Offset,
        messages: u64,
        asked: &mut Vec<Lookup>,
    ) {
        let (mut offset, mut left) = (from, messages);
        let mut cold = self.cold.reader(partition);
        for span in spans.from(from) {
            offset = offset.max(span.base);
            let is_resident = self.resident_runs(span).is_some();
            while offset < span.end() && left > 0 {
                let end = if is_resident {
                    span.end()
                } else if let Some(run) = cold.run(span.segment(), offset) {
                    run.end().min(span.end())
                } else {
                    asked.push(Lookup::Runs { segment: span.segment(), partition, from: offset });
                    // Assume the worst case of one message per run, in which the lookup covers the fewest offsets.
                    span.end().min(Offset(offset.0 + u64::from(RUNS_PER_LOOKUP)))
                };
                left = left.saturating_sub(end.0 - offset.0);
                offset = end;
            }
            if left == 0 {
                return;
            }
        }
    }

    /// Returns the average stored size of a message in a segment, or 0 for an unknown segment.
    #[must_use]
    pub fn mean_bytes(&self, segment: FileNumber) -> u64 {
        self.segments.get(&segment).map_or(0, |known| known.entry_bytes / known.messages.max(1))
    }

    /// Iterates over a partition's runs, starting with the one that contains `offset` or the first one after it. At the
    /// first run that is neither resident nor cached, it yields the lookup for that run and ends.
    pub fn runs<'a>(&'a self, partition: PartitionId, spans: &'a Spans, offset: Offset) -> RunsFrom<'a> {
        let cold = self.cold.reader(partition);
        RunsFrom {
            index: self,
            cold,
            partition,
            spans: spans.from(offset),
            offset,
            reading: None,
            over: false,
        }
    }

    /// Returns the offset of the first message created at or after `time`, or `end` if there is none.
    ///
    /// # Errors
    /// The rows are not resident. The error is the lookup that finds the offset.
    pub fn first_created_from(
        &self,
        partition: PartitionId,
        spans: &Spans,
        time: WallTime,
        end: Offset,
    ) -> Result<Offset, Lookup> {
        let Some((before, after)) = spans.around(time) else { return Ok(end) };
        let Some(span) = before else { return Ok(after.unwrap_or(end)) };
        let Some((rows, numbers)) = self.resident_runs(span) else {
            return Err(Lookup::Created {
                segment: span.segment(),
                partition,
                base: span.base,
                end: span.end(),
                time,
            });
        };
        let run = |row: &u32| rows.run(*row, span.segment());
        let at = numbers.partition_point(|row| run(row).is_none_or(|run| run.created < time));
        Ok(numbers.get(at).and_then(run).map_or(span.end(), |run| run.base))
    }

    /// Whether the rows of all messages from `from` to `to` are in memory.
    #[must_use]
    pub fn is_resident(&self, spans: &Spans, from: Offset, to: Option<Offset>) -> bool {
        spans
            .from(from)
            .take_while(|span| to.is_none_or(|to| span.base <= to))
            .all(|span| self.resident(span.segment()).is_some())
    }
}

/// The iterator that [`Index::runs`] returns.
pub struct RunsFrom<'a> {
    index: &'a Index,
    cold: ColdReader<'a>,
    partition: PartitionId,
    spans: std::slice::Iter<'a, Span>,
    offset: Offset,
    reading: Option<SpanReader<'a>>,
    over: bool,
}

/// The span whose runs [`RunsFrom`] is currently yielding.
struct SpanReader<'a> {
    span: &'a Span,
    /// The segment's rows and the row numbers of the remaining runs, if they are resident.
    resident: Option<(&'a SegmentRows, std::slice::Iter<'a, u32>)>,
}

impl<'a> RunsFrom<'a> {
    fn begin(&mut self, span: &'a Span) {
        self.offset = self.offset.max(span.base);
        let resident = self.index.resident_runs(span).map(|(rows, numbers)| {
            let run = |row: &u32| rows.run(*row, span.segment());
            let at = numbers.partition_point(|row| run(row).is_none_or(|run| run.end() <= self.offset));
            (rows, numbers.get(at..).unwrap_or_default().iter())
        });
        self.reading = Some(SpanReader { span, resident });
    }
}

impl Iterator for RunsFrom<'_> {
    type Item = Result<Run, Lookup>;

    fn next(&mut self) -> Option<Result<Run, Lookup>> {
        loop {
            if self.over {
                return None;
            }
            let Some(reading) = self.reading.as_mut().filter(|reading| self.offset < reading.span.end())
            else {
                let span = self.spans.next()?;
                self.begin(span);
                continue;
            };
            let segment = reading.span.segment();
            let run = match &mut reading.resident {
                Some((rows, numbers)) => numbers.next().and_then(|row| rows.run(*row, segment)),
                None => self.cold.run(segment, self.offset).copied(),
            };
            match run {
                Some(run) => {
                    self.offset = run.end();
                    return Some(Ok(run));
                }
                // Resident rows are complete, so a lookup would find no more runs in this span.
                None if reading.resident.is_some() => self.offset = reading.span.end(),
                None => {
                    self.over = true;
                    let (partition, from) = (self.partition, self.offset);
                    return Some(Err(Lookup::Runs { segment, partition, from }));
                }
            }
        }
    }
}
