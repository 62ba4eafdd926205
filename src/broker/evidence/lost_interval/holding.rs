//! Applies a recorded loss to the groups and operations, a slice at a time.
//!
//! The period stays in the phase `Holding` until all are done, and no admission or step is decided before that. Each of them
//! continues the work instead. After a crash it starts again from the beginning, which is safe because holding is idempotent.

use std::sync::Arc;

use comb_storage::format::attribute::{
    LookupPeriod, LossCause, LostInterval, Owner, PeriodPhase, Undelivered,
};
use comb_storage::format::ledger::Operation;
use comb_storage::types::GroupId;

use super::{period, waiting};
use crate::evidence::keeper::{EvidenceKeeper, HoldProgress, MESSAGES_PER_TURN};
use crate::evidence::owners::contract_for;
use crate::evidence::stage::{ledger_room, stage_operation};
use crate::evidence::view::record_bytes;
use crate::operation::steps::Standing;
use crate::operation::{held, stale_commit, unresolved};
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// Groups that are marked in one step.
const GROUPS_PER_STEP: usize = 16;

/// Whether a loss is recorded and not yet applied to all work.
pub(crate) fn is_holding(state: &State) -> bool {
    period::latest(state).is_some_and(|period| period.phase.is_unfinished())
}

/// Whether an older release has marked groups. It did not count their undelivered messages.
pub(in crate::evidence) fn has_uncounted_marks(state: &State) -> bool {
    state.attributes().count::<LostInterval>() > 0 && period::latest(state).is_none()
}

/// Counts those messages. The expired period records that this is done.
pub(in crate::evidence) fn count_marked(cx: &mut Staging<'_>) -> Result<(), Wait> {
    if !has_uncounted_marks(cx.state) {
        return Ok(());
    }
    let mut groups: Vec<u64> = cx.state.ledger().contracts.keys().map(|id| id.0).collect();
    groups.sort();
    for id in groups.into_iter().map(GroupId) {
        let is_counted = cx.state.attributes().get::<Undelivered>(Owner::Group(id)).is_some();
        if let Some(since) = waiting::lost_since(cx.state, id).filter(|_| !is_counted) {
            ledger_room(cx, waiting::MARK_BYTES)?;
            waiting::mark_group(cx, id, since);
        }
    }
    ledger_room(cx, DELTA_BYTES)?;
    cx.set_attribute(Owner::Log, period::of_older_release(cx));
    Ok(())
}

/// Whether the earlier work of a group is held.
///
/// A copy that may only have been moved must not stop every group. Lookups prevent a second effect, so it holds only the groups
/// with a failure step: they cancel work, and no lookup can see that. A worker's position that cannot be verified holds none.
pub(super) fn holds_group(state: &State, period: &LookupPeriod, group: GroupId) -> bool {
    (period.is_certain && state.ledger().contract(group).is_some())
        || (period.cause != LossCause::Worker && has_failure_step(state, group))
}

pub(super) fn has_failure_step(state: &State, group: GroupId) -> bool {
    state.ledger().current(group).is_some_and(|def| def.contract.failure_step)
}

impl EvidenceKeeper {
    /// Does one slice of the work. `Ok` means that none is left.
    #[inline]
    pub(crate) fn finish_holding(&self, cx: &mut Staging<'_>) -> Result<(), Wait> {
        match period::latest(cx.state).filter(|period| period.phase.is_unfinished()) {
            Some(period) => self.hold_some(cx, period),
            None => Ok(()),
        }
    }

    #[cold]
    fn hold_some(&self, cx: &mut Staging<'_>, mut period: LookupPeriod) -> Result<(), Wait> {
        let mut progress = self.holding.get();
        if period.phase == PeriodPhase::Recorded {
            (period, progress) = (period::begin(cx, self, period)?, HoldProgress::default());
        }
        let result = mark_groups(cx, &period, &mut progress)
            .and_then(|()| hold_operations(cx, &period, &mut progress));
        self.holding.set(progress);
        result?;
        ledger_room(cx, DELTA_BYTES)?;
        cx.set_attribute(Owner::Log, LookupPeriod { phase: PeriodPhase::Running, ..period });
        Ok(())
    }
}

fn mark_groups(cx: &mut Staging<'_>, period: &LookupPeriod, progress: &mut HoldProgress) -> Result<(), Wait> {
    let contracted = cx.state.ledger().contracts.keys().copied();
    let mut groups: Vec<u64> = contracted.map(|id| id.0).filter(|id| *id >= progress.next_group).collect();
    groups.sort();
    for id in groups.iter().take(GROUPS_PER_STEP) {
        if holds_group(cx.state, period, GroupId(*id)) {
            ledger_room(cx, waiting::MARK_BYTES)?;
            waiting::mark_group(cx, GroupId(*id), period.since);
        }
        progress.next_group = id + 1;
    }
    if groups.len() > GROUPS_PER_STEP { Err(Wait::Yield) } else { Ok(()) }
}

fn hold_operations(
    cx: &mut Staging<'_>,
    period: &LookupPeriod,
    progress: &mut HoldProgress,
) -> Result<(), Wait> {
    let mut messages = 0;
    while messages < MESSAGES_PER_TURN {
        let Some((next_row, known)) = cx.state.ledger().operations.from(progress.next_row).next() else {
            return Ok(());
        };
        messages += 1 + known.deliveries.len();
        let mut next = Operation::clone(known);
        if holds_group(cx.state, period, known.group) {
            held::hold(&mut next, cx.moment());
        }
        if matches!(Standing::of(&next), Standing::AttemptOpen | Standing::Indeterminate) {
            // The call may have been repeated at the very end of the lost interval.
            if next.doubt.restored.is_none() {
                unresolved::restart_attempt_window(&mut next, contract_for(cx.state, known), period.began);
            }
            // A claim that was taken from the source's later commits would last until log time has caught up with it.
            next.doubt.clear(|doubt| &mut doubt.lookup);
        }
        stale_commit::expect_delivery(&mut next);
        if next != **known {
            ledger_room(cx, record_bytes(&next))?;
            stage_operation(cx, Arc::new(next));
        }
        progress.next_row = next_row;
    }
    Err(Wait::Yield)
}
