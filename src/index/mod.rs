//! Where messages are, and which transaction ids were seen.
//!
//! Purpose: find the run that holds an offset, the first message at or after a time, and the offsets of a
//! transaction id, in memory that does not grow with what is stored.
//!
//! Rows of a segment are resident while it is written and for as long as there is room; then only its file knows
//! them. A partition keeps one span per segment that holds messages of it. What a question needs that is not in memory
//! is named as a `Lookup`, which is answered outside the storage thread, and the question is asked again.
//!
//! Invariants:
//! - Derived from the log alone; losing an index never moves a cursor.
//! - Whether rows are resident changes when an answer comes, never what it says.
//! - Of two copies of an offset the later one in the log wins.
//!
//! Must not: do I/O, know queues or groups.

pub mod cold;
pub(crate) mod demand;
pub(crate) mod id_map;
pub(crate) mod id_query;
pub(crate) mod memory;
mod row_lists;
pub mod rows;
pub mod runs;
mod search;
pub(crate) mod sizes;
pub mod spans;
mod stored;
pub mod tiers;

use std::sync::Arc;

use smallvec::SmallVec;

use crate::format::index::IndexInfo;
use crate::format::run::{BARE_BYTES, RUN_HEADER_BYTES, RunForm, RunHeader};
use crate::sorted::{SortedMap, SortedSet};
use crate::types::{FileNumber, IdHash, LogTime, MessageId, Offset, PartitionId, WallTime};
use cold::{ColdReader, ColdRows};
use rows::SegmentRows;
use runs::{Place, Run};
use spans::{Span, Spans};
use tiers::Tiers;

/// Maximum runs that one `Lookup::Runs` returns.
pub(crate) const RUNS_PER_LOOKUP: u32 = 256;

/// A question that the index file of a segment answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lookup {
    /// Runs of a partition, from the one that holds this offset on, as many as come at once.
    Runs {
        /// The segment.
        segment: FileNumber,
        /// The partition.
        partition: PartitionId,
        /// The offset.
        from: Offset,
    },
    /// The first message of a partition between two offsets that was created at or after a time.
    Created {
        /// The segment.
        segment: FileNumber,
        /// The partition.
        partition: PartitionId,
        /// First offset.
        base: Offset,
        /// Offset behind the last; also the answer when there is none.
        end: Offset,
        /// The time.
        time: WallTime,
    },
    /// The messages of a partition with this transaction id.
    Find {
        /// The segment.
        segment: FileNumber,
        /// The partition.
        partition: PartitionId,
        /// Hash of the id.
        hash: IdHash,
    },
}

impl Lookup {
    /// The segment whose index answers.
    #[must_use]
    pub fn segment(&self) -> FileNumber {
        match self {
            Lookup::Runs { segment, .. } | Lookup::Created { segment, .. } | Lookup::Find { segment, .. } => {
                *segment
            }
        }
    }

    /// The partition that it is about.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        match self {
            Lookup::Runs { partition, .. }
            | Lookup::Created { partition, .. }
            | Lookup::Find { partition, .. } => *partition,
        }
    }
}

/// The answer to a `Lookup`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// Runs in offset order, without a gap.
    Runs(Vec<Run>),
    /// An offset.
    Created(Offset),
    /// Messages, newest first.
    Ids(Ids),
}

/// Messages that carry an id; almost always one.
pub type Ids = SmallVec<[IdHit; 1]>;

/// A message that carries an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdHit {
    /// Its offset.
    pub offset: Offset,
    /// Its message id.
    pub id: MessageId,
    /// Log time of its append.
    pub logged: LogTime,
}

/// What is known of one segment that holds messages.
#[derive(Debug, Default)]
pub struct Segment {
    rows: Option<Arc<SegmentRows>>,
    /// Its index file is there and answers.
    indexed: bool,
    /// A lookup in it has failed, or its index is in the archive. Sizes and ages are then estimated.
    is_unreadable: bool,
    /// Newest append in it.
    last_logged: LogTime,
    /// Messages with payloads in it, as they were appended.
    messages: u64,
    /// Bytes of their entries.
    entry_bytes: u64,
    /// Runs, of both kinds.
    runs: u64,
    /// Messages without payloads in it.
    bare: u64,
    /// Messages that compaction has moved here. An index file does not have this number.
    moved: u64,
    /// Messages in it that a span names and that were not removed.
    live: u64,
    /// What those weighed that counted when they were looked at last. Nothing: all of it counted, as far as that is known.
    weighed: Option<Weighed>,
}

/// What the messages of a segment that count weigh.
#[derive(Clone, Copy, Debug)]
pub struct Weighed {
    /// So many counted.
    pub live: u64,
    /// Bytes that their runs take, headers included.
    pub bytes: u64,
    /// Log time at which they were looked at.
    pub at: LogTime,
}

impl Segment {
    /// Whether its index file is there.
    #[must_use]
    pub fn is_indexed(&self) -> bool {
        self.indexed
    }

    /// Log time of the newest append in it.
    #[must_use]
    pub fn last_logged(&self) -> LogTime {
        self.last_logged
    }

    /// Messages that count.
    #[must_use]
    pub fn live(&self) -> u64 {
        self.live
    }

    /// Messages with payloads, whether they count or not.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Whether it has an index file, and serves mostly to recognize duplicates.
    fn is_finished(&self) -> bool {
        self.indexed && self.live * FINISHED_SHARE <= self.messages + self.bare
    }

    /// Whether compaction has moved messages here, and at least half as many are still live.
    pub(crate) fn has_survivors(&self) -> bool {
        (1..=2 * self.live).contains(&self.moved)
    }

    /// Ids without a message.
    pub(crate) fn bare(&self) -> u64 {
        self.bare
    }

    /// When its messages were weighed last, if they ever were.
    #[must_use]
    pub fn weighed(&self) -> Option<LogTime> {
        self.weighed.map(|weighed| weighed.at)
    }

    /// Whether something ceased to count since its messages were weighed.
    #[must_use]
    pub fn is_lighter(&self) -> bool {
        self.live < self.last_weighed().0
    }

    /// Messages that counted when they were weighed last, and their bytes.
    fn last_weighed(&self) -> (u64, u64) {
        let all = (self.messages, self.entry_bytes + self.runs * RUN_HEADER_BYTES as u64);
        self.weighed.map_or(all, |weighed| (weighed.live, weighed.bytes))
    }

    /// Bytes of the messages that count and of ids without messages, as if what ceased to count since they were weighed had
    /// been of the mean size: it may have been larger or smaller by any factor.
    #[must_use]
    pub fn useful_bytes(&self) -> u64 {
        let (live, bytes) = self.last_weighed();
        let left = u128::from(bytes) * u128::from(self.live) / u128::from(live.max(1));
        u64::try_from(left).unwrap_or(u64::MAX) + self.bare_bytes()
    }

    /// Bytes of the ids that are kept without their messages.
    #[must_use]
    pub(crate) fn bare_bytes(&self) -> u64 {
        self.bare * BARE_BYTES as u64
    }

    /// As `useful_bytes`, but never too few.
    #[must_use]
    pub fn useful_bytes_max(&self) -> u64 {
        let messages = if self.live == 0 { 0 } else { self.last_weighed().1 };
        messages + self.bare_bytes()
    }

    /// Bytes that the ids of messages that do not count take at most, once they are without them.
    #[must_use]
    pub fn ids_bytes_max(&self) -> u64 {
        self.messages.saturating_sub(self.live) * BARE_BYTES as u64 + self.runs * RUN_HEADER_BYTES as u64
    }

    /// The bytes of its deleted messages as last weighed, and an estimate of what their ids alone would take.
    pub(crate) fn dead_bytes(&self) -> (u64, u64) {
        let dead @ 1.. = self.messages.saturating_sub(self.live) else { return (0, 0) };
        let live_bytes = self.useful_bytes_max() - self.bare_bytes();
        (
            (self.entry_bytes + self.header_bytes(self.messages)).saturating_sub(live_bytes),
            self.id_bytes(dead),
        )
    }

    /// An estimate of the runs that hold this many of its ids without their messages.
    pub(crate) fn id_bytes(&self, ids: u64) -> u64 {
        ids * BARE_BYTES as u64 + self.header_bytes(ids)
    }

    fn header_bytes(&self, ids: u64) -> u64 {
        self.runs * RUN_HEADER_BYTES as u64 * ids / (self.messages + self.bare).max(1)
    }

    /// Bytes of everything in it, whether it counts or not: the rest of the file is padding.
    #[must_use]
    pub fn packed_bytes(&self) -> u64 {
        self.entry_bytes + self.runs * RUN_HEADER_BYTES as u64 + self.bare_bytes()
    }
}

/// The index over all segments.
#[derive(Debug, Default)]
pub struct Index {
    segments: SortedMap<FileNumber, Segment>,
    /// Segments whose rows are in memory.
    with_rows: SortedSet<FileNumber>,
    /// Filters of segments that have an index file.
    tiers: Arc<Tiers>,
    /// Segments whose rows are not in memory and that have no filter, as after a start: they may hold anything.
    unknown: SortedSet<FileNumber>,
    /// None of them was written to after this.
    unknown_logged: LogTime,
    /// Rows that were looked up lately.
    pub cold: ColdRows,
    /// Ids in the last segment that was begun: how many the next one is prepared for.
    expected_ids: usize,
    /// The same for its runs.
    expected_runs: usize,
    resident_bytes: u64,
    /// Raised whenever a segment may have become worth a look.
    changes: u64,
    /// The segment whose rows are being dropped, and how many of its partitions were seen to.
    evicting: Option<(FileNumber, usize)>,
    /// `changes` when the last search for resident rows of finished segments found none.
    searched: u64,
    pub(crate) demand: demand::SearchDemand,
}

/// Partitions seen to in one step of an eviction: some ten microseconds.
const EVICTED_PER_STEP: usize = 256;

/// Rows are evicted whatever the cache size if a segment has this many ids, and at most one in `FINISHED_SHARE` is live.
const FINISHED_IDS: u64 = 10_000;
const FINISHED_SHARE: u64 = 16;

impl Index {
    /// Adds a run that was appended to a segment. Its ids count in any case; a span names its messages if `readable`.
    pub fn add(
        &mut self,
        spans: &mut Spans,
        run: &RunHeader,
        ids: &[(IdHash, MessageId)],
        place: Place,
        readable: bool,
    ) {
        let (runs, expected) = (self.expected_runs, self.expected_ids);
        let with_rows = &mut self.with_rows;
        let segment = self.segments.entry(place.segment).or_insert_with(|| {
            with_rows.insert(place.segment);
            Segment {
                rows: Some(Arc::new(SegmentRows::with_capacity(expected).with_runs(runs))),
                ..Segment::default()
            }
        });
        segment.last_logged = segment.last_logged.max(run.logged);
        let Some(rows) = segment.rows.as_mut().and_then(Arc::get_mut) else {
            unreachable!("only the segment that is written takes runs, and nobody else holds its rows")
        };
        segment.runs += 1;
        let before = rows.bytes();
        let row = rows.push(run, ids, place.position);
        self.resident_bytes += rows.bytes() - before;
        (self.expected_runs, self.expected_ids) = (row as usize + 1, rows.ids());
        if run.form == RunForm::Bare {
            segment.bare += u64::from(run.count);
            return;
        }
        segment.messages += u64::from(run.count);
        segment.moved += if run.form == RunForm::Moved { run.count.into() } else { 0 };
        segment.entry_bytes += u64::from(run.bytes);
        if readable {
            segment.live += u64::from(run.count);
            let at = Run {
                base: run.base,
                count: run.count,
                bytes: run.bytes,
                packing: run.packing,
                created: run.created,
                logged: run.logged,
                place,
            };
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

    /// Adds what the index file of a segment says about a partition.
    pub fn attach(&mut self, spans: &mut Spans, span: Span) {
        self.known(span.segment()).live += span.messages();
        for (segment, messages) in spans.attach(span) {
            self.died(segment, messages);
        }
    }

    /// Adds a segment that only its index file knows.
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

    /// Forgets segments that no span names any more, from the first to the last.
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

    /// Every segment that is known, oldest first.
    pub fn segments(&self) -> impl Iterator<Item = (FileNumber, &Segment)> {
        self.segments.iter().map(|(number, segment)| (*number, segment))
    }

    pub(crate) fn segment_count(&self) -> u64 {
        self.segments.len() as u64
    }

    /// The first known segment with this number or a higher one.
    pub(crate) fn segment_from(&self, number: FileNumber) -> Option<(FileNumber, &Segment)> {
        self.segments.range(number..).next().map(|(number, segment)| (*number, segment))
    }

    /// Runs that were appended to a segment, of both kinds.
    #[must_use]
    pub fn runs_of(&self, segment: FileNumber) -> u64 {
        self.segments.get(&segment).map_or(0, |segment| segment.runs)
    }

    /// Corrects how many messages of a segment are live, after they were counted.
    pub fn set_live(&mut self, segment: FileNumber, live: u64) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.live = live;
        }
    }

    /// The messages of a segment that count were weighed.
    pub fn set_weighed(&mut self, segment: FileNumber, weighed: Weighed) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.weighed = Some(weighed);
        }
    }

    /// The index file of a segment is durable and answers from now on.
    pub fn set_indexed(&mut self, segment: FileNumber) {
        self.known(segment).indexed = true;
        self.changes += 1;
    }

    /// Changes whenever a segment may hold less that counts than before, or can be freed only now.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// A segment; one that is new here has no rows in memory.
    fn known(&mut self, segment: FileNumber) -> &mut Segment {
        let (unknown, tiers) = (&mut self.unknown, &self.tiers);
        self.segments.entry(segment).or_insert_with(|| {
            if !tiers.knows(segment) {
                unknown.insert(segment);
            }
            Segment::default()
        })
    }

    /// Takes new filters in; the ones before, which whoever has the time should drop.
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

    /// Messages of a segment ceased to be live.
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

    /// The rows of a span's segment and the numbers of the span's runs among them, while they are in memory.
    fn resident_runs<'a>(&'a self, span: &'a Span) -> Option<(&'a SegmentRows, &'a [u32])> {
        // Most spans of a backlog are older than every resident segment.
        self.with_rows.first().filter(|oldest| **oldest <= span.segment())?;
        let rows = self.resident(span.segment())?;
        Some((rows, rows.lists.get(&span.rows)?))
    }

    /// Live messages of a segment.
    #[must_use]
    pub fn live(&self, segment: FileNumber) -> u64 {
        self.segments.get(&segment).map_or(0, |segment| segment.live)
    }

    /// Bytes of resident rows, about.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        self.resident_bytes
    }

    /// Drops rows of the oldest segments that their files know, a little in each call, until the rows take no more than
    /// `max_bytes` bytes. `spans_of` gives a partition's spans. Whether there is more to do.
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

    /// A segment whose many rows serve only to recognize duplicates, which its filter and index file can do as well.
    fn finished_with_rows(&self) -> Option<FileNumber> {
        let is_large = |it: &Segment| it.messages + it.bare >= FINISHED_IDS;
        let mut numbers = self.with_rows.iter().copied();
        numbers.find(|number| self.segments.get(number).is_some_and(|it| it.is_finished() && is_large(it)))
    }

    /// What has to be looked up before so many messages from `from` on can be handed out. Empty: they are at hand.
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
                    // Each run may hold a single message.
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

    /// Mean bytes of a message in a segment; 0 if nothing is known of it.
    #[must_use]
    pub fn mean_bytes(&self, segment: FileNumber) -> u64 {
        self.segments.get(&segment).map_or(0, |known| known.entry_bytes / known.messages.max(1))
    }

    /// The runs of a partition from the one that holds `offset`, or the first one behind it. Ends with a lookup where
    /// the rows are not in memory.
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

    /// Offset of the first message created at or after `time`; the end if there is none.
    ///
    /// # Errors
    /// What has to be looked up first.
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

/// See `Index::runs`.
pub struct RunsFrom<'a> {
    index: &'a Index,
    cold: ColdReader<'a>,
    partition: PartitionId,
    spans: std::slice::Iter<'a, Span>,
    offset: Offset,
    reading: Option<SpanReader<'a>>,
    over: bool,
}

/// A span that is being read.
struct SpanReader<'a> {
    span: &'a Span,
    /// Its rows and the numbers of those that come next, where they are in memory.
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
                // Rows that are here are all there are.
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
