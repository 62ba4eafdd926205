//! The bytes that a partition takes in segments (ADR 51).
//!
//! A partition is charged for the runs that compaction would keep: those with a retained message or, in a partition of
//! dead-letter copies, with the copy of an existing dead letter. Spans cache that sum, and a [`Tally`] measures those that do not.

use comb_storage::index::{Lookup, Span};
use comb_storage::types::{FileNumber, Offset, PartitionId};

use super::{Partition, State};

/// Spans or runs that are visited for one unit of a budget.
const ROWS_PER_UNIT: usize = 8;

/// What changes whenever the size of a span may have changed: its place, and the state of its group's dead letters.
type Version = (FileNumber, Offset, Offset, Option<(u32, Offset)>);

/// A span whose runs are being added up.
#[derive(Debug)]
struct Measuring {
    version: Version,
    bytes: u64,
}

/// Adds up the stored bytes of one partition, in bounded steps between which the state may change.
#[derive(Debug)]
pub struct Tally {
    partition: PartitionId,
    consumed_end: Offset,
    /// Earlier messages have been counted.
    next: Offset,
    measuring: Option<Measuring>,
    bytes: u64,
    consumed: u64,
}

impl Tally {
    /// A tally for a partition in which every consumer group has passed the messages before `consumed_end`.
    #[must_use]
    pub fn new(partition: PartitionId, consumed_end: Offset) -> Tally {
        Tally { partition, consumed_end, next: Offset(0), measuring: None, bytes: 0, consumed: 0 }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The bytes that were counted so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The part of them that is consumed.
    #[must_use]
    pub fn consumed_bytes(&self) -> u64 {
        self.consumed
    }

    /// Continues until `budget` is used up, and returns whether the partition is complete. A unit takes about 100 ns.
    ///
    /// # Errors
    /// Rows that must be looked up and added to `Index::cold` before the next call.
    pub fn advance(&mut self, state: &mut State, budget: &mut usize) -> Result<bool, Lookup> {
        let mut rows = budget.saturating_mul(ROWS_PER_UNIT);
        let result = self.visit(state, &mut rows);
        *budget = rows.div_ceil(ROWS_PER_UNIT);
        result
    }

    fn visit(&mut self, state: &mut State, rows: &mut usize) -> Result<bool, Lookup> {
        while let Some(partition) = state.resident(self.partition) {
            let mut spans = partition.spans.from(self.next);
            let unknown = loop {
                let Some(span) = spans.next() else { return Ok(true) };
                if *rows == 0 {
                    return Ok(false);
                }
                *rows -= 1;
                let Some(bytes) = span.stored_bytes().filter(|_| self.next <= span.base) else { break span };
                let (consumed, visited) = state.index.bytes_before(
                    partition.id,
                    &partition.spans,
                    (span, bytes),
                    self.consumed_end,
                );
                *rows = rows.saturating_sub(visited);
                self.add(bytes, consumed, span.end());
            };
            let base = unknown.base;
            if let Some(bytes) = self.measure(state, partition, unknown, rows)? {
                if !state.store.is_read_only {
                    state.mark_changed(self.partition);
                }
                state
                    .partitions
                    .get_mut(&self.partition)
                    .into_iter()
                    .for_each(|it| it.spans.set_bytes(base, Some(bytes)));
            }
        }
        Ok(true)
    }

    fn add(&mut self, bytes: u64, consumed: u64, next: Offset) {
        (self.bytes, self.consumed, self.next) = (self.bytes + bytes, self.consumed + consumed, next);
    }

    /// Counts some runs of a span. Returns its size if that was the last run and the span has not changed since the first.
    fn measure(
        &mut self,
        state: &State,
        partition: &Partition,
        span: &Span,
        rows: &mut usize,
    ) -> Result<Option<u64>, Lookup> {
        let letters = partition.dead_letters_of().and_then(|group| state.group_of_letters(group));
        let version =
            (span.segment(), span.base, span.end(), letters.map(|group| (group.letters, partition.next)));
        if self.next <= span.base {
            (self.next, self.measuring) = (span.base, Some(Measuring { version, bytes: 0 }));
        }
        let mut runs = state.runs(partition, self.next);
        while let Some(live) = state.first_live(partition, self.next, span.end()) {
            if live > self.next {
                runs = state.runs(partition, live);
            }
            let run = match runs.next() {
                Some(Ok(run)) if run.base < span.end() => run,
                Some(Err(_)) if state.index.is_unreadable(span.segment()) => {
                    self.bytes += state.index.mean_bytes(span.segment()) * (span.end().0 - live.0);
                    self.measuring = None;
                    break;
                }
                Some(Err(lookup)) => return Err(lookup),
                _ => break,
            };
            let bytes = run.stored_bytes();
            self.add(bytes, if run.end() <= self.consumed_end { bytes } else { 0 }, run.end());
            self.measuring.iter_mut().for_each(|measuring| measuring.bytes += bytes);
            *rows = rows.saturating_sub(if letters.is_some() { ROWS_PER_UNIT } else { 1 });
            if *rows == 0 && self.next < span.end() {
                return Ok(None);
            }
        }
        self.next = span.end();
        Ok(self.measuring.take().filter(|begun| begun.version == version).map(|measured| measured.bytes))
    }
}

impl State {
    /// The first message from `from` to before `end` that is still needed. The offsets are within a span.
    fn first_live(&self, partition: &Partition, from: Offset, end: Offset) -> Option<Offset> {
        if from >= end || partition.dead_letters_of().is_none() {
            return (from < end).then_some(from);
        }
        self.first_copy(partition.id, from..end)
    }

    /// The lookup with which a tally of this partition would begin, if its first span needs one.
    pub(crate) fn tally_lookup(&self, id: PartitionId) -> Option<Lookup> {
        let partition = self.resident(id)?;
        let span = partition.spans.iter().next().filter(|span| span.stored_bytes().is_none())?;
        let first = self.first_live(partition, span.base, span.end())?;
        self.runs(partition, first).next()?.err().filter(|_| !self.index.is_unreadable(span.segment()))
    }

    /// Recovery has added these offsets of a partition to a segment. If they are dead-letter copies, those of removed dead
    /// letters do not keep the segment alive.
    pub(super) fn discount_copies(
        &mut self,
        id: PartitionId,
        segment: FileNumber,
        base: Offset,
        end: Offset,
    ) {
        let live = self.count_copies(id, base..end);
        self.index.died(segment, end.0 - base.0 - live);
    }

    /// Compares the size of every span whose rows are in memory with those rows.
    ///
    /// # Errors
    /// Describes a span whose size is wrong.
    pub(crate) fn verify_sizes(&self) -> Result<(), String> {
        for partition in self.residents().filter(|known| self.queues.contains_key(&known.queue)) {
            for span in partition.spans.iter() {
                let Some(cached) = span.stored_bytes() else { continue };
                let mut tally = Tally::new(partition.id, Offset(0));
                if let Ok(Some(measured)) = tally.measure(self, partition, span, &mut { usize::MAX })
                    && measured != cached
                {
                    return Err(format!(
                        "offsets {} to {} of partition {} take {measured} bytes in segment {}, not {cached}",
                        span.base,
                        span.end(),
                        partition.id,
                        span.segment()
                    ));
                }
            }
        }
        Ok(())
    }
}
