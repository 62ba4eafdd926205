//! Appends what is left of the commits in a damaged log object or Raft log. Only a salvage can read the result.
//!
//! Damaged runs get an invalid frame, in which their own checksums show what is readable. Damaged records are left out, unless the
//! parity in the next commit repairs them. A damaged commit therefore waits until the next one is appended.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::{Messages, RawCommit, Rebuild};
use crate::format::attribute::parity::Parity;
use crate::format::attribute::previous_commit::PreviousCommit;
use crate::format::entry::repair::{entry_at, find_entry};
use crate::format::frame::frame_bytes;
use crate::format::record::{Record, Records};
use crate::format::run::{RUN_HEADER_BYTES, RunHeader};
use crate::format::timer::Timer;
use crate::io::{BLOCK_BYTES, Fs};
use crate::types::{LogId, Seq};

/// How far the search for the next message of an incomplete commit reads.
const GAP_BYTES_MAX: usize = 4 << 20;

/// A commit whose header is intact, and which of its other parts are.
pub struct Remains {
    pub commit: RawCommit,
    pub has_records: bool,
    pub has_runs: bool,
}

/// Damaged bytes that end with a commit: its header, its records, and then its runs.
#[derive(Clone, Debug)]
pub struct Stretch {
    /// The whole file, so that the bounds of its blocks are known.
    pub source: Bytes,
    pub range: Range<usize>,
    pub header_bytes: usize,
}

/// A damaged commit that waits for the next one.
pub(super) struct Deferred {
    stretch: Stretch,
    /// `None` if its header is lost.
    remains: Option<Remains>,
    /// The last commit before it.
    after: Seq,
}

impl Stretch {
    /// The records that have this parity, and their end. Either the stretch starts with their commit, or the damaged block has
    /// that commit's header, and they start in or just after it.
    fn repair(&self, parity: &Parity) -> Option<(Bytes, usize)> {
        let at = |start: usize, blocks: usize| {
            let frame = self.source.get(start - start % BLOCK_BYTES..)?;
            let end = Some(start + parity.bytes()).filter(|end| *end <= self.range.end)?;
            Some((parity.repair(frame, start % BLOCK_BYTES, 0..blocks)?.into(), end))
        };
        let first = self.range.start + self.header_bytes;
        at(first, parity.bytes() / BLOCK_BYTES + 2)
            .or_else(|| (first..first + BLOCK_BYTES + self.header_bytes).find_map(|start| at(start, 1)))
    }

    /// The ends of its first messages or timers that are newer than `time`. Older contents of a reused file can follow them.
    pub fn newer_entries(
        &self,
        time: crate::types::WallTime,
        log: LogId,
        is_bound: bool,
    ) -> impl Iterator<Item = usize> {
        let next = move |at: usize| {
            let rest = self.source.get(at..self.range.end)?;
            let start = find_entry(rest.get(..GAP_BYTES_MAX).unwrap_or(rest), log, is_bound)?;
            let (_, id, bytes) = crate::format::entry::peek(rest.get(start..)?).ok()?;
            // The id is a UUIDv7.
            ((id.0 >> 80) as u64 > time.0 / 1000).then_some(at + start + bytes)
        };
        std::iter::successors(next(self.range.start), move |end| next(*end))
    }

    /// Its end after `start`, from the first run header on, or from where the header of the first message would be.
    fn runs(&self, start: usize, log: LogId) -> Bytes {
        let bytes = without_timers(&self.source.slice(start..self.range.end), log);
        let message = find_entry(&bytes, log, true).map(|at| at.saturating_sub(RUN_HEADER_BYTES));
        let end = message.unwrap_or(bytes.len());
        let header = (0..end).find(|at| bytes.get(*at..).is_some_and(|rest| RunHeader::decode(rest).is_ok()));
        bytes.slice(header.unwrap_or(end)..)
    }
}

/// Erases the entries of timers, which would pass for messages without a run header. An intact one is not bound to an offset, and
/// a damaged one still follows the other fields of its timer.
fn without_timers(source: &[u8], log: LogId) -> Bytes {
    let (mut bytes, mut at) = (source.to_vec(), 0);
    while let Some((before, rest)) = source.split_at_checked(at).filter(|(_, rest)| !rest.is_empty()) {
        if let Ok(run) = RunHeader::decode(rest) {
            at += RUN_HEADER_BYTES + run.bytes as usize;
        } else if let Some((size, is_bound)) = entry_at(rest, log) {
            if !is_bound || Timer::precedes_entry(before) {
                bytes.iter_mut().skip(at).take(size).for_each(|byte| *byte = 0);
            }
            at += size;
        } else {
            at += 1;
        }
    }
    bytes.into()
}

/// The parity of the commit before this one, and whether that has messages. A salvage finds a parity of one block by itself, because
/// that is a copy.
fn parity_in(commit: &RawCommit) -> Option<(Parity, bool)> {
    let Record::Attribute(last) = Records::new(&commit.records).last()?.ok()? else { return None };
    let previous = last.value::<PreviousCommit>()?;
    Some((previous.parity.clone().filter(|parity| parity.bytes() > BLOCK_BYTES)?, previous.has_messages))
}

impl<F: Fs> Rebuild<F> {
    /// Appends a later commit of a damaged source, which has it in `stretch`.
    pub fn append_remains(&mut self, remains: Remains, stretch: Stretch) -> io::Result<()> {
        if remains.has_records {
            return self.append_parts(&remains.commit, true, remains.has_runs);
        }
        let after = std::mem::replace(&mut self.seq, remains.commit.seq);
        self.deferred.push(Deferred { stretch, remains: Some(remains), after });
        Ok(())
    }

    /// Appends the rest of a commit whose header is lost.
    pub fn append_headless(&mut self, stretch: Stretch) {
        let after = self.seq;
        self.deferred.extend((!stretch.range.is_empty()).then_some(Deferred {
            stretch,
            remains: None,
            after,
        }));
    }

    pub(super) fn append_deferred(&mut self, next: Option<&RawCommit>) -> io::Result<()> {
        if self.deferred.is_empty() {
            return Ok(());
        }
        let (reached, parity, mut last) = (self.seq, next.and_then(parity_in), Seq(0));
        for Deferred { stretch, remains, after } in std::mem::take(&mut self.deferred) {
            let (records, end) = parity.as_ref().and_then(|(parity, _)| stretch.repair(parity)).unzip();
            let remains = remains.or_else(|| {
                let seq = next.filter(|_| records.is_some()).map(|next| Seq(next.seq.0 - 1));
                let mut runs = stretch.runs(end.unwrap_or(stretch.range.start), self.superblock.0.log);
                if runs.is_empty()
                    && seq.is_some()
                    && parity.as_ref().is_some_and(|(_, has_messages)| *has_messages)
                {
                    // An invalid frame shows the salvage that these records have lost their messages.
                    runs = Bytes::from_static(&[0xFF]);
                }
                self.made_up(seq.or((!runs.is_empty()).then(|| after.max(last).next()))?, runs, next)
            });
            let is_between = |it: &Remains| {
                it.commit.seq > after.max(last) && next.is_none_or(|next| it.commit.seq < next.seq)
            };
            let Some(Remains { mut commit, has_runs, .. }) = remains.filter(is_between) else { continue };
            let has_records = records.is_some();
            commit.records = records.unwrap_or_default();
            commit.record_count = Records::new(&commit.records).count() as u32;
            self.append_parts(&commit, has_records, has_runs)?;
            last = commit.seq;
        }
        self.seq = reached.max(last);
        Ok(())
    }

    /// A header for the last runs of a commit. They are no larger than their original frame, so they leave room for the later
    /// commits of their segment.
    fn made_up(&self, seq: Seq, runs: Bytes, next: Option<&RawCommit>) -> Option<Remains> {
        let (epoch, log_time) =
            next.map(|it| (it.epoch, it.log_time)).or(self.stamp.map(|it| (it.epoch, it.log_time)))?;
        let (header, bytes) = (self.segment.header, frame_bytes(runs.len()));
        let messages = (!runs.is_empty() && bytes <= header.max_frame_bytes).then(|| Messages {
            segment: if self.segment.appender.takes(bytes) { header.number } else { header.number.next() },
            segment_bytes: header.file_bytes as u32,
            max_frame_bytes: header.max_frame_bytes as u32,
            run_count: 1,
            runs,
        });
        let commit = RawCommit { seq, log_time, epoch, record_count: 0, records: Bytes::new(), messages };
        Some(Remains { commit, has_records: false, has_runs: false })
    }
}
