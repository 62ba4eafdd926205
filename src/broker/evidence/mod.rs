//! Contracts, the ledger of operations, and the gate in front of acknowledgements.
//!
//! Purpose: keep "it happened", "it did not happen" and "nobody knows" apart, durably, and let no cursor of a contracted
//! group pass a message whose effect nobody can prove.
//!
//! Method: `admit` binds each message that is delivered to its operation. `steps` says what becomes of an operation by
//! whatever is said about it, `gate` how far a cursor may go; both are pure. `staging::records` sees every cursor record of a
//! contracted group and says beside it, in the same group commit, what it means for operations. What waits for a person
//! goes to a `lane` of its own, what is settled to the `archive`.
//!
//! Invariants:
//! - A group without a contract never comes here.
//! - An operation changes by records alone, in the same group commit as the cursors that rest on it.
//! - No record holds a payload, a token or a secret.
//!
//! Must not: read payloads; keys and fingerprints come with the command.

pub(crate) mod access;
pub(super) mod acks;
pub(crate) mod admit;
pub(super) mod archive;
pub(crate) mod attempts;
pub(crate) mod audit;
pub(crate) mod catalog;
pub(super) mod contracts;
mod create;
pub(crate) mod details;
pub(super) mod expiry;
pub(super) mod extend;
mod fanout;
pub(crate) mod find;
pub(super) mod follow;
mod gate;
pub(super) mod holes;
mod horizon;
mod in_order;
mod judge;
pub(super) mod judged;
pub(crate) mod keeper;
pub(super) mod lane;
pub(crate) mod lost_interval;
mod overflow;
mod owners;
mod pace;
pub(crate) mod perform;
mod privacy;
mod relay;
pub(crate) mod release;
pub(crate) mod replay;
pub(crate) mod restore;
pub(super) mod stage;
pub(crate) mod tasks;
mod tokens;
pub(crate) mod view;

pub use self::access::GoverningContracts;
pub use self::attempts::RepeatAttempts;
pub use self::audit::{Audit, AuditCursor, AuditPage, Awaiting, Filter};
pub use self::catalog::{Lineage, Versions};
pub use self::find::{Find, Probe};
pub use self::lost_interval::period::{ArchiveLoss, EndPeriod, Loss, LossCause, ReportLoss};
pub use self::lost_interval::report::{HeldGroup, LossReport, ShowLoss};
pub use self::lost_interval::runs::CheckPosition;
pub use self::perform::TakeSteps;
pub use self::release::{Release, Released};
pub use self::replay::{AskedAgain, GroupsOfLetter};
pub use self::restore::{LostGroup, mark_lost_interval};
pub use self::tasks::{DeleteContract, ListOperations, NoteDiffering, ReadOperation};

use comb_storage::types::{LogTime, WallTime};

pub(crate) use self::keeper::EvidenceKeeper;
use self::lost_interval::{holding, runs};
use crate::protocol::step::{NoRoom, Wait};
use crate::staging::feature::Feature;
use crate::staging::{Staging, View};

impl Feature for EvidenceKeeper {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> EvidenceKeeper {
        EvidenceKeeper {
            downtime_us: if cx.state.last_stamp() == WallTime(0) {
                0
            } else {
                cx.age_us(cx.state.last_stamp())
            },
            is_run_unlisted: runs::are_listed(cx.state),
            has_uncounted_marks: holding::has_uncounted_marks(cx.state),
            ..EvidenceKeeper::default()
        }
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        if self.is_run_unlisted || self.has_uncounted_marks || holding::is_holding(cx.state) {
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
        if self.has_uncounted_marks {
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
