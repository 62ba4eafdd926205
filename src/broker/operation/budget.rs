//! Applies `terminal.afterAttempts` to failures that no worker reports: expired leases and claims, and attempts that were
//! reconciled as not having happened.
//!
//! An expired lease counts against the first unfinished message of its partition only, because the worker may never have
//! reached the others. When the budget is used up the broker itself sends the message along the terminal route.

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{Delivery, Effect, Event, EventKind, Operation, Place, Settlement};
use comb_storage::types::WallTime;

use super::{failure_step, history, steps, unresolved};

/// Counts a failure, and gives the operation up if the contract allows no more.
pub(crate) fn charge(operation: &mut Operation, contract: &Contract, cause: &str, time: WallTime) {
    history::record(operation, Event::new(EventKind::Failed, time).decided("", cause));
    count_failure(operation, contract, cause, time);
}

/// Like `charge`, for a failure that is already in the history.
pub(super) fn count_failure(operation: &mut Operation, contract: &Contract, cause: &str, time: WallTime) {
    operation.failures = operation.failures.saturating_add(1);
    operation.owner = None;
    if (1..=operation.failures).contains(&contract.terminal_after) {
        let reason = format!(
            "attempts_exhausted: failure {} reached terminal.afterAttempts: {cause}",
            operation.failures
        );
        steps::give_up(operation, &reason, "", time);
        operation.termination.edit().exhausted = Some(time);
    }
}

/// Whether a reconciler or a retry within the provider's window already counted the failure that a worker now reports for this delivery.
pub(crate) fn is_counted(operation: &Operation, delivery: &Delivery) -> bool {
    let decided = operation.trail.decisions.as_ref().map(|decisions| decisions.at);
    operation.effect == Effect::Pending
        && operation.owner.is_none()
        && (decided == Some(operation.times.effect) || unresolved::is_retrying(operation))
        && operation.failures >= delivery.count
}

/// Whether the broker has to send this message along the terminal route. A replayed dead letter is delivered once first.
pub(crate) fn awaits_routing(operation: &Operation, delivery: &Delivery) -> bool {
    operation.settlement == Settlement::Terminal
        && (operation.termination.exhausted.is_some() || operation.termination.concluded.is_some())
        && !failure_step::is_missing(operation)
        && delivery.place == Place::Waiting
        && (delivery.count > 0 || Some(delivery.partition) == operation.lane)
}
