//! Lets a relay continue an operation whose message was acknowledged on its handoff.
//!
//! The relay's step is decided as if the operation were open. It stays open only while an attempt has no outcome, so that
//! claim expiry, lookups and alerts apply to it, and it is not archived.

use std::sync::Arc;

use comb_storage::format::ledger::{Effect, HandoffAck, Operation, Settlement};
use comb_storage::types::WallTime;

use super::lost_interval::waiting::doubt_reopened;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::operation::steps::Standing;
use crate::staging::Staging;

/// Whether this is a relay's step after the ack. `proved` is the fence of its token.
pub(super) fn continues_handoff(
    cx: &Staging<'_>,
    operation: &Operation,
    step: &Step,
    proved: Option<u64>,
) -> bool {
    if operation.handoff.is_none()
        || operation.effect != Effect::Pending
        || !matches!(Standing::of(operation), Standing::AckPending | Standing::Acknowledged)
        || cx.state.ledger().contract(operation.group).is_none()
    {
        return false;
    }
    let was_claimed = operation.owner.is_none_or(|owner| owner.lease().is_none());
    match step {
        Step::Claim { .. } => true,
        // A late result of an earlier owner has to stop the next attempt.
        Step::Confirm { .. } => was_claimed && proved != Some(operation.fence),
        Step::Attempt { .. }
        | Step::Deny { .. }
        | Step::Unknown { .. }
        | Step::Postpone { .. }
        | Step::Heartbeat { .. } => was_claimed,
        _ => false,
    }
}

/// Takes such a step with `act`.
pub(super) fn take(
    cx: &Staging<'_>,
    operation: &mut Arc<Operation>,
    act: impl FnOnce(&mut Arc<Operation>) -> Result<(), Rejection>,
) -> Result<(), Rejection> {
    let (settlement, settled) = (operation.settlement, operation.times.settled);
    let is_acknowledged = settlement != Settlement::Intended;
    let mut open = Operation { settlement: Settlement::Open, ..Operation::clone(operation) };
    open.times.settled = WallTime(0);
    // A relay may have published it during an interval that a restore lost.
    doubt_reopened(cx, &mut open, operation.times.effect);
    let mut next = Arc::new(open);
    let verdict = act(&mut next);
    let changed = Arc::make_mut(&mut next);
    if Standing::of(changed) == Standing::PendingEffect {
        (changed.settlement, changed.times.settled) = (settlement, settled);
    } else if is_acknowledged && changed.acks.after_handoff.is_none() {
        changed.acks.edit().after_handoff =
            Some(HandoffAck { by_lane: settlement == Settlement::ByLane, at: settled });
    }
    if next != *operation {
        *operation = next;
    }
    verdict
}

/// Settles a reopened operation again once the outcome of its attempt is known.
pub(super) fn settle(operation: &mut Operation, time: WallTime) {
    if operation.handoff.is_some()
        && matches!(Standing::of(operation), Standing::PendingEffect | Standing::Confirmed)
        && let Some(settlement) = operation.handoff_settlement()
    {
        (operation.settlement, operation.times.settled) = (settlement, time);
    }
}
