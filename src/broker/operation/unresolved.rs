//! Calls that are followed by another although their outcome was unknown.
//!
//! That happens under `attempt: "optional"`, with `retryWithinProviderWindow`, and after `did_not_happen`. The first such call is
//! noted. It starts the provider's deduplication window, after which only an operator may allow another call. Unless it was
//! reconciled, it also makes the verdict of a terminated operation `indeterminate`.

use std::sync::Arc;

use super::steps::{Context, Standing};
use super::{history, no_effect};
use crate::format::contract::{Attempts, Contract};
use crate::format::ledger::{Effect, Operation};
use crate::format::note::{self, Event, EventKind};
use crate::types::{LeaseId, LogTime, WallTime};

pub(super) const WINDOW_EXPIRED: &str =
    "provider_window_expired: the provider no longer deduplicates an earlier call whose outcome was unknown";

/// The first call with an unknown outcome.
#[derive(Clone, Copy)]
struct Call {
    logged: LogTime,
    wall: WallTime,
    is_reconciled: bool,
}

impl Call {
    fn noted(operation: &Operation) -> Option<Call> {
        let [logged, wall, is_reconciled] = note::UNRESOLVED_CALL.get(operation)?;
        Some(Call { logged: LogTime(logged), wall: WallTime(wall), is_reconciled: is_reconciled != 0 })
    }

    /// The noted call, or the attempt that is indeterminate now.
    fn first(operation: &Operation, contract: &Contract) -> Option<Call> {
        Call::noted(operation).or_else(|| {
            let attempt = operation.attempt.as_ref().filter(|_| operation.effect == Effect::Unknown)?;
            let window_us = attempt_seconds(operation, contract) * 1_000_000;
            let logged = LogTime(attempt.call_before.0.saturating_sub(window_us));
            Some(Call { logged, wall: attempt.opened, is_reconciled: false })
        })
    }

    fn store(self, operation: &mut Operation, is_reconciled: bool, time: WallTime) {
        note::UNRESOLVED_CALL.set(operation, &[self.logged.0, self.wall.0, is_reconciled.into()], time);
    }

    /// Log time stands still while the daemon is down, and the wall clock can be set back, so the greater age counts.
    /// A call needs time to reach the provider, so the window is closed a little early.
    fn is_forgotten(self, context: &Context<'_>) -> bool {
        let window_us = u64::from(context.contract.provider_dedup_seconds) * 1_000_000;
        let margin_us = (window_us / 10).min(u64::from(context.contract.attempt_max_seconds) * 1_000_000);
        let age_us =
            context.now.0.saturating_sub(self.logged.0).max(context.stamp.0.saturating_sub(self.wall.0));
        window_us > 0 && age_us >= window_us - margin_us
    }
}

/// The time from the latest attempt to its `callBefore`.
fn attempt_seconds(operation: &Operation, contract: &Contract) -> u64 {
    let extended = note::ATTEMPT_WINDOW.get(operation);
    let extended = extended.filter(|[attempts, _]| *attempts == u64::from(operation.attempts));
    extended.map_or(contract.attempt_max_seconds.into(), |[_, seconds]| seconds)
}

/// Moves `callBefore` to `seconds` after the latest attempt, if that is later. Without `may_note`, do so only once.
pub(in crate::broker) fn extend_attempt(
    operation: &mut Arc<Operation>,
    seconds: u32,
    may_note: bool,
    context: &Context<'_>,
) {
    let more = u64::from(seconds).saturating_sub(attempt_seconds(operation, context.contract));
    if more == 0 || operation.attempt.is_none() {
        return;
    }
    let next = Arc::make_mut(operation);
    next.attempt.iter_mut().for_each(|attempt| attempt.call_before = attempt.call_before.plus_seconds(more));
    if may_note {
        note::ATTEMPT_WINDOW.set(next, &[next.attempts.into(), seconds.into()], WallTime(0));
    }
}

/// When the call was made that may have had an effect, although the state does not say so.
pub(crate) fn since(operation: &Operation) -> Option<WallTime> {
    let call = Call::noted(operation).filter(|call| !call.is_reconciled)?;
    (operation.effect != Effect::Confirmed).then_some(call.wall)
}

/// When the provider forgets the first call with an unknown outcome.
pub(crate) fn window_end(operation: &Operation, contract: &Contract) -> Option<WallTime> {
    let window_us = u64::from(contract.provider_dedup_seconds) * 1_000_000;
    let call = Call::first(operation, contract)?;
    (window_us > 0 && operation.effect != Effect::Confirmed).then_some(WallTime(call.wall.0 + window_us))
}

/// Whether the provider may have forgotten such a call.
pub(in crate::broker) fn is_window_closed(operation: &Operation, context: &Context<'_>) -> bool {
    Call::first(operation, context.contract).is_some_and(|call| call.is_forgotten(context))
}

fn may_run(operation: &Operation) -> bool {
    matches!(Standing::of(operation), Standing::Received | Standing::Reserved | Standing::PendingEffect)
}

/// Makes the operation indeterminate if its next call would come after the window. Returns whether it did.
pub(in crate::broker) fn stop_after_window(operation: &mut Arc<Operation>, context: &Context<'_>) -> bool {
    let is_late = may_run(operation) && is_window_closed(operation, context);
    if is_late {
        let next = Arc::make_mut(operation);
        note::UNPROVEN_ACK.remove(next);
        history::doubt(next, WINDOW_EXPIRED, context.stamp);
        // The operator's decision must differ from an earlier one about the same attempt.
        (next.owner, next.fence) = (None, next.fence + 1);
    }
    is_late
}

/// Follows a `did_not_happen`. After the window it is the operator's decision to call again, which starts a new one.
pub(in crate::broker) fn reconciled(before: &Operation, after: &mut Operation, context: &Context<'_>) {
    match Call::first(before, context.contract) {
        Some(call) if context.contract.provider_dedup_seconds > 0 && !call.is_forgotten(context) => {
            call.store(after, true, context.stamp);
        }
        _ => note::UNRESOLVED_CALL.remove(after),
    }
}

/// Whether the holder of this lease, or of the claim, may have caused the effect without announcing it, and no note says so.
pub(in crate::broker) fn may_have_run(
    operation: &Operation,
    lease: Option<LeaseId>,
    contract: &Contract,
) -> bool {
    contract.attempts == Attempts::Optional
        && may_run(operation)
        && since(operation).is_none()
        && !no_effect::is_reported(operation, lease)
}

/// Notes such a run, which began at `began` or later.
pub(in crate::broker) fn note_run(operation: &mut Operation, began: WallTime, now: LogTime, stamp: WallTime) {
    let logged = LogTime(now.0.saturating_sub(stamp.0.saturating_sub(began.0)));
    let call = Call::noted(operation).unwrap_or(Call { logged, wall: began, is_reconciled: false });
    call.store(operation, false, stamp);
}

/// Whether the outcome of an attempt is unknown, and the provider would recognise a repeat. The last failure of the budget is
/// not spent on that, so the operation stays open for a lookup.
pub(in crate::broker) fn may_retry(operation: &Operation, context: &Context<'_>) -> bool {
    let contract = context.contract;
    let is_about_attempt = || {
        let events = note::HISTORY.get(operation).unwrap_or_default().list;
        let doubt = events.iter().rfind(|event| event.kind == EventKind::Indeterminate);
        doubt.is_some_and(|event| event.at == operation.times.effect && !event.attempt.is_empty())
    };
    Standing::of(operation) == Standing::Indeterminate
        && contract.provider_dedup_seconds > 0
        && !(1..=operation.failures.saturating_add(1)).contains(&contract.terminal_after)
        && note::contrary_results(operation).next().is_none()
        && !operation.reason.starts_with("evidence_expired")
        && !is_window_closed(operation, context)
        && is_about_attempt()
}

/// Allows another attempt at an operation that `may_retry`, and counts a failure.
pub(in crate::broker) fn retry(operation: &mut Operation, context: &Context<'_>) {
    let event = Event::new(EventKind::Failed, context.stamp);
    history::record(operation, event.decided("", "the call is repeated within providerDedupSeconds"));
    if let Some(call) = Call::first(operation, context.contract) {
        call.store(operation, false, context.stamp);
    }
    (operation.effect, operation.times.effect) = (Effect::Pending, context.stamp);
    (operation.owner, operation.failures) = (None, operation.failures.saturating_add(1));
}

/// Whether `retry` was the last change, so that the owner of that attempt may still report on it.
pub(in crate::broker) fn is_retrying(operation: &Operation) -> bool {
    operation.effect == Effect::Pending
        && operation.owner.is_none()
        && since(operation).is_some()
        && note::UNRESOLVED_CALL.time(operation) == Some(operation.times.effect)
}
