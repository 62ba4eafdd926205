//! Holds an operation whose later history a restore has lost.
//!
//! In the lost interval the effect may have happened, or it may have failed so that the application cancelled the work. A
//! lookup can prove the first, but cannot see the second. A held operation is therefore indeterminate, and only a result or
//! an operator ends the hold. What a release makes of it depends on what it was:
//!
//! | before | fields of `doubt` | after a release |
//! |---|---|---|
//! | it could be attempted | `restored` | it can be attempted |
//! | its outcome was unknown | `held` | its outcome is unknown, and a lookup may decide |
//! | it awaited its failure step | `restored`, `held` with `was_terminated` | it is terminated again, and the step is due |

use comb_storage::format::ledger::{Effect, Event, Held, Operation, Settlement};
use comb_storage::types::WallTime;

use super::steps::{self, Standing};
use super::{failure_step, history, unproven};

const IN_DOUBT: &str =
    "restored: the effect may have happened in the interval that a restore or salvage lost";

pub fn is_held(operation: &Operation) -> bool {
    Standing::of(operation) == Standing::Indeterminate
        && (operation.doubt.restored.is_some() || operation.doubt.held.is_some())
}

/// Holds the operation, unless its effect is confirmed or nothing can follow from it. Repeating this changes nothing.
pub(crate) fn hold(operation: &mut Operation, time: WallTime) {
    if failure_step::is_awaited(operation) {
        return suspend_termination(operation, time);
    }
    // A relay could still claim a handoff whose ack is waiting.
    let is_handoff_waiting =
        (operation.settlement, operation.effect) == (Settlement::Intended, Effect::Pending);
    let is_running = Standing::of(operation) == Standing::AttemptOpen || unproven::lease(operation).is_some();
    if is_handoff_waiting || is_running {
        steps::lease_end(operation, time);
    }
    match Standing::of(operation) {
        Standing::Received | Standing::Reserved | Standing::PendingEffect => {
            operation.doubt.edit().restored = Some(time);
            history::doubt(operation, IN_DOUBT, time);
            operation.owner = None;
        }
        Standing::Indeterminate if !is_held(operation) => {
            operation.doubt.edit().held = Some(Held { was_terminated: false, at: time })
        }
        _ => {}
    }
}

/// Makes an operation that awaits its failure step indeterminate, because it may have been reopened and have succeeded.
pub(crate) fn suspend_termination(operation: &mut Operation, time: WallTime) {
    let reason = operation.reason.clone();
    history::doubt(operation, IN_DOUBT, time);
    operation.reason = reason;
    (operation.settlement, operation.times.settled) = (Settlement::Open, time);
    failure_step::reset(operation);
    operation.doubt.edit().restored = Some(time);
    operation.doubt.edit().held = Some(Held { was_terminated: true, at: time });
}

/// Terminates `after` for its original reason if `before` was a suspended termination.
pub(crate) fn resume_termination(before: &Operation, after: &mut Operation, time: WallTime) {
    if before.doubt.held.is_some_and(|held| held.was_terminated)
        && Standing::of(after) == Standing::PendingEffect
    {
        steps::give_up(after, &before.reason, &before.trail.decided_by, time);
    }
}

/// Ends the hold, if there is one.
#[inline]
pub(super) fn end(operation: &mut Operation) {
    operation.doubt.clear(|doubt| &mut doubt.restored);
    operation.doubt.clear(|doubt| &mut doubt.held);
}

/// The held operation after an operator has released it with this event.
pub(crate) fn release(held: &Operation, event: Event) -> Operation {
    let (mut next, time) = (held.clone(), event.at);
    history::record(&mut next, event.clone());
    end(&mut next);
    if held.doubt.restored.is_some() {
        (next.effect, next.times.effect) = (Effect::Pending, time);
        (next.trail.edit().decided_by, next.reason) = (event.by, event.reason);
        resume_termination(held, &mut next, time);
    }
    next
}
