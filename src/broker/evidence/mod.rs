//! Contracts, the ledger of operations, and the gate in front of acknowledgements.
//!
//! Purpose: keep "it happened", "it did not happen" and "nobody knows" apart, durably, and let no cursor of a
//! contracted group pass a message whose effect nobody can prove.
//!
//! Method: `admit` binds each message that is delivered to its operation. `steps` says what becomes of an operation
//! by whatever is said about it, `gate` how far a cursor may go; both are pure. `staging::records` sees every cursor
//! record of a contracted group and says beside it, in the same group commit, what it means for operations. What
//! waits for a person goes to a `lane` of its own, what is settled to the `archive`.
//!
//! Invariants:
//! - A group without a contract never comes here.
//! - An operation changes by records alone, in the same group commit as the cursors that rest on it.
//! - No record holds a payload, a token or a secret.
//!
//! Must not: read payloads; keys and fingerprints come with the command.

pub(super) mod acks;
pub(crate) mod admit;
pub(super) mod archive;
pub(crate) mod audit;
pub(crate) mod catalog;
pub(super) mod contracts;
mod create;
pub mod decisions;
pub(super) mod expiry;
pub(super) mod follow;
mod gate;
pub(super) mod holes;
mod horizon;
mod judge;
pub(super) mod lane;
pub(crate) mod lost_interval;
pub(super) mod owners;
mod pace;
pub(crate) mod perform;
mod privacy;
pub(crate) mod replay;
pub mod restore;
pub(super) mod stage;
pub(crate) mod tasks;
mod tokens;
pub(crate) mod view;

#[doc(hidden)]
pub use super::released::evidence_paths::*;

pub use self::view::LedgerCounts;

use std::cell::Cell;
use std::collections::VecDeque;

use hashbrown::HashSet;

use self::horizon::Backlogs;
use self::lost_interval::{holding, runs};
use self::pace::Pace;
use self::tokens::RecentTokens;
use crate::broker::protocol::step::{NoRoom, Wait};
use crate::broker::staging::feature::Feature;
use crate::broker::staging::{Staging, View};
use crate::broker::state::cursors::CursorKey;
use crate::format::attribute::lost_interval::{Run, SINCE_FORMAT};
use crate::types::{GroupId, LogTime, Offset, OperationId, WallTime};

/// Steps end their turn, and let others go first, when their operations have so many messages together.
const MESSAGES_PER_TURN: usize = 1000;

/// What follows from the state and is yet to be done.
#[derive(Debug, Default)]
pub(crate) struct EvidenceKeeper {
    /// Cursors with an expired lease to record, or with an attempt to retry within the provider's window.
    lapsed: VecDeque<CursorKey>,
    /// Messages on their way to a lane.
    parking: HashSet<(CursorKey, Offset)>,
    /// The hold of a relay could not be ended for want of room.
    claims_wait: bool,
    backlogs: Backlogs,
    /// The settled operation that was looked at last for the archive.
    archived: (WallTime, OperationId),
    pace: Pace,
    tokens: RecentTokens,
    /// The highest fence of those that left memory since the start. Their operations may begin anew, beyond their horizon.
    fence_left: u64,
    holding: Cell<HoldProgress>,
    /// The time between the last record of the previous run and the start of this one.
    downtime_us: u64,
    /// This run, if a storage thread serves it.
    pub(in crate::broker) run: Option<Run>,
    /// The log lists its runs, and this one has to be added even if no worker asks for a position.
    is_run_unlisted: bool,
    /// The unreleased groups that have popped in this run.
    read_since_loss: HashSet<GroupId>,
    /// See `holding::has_uncounted_marks`.
    has_uncounted_marks: bool,
}

/// How far the holding of work after a lost interval has come.
#[derive(Clone, Copy, Debug, Default)]
struct HoldProgress {
    /// The groups with lower ids are marked.
    next_group: u64,
    next_row: u32,
}

impl EvidenceKeeper {
    /// Whether something waits for room.
    pub(in crate::broker) fn wants_room(&self) -> bool {
        !self.lapsed.is_empty() || self.claims_wait
    }
}

impl Feature for EvidenceKeeper {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> EvidenceKeeper {
        EvidenceKeeper {
            downtime_us: if cx.state.last_stamp == WallTime(0) { 0 } else { cx.age_us(cx.state.last_stamp) },
            is_run_unlisted: runs::are_listed(cx.state),
            has_uncounted_marks: holding::has_uncounted_marks(cx.state),
            ..EvidenceKeeper::default()
        }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        let can_count = self.has_uncounted_marks && cx.state.allows_format(SINCE_FORMAT);
        if self.is_run_unlisted || can_count || holding::is_holding(cx.state) {
            Some(cx.now)
        } else {
            self.archive_due(cx)
        }
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        if self.is_run_unlisted {
            self.run.map_or(Ok(()), |run| runs::list_run(cx, run)).map_err(|_| NoRoom)?;
            self.is_run_unlisted = false;
        }
        if self.has_uncounted_marks && cx.allows_format(SINCE_FORMAT) {
            holding::count_marked(cx).map_err(|_| NoRoom)?;
            self.has_uncounted_marks = false;
        }
        if matches!(self.finish_holding(cx), Err(Wait::Room)) {
            return Err(NoRoom);
        }
        self.archive_some(cx)
    }
}

#[cfg(test)]
mod table_tests;

#[cfg(test)]
mod tests;
