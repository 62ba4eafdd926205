//! The commit pipeline: the open commit, the commits in flight, and the watermark.
//!
//! Requests are staged into the *open commit*. Submitting it gives it the next seq and puts it *in flight* until all of
//! its writes are durable. Writes can finish in any order, but commits leave the pipeline in the order of their seqs,
//! and each one that leaves raises the *watermark*. No-op frames and seals pass through the same queue with the seq of
//! the last commit. A later commit is therefore not confirmed while any earlier write can still be torn by a crash.
//!
//! Every I/O operation gets a unique number, its *ticket*, by which its completion is recognized.
//!
//! The first failed write or sync *poisons* the pipeline, and the watermark never rises again. The write is not
//! retried, because a later successful sync would not prove that the earlier data has reached the disk.
//!
//! Invariants, asserted in release builds:
//! - The watermark never falls, and never passes the last submitted seq.
//! - A commit has a message frame exactly if it has runs, so the pipeline waits for the right number of writes.
//! - A commit gets no more completions than it has writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Poison;
use crate::format::run::{RUN_HEADER_BYTES, RunHeader};
use crate::io::{AlignedBuf, Completion, Ring};
use crate::log::cache::part;
use crate::types::{FileNumber, Seq};

/// The token of an I/O operation is `ticket << 1 | WRITE` for a write, and `ticket << 1 | READ` for a read.
pub(crate) const WRITE: u64 = 0;
pub(crate) const READ: u64 = 1;

/// The messages and records that have been staged since the last commit was submitted.
#[derive(Debug, Default)]
pub(crate) struct OpenCommit {
    /// The message frame: space for its header, followed by the runs.
    pub(super) messages: Option<AlignedBuf>,
    pub(super) runs: u32,
    /// The number of runs that are unlikely to be read soon.
    pub(super) cold_runs: u32,
    /// The encoded records for the cursor frame.
    pub(super) deltas: Vec<u8>,
    pub(super) records: u32,
    /// Set by a cluster leader that needs a commit even if nothing is staged.
    pub(super) is_forced: bool,
}

impl OpenCommit {
    pub(super) fn is_empty(&self) -> bool {
        self.runs == 0 && self.records == 0 && !self.is_forced
    }

    pub(super) fn message_bytes(&self) -> u64 {
        self.messages.as_ref().map_or(0, |data| data.len() as u64)
    }

    /// Counts one more record, and returns the buffer to which the caller must append it.
    pub(super) fn add_record(&mut self) -> &mut Vec<u8> {
        self.records += 1;
        &mut self.deltas
    }

    /// Appends a run, and returns its position in the message frame. The first run gets the frame's buffer from `new`.
    pub(super) fn add_run(
        &mut self,
        run: &RunHeader,
        entries: &[&[u8]],
        new: impl FnOnce() -> AlignedBuf,
    ) -> u64 {
        let data = self.messages.get_or_insert_with(new);
        let begin = data.len();
        data.resize_zeroed(begin + RUN_HEADER_BYTES);
        for entry in entries {
            data.extend_from_slice(entry);
        }
        run.seal(data.as_mut_slice().get_mut(begin..).unwrap_or_default());
        self.runs += 1;
        begin as u64
    }
}

/// A commit, no-op or seal that has been submitted and has not left the pipeline yet.
#[derive(Debug, Default)]
pub(super) struct InFlightCommit {
    ticket: u64,
    seq: Seq,
    unfinished_writes: u32,
    /// The boot time at which a commit began to wait for its writes. No-ops and seals are not timed.
    pub(super) began_us: Option<u64>,
    /// The segment that this write seals, if it is the seal of a segment.
    pub(super) seals: Option<FileNumber>,
    /// The message frame with its segment and position. It serves reads until the file has it.
    messages: Option<(FileNumber, u64, Arc<AlignedBuf>)>,
}

/// Orders the commits, and knows which of them are durable.
#[derive(Debug, Default)]
pub(crate) struct CommitPipeline {
    open: OpenCommit,
    /// In the order of submission.
    in_flight: VecDeque<InFlightCommit>,
    last_ticket: u64,
    submitted: Seq,
    watermark: Seq,
    /// The completions that `wait` has collected, with the oldest at the end.
    completions: Vec<Completion>,
    poison: Option<Poison>,
}

impl CommitPipeline {
    /// Creates a pipeline that continues after the durable commit `last_seq`.
    pub(super) fn new(last_seq: Seq) -> CommitPipeline {
        CommitPipeline { submitted: last_seq, watermark: last_seq, ..CommitPipeline::default() }
    }

    pub(super) fn open(&self) -> &OpenCommit {
        &self.open
    }

    pub(super) fn open_mut(&mut self) -> &mut OpenCommit {
        &mut self.open
    }

    /// The seq of the last commit that was submitted.
    pub(crate) fn submitted(&self) -> Seq {
        self.submitted
    }

    pub(super) fn watermark(&self) -> Seq {
        self.watermark
    }

    pub(super) fn poison(&self) -> Option<&Poison> {
        self.poison.as_ref()
    }

    /// The number of occupied pipeline slots. Each commit, no-op and seal in flight takes one.
    pub(super) fn slots_in_use(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether nothing is staged or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.in_flight.is_empty()
    }

    /// Whether a checkpoint can record the current ends of the files as the place where its replay begins.
    pub(crate) fn allows_checkpoint(&self) -> bool {
        // A checkpoint waits only for commits. If just a no-op is in flight, the checkpoint could become durable first,
        // and would then point past the end of the segment's data.
        self.open.is_empty() && (self.in_flight.is_empty() || self.submitted > self.watermark)
    }

    pub(super) fn new_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Gives the open commit the next seq, returns both, and opens an empty commit.
    pub(super) fn take_open(&mut self) -> (Seq, OpenCommit) {
        let is_consistent = self.open.messages.is_some() == (self.open.runs > 0);
        assert!(is_consistent, "invariant violated: the message frame does not match the number of runs");
        self.submitted = self.submitted.next();
        (self.submitted, std::mem::take(&mut self.open))
    }

    /// Occupies a slot until `finish_write` has been called `writes` times with the returned ticket.
    pub(super) fn begin(&mut self, writes: u32, seals: Option<FileNumber>) -> u64 {
        let (ticket, seq) = (self.new_ticket(), self.submitted);
        let commit = InFlightCommit { ticket, seq, unfinished_writes: writes, seals, ..Default::default() };
        self.in_flight.push_back(commit);
        ticket
    }

    /// Keeps the message frame of the newest commit readable while that commit is in flight.
    pub(super) fn keep_messages(&mut self, segment: FileNumber, position: u64, frame: &Arc<AlignedBuf>) {
        if let Some(commit) = self.in_flight.back_mut() {
            commit.messages = Some((segment, position, Arc::clone(frame)));
        }
    }

    /// Starts timing the newest commit. Returns `false` instead if that commit has no write to wait for.
    pub(super) fn start_timing(&mut self, now_us: u64) -> bool {
        let waiting = self.in_flight.back_mut().filter(|commit| commit.unfinished_writes > 0);
        waiting.map(|commit| commit.began_us = Some(now_us)).is_some()
    }

    /// Waits until an I/O operation finishes, the waker is called or `timeout` passes, and collects the completions.
    pub(super) fn wait(&mut self, ring: &mut impl Ring, timeout: Option<Duration>) {
        if let Err(error) = ring.wait(timeout, &mut self.completions) {
            self.fail(format!("cannot collect I/O completions: {error}"));
        }
        self.completions.reverse();
    }

    /// Removes the oldest completion that `wait` has collected.
    pub(super) fn next_completion(&mut self) -> Option<Completion> {
        self.completions.pop()
    }

    /// Counts one write of a commit as durable. Returns `false` if no commit in flight has this ticket.
    pub(super) fn finish_write(&mut self, ticket: u64) -> bool {
        let Some(commit) = self.in_flight.iter_mut().find(|commit| commit.ticket == ticket) else {
            return false;
        };
        assert!(commit.unfinished_writes > 0, "invariant violated: a write completed twice");
        commit.unfinished_writes -= 1;
        true
    }

    /// Removes the oldest commit in flight if it is durable, and raises the watermark to its seq.
    pub(super) fn pop_durable(&mut self) -> Option<InFlightCommit> {
        let oldest =
            self.in_flight.front().filter(|oldest| oldest.unfinished_writes == 0 && self.poison.is_none())?;
        let is_in_order = (self.watermark..=self.submitted).contains(&oldest.seq);
        assert!(is_in_order, "invariant violated: commit {} completed out of order", oldest.seq);
        self.watermark = oldest.seq;
        self.in_flight.pop_front()
    }

    /// Poisons the pipeline. Only the first cause is logged and kept.
    pub(super) fn fail(&mut self, cause: String) {
        if self.poison.is_none() {
            tracing::error!(
                "storage failed, so no further writes are acknowledged: {cause}; check the disk, then restart the daemon"
            );
            self.poison = Some(Poison(cause));
        }
    }

    /// The boot time at which the oldest commit in flight began to wait for its writes.
    pub(super) fn oldest_commit_us(&self) -> Option<u64> {
        self.in_flight.iter().find_map(|commit| commit.began_us)
    }

    pub(super) fn unfinished_writes(&self) -> usize {
        self.in_flight.iter().map(|commit| commit.unfinished_writes as usize).sum()
    }

    fn message_frames(&self) -> impl Iterator<Item = &(FileNumber, u64, Arc<AlignedBuf>)> {
        self.in_flight.iter().filter_map(|commit| commit.messages.as_ref())
    }

    /// Returns a range of a segment if it lies in the message frame of a commit in flight.
    pub(super) fn read(&self, segment: FileNumber, position: u64, bytes: usize) -> Option<Bytes> {
        let mut frames = self.message_frames().filter(|(number, ..)| *number == segment);
        frames.find_map(|(_, begin, frame)| part(frame, *begin, position, bytes))
    }

    /// The memory of the open commit and of the message frames in flight.
    pub(super) fn memory_bytes(&self) -> u64 {
        let in_flight: u64 = self.message_frames().map(|(_, _, frame)| frame.len() as u64).sum();
        in_flight + self.open.message_bytes() + self.open.deltas.capacity() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Submits a commit with one record that waits for this number of writes, and returns its ticket.
    fn submit(pipeline: &mut CommitPipeline, writes: u32) -> u64 {
        pipeline.open_mut().add_record().push(0);
        pipeline.take_open();
        pipeline.begin(writes, None)
    }

    fn watermark_after(pipeline: &mut CommitPipeline, ticket: u64) -> Seq {
        assert!(pipeline.finish_write(ticket));
        while pipeline.pop_durable().is_some() {}
        pipeline.watermark()
    }

    #[test]
    fn the_watermark_waits_for_all_writes_of_all_earlier_commits() {
        let mut pipeline = CommitPipeline::new(Seq(7));
        let (first, second) = (submit(&mut pipeline, 2), submit(&mut pipeline, 1));
        assert_eq!(watermark_after(&mut pipeline, second), Seq(7));
        assert_eq!(watermark_after(&mut pipeline, first), Seq(7));
        assert_eq!(watermark_after(&mut pipeline, first), Seq(9));
        assert!(pipeline.is_idle() && !pipeline.finish_write(first));
    }

    #[test]
    fn a_noop_in_flight_holds_back_checkpoints_and_later_commits() {
        let mut pipeline = CommitPipeline::new(Seq(7));
        let noop = pipeline.begin(1, None);
        assert!(!pipeline.allows_checkpoint());
        let commit = submit(&mut pipeline, 1);
        assert!(pipeline.allows_checkpoint());
        assert_eq!(watermark_after(&mut pipeline, commit), Seq(7));
        assert_eq!(watermark_after(&mut pipeline, noop), Seq(8));
    }

    #[test]
    fn nothing_becomes_durable_after_the_first_failure() {
        let mut pipeline = CommitPipeline::new(Seq(0));
        let ticket = submit(&mut pipeline, 1);
        pipeline.fail("first".to_owned());
        pipeline.fail("second".to_owned());
        assert_eq!(watermark_after(&mut pipeline, ticket), Seq(0));
        assert_eq!(pipeline.poison().map(|poison| poison.0.as_str()), Some("first"));
    }

    #[test]
    fn a_message_frame_is_readable_while_it_is_in_flight() {
        let mut pipeline = CommitPipeline::new(Seq(0));
        let ticket = submit(&mut pipeline, 1);
        pipeline.keep_messages(FileNumber(3), 4096, &Arc::new(AlignedBuf::from(&b"abcdef"[..])));
        assert_eq!(pipeline.read(FileNumber(3), 4098, 2), Some(Bytes::from_static(b"cd")));
        assert_eq!(pipeline.read(FileNumber(2), 4098, 2), None);
        watermark_after(&mut pipeline, ticket);
        assert_eq!(pipeline.read(FileNumber(3), 4098, 2), None);
    }

    #[test]
    #[should_panic(expected = "completed twice")]
    fn a_surplus_completion_is_detected() {
        let mut pipeline = CommitPipeline::new(Seq(0));
        let ticket = submit(&mut pipeline, 1);
        pipeline.finish_write(ticket);
        pipeline.finish_write(ticket);
    }
}
