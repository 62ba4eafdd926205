//! The engine as the leader or a follower of a cluster.
//!
//! A leader builds its frames as a single node does, but holds them back and offers the commit to Raft as a *proposal*.
//! Once a majority has stored the proposal, `set_committed` releases the responses and the frames. A follower receives
//! only such commits. `append` applies each one to the state and writes its messages at the same position as the
//! leader.
//!
//! The files therefore never contain a commit that an election could undo. Recovery, checkpoints and the removal of
//! files work as on a single node, and nothing is ever truncated because the leader has changed.

use bytes::Bytes;

use super::Engine;
use super::pipeline::OpenCommit;
use crate::engine::machine::{Impossible, Machine};
use crate::engine::replicated::{Allowance, Commit, Mark, Replication, Space};
use crate::format::frame::{FRAME_HEADER_BYTES, frame_bytes};
use crate::io::{AlignedBuf, Ring};
use crate::types::{Epoch, FileNumber, LogTime, Seq};

impl<R: Ring> Engine<R> {
    /// Makes a newly recovered engine a follower.
    pub fn follow(&mut self) {
        self.replication = Some(Box::new(Replication::following(self.time_base().0)));
    }

    /// The position of the log after the last submitted commit.
    pub fn mark(&self) -> Mark {
        Mark { seq: self.pipeline.submitted(), segment: self.active_segment(), log_time: self.frame_time() }
    }

    /// Makes a follower that has reached `mark` the leader. Log time resumes from `now`, but never goes back.
    pub fn lead(&mut self, mark: Mark, now: LogTime, epoch: Epoch) {
        self.markers.resume_time(mark.log_time.max(now), self.clock.boot_us());
        self.epoch = self.epoch.max(epoch);
        let replication = self.replication.insert(Box::new(Replication::following(mark.log_time)));
        replication.commit(mark.seq);
    }

    /// The highest seq for which responses may be sent: durable on this node or, for a leader, on a majority.
    #[inline]
    pub fn confirmed_seq(&self) -> Seq {
        self.replication.as_ref().and_then(|replication| replication.committed()).unwrap_or(self.watermark())
    }

    /// Makes a leader submit a commit even if nothing is staged. Returns the seq for which the caller must wait.
    #[inline]
    pub fn barrier(&mut self) -> Seq {
        self.pipeline.open_mut().is_forced |= self.replication.is_some();
        self.staged()
    }

    /// Returns the commits that the leader has submitted since the last call.
    pub fn take_proposals(&mut self) -> Vec<Commit> {
        self.replication.as_mut().map(|replication| replication.take_proposals()).unwrap_or_default()
    }

    /// Records that a majority has stored the leader's commits up to `seq`, and starts writing their frames.
    pub fn set_committed(&mut self, seq: Seq) {
        self.replication.iter_mut().for_each(|replication| replication.commit(seq));
        while let Some(held) = self.replication.as_mut().and_then(|replication| replication.release()) {
            self.begin_write(held);
        }
        self.raise_watermark();
    }

    /// Starts the waiting batches, and returns whether any write is unfinished. An engine may be replaced only if none
    /// is.
    pub fn is_writing(&mut self) -> bool {
        self.write_behind.hurry(self.pipeline.submitted());
        self.write_behind.submit_due(self.clock.boot_us(), &mut self.pipeline, &mut self.ring);
        if let Err(error) = self.ring.submit() {
            self.pipeline.fail(format!("the kernel took no writes: {error}"));
        }
        let held = self.replication.as_ref().map_or(0, |replication| replication.held_frames());
        self.pipeline.unfinished_writes() > held || !self.write_behind.is_empty()
    }

    /// Rolls a follower to the leader's active segment. Returns `false` while a file for that is being prepared.
    pub fn roll_to(&mut self, segment: FileNumber) -> bool {
        while self.active_segment() < segment {
            if self.segments.roll().is_none() {
                self.demand_segment();
                return false;
            }
            self.reads.add_segment(&self.segments.active);
        }
        true
    }

    /// Lets a follower with a full disk take the next segment from the reserve. The first attempt is made at once.
    fn demand_segment(&mut self) {
        let next = self.active_segment().next();
        let Some(replication) = self.replication.as_mut().filter(|_| self.space.is_short()) else { return };
        self.space.demand_reserve_segment();
        if std::mem::replace(&mut replication.demanded, next) != next {
            self.segments.again_at_us = 0;
        }
    }

    /// Describes this member's disk, so that the cluster can compute the leader's allowance.
    pub fn space(&self) -> Space {
        self.space.report(&self.segments, self.cursor_file_shortage().is_some(), self.checkpoint_bytes())
    }

    /// Limits a leader to the segments that a majority can store.
    pub fn set_allowance(&mut self, allowance: Allowance) {
        self.space.set_allowance(allowance);
    }

    /// Applies a commit from the leader to a follower's state and writes it. Returns `false`, and changes no state, if
    /// it has to wait for a pipeline slot or a file.
    pub fn append(
        &mut self,
        commit: &Commit,
        epoch: Epoch,
        machine: &mut impl Machine,
    ) -> Result<bool, Impossible> {
        if !self.roll_to(commit.mark.segment) || !self.slot_is_free() {
            return Ok(false);
        }
        self.check_place(commit)?;
        self.pipeline.open_mut().deltas.extend_from_slice(&commit.deltas);
        if !self.make_cursor_file_room() {
            self.pipeline.open_mut().deltas.clear();
            return Ok(false);
        }
        let dropped = commit.apply(machine).inspect_err(|_| self.pipeline.open_mut().deltas.clear())?;
        let open = self.pipeline.open_mut();
        (open.runs, open.records) = (commit.runs, commit.records);
        open.messages = (commit.runs > 0).then(|| {
            let mut data = AlignedBuf::with_capacity(frame_bytes(commit.messages.len()) as usize);
            data.resize_zeroed(FRAME_HEADER_BYTES);
            data.extend_from_slice(&commit.messages);
            data
        });
        self.epoch = self.epoch.max(epoch);
        self.replication.iter_mut().for_each(|replication| replication.time = commit.mark.log_time);
        self.submit_commit();
        dropped.into_iter().for_each(|segment| self.drop_segment(segment));
        Ok(true)
    }

    fn check_place(&self, commit: &Commit) -> Result<(), Impossible> {
        let active = &self.segments.active;
        let here = (self.pipeline.submitted().next(), active.number(), active.position());
        let there = (commit.mark.seq, commit.mark.segment, commit.position);
        if here == there && (commit.runs == 0 || active.takes(frame_bytes(commit.messages.len()))) {
            return Ok(());
        }
        let show = |(seq, segment, position)| format!("seq {seq} at byte {position} of segment {segment}");
        Err(Impossible::Record(format!(
            "the leader committed {}, and this log expects {}",
            show(there),
            show(here)
        )))
    }

    #[inline]
    pub fn leads(&self) -> bool {
        self.replication.as_ref().is_some_and(|replication| replication.leads())
    }

    /// A log time, and the boot time in microseconds at which this leader's log had that time.
    pub fn time_base(&self) -> (LogTime, u64) {
        self.markers.time_base()
    }

    pub(super) fn follows(&self) -> bool {
        self.replication.as_ref().is_some_and(|replication| !replication.leads())
    }

    /// The log time that frames and checkpoints record. In a cluster, it is the time of the last commit.
    pub(super) fn frame_time(&self) -> LogTime {
        self.replication.as_ref().map_or_else(|| self.log_time(), |replication| replication.time)
    }

    pub(super) fn advance_frame_time(&mut self) {
        if self.leads() {
            let now = self.log_time();
            self.replication.iter_mut().for_each(|replication| replication.time = now);
        }
    }

    /// Returns a leader's proposal for the commit that is being submitted, still without its messages.
    pub(super) fn begin_proposal(&self, open: &OpenCommit) -> Option<Commit> {
        self.replication.as_ref().filter(|replication| replication.leads())?;
        Some(Commit {
            mark: self.mark(),
            position: self.segments.active.position(),
            runs: open.runs,
            records: open.records,
            deltas: Bytes::copy_from_slice(&open.deltas),
            messages: Bytes::new(),
        })
    }

    /// Makes a leader announce a new segment in a commit, which must be written before the old segment is sealed.
    pub(super) fn commit_roll(&mut self) {
        let seq = self.barrier();
        self.replication.iter_mut().for_each(|replication| replication.rolled_at = seq);
    }

    pub(super) fn is_roll_durable(&self) -> bool {
        self.replication.as_ref().is_none_or(|replication| replication.rolled_at <= self.written())
    }
}
