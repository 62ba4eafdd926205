//! Computes the stored sizes of spans from the rows of their runs (ADR 51).
//!
//! The size of a span is the total size of the runs that overlap it, including their headers. It is either exact or
//! unknown.

use super::Index;
use super::spans::{Span, Spans};
use crate::format::index::{RunRow, SpanRow};
use crate::format::run::RUN_HEADER_BYTES;
use crate::types::{FileNumber, Offset, PartitionId};

/// Maximum runs that `Index::trim` subtracts; the size of a span that loses more is measured when it is needed.
const TRIMMED_RUNS_MAX: usize = 4096;

/// Maximum runs that `Index::bytes_before` visits.
const SPLIT_RUNS_MAX: usize = 512;

/// The running totals of messages and bytes over the run rows of an index file, in the order of the file.
#[derive(Debug, Default)]
pub(crate) struct RunSizes(Vec<(u32, u32)>);

impl RunSizes {
    pub(crate) fn push(&mut self, run: &RunRow) {
        let (messages, bytes) = self.before(self.0.len()).unwrap_or_default();
        let stored = run.bytes.saturating_add(RUN_HEADER_BYTES as u32);
        self.0.push((messages.saturating_add(run.count), bytes.saturating_add(stored)));
    }

    fn before(&self, row: usize) -> Option<(u32, u32)> {
        row.checked_sub(1).map_or(Some((0, 0)), |last| self.0.get(last).copied())
    }

    /// Returns the size of a span's runs, starting with the one that contains `from`, or `None` if their rows are
    /// missing.
    pub(crate) fn of(&self, span: &SpanRow, from: Offset) -> Option<u64> {
        let first = span.first_run as usize;
        let runs = self.0.get(first..first + span.runs as usize)?;
        let skipped = u64::from(self.before(first)?.0) + from.0.saturating_sub(span.base.0);
        let kept = first + runs.partition_point(|(messages, _)| u64::from(*messages) <= skipped);
        Some(u64::from(runs.last()?.1 - self.before(kept)?.1))
    }
}

impl Index {
    /// Removes the offsets `old..new` from the start of a partition. A span that is truncated keeps a known size if the
    /// rows of its removed runs are in memory, as they are when retention has just checked their age.
    pub fn trim(&mut self, partition: PartitionId, spans: &mut Spans, old: Offset, new: Offset) {
        let rest = spans.holding(new).filter(|span| span.base < new).and_then(|span| {
            let mut rest = span.stored_bytes()?;
            for run in self.runs(partition, spans, span.base).take(TRIMMED_RUNS_MAX) {
                let run = run.ok()?;
                if run.end() <= new {
                    rest = rest.checked_sub(run.stored_bytes())?;
                }
                if run.end() >= new {
                    return Some(rest);
                }
            }
            None
        });
        for (segment, messages) in spans.trim(old, new) {
            self.died(segment, messages);
        }
        if rest.is_some() {
            spans.set_bytes(new, rest);
        }
    }

    /// Returns how many of a span's `bytes` are in runs before `offset`, and the number of runs visited. The result is
    /// exact if the later runs are few and in memory. Otherwise the size of the unvisited runs is split in proportion
    /// to their messages.
    pub fn bytes_before(
        &self,
        partition: PartitionId,
        spans: &Spans,
        (span, bytes): (&Span, u64),
        offset: Offset,
    ) -> (u64, usize) {
        if offset <= span.base || offset >= span.end() {
            return (if offset <= span.base { 0 } else { bytes }, 0);
        }
        let (mut rest, mut split, mut next, mut visited) = (bytes, offset, offset, 0);
        let mut runs = self.runs(partition, spans, offset).take(SPLIT_RUNS_MAX);
        while next < span.end()
            && let Some(Ok(run)) = runs.next()
        {
            rest = rest.saturating_sub(run.stored_bytes());
            (split, next, visited) = (split.min(run.base), run.end(), visited + 1);
        }
        let (before, after) = (split.0.saturating_sub(span.base.0), span.end().0.saturating_sub(next.0));
        (rest * before / (before + after).max(1), visited)
    }

    /// Notes that a segment's index file can be neither read nor rebuilt.
    pub fn set_unreadable(&mut self, segment: FileNumber) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            self.changes += u64::from(!std::mem::replace(&mut segment.is_unreadable, true));
        }
    }

    pub fn is_unreadable(&self, segment: FileNumber) -> bool {
        self.segments.get(&segment).is_some_and(|segment| segment.is_unreadable)
    }
}
