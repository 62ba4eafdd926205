//! Decides what a requested step does to its operation. It stages nothing, so that a transaction can still roll back.

use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{Effect, Operation, Place, Settlement};

use super::archive::{is_ahead, is_awaited};
use super::keeper::EvidenceKeeper;
use super::lost_interval::period::may_be_earlier;
use super::lost_interval::power_cut::seconds_in_doubt;
use super::lost_interval::waiting::doubt_reopened;
use super::owners::{contract_for, is_delivered_under, owner_lives};
use super::tokens::proved_fence;
use super::{privacy, relay};
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::operation::steps::{self, Context, Standing};
use crate::operation::unresolved::{self, Window};
use crate::operation::{
    decisions, failure_step, held, history, local_commit, lookup, result_id, revision, stale_commit,
};
use crate::protocol::evidence::StepRequest;
use crate::staging::Staging;
use crate::state::State;

/// The result of a requested step.
pub(crate) struct Taken {
    /// The new version of the operation, if it changes. A rejected step can change it too.
    pub(crate) operation: Option<Arc<Operation>>,
    /// Whether the step was taken, now or before.
    pub(crate) verdict: Result<(), Rejection>,
}

/// Whether the operation's contract version, or the group's current one, requires a local commit.
pub(super) fn requires_local_commit(state: &State, operation: &Operation) -> bool {
    let current = state.ledger().current(operation.group);
    current.into_iter().chain(state.ledger().version_of(operation)).any(|def| def.contract.local_commit)
}

fn requires_failure_step(state: &State, operation: &Operation) -> bool {
    state.ledger().current(operation.group).is_some_and(|def| def.contract.failure_step)
}

/// Requires the failure step of an operation that has just been terminated, if the group's current contract does.
pub(super) fn follow_termination(state: &State, before: &Operation, after: &mut Operation) {
    if after.settlement == Settlement::Terminal
        && before.settlement != Settlement::Terminal
        && requires_failure_step(state, before)
    {
        failure_step::require(after);
    }
}

pub(super) fn window(cx: &Staging<'_>, operation: &Operation) -> Window {
    Window::of(operation, contract_for(cx.state, operation), |began| cx.view().age_us(began))
}

/// Whether the broker allows another attempt at an indeterminate operation by itself.
pub(super) fn retries_by_itself(cx: &Staging<'_>, operation: &Operation) -> bool {
    let contract = contract_for(cx.state, operation);
    contract.retry_within_provider_window && unresolved::may_retry(operation, contract, window(cx, operation))
}

/// Under `attempt: "optional"`, the owner of an operation that is terminated may be causing the effect right now.
pub(super) fn note_live_run(cx: &Staging<'_>, before: &Operation, terminated: &mut Operation) {
    let lease = before.owner.and_then(|owner| owner.lease());
    if owner_lives(cx, before) && unresolved::may_have_run(before, lease, contract_for(cx.state, before)) {
        unresolved::note_run(terminated, before.times.reserved, cx.moment());
    }
}

impl EvidenceKeeper {
    /// Decides a step. One that names a revision applies as stated, or is rejected and changes nothing.
    pub(crate) fn take_step(
        &self,
        cx: &Staging<'_>,
        operation: &Arc<Operation>,
        request: &StepRequest,
    ) -> Taken {
        let Some(seen) = request.revision else { return self.apply_step(cx, operation, request) };
        let rejected = |rejection| Taken { operation: None, verdict: Err(rejection) };
        if let Err(stale) = decisions::check_subject(operation, request.subject) {
            return rejected(stale);
        }
        if seen != revision::of(operation) {
            return rejected(Rejection::StaleRevision);
        }
        let taken = self.apply_step(cx, operation, request);
        match (taken.verdict, &request.step) {
            (Ok(()), _) => taken,
            (
                Err(Rejection::EffectExists | Rejection::Terminal | Rejection::AttemptOpen),
                Step::Reconcile { happened: Some(_), .. },
            ) => rejected(Rejection::ContraryResult),
            (Err(rejection), _) => rejected(rejection),
        }
    }

    fn apply_step(&self, cx: &Staging<'_>, operation: &Arc<Operation>, request: &StepRequest) -> Taken {
        let proved = request.owner.and_then(|owner| proved_fence(cx.state.log(), operation.id, &owner));
        let context = self.step_context(cx, contract_for(cx.state, operation), operation, proved);
        let mut next = Arc::clone(operation);
        let verdict = match relay::continues_handoff(cx, operation, &request.step, proved) {
            true => relay::take(cx, &mut next, |open| act(cx, open, request, &context)),
            false => act(cx, &mut next, request, &context),
        };
        let has_changed = !Arc::ptr_eq(&next, operation);
        let is_confirmed_now = next.effect == Effect::Confirmed && operation.effect != Effect::Confirmed;
        if (request.requires_local_commit && (verdict.is_ok() || has_changed))
            || (is_confirmed_now && requires_local_commit(cx.state, operation))
        {
            local_commit::require(&mut next);
        }
        let is_looked_up = matches!(request.step, Step::Found { .. }) || request.lookup.is_some();
        if is_confirmed_now
            && (held::is_held(operation) || (is_looked_up && may_be_earlier(cx.view(), operation)))
        {
            stale_commit::note_found(Arc::make_mut(&mut next));
        }
        // If the contract requires the step anyway, only an operation that fails needs the flag.
        if request.requires_failure_step
            && verdict.is_ok()
            && !Standing::of(operation).is_settled()
            && next.termination.failure_step.is_none()
            && !requires_failure_step(cx.state, operation)
        {
            failure_step::require(Arc::make_mut(&mut next));
        }
        if Arc::ptr_eq(&next, operation) {
            return Taken { operation: None, verdict };
        }
        let changed = Arc::make_mut(&mut next);
        follow_termination(cx.state, operation, changed);
        if changed.effect != operation.effect {
            changed.doubt.clear(|doubt| &mut doubt.lookup);
        }
        if Standing::of(operation).is_settled() && changed.settlement == Settlement::Open {
            // A message may have expired meanwhile. The cursor that reaches its offset completes nothing by that.
            let waiting = changed.deliveries.iter_mut().filter(|known| known.place == Place::Waiting);
            let gone = waiting.filter(|known| !is_ahead(cx.state, operation.group, known));
            gone.for_each(|known| known.place = Place::Aside);
        }
        relay::settle(changed, context.stamp);
        // A message that was parked or passed needs no ack, unless a worker still has to commit its result.
        if (changed.effect, changed.settlement) == (Effect::Confirmed, Settlement::Open)
            && !local_commit::is_missing(changed)
            && !is_awaited(cx, changed)
        {
            (changed.settlement, changed.times.settled) = (Settlement::ByLane, cx.moment());
        }
        // The other steps record their subject themselves, or add no event.
        let is_unattributed = !matches!(
            request.step,
            Step::Lookup { .. }
                | Step::Heartbeat { .. }
                | Step::Commit(_)
                | Step::Conclude(_)
                | Step::Compensate(_)
        );
        if is_unattributed && (cx.subject().is_some() || changed.trail.history.worker().is_some()) {
            history::attribute(operation, changed, cx.subject());
        }
        Taken { operation: Some(next), verdict }
    }

    /// Takes a step of an operation in the present state.
    pub(super) fn judge_step(
        &self,
        cx: &Staging<'_>,
        operation: &mut Arc<Operation>,
        step: &Step,
        proved: Option<u64>,
    ) -> Result<(), Rejection> {
        let contract = contract_for(cx.state, operation);
        let context = self.step_context(cx, contract, operation, proved);
        steps::take(operation, step, &context)
    }

    pub(super) fn step_context<'a>(
        &self,
        cx: &'a Staging<'_>,
        contract: &'a Contract,
        operation: &Operation,
        proved: Option<u64>,
    ) -> steps::Context<'a> {
        steps::Context {
            contract,
            now: cx.now,
            stamp: cx.moment(),
            fence_min: self.fence_min(cx),
            owner_lives: owner_lives(cx, operation),
            proved,
            subject: cx.subject(),
        }
    }

    /// The lowest fence that an owner gets: above all that were given out before for operations that memory does not have.
    fn fence_min(&self, cx: &Staging<'_>) -> u64 {
        (cx.epoch().0 << 32).max(self.fence_left + 1)
    }
}

/// Applies the rules that need the broker's state, and takes the step.
fn act(
    cx: &Staging<'_>,
    operation: &mut Arc<Operation>,
    request: &StepRequest,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    let (step, attempt_seconds) = (&request.step, request.attempt_seconds);
    privacy::check(context.contract, step)?;
    result_id::check(operation, step)?;
    let stored = privacy::stored_step(cx, operation, step);
    let step = stored.as_ref().unwrap_or(step);
    match step {
        _ if step.kind().is_decision() => {
            return decide(cx, operation, request, &Context { proved: None, ..*context });
        }
        Step::Lookup { .. } if lookup::is_needed(operation) => {
            if let Some(seconds) = attempt_seconds {
                unresolved::extend_attempt(operation, seconds, context);
            }
        }
        // After a restore, this is the result of an attempt that the log has lost, and not a contradiction.
        Step::Found { evidence, .. }
            if failure_step::is_missing(operation) && seconds_in_doubt(cx.view(), operation).is_some() =>
        {
            steps::check_attested(evidence, context.contract)?;
            held::suspend_termination(Arc::make_mut(operation), context.stamp);
        }
        Step::Conclude(_) => decisions::check_subject(operation, request.subject)?,
        Step::Reserve { lease } if !is_delivered_under(cx, operation, *lease) => {
            return Err(Rejection::NotDelivered);
        }
        // The resend of a step that led to a retry.
        Step::Unknown { id, .. }
            if unresolved::is_retrying(operation)
                && context.proved == Some(operation.fence)
                && operation.attempt.as_ref().is_some_and(|attempt| attempt.id == *id) =>
        {
            return Ok(());
        }
        // Only a caller who could otherwise go on to call the provider stops the operation.
        Step::Reserve { .. } | Step::Claim { .. } | Step::Attempt { .. }
            if window(cx, operation) == Window::Closed =>
        {
            steps::take(&mut Arc::clone(operation), step, context)?;
            if unresolved::stop_after_window(operation, Window::Closed, context.stamp) {
                return Err(Rejection::ProviderWindowExpired);
            }
        }
        _ => {}
    }
    let attempts = operation.attempts;
    steps::take(operation, step, context)?;
    if let Some(seconds) = attempt_seconds.filter(|_| operation.attempts > attempts) {
        unresolved::extend_attempt(operation, seconds, context);
    }
    if matches!(step, Step::Unknown { .. }) && retries_by_itself(cx, operation) {
        unresolved::retry(Arc::make_mut(operation), context.stamp);
    }
    Ok(())
}

/// Takes a `reconcile`, `reopen` or `terminate` step unless it is stale.
fn decide(
    cx: &Staging<'_>,
    operation: &mut Arc<Operation>,
    request: &StepRequest,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    let (step, standing) = (&request.step, Standing::of(operation));
    let reopens = matches!(step, Step::Reopen { .. });
    if reopens && standing == Standing::Terminal && !cx.state.groups().contains_key(&operation.group) {
        return Err(Rejection::GroupDeleted);
    }
    if request.lookup.is_some()
        && matches!(step, Step::Reconcile { happened: None, .. })
        && held::is_held(operation)
    {
        return Err(Rejection::HeldAfterRestore);
    }
    // A token proves who the owner is, so `by` does not have to name it.
    let without_owner = (cx.may_decide(operation.group) == Some(true))
        .then(|| Contract { reconciler: String::new(), ..context.contract.clone() });
    let context = &Context { contract: without_owner.as_ref().unwrap_or(context.contract), ..*context };
    let mut next = Arc::clone(operation);
    let verdict = match request.revision {
        Some(_) => steps::take_informed(&mut next, step, context),
        None => steps::take(&mut next, step, context),
    };
    if matches!(verdict, Ok(()) | Err(Rejection::TooEarly))
        && let Err(stale) = decisions::check(operation, step, request.subject)
    {
        steps::keep_evidence(operation, step, context);
        return Err(stale);
    }
    if verdict.is_ok() && !Arc::ptr_eq(&next, operation) {
        let next = Arc::make_mut(&mut next);
        if matches!(step, Step::Reconcile { happened: None, .. }) {
            if let Some(id) = &request.lookup {
                lookup::check_absence(operation, decisions::digest(&[id.as_bytes()]))?;
                if window(cx, operation) == Window::Closed {
                    return Err(Rejection::ProviderWindowExpired);
                }
                lookup::record_absence(next, context.stamp);
            }

            unresolved::reconciled(operation, next, window(cx, operation), context.stamp);

            held::resume_termination(operation, next, context.stamp);
        }
        decisions::remember(next, step, request.subject, context.stamp);
        if matches!(step, Step::Terminate { .. }) {
            note_live_run(cx, operation, next);
        }
        if reopens {
            doubt_reopened(cx, next, operation.times.settled);
        }
    }
    *operation = next;
    verdict?;
    match step {
        Step::Reconcile { happened: Some(_), .. } if operation.effect != Effect::Confirmed => {
            Err(Rejection::ResultContested)
        }
        _ => Ok(()),
    }
}
