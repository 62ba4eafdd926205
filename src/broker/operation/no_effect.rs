//! An owner's report that its run had no effect: `deny`, and `postpone`, which also spares the failure budget.

use std::sync::Arc;

use comb_storage::format::ledger::{Event, EventKind, NoEffect, Operation, Postponed, Settlement};
use comb_storage::types::LeaseId;

use super::history;
use super::rejection::Rejection;
use super::step::{Step, StepKind};
use super::steps::{self, Context, Standing};

/// The limit of a contract that sets no `postponement.maxSeconds`.
const POSTPONEMENT_SECONDS: u32 = 86_400;

fn is_run_denied(operation: &Operation) -> bool {
    operation.runs.no_effect.is_some_and(|report| report.run == operation.run())
}

fn is_owned_under(operation: &Operation, lease: Option<LeaseId>) -> bool {
    operation.owner.is_some_and(|owner| owner.lease() == lease)
}

/// Whether the holder of this lease, or of the claim, has reported that nothing happened.
pub(crate) fn is_reported(operation: &Operation, lease: Option<LeaseId>) -> bool {
    let has_denied_attempt =
        operation.attempt.as_ref().is_some_and(|attempt| attempt.fence == operation.fence);
    is_owned_under(operation, lease) && (has_denied_attempt || is_run_denied(operation))
}

fn is_run_postponed(operation: &Operation) -> bool {
    operation.runs.postponed.as_ref().is_some_and(|postponed| postponed.run == operation.run())
}

/// Whether the holder of this lease has postponed the operation.
pub(crate) fn is_postponed(operation: &Operation, lease: LeaseId) -> bool {
    is_owned_under(operation, Some(lease)) && is_run_postponed(operation)
}

/// The number of postponements since the operation was received or reopened.
pub fn postponements(operation: &Operation) -> u64 {
    operation.runs.postponed.as_ref().map_or(0, |postponed| postponed.count)
}

/// Records that the run of an owner that has announced no attempt had no effect.
pub(super) fn deny_run(
    operation: &mut Arc<Operation>,
    reason: &str,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    steps::rule(Standing::of(operation), StepKind::Handoff)?;
    steps::active(operation, context)?;
    if !is_run_denied(operation) {
        let next = Arc::make_mut(operation);
        let event = Event::new(EventKind::Denied, context.stamp).decided("", reason);
        history::record(next, Event { fence: next.fence, ..event });
        next.runs.edit().no_effect = Some(NoEffect { run: next.run(), at: context.stamp });
        next.reason = reason.into();
    }
    Ok(())
}

/// Denies the attempt or the run, and records a postponement. It terminates the operation if the first postponement is
/// older than the contract allows.
pub(super) fn postpone(
    operation: &mut Arc<Operation>,
    attempt: &str,
    reason: &str,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    steps::take(operation, &Step::Deny { id: attempt.to_owned(), reason: reason.to_owned() }, context)?;
    if Standing::of(operation) == Standing::Indeterminate || is_run_postponed(operation) {
        return Ok(());
    }
    let next = Arc::make_mut(operation);
    let since = next.runs.postponed.as_ref().map_or(context.now, |postponed| postponed.since);
    let postponed = Postponed { since, count: postponements(next) + 1, run: next.run(), at: context.stamp };
    let event = Event::new(EventKind::Postponed, context.stamp).decided("", reason);
    history::record(next, Event { fence: next.fence, attempt: attempt.into(), ..event });
    next.runs.edit().postponed = Some(Box::new(postponed));
    let limit = context.contract.postponement_max_seconds.unwrap_or(POSTPONEMENT_SECONDS);
    if since.plus_seconds(limit.into()) < context.now && next.settlement == Settlement::Open {
        let reason = format!("postponement_expired: postponed for more than {limit} s: {reason}");
        steps::give_up(next, &reason, "", context.stamp);
        next.termination.edit().exhausted = Some(context.stamp);
    }
    Ok(())
}
