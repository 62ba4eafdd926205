//! The in-memory state of the evidence feature.

use std::cell::Cell;
use std::collections::VecDeque;

use comb_storage::format::attribute::Run;
use comb_storage::types::{GroupId, Offset, OperationId, WallTime};
use hashbrown::HashSet;

use super::horizon::Backlogs;
use super::pace::Pace;
use crate::state::cursors::CursorKey;

/// Steps end their turn, and let others go first, when their operations have so many messages together.
pub(super) const MESSAGES_PER_TURN: usize = 1000;

/// What follows from the state and is yet to be done.
#[derive(Debug, Default)]
pub struct EvidenceKeeper {
    /// Cursors with an expired lease to record, or with an attempt to retry within the provider's window.
    pub(super) lapsed: VecDeque<CursorKey>,
    /// Messages on their way to a lane.
    pub(super) parking: HashSet<(CursorKey, Offset)>,
    /// The hold of a relay could not be ended for want of room.
    pub(super) claims_wait: bool,
    pub(super) backlogs: Backlogs,
    /// The settled operation that was looked at last for the archive.
    pub(super) archived: (WallTime, OperationId),
    pub(super) pace: Pace,
    /// The highest fence of those that left memory since the start. Their operations may begin anew, beyond their horizon.
    pub(super) fence_left: u64,
    pub(super) holding: Cell<HoldProgress>,
    /// The time between the last record of the previous run and the start of this one.
    pub(super) downtime_us: u64,
    /// This run, if a storage thread serves it.
    pub(crate) run: Option<Run>,
    /// The log lists its runs, and this one has to be added even if no worker asks for a position.
    pub(super) is_run_unlisted: bool,
    /// The unreleased groups that have popped in this run.
    pub(super) read_since_loss: HashSet<GroupId>,
    /// See `holding::has_uncounted_marks`.
    pub(super) has_uncounted_marks: bool,
}

/// How far the holding of work after a lost interval has come.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HoldProgress {
    /// The groups with lower ids are marked.
    pub(super) next_group: u64,
    pub(super) next_row: u32,
}

impl EvidenceKeeper {
    /// Whether something waits for room.
    pub(crate) fn wants_room(&self) -> bool {
        !self.lapsed.is_empty() || self.claims_wait
    }
}
