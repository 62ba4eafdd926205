//! What each member tells all others about itself, once per heartbeat (`docs/adr/0062`).

use std::sync::Arc;

use bytes::Bytes;
use comb_storage::engine::replicated::{Allowance, Mark};
use comb_storage::meters::Erased;
use comb_storage::types::{FileNumber, LogTime};

use super::api::NodeId;
use super::wire::fields;

/// An entry of the Raft log. Two histories that diverged can have equal terms, but their log times differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Point {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) mark: Mark,
}

/// A log time that the leader of a term has reached. It lets the next leader resume later than the last commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaderTime {
    pub(super) term: u64,
    pub(super) time: LogTime,
}

/// What the data directory is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Activity {
    #[default]
    Recovering,
    Fetching,
    /// It cannot apply the next commit or store a snapshot, because the disk is full.
    Blocked,
    CatchingUp,
    Following,
    Serving,
}

/// What a member needs from the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Wishes {
    /// Any commit, after which it can take another checkpoint.
    pub(super) commit: bool,
    /// The end of this segment, so that it can be repaired.
    pub(super) seal: Option<FileNumber>,
}

/// A member's report. The receiver ignores bytes after the last field, so that a later release can append fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) version: Arc<str>,
    pub(super) term: u64,
    pub(super) committed: Point,
    pub(super) applied: u64,
    pub(super) activity: Activity,
    pub(super) voters: Vec<NodeId>,
    /// The members that it does not hear.
    pub(super) silent: Vec<NodeId>,
    /// The members whose history differs from its own.
    pub(super) diverged: Vec<NodeId>,
    pub(super) free_bytes: u64,
    pub(super) allowance: Allowance,
    pub(super) live_segments: u64,
    pub(super) wishes: Wishes,
    /// Some of its corrupt files, in words.
    pub(super) corrupt: Vec<Arc<str>>,
    /// The settings because of which it does not lead.
    pub(super) weaknesses: Vec<Arc<str>>,
    /// An encoded `Profile`.
    pub(super) profile: Bytes,
    /// The latest that it has heard of.
    pub(super) leader_time: LeaderTime,
    /// What its last check of the archive found.
    pub(super) archive: Vec<Finding>,
    pub(super) erased: Erased,
    /// Its directory is an outdated copy, so its vote may have elected a leader that lacks commits.
    pub(super) is_old_copy: bool,
    /// The last entry of its Raft log.
    pub(super) last: Point,
    /// It has started after a power cut, and may still lack the last batch that it confirmed.
    pub(super) has_lost_power: bool,
    /// It knows that such a member has not waited for all voters, so it saves the commits that a leader replaces.
    pub(super) knows_early_vote: bool,
    /// The files in which it has saved some.
    pub(super) saved: Vec<Arc<str>>,
}

/// A problem that a member reports: its code, and its cause with the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) code: Arc<str>,
    pub(super) message: Arc<str>,
}

impl Health {
    /// Whether its data directory is open and keeps up with its Raft log.
    pub(super) fn is_ready(&self) -> bool {
        matches!(self.activity, Activity::Following | Activity::Serving)
    }
}

fields! {
    Point { index, term, mark }
    LeaderTime { term, time }
    Wishes { commit, seal }
    Erased { round, covers_us, finished_us, history_until_us }
    Finding { code, message }
    Allowance { pushes, moves, full_free_bytes }
    Health {
        version, term, committed, applied, activity, voters, silent, diverged, free_bytes, allowance, live_segments,
        wishes, corrupt, weaknesses, profile, leader_time, archive, erased, is_old_copy, last,
        has_lost_power, knows_early_vote, saved
    }
}
