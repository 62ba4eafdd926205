//! The form in which a commit travels between nodes, and the engine's state as a cluster member (`docs/adr/0043`).
//!
//! `commit/replicate.rs` explains how leaders and followers use them.

use std::collections::VecDeque;

use bytes::Bytes;

use super::commit::write_behind::FrameWrite;
use super::machine::{Impossible, Machine};
use crate::format::DecodeError;
use crate::format::delta::Delta;
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::format::record::{Record, Records};
use crate::format::run::Runs;
use crate::index::runs::Place;
use crate::types::{FileNumber, LogTime, Seq};

/// The position of the log after a commit. It is the same on every node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    pub seq: Seq,
    /// The active segment.
    pub segment: FileNumber,
    pub log_time: LogTime,
}

/// The highest segment numbers for which a node, or a majority of the nodes, has disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// The last segment that fits without using the reserved space. Only segments up to this one accept pushes.
    pub pushes: FileNumber,
    /// The last segment that fits if the part of the reserved space that is meant for compaction is used.
    pub moves: FileNumber,
    /// Set to the free bytes of the full disk if `pushes` cannot rise until space is freed.
    pub full_free_bytes: Option<u64>,
}

impl Allowance {
    pub const UNLIMITED: Allowance =
        Allowance { pushes: FileNumber(u64::MAX), moves: FileNumber(u64::MAX), full_free_bytes: None };
}

/// The state of a member's own disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The highest prepared segment.
    pub last_segment: FileNumber,
    /// Whether a segment was, or has to be, taken from the reserve.
    pub uses_reserve: bool,
    pub is_full: bool,
    pub lacks_cursor_file: bool,
    pub checkpoint_bytes: u64,
    /// Dropped segments whose files wait for checkpoints.
    pub dropped_segments: u64,
}

/// One group commit, without anything that is local to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    pub mark: Mark,
    /// The position of the message frame in the active segment.
    pub position: u64,
    pub runs: u32,
    pub records: u32,
    /// The encoded records.
    pub deltas: Bytes,
    /// The encoded runs.
    pub messages: Bytes,
}

impl Commit {
    /// Returns the error if this build cannot decode the commit.
    pub fn decode_error(&self) -> Option<DecodeError> {
        let in_runs = || {
            Runs::new(&self.messages).find_map(|item| item.and_then(|item| item.ids(&mut Vec::new())).err())
        };
        Records::new(&self.deltas).find_map(Result::err).or_else(in_runs)
    }

    /// Applies the records and then the runs, as recovery does. Returns the segments that the commit drops.
    pub(crate) fn apply(&self, machine: &mut impl Machine) -> Result<Vec<FileNumber>, Impossible> {
        let invalid = |error: DecodeError| Impossible::Record(error.to_string());
        let (mut dropped, mut ids) = (Vec::new(), Vec::new());
        for record in Records::new(&self.deltas) {
            let record = record.map_err(invalid)?;
            if let Record::Delta(Delta::SegmentsDropped { first, last }) = record {
                dropped.extend((first.0..=last.0).map(FileNumber));
            }
            machine.apply_record(&record)?;
        }
        for item in Runs::new(&self.messages) {
            let item = item.map_err(invalid)?;
            ids.clear();
            item.ids(&mut ids).map_err(invalid)?;
            let position = self.position + FRAME_HEADER_BYTES as u64 + u64::from(item.position);
            machine.apply_run(&item.header, &ids, Place { segment: self.mark.segment, position })?;
        }
        machine.forget_notes();
        Ok(dropped)
    }
}

/// The engine's state as a cluster member.
#[derive(Debug)]
pub(super) struct Replication<File> {
    /// The log time of the last commit. Frames and checkpoints carry no later time, since no other node would know it.
    pub(super) time: LogTime,
    /// The first commit that names the active segment. The previous segment is sealed only after this commit is
    /// written.
    pub(super) rolled_at: Seq,
    /// The last segment that a follower has tried to take from the reserve.
    pub(super) demanded: FileNumber,
    /// The last commit that a majority has stored, or `None` on a follower.
    committed: Option<Seq>,
    /// A leader's frames that must not be written until a majority has stored their commits.
    held: VecDeque<FrameWrite<File>>,
    proposals: Vec<Commit>,
}

impl<File> Replication<File> {
    pub(super) fn following(time: LogTime) -> Replication<File> {
        Replication {
            time,
            rolled_at: Seq(0),
            demanded: FileNumber(0),
            committed: None,
            held: VecDeque::new(),
            proposals: Vec::new(),
        }
    }

    pub(super) fn leads(&self) -> bool {
        self.committed.is_some()
    }

    pub(super) fn committed(&self) -> Option<Seq> {
        self.committed
    }

    /// Records that a majority has stored the commits up to `seq`. The first call makes this node the leader.
    pub(super) fn commit(&mut self, seq: Seq) {
        self.committed = self.committed.max(Some(seq));
    }

    pub(super) fn hold(&mut self, write: FrameWrite<File>) {
        self.held.push_back(write);
    }

    pub(super) fn held_frames(&self) -> usize {
        self.held.len()
    }

    /// Removes the oldest held frame if a majority has stored its commit.
    pub(super) fn release(&mut self) -> Option<FrameWrite<File>> {
        let is_committed = self.held.front().is_some_and(|held| Some(held.seq) <= self.committed);
        is_committed.then(|| self.held.pop_front()).flatten()
    }

    pub(super) fn propose(&mut self, commit: Commit) {
        self.proposals.push(commit);
    }

    pub(super) fn take_proposals(&mut self) -> Vec<Commit> {
        std::mem::take(&mut self.proposals)
    }
}
