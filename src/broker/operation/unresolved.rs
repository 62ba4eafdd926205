//! Calls that are followed by another although their outcome was unknown.
//!
//! That happens under `attempt: "optional"`, with `retryWithinProviderWindow`, and after `did_not_happen`. The first such call is
//! noted. It starts the provider's deduplication window, after which only an operator may allow another call. Unless it was
//! reconciled, it also makes the verdict of a terminated operation `indeterminate`.

use std::sync::Arc;

use comb_storage::format::contract::{Attempts, Contract};
use comb_storage::format::ledger::{
    AttemptWindow, Cause, Effect, Event, EventKind, Operation, UnresolvedCall,
};
use comb_storage::types::{LeaseId, LogTime, WallTime};

use super::steps::{Context, Standing};
use super::{held, history, no_effect};

/// The provider's deduplication window for an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Window {
    /// The contract names none, or no call has started one.
    None,
    Open,
    Closed,
}

impl Window {
    /// `age_us` tells the time since a timestamp. A call needs time to reach the provider, so the window closes a little early.
    pub(crate) fn of(
        operation: &Operation,
        contract: &Contract,
        age_us: impl FnOnce(WallTime) -> u64,
    ) -> Window {
        let window_us = u64::from(contract.provider_dedup_seconds) * 1_000_000;
        let Some(began) = first_call(operation).filter(|_| window_us > 0) else { return Window::None };
        let margin_us = (window_us / 10).min(u64::from(contract.attempt_max_seconds) * 1_000_000);
        if age_us(began) < window_us - margin_us { Window::Open } else { Window::Closed }
    }
}

/// When the noted call began, or else the attempt that is indeterminate now.
fn first_call(operation: &Operation) -> Option<WallTime> {
    let attempt = operation.attempt.as_ref().filter(|_| operation.effect == Effect::Unknown);
    let noted = operation.runs.unresolved_call.map(|call| call.began);
    noted.or(attempt.map(|attempt| attempt.opened))
}

/// The time from the latest attempt to its `callBefore`.
fn attempt_seconds(operation: &Operation, contract: &Contract) -> u64 {
    let extended = operation.progress.attempt_window.filter(|window| window.attempt == operation.attempts);
    extended.map_or(contract.attempt_max_seconds, |window| window.seconds).into()
}

/// Moves `callBefore` to `seconds` after the latest attempt, if that is later.
pub(crate) fn extend_attempt(operation: &mut Arc<Operation>, seconds: u32, context: &Context<'_>) {
    let more = u64::from(seconds).saturating_sub(attempt_seconds(operation, context.contract));
    if more == 0 || operation.attempt.is_none() {
        return;
    }
    let next = Arc::make_mut(operation);
    next.attempt.iter_mut().for_each(|attempt| attempt.call_before = attempt.call_before.plus_seconds(more));
    next.progress.edit().attempt_window = Some(AttemptWindow { attempt: next.attempts, seconds });
}

/// Lets the latest attempt's window begin again at `time`, unless it ends later anyway.
pub(crate) fn restart_attempt_window(operation: &mut Operation, contract: &Contract, time: LogTime) {
    let end = time.plus_seconds(attempt_seconds(operation, contract));
    operation.attempt.iter_mut().for_each(|attempt| attempt.call_before = attempt.call_before.max(end));
}

/// When the call was made that may have had an effect, although the state does not say so.
pub fn since(operation: &Operation) -> Option<WallTime> {
    let call = operation.runs.unresolved_call?;
    (!call.is_reconciled && operation.effect != Effect::Confirmed).then_some(call.began)
}

/// When the provider forgets the first call with an unknown outcome.
pub fn window_end(operation: &Operation, contract: &Contract) -> Option<WallTime> {
    let window_us = u64::from(contract.provider_dedup_seconds) * 1_000_000;
    let began = first_call(operation)?;
    (window_us > 0 && operation.effect != Effect::Confirmed).then_some(WallTime(began.0 + window_us))
}

fn may_run(operation: &Operation) -> bool {
    matches!(Standing::of(operation), Standing::Received | Standing::Reserved | Standing::PendingEffect)
}

/// Makes the operation indeterminate if its next call would come after the window. Returns whether it did.
pub(crate) fn stop_after_window(operation: &mut Arc<Operation>, window: Window, time: WallTime) -> bool {
    let is_late = window == Window::Closed && may_run(operation);
    if is_late {
        let next = Arc::make_mut(operation);
        next.acks.clear(|acks| &mut acks.unproven);
        history::doubt(next, Cause::WindowExpired.reason(), time);
        // The operator's decision must differ from an earlier one about the same attempt.
        (next.owner, next.fence) = (None, next.fence + 1);
    }
    is_late
}

/// Follows a `did_not_happen`. After the window it is the operator's decision to call again, which starts a new one.
pub(crate) fn reconciled(before: &Operation, after: &mut Operation, window: Window, time: WallTime) {
    match first_call(before) {
        Some(began) if window == Window::Open => {
            after.runs.edit().unresolved_call = Some(UnresolvedCall { began, is_reconciled: true, at: time })
        }
        _ => after.runs.clear(|runs| &mut runs.unresolved_call),
    }
}

/// Whether the holder of this lease, or of the claim, may have caused the effect without announcing it, and that is not recorded.
pub(crate) fn may_have_run(operation: &Operation, lease: Option<LeaseId>, contract: &Contract) -> bool {
    contract.attempts == Attempts::Optional
        && may_run(operation)
        && since(operation).is_none()
        && !no_effect::is_reported(operation, lease)
}

/// Notes such a run, which began at `began` or later.
pub(crate) fn note_run(operation: &mut Operation, began: WallTime, time: WallTime) {
    let began = operation.runs.unresolved_call.map_or(began, |call| call.began);
    operation.runs.edit().unresolved_call = Some(UnresolvedCall { began, is_reconciled: false, at: time });
}

/// Whether the outcome of an attempt is unknown, and the provider would recognise a repeat. The last failure of the budget is
/// not spent on that, so the operation stays open for a lookup.
pub(crate) fn may_retry(operation: &Operation, contract: &Contract, window: Window) -> bool {
    let is_about_attempt = || {
        let events = history::steps(operation).list;
        let doubt = events.iter().rfind(|event| event.kind == EventKind::Indeterminate);
        doubt.is_some_and(|event| event.at == operation.times.effect && !event.attempt.is_empty())
    };
    Standing::of(operation) == Standing::Indeterminate
        && window == Window::Open
        && !held::is_held(operation)
        && !(1..=operation.failures.saturating_add(1)).contains(&contract.terminal_after)
        && operation.contrary_results().next().is_none()
        && operation.cause() != Some(Cause::EvidenceExpired)
        && is_about_attempt()
}

/// Allows another attempt at an operation that `may_retry`, and counts a failure.
pub(crate) fn retry(operation: &mut Operation, time: WallTime) {
    let event = Event::new(EventKind::Failed, time);
    history::record(operation, event.decided("", "the call is repeated within providerDedupSeconds"));
    note_run(operation, first_call(operation).unwrap_or(time), time);
    (operation.effect, operation.times.effect) = (Effect::Pending, time);
    (operation.owner, operation.failures) = (None, operation.failures.saturating_add(1));
}

/// Whether `retry` was the last change, so that the owner of that attempt may still report on it.
pub(crate) fn is_retrying(operation: &Operation) -> bool {
    operation.effect == Effect::Pending
        && operation.owner.is_none()
        && since(operation).is_some()
        && operation.runs.unresolved_call.is_some_and(|call| call.at == operation.times.effect)
}
