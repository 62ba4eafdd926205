//! Holds an operation whose later history a restore has lost.
//!
//! In the lost interval the effect may have happened, or it may have failed so that the application cancelled the work. A
//! lookup can prove the first, but cannot see the second. A held operation is therefore indeterminate, and only a result or
//! an operator ends the hold. What a release makes of it depends on what it was:
//!
//! | before | notes | after a release |
//! |---|---|---|
//! | it could be attempted | `restored` | it can be attempted |
//! | its outcome was unknown | `held` 0 | its outcome is unknown, and a lookup may decide |
//! | it awaited its failure step | `restored`, `held` 1 | it is terminated again, and the step is due |

use smol_str::format_smolstr;

use super::steps::{self, Standing};
use super::{failure_step, history, unproven, unresolved};
use crate::format::ledger::{Effect, Operation, Settlement};
use crate::format::note::{self, Event};
use crate::types::WallTime;

/// Every released worker library leaves an operation to an operator if its reason begins with this.
const PREFIX: &str = "restored: ";

const IN_DOUBT: &str =
    "restored: the effect may have happened in the interval that a restore or salvage lost";

const WAS_UNKNOWN: [u64; 1] = [0];
const WAS_TERMINATED: [u64; 1] = [1];

pub(crate) fn is_held(operation: &Operation) -> bool {
    Standing::of(operation) == Standing::Indeterminate
        && (note::RESTORED.is_on(operation) || note::HELD.is_on(operation))
}

/// Holds the operation, unless its effect is confirmed or nothing can follow from it. Repeating this changes nothing.
pub(in crate::broker) fn hold(operation: &mut Operation, time: WallTime) {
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
            note::RESTORED.set(operation, &(), time);
            history::doubt(operation, IN_DOUBT, time);
            operation.owner = None;
        }
        Standing::Indeterminate if !is_held(operation) => {
            note::HELD.set(operation, &WAS_UNKNOWN, time);
            if !has_own_rules(&operation.reason) {
                operation.reason = format_smolstr!("{PREFIX}{}", operation.reason);
            }
        }
        _ => {}
    }
}

/// The state machine recognizes these reasons, and each of them needs an operator anyway.
fn has_own_rules(reason: &str) -> bool {
    [steps::CONTESTED, unproven::REASON, unresolved::WINDOW_EXPIRED].contains(&reason)
        || reason.starts_with("evidence_expired")
}

/// Makes an operation that awaits its failure step indeterminate, because it may have been reopened and have succeeded.
pub(in crate::broker) fn suspend_termination(operation: &mut Operation, time: WallTime) {
    history::doubt(operation, &format!("{PREFIX}{}", operation.reason), time);
    (operation.settlement, operation.times.settled) = (Settlement::Open, time);
    failure_step::reset(operation);
    note::RESTORED.set(operation, &(), time);
    note::HELD.set(operation, &WAS_TERMINATED, time);
}

/// Terminates `after` for its original reason if `before` was a suspended termination.
pub(in crate::broker) fn resume_termination(before: &Operation, after: &mut Operation, time: WallTime) {
    if note::HELD.get(before) == Some(WAS_TERMINATED) && Standing::of(after) == Standing::PendingEffect {
        steps::give_up(after, original_reason(before), &before.decided_by, time);
    }
}

fn original_reason(operation: &Operation) -> &str {
    operation.reason.strip_prefix(PREFIX).unwrap_or(&operation.reason)
}

/// The held operation after an operator has released it with this event.
pub(in crate::broker) fn release(held: &Operation, event: Event) -> Operation {
    let (mut next, time) = (held.clone(), event.at);
    history::record(&mut next, event.clone());
    note::RESTORED.remove(&mut next);
    note::HELD.remove(&mut next);
    if note::RESTORED.is_on(held) {
        (next.effect, next.times.effect) = (Effect::Pending, time);
        (next.decided_by, next.reason) = (event.by, event.reason);
        resume_termination(held, &mut next, time);
    } else {
        next.reason = original_reason(held).into();
    }
    next
}
