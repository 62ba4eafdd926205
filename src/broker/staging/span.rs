//! Contiguous messages of one partition, as they are handed out: to a pop as to a fetch.
//!
//! Must not: change anything.

use smallvec::SmallVec;

use super::Staging;
use crate::broker::protocol::pop::Piece;
use crate::index::Lookup;
use crate::index::runs::Run;
use crate::types::{Offset, PartitionId};

/// A contiguous span of one partition.
pub(in crate::broker) struct Span {
    /// Runs with the first and the last offset of the span in each.
    parts: SmallVec<[(Run, Offset, Offset); 4]>,
    /// Its messages.
    pub(in crate::broker) messages: u32,
    /// Bytes of its runs, in whole.
    pub(in crate::broker) bytes: u64,
}

impl Span {
    /// The messages from `next` on that are visible and within limits: so many, of so many bytes. Runs count in whole,
    /// because they are read in whole, and packed ones as what they inflate to. If `must`, at least one message is taken,
    /// and of a run that is too large by itself about as many as its mean message size allows.
    ///
    /// # Errors
    /// Not even the first of them is known: what has to be looked up.
    pub(in crate::broker) fn gather(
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
    pub(in crate::broker) fn runs(&self) -> impl Iterator<Item = (&Run, Offset)> {
        self.parts.iter().map(|(run, first, _)| (run, *first))
    }

    /// Keeps only this many runs.
    pub(in crate::broker) fn truncate(&mut self, runs: usize) {
        for (run, first, last) in self.parts.drain(runs..) {
            self.messages -= (last.0 + 1 - first.0) as u32;
            self.bytes -= run.read_bytes();
        }
    }

    /// Last offset; none without messages.
    pub(in crate::broker) fn last(&self) -> Option<Offset> {
        self.parts.last().map(|(_, _, last)| *last)
    }

    /// Bytes of its messages, where a run has others too by their mean size.
    pub(in crate::broker) fn wanted_bytes(&self) -> u64 {
        let part = |(run, first, last): &(Run, Offset, Offset)| {
            (last.0 - first.0 + 1) * run.read_bytes() / u64::from(run.count.max(1))
        };
        self.parts.iter().map(part).sum()
    }
}

impl Staging<'_> {
    /// Where the messages of a span are to be had.
    pub(in crate::broker) fn pieces(&self, partition: PartitionId, span: &Span) -> Vec<Piece> {
        span.parts.iter().map(|(run, first, last)| self.piece(partition, run, *first, *last)).collect()
    }
}
