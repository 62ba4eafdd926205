//! Compacts a batch of segments: appends their live messages, then the ids that are still needed, and drops them (ADR 81).
//!
//! Runs are collected in a buffer and then appended faster than clients write, so that they fill segments of their own.
//!
//! Invariants:
//! - Everything that a segment must pass on is staged before the record that drops it. After a crash in between, the
//!   later copy wins, so a compaction can be abandoned at any point.
//! - Whether a message is live is decided again when it is staged.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Buf, Bytes};
use comb_storage::engine::extraction::{Extracted, Extraction, Kept, SegmentNews, bare_header, header_of};
use comb_storage::engine::{Machine, ReadError};
use comb_storage::format::delta::Delta;
use comb_storage::format::entry;
use comb_storage::format::index::RunRow;
use comb_storage::format::lost::is_marker;
use comb_storage::format::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader, RunItem, Runs, put_bare};
use comb_storage::types::{FileNumber, IdHash, LogTime, MessageId, Offset, Seq};
use roaring::RoaringBitmap;

use super::liveness::{Stuck, kept_of, load_first};
use crate::staging::Staging;
use crate::state::journal::{DELTA_BYTES, Fit};

/// A commit takes this many bytes of moved runs, or `PACE` times the bytes of its other runs if that is more.
const COMMIT_BYTES: u64 = 256 << 10;
const PACE: u64 = 2;

/// The same for ids without messages. Each id takes as long to stage as a message, in a fraction of the bytes.
const COMMIT_ID_BYTES: u64 = 64 << 10;

/// Runs that one step examines: about 50 µs.
pub(super) const CHECKED_PER_STEP: usize = 512;

/// A step stages no further run after this time, in microseconds. The bytes of a commit do not limit it enough: the index
/// of a new segment is fresh memory, and each of its pages costs a page fault.
const STEP_US: u64 = 1000;

/// How long work pauses while its data is being fetched from the archive, in microseconds.
pub(super) const FETCH_US: u64 = 20_000;

/// A segment of the batch.
#[derive(Debug, Default)]
struct Source {
    segment: FileNumber,
    /// The positions of the runs whose ids are kept without their messages.
    bare_runs: RoaringBitmap,
    moved_bytes: u64,
    bare_bytes: u64,
    /// Runs that were selected, and are neither staged nor found to have expired since.
    pending_runs: u64,
}

/// How far the current segment has been read.
#[derive(Debug, Default)]
enum Reading {
    #[default]
    Start,
    /// The runs are requested. Like `Extracting`, it holds the result once that has arrived.
    Listing(Option<Result<Vec<RunRow>, ReadError>>),
    /// The runs that remain to be examined, and the positions of the live ones so far.
    Selecting(std::vec::IntoIter<RunRow>, RoaringBitmap),
    Ready(Extraction),
    Extracting(Option<Extracted>),
}

#[derive(Debug)]
enum Buffered {
    Runs(Bytes),
    /// Nothing more is needed from the segment.
    End,
}

#[derive(Debug)]
pub(super) struct Compaction {
    sources: Vec<Source>,
    /// All segments are read for their messages, and then for their ids, which expire at another time.
    pass: Kept,
    /// The index of the source that is being read.
    current: usize,
    reading: Reading,
    fetched_at: LogTime,
    /// With the index of their source.
    buffer: VecDeque<(usize, Buffered)>,
    buffered_bytes: u64,
    /// From when the buffer is full until it is empty.
    is_appending: bool,
    /// The last commit that took runs, and their bytes.
    appended: (Seq, u64),
    due: Option<LogTime>,
    mode: Mode,
}

/// What the operator has asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mode {
    /// The expired messages at the start of a live run are left out.
    pub(super) is_erasing: bool,
    /// Corrupt messages in local segments are replaced by markers.
    pub(super) accepts_loss: bool,
}

impl Compaction {
    pub(super) fn new(segments: Vec<FileNumber>, mode: Mode) -> Box<Compaction> {
        Box::new(Compaction {
            sources: segments.into_iter().map(|segment| Source { segment, ..Source::default() }).collect(),
            pass: Kept::Messages,
            current: 0,
            reading: Reading::Start,
            fetched_at: LogTime(0),
            buffer: VecDeque::new(),
            buffered_bytes: 0,
            is_appending: false,
            appended: (Seq(0), 0),
            due: Some(LogTime(0)),
            mode,
        })
    }

    /// When the next step is due. `None` if it waits for a read or a commit, which wake the thread.
    pub(super) fn due(&self) -> Option<LogTime> {
        self.due
    }

    pub(super) fn segments(&self) -> usize {
        self.sources.len()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.buffered_bytes
    }

    /// Returns whether all segments are dropped, or else the one that ends the compaction and why.
    pub(super) fn step(&mut self, cx: &mut Staging<'_>) -> Result<bool, (FileNumber, Stuck)> {
        self.due = None;
        let memory = cx.memory.segment_rows_max() / if cx.memory.pressure { 16 } else { 4 };
        let capacity = cx.journal.segment_bytes().min(memory).max(1);
        if self.buffered_bytes < capacity {
            let read = self.read(cx);
            self.blame(self.current, read)?;
        }
        let is_read = self.current == self.sources.len();
        self.is_appending |= is_read || self.buffered_bytes >= capacity;
        let before = self.buffered_bytes;
        let appended = self.append(cx);
        self.blame(self.buffer.front().map_or(0, |(source, _)| *source), appended)?;
        self.is_appending &= !self.buffer.is_empty();
        if before >= capacity && self.buffered_bytes < capacity {
            self.due = Some(cx.now);
        }
        if is_read && self.buffer.is_empty() {
            if self.pass == Kept::Ids || self.sources.iter().all(|source| cx.state.is_dropped(source.segment))
            {
                return Ok(true);
            }
            (self.pass, self.current, self.due) = (Kept::Ids, 0, Some(cx.now));
        }
        Ok(false)
    }

    /// Keeps the result of a read for the next step. That of an earlier compaction is discarded.
    pub(super) fn receive(&mut self, news: SegmentNews) {
        match (&mut self.reading, news) {
            (Reading::Listing(reply), SegmentNews::Runs(rows)) => *reply = Some(rows),
            (Reading::Extracting(reply), SegmentNews::Extracted(extracted)) => *reply = Some(extracted),
            _ => {}
        }
    }

    fn blame(&self, source: usize, result: Result<(), Stuck>) -> Result<(), (FileNumber, Stuck)> {
        match result {
            Ok(()) | Err(Stuck::Later) => Ok(()),
            Err(stuck) => Err((self.sources.get(source).map_or(FileNumber(0), |it| it.segment), stuck)),
        }
    }

    fn read(&mut self, cx: &mut Staging<'_>) -> Result<(), Stuck> {
        while let Some(source) = self.sources.get_mut(self.current) {
            if cx.now < self.fetched_at {
                self.due = Some(self.fetched_at);
                break;
            }
            let (segment, mut error) = (source.segment, None);
            self.reading = match &mut self.reading {
                Reading::Start if self.pass == Kept::Messages => {
                    cx.journal.list_runs(segment);
                    Reading::Listing(None)
                }
                Reading::Start => {
                    Reading::Ready(Extraction::new(segment, Kept::Ids, std::mem::take(&mut source.bare_runs)))
                }
                Reading::Listing(reply) => match reply.take().ok_or(Stuck::Later)? {
                    Ok(rows) if rows.len() as u64 >= cx.state.index().runs_of(segment) => {
                        Reading::Selecting(rows.into_iter(), RoaringBitmap::new())
                    }
                    // The index was rebuilt from a segment that has lost its end.
                    Ok(rows) => {
                        return Err(Stuck::Broken(format!("it is truncated after {} runs", rows.len())));
                    }
                    Err(cause) => {
                        error = Some(cause);
                        Reading::Start
                    }
                },
                Reading::Selecting(rows, live) => {
                    source.select(cx, rows, live, self.mode.accepts_loss)?;
                    if rows.len() > 0 {
                        self.due = Some(cx.now);
                        break;
                    }
                    let extraction = Extraction::new(segment, Kept::Messages, std::mem::take(live));
                    Reading::Ready(
                        extraction.accepting_loss(self.mode.accepts_loss && !cx.tier.is_remote(segment)),
                    )
                }
                Reading::Ready(_) => match std::mem::take(&mut self.reading) {
                    Reading::Ready(rest) if !rest.is_done() => {
                        cx.journal.extract(rest);
                        Reading::Extracting(None)
                    }
                    _ => {
                        if source.bare_runs.is_empty() && !cx.state.is_dropped(segment) {
                            self.buffer.push_back((self.current, Buffered::End));
                        }
                        self.current += 1;
                        Reading::Start
                    }
                },
                Reading::Extracting(reply) => {
                    let extracted = reply.take().ok_or(Stuck::Later)?;
                    if !extracted.runs.is_empty() {
                        self.buffered_bytes += extracted.runs.len() as u64;
                        self.buffer.push_back((self.current, Buffered::Runs(extracted.runs.into())));
                    }
                    error = extracted.error;
                    Reading::Ready(extracted.rest)
                }
            };
            match error {
                Some(error) if !error.is_pending() => return Err(Stuck::Broken(error.to_string())),
                Some(_) => self.fetched_at = cx.now.plus_us(FETCH_US),
                None => {}
            }
        }
        Ok(())
    }

    /// Stages as much of the buffer as the open commit should take.
    fn append(&mut self, cx: &mut Staging<'_>) -> Result<(), Stuck> {
        let (seq, open_bytes) = cx.journal.open_runs();
        if self.appended.0 != seq {
            self.appended = (seq, 0);
        }
        let least = if self.pass == Kept::Ids { COMMIT_ID_BYTES } else { COMMIT_BYTES };
        let limit = least.max(PACE * open_bytes.saturating_sub(self.appended.1));
        let (mut ids, mut skipped) = (Vec::new(), 0);
        let step_end = cx.journal.log_time().plus_us(STEP_US);
        while let Some((index, buffered)) = self.buffer.front_mut()
            && let Some(source) = self.sources.get_mut(*index)
        {
            let Buffered::Runs(runs) = buffered else {
                source.finish(cx)?;
                self.buffer.pop_front();
                continue;
            };
            let Some(item) = Runs::new(runs).next() else {
                self.buffer.pop_front();
                continue;
            };
            if !self.is_appending || self.appended.1 >= limit {
                break;
            }
            if skipped == CHECKED_PER_STEP || cx.journal.log_time() >= step_end {
                self.due = Some(cx.now);
                break;
            }
            let item = item.map_err(|error| Stuck::Broken(error.to_string()))?;
            let kept = if self.pass == Kept::Ids {
                Some(Kept::Ids)
            } else {
                let following = Runs::new(runs).skip(1).map_while(Result::ok).map(|run| run.header.partition);
                load_first(cx.state, [item.header.partition].into_iter().chain(following))?;
                kept_of(cx, source.segment, &item.header)
            };
            let start = self
                .mode
                .is_erasing
                .then(|| cx.state.resident(item.header.partition))
                .flatten()
                .map(|it| it.start);
            // The marks come first, so that no marker can be delivered, even after a crash.
            if self.mode.accepts_loss && kept == Some(Kept::Messages) {
                stage_losses(cx, &item)?;
            }
            match kept {
                Some(Kept::Messages) if start > Some(item.header.base) => {
                    self.appended.1 += source.stage_split(cx, &item, start.unwrap_or_default(), &mut ids)?;
                }
                Some(kept) => {
                    let run = if kept == Kept::Ids { bare_header(&item.header) } else { item.header };
                    check_room(cx, RUN_HEADER_BYTES as u64 + u64::from(run.bytes))?;
                    self.appended.1 += source.stage(cx, &item, kept, &mut ids)?;
                }
                None => skipped += 1,
            }
            source.pending_runs -= 1;
            let bytes = RUN_HEADER_BYTES + item.entries.len();
            self.buffered_bytes -= bytes as u64;
            runs.advance(bytes);
        }
        Ok(())
    }
}

impl Source {
    /// Examines the next runs, and notes those that are kept.
    fn select(
        &mut self,
        cx: &mut Staging<'_>,
        rows: &mut std::vec::IntoIter<RunRow>,
        live: &mut RoaringBitmap,
        accepts_loss: bool,
    ) -> Result<(), Stuck> {
        for _ in 0..CHECKED_PER_STEP {
            load_first(cx.state, rows.as_slice().iter().map(|row| row.partition))?;
            let Some(row) = rows.next() else { break };
            match kept_of(cx, self.segment, &header_of(&row)) {
                // Placeholders share one position, so they are read together.
                _ if row.is_placeholder() && accepts_loss => live.insert(row.position),
                Some(Kept::Messages) => live.insert(row.position),
                Some(Kept::Ids) => self.bare_runs.insert(row.position),
                None => continue,
            };
            self.pending_runs += 1;
        }
        Ok(())
    }

    /// Stages a run or its ids, for which the caller has room, and returns the bytes that this takes.
    fn stage(
        &mut self,
        cx: &mut Staging<'_>,
        item: &RunItem<'_>,
        kept: Kept,
        ids: &mut Vec<(IdHash, MessageId)>,
    ) -> Result<u64, Stuck> {
        let run = match kept {
            Kept::Messages => RunHeader { form: RunForm::Moved, ..item.header },
            Kept::Ids => bare_header(&item.header),
        };
        let bytes = RUN_HEADER_BYTES as u64 + u64::from(run.bytes);
        ids.clear();
        item.ids(ids).map_err(|error| Stuck::Broken(error.to_string()))?;
        let mut bare = Vec::new();
        if kept == Kept::Ids && item.header.form != RunForm::Bare {
            ids.iter().for_each(|(hash, id)| put_bare(*hash, *id, &mut bare));
        }
        let place = cx.writer().stage_run(&run, &[if bare.is_empty() { item.entries } else { &bare }]);
        cx.journal.note_cold_run();
        cx.state.index().prefetch_ids(run.partition, ids);
        if let Err(error) = cx.state.apply_run(&run, ids, place) {
            unreachable!("a run that was there must apply again: {error}: {run:?}");
        }
        let meters = &cx.journal.meters().rewrites;
        let (count, own_bytes) = match kept {
            Kept::Messages => (&meters.moved_messages, &mut self.moved_bytes),
            Kept::Ids => (&meters.moved_ids, &mut self.bare_bytes),
        };
        count.add(run.count.into());
        meters.written_bytes.add(bytes);
        *own_bytes += bytes;
        Ok(bytes)
    }

    /// Stages the ids of a run's messages before `start`, and the messages from there on. A run expires in part only where
    /// a contract holds one of its messages. That is rare, so a compressed run is decompressed on this thread.
    fn stage_split(
        &mut self,
        cx: &mut Staging<'_>,
        item: &RunItem<'_>,
        start: Offset,
        ids: &mut Vec<(IdHash, MessageId)>,
    ) -> Result<u64, Stuck> {
        let (run, mut expired, mut live) = (item.header, Vec::new(), Vec::new());
        let split = run.messages(item.entries, run.base, Offset(run.end().0 - 1), |offset, entry| {
            if offset < start {
                put_bare(entry.hash, entry.id, &mut expired)
            } else {
                entry.encode(&mut live)
            }
        });
        split.map_err(|error| Stuck::Broken(error.to_string()))?;
        entry::bind(&mut live, run.partition, start);
        check_room(cx, (2 * RUN_HEADER_BYTES + expired.len() + live.len()) as u64)?;
        let first = bare_header(&RunHeader { count: (start.0 - run.base.0) as u32, ..run });
        let (count, bytes) = (run.count - first.count, live.len() as u32);
        let rest = RunHeader { base: start, count, bytes, packing: Packing::NONE, ..run };
        let bytes = self.stage(cx, &RunItem { header: first, entries: &expired, ..*item }, Kept::Ids, ids)?;
        Ok(bytes + self.stage(cx, &RunItem { header: rest, entries: &live, ..*item }, Kept::Messages, ids)?)
    }

    fn finish(&self, cx: &mut Staging<'_>) -> Result<(), Stuck> {
        if !drop_segment(cx, self.segment, self.pending_runs) {
            return Err(Stuck::Later);
        }
        cx.journal.meters().rewrites.compacted_segments.add(1);
        let Source { segment, moved_bytes: moved, bare_bytes: bare, .. } = *self;
        tracing::info!(%segment, moved, bare, "compacted a segment");
        Ok(())
    }
}

/// Marks the messages of a run that are markers as lost.
fn stage_losses(cx: &mut Staging<'_>, item: &RunItem<'_>) -> Result<(), Stuck> {
    let (run, mut lost) = (item.header, Vec::<Range<Offset>>::new());
    if run.packing.is_packed() {
        return Ok(());
    }
    let read = run.messages(item.entries, run.base, Offset(run.end().0 - 1), |offset, entry| {
        if is_marker(entry) {
            let start = lost.pop_if(|last| last.end == offset).map_or(offset, |last| last.start);
            lost.push(start..offset.next());
        }
    });
    read.map_err(|error| Stuck::Broken(error.to_string()))?;
    for range in lost {
        if cx.state.lost_at(run.partition, range.start).is_some_and(|known| known.end >= range.end) {
            continue;
        }
        let records = cx.state.marks_of_loss(run.partition, range.clone());
        let names =
            cx.state.audiences(run.partition, Offset(0)..range.end).next_back().map_or(0, |it| it.1.len());
        cx.room(records.len() as u64 * (DELTA_BYTES + names as u64)).map_err(|_| Stuck::Later)?;
        records.iter().for_each(|record| cx.stage_attribute(record));
        tracing::error!(partition = %run.partition, first = range.start.0, last = range.end.0 - 1, "messages are lost");
    }
    Ok(())
}

fn check_room(cx: &Staging<'_>, bytes: u64) -> Result<(), Stuck> {
    match cx.journal.fits(bytes, 0) {
        // On a full disk it may use the space for dead letters, because it frees more than it takes.
        Fit::Now | Fit::Full { copies: true, .. } => Ok(()),
        Fit::Later => Err(Stuck::Later),
        Fit::Full { .. } => Err(Stuck::Full),
        Fit::TooLarge { limit } => Err(Stuck::Broken(format!(
            "a run of {bytes} bytes exceeds the commit size limit of {limit} (limits.atomic_group_bytes)"
        ))),
    }
}

/// Drops a segment that holds nothing live. Returns `false` if the open commit has no capacity for the record.
///
/// `needed` counts its live messages or runs independently of the decision to drop it.
pub(super) fn drop_segment(cx: &mut Staging<'_>, segment: FileNumber, needed: u64) -> bool {
    assert!(
        needed == 0,
        "invariant violated: segment {segment} would be dropped with data that is still needed"
    );
    assert!(
        segment < cx.journal.active_segment()
            && cx.state.index().segment(segment).is_some_and(|it| it.is_indexed()),
        "invariant violated: segment {segment} would be dropped twice, or before it is sealed"
    );
    if cx.journal.fits(0, DELTA_BYTES) == Fit::Later {
        return false;
    }
    cx.stage(&Delta::SegmentsDropped { first: segment, last: segment });
    cx.journal.drop_segment(segment);
    true
}
