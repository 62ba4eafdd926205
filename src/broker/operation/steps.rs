//! The steps of an operation, as a pure function over a table.
//!
//! Purpose: from an operation and what somebody says or does, what the operation becomes, or why not.
//!
//! Invariants:
//! - Every pair of state and step stands in `rule`: allowed, or refused with a code that says which of the two is wrong.
//! - Who acts under an old fence changes no state. What such a worker knows of the effect is recorded all the same, and
//!   where it contradicts a row that says "nothing happened", the row says "unknown" from then on.
//! - A step that is repeated with the same attempt or result is the same step.
//! - Nothing leads from "unknown" to another attempt but somebody's word that it did not happen, given after the last
//!   moment at which the provider may have been called.
//!
//! Must not: read the state, stage, know what messages are.

use std::sync::Arc;

use comb_storage::enum_table;
use comb_storage::format::contract::{Attempts, Contract};
use comb_storage::format::ledger::{
    Attempt, Cause, Effect, Event, EventKind, Evidence, Operation, Owner, Settlement,
};
use comb_storage::types::{LeaseId, LogTime, WallTime};

use super::rejection::Rejection;
use super::step::{Step, StepKind};
use super::{
    annotation, budget, decisions, failure_step, held, history, local_commit, lookup, no_effect, unproven,
    unresolved,
};

/// Contradicting results kept per operation. More of them is a flood, of which the first ones stay and the newest.
const ANOMALIES_MAX: usize = 32;

enum_table! {
    /// The state of an operation, as people name it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Standing {
        /// Delivered, and nobody owns it.
        Received => "received",
        /// Its key was used for another intent.
        Conflicting => "conflicting",
        /// Owned.
        Reserved => "reserved",
        /// It can be resumed.
        PendingEffect => "pending_effect",
        /// The provider may have been called.
        AttemptOpen => "attempt_open",
        /// Nobody knows whether it happened.
        Indeterminate => "effect_indeterminate",
        /// It happened.
        Confirmed => "effect_confirmed",
        /// It happened, and its acknowledgement waits for a message below it.
        AckPending => "ack_pending",
        /// Done.
        Acknowledged => "acknowledged",
        /// Given up.
        Terminal => "terminal_failure",
    }

    /// All of them.
    pub const ALL;
    /// Its name on the wire.
    #[must_use]
    pub fn name(self) -> &'static str;
}

impl Standing {
    /// The state of an operation.
    #[must_use]
    pub fn of(operation: &Operation) -> Standing {
        match (operation.settlement, operation.effect) {
            (Settlement::Terminal, _) => Standing::Terminal,
            (Settlement::Acknowledged | Settlement::ByLane, _) => Standing::Acknowledged,
            (Settlement::Intended, _) => Standing::AckPending,
            (Settlement::Open, _) if operation.conflicting => Standing::Conflicting,
            (Settlement::Open, Effect::None) => Standing::Received,
            (Settlement::Open, Effect::Owned) => Standing::Reserved,
            (Settlement::Open, Effect::Pending) => Standing::PendingEffect,
            (Settlement::Open, Effect::Attempted) => Standing::AttemptOpen,
            (Settlement::Open, Effect::Unknown) => Standing::Indeterminate,
            (Settlement::Open, Effect::Confirmed) => Standing::Confirmed,
        }
    }

    /// Whether nothing is to be done about it any more.
    #[must_use]
    pub fn is_settled(self) -> bool {
        matches!(self, Standing::Acknowledged | Standing::Terminal)
    }
}

/// The table: whether a step can be taken in a state. What else it needs (a fence, a lease, time) is asked afterwards.
///
/// # Errors
/// The code of the pair.
pub fn rule(standing: Standing, step: StepKind) -> Result<(), Rejection> {
    use Rejection as No;
    use Standing as In;
    use StepKind as Do;
    match (standing, step) {
        // The end of a lease is no request: it is true in every state.
        (_, Do::LeaseEnd) => Ok(()),
        // These steps depend on more than the state, and their modules check them.
        (
            _,
            Do::Postpone
            | Do::Heartbeat
            | Do::Lookup
            | Do::Found
            | Do::Commit
            | Do::Conclude
            | Do::Compensate,
        ) => Ok(()),

        (In::Received | In::Reserved | In::PendingEffect, Do::Reserve) => Ok(()),
        (In::PendingEffect, Do::Claim) => Ok(()),
        (In::Received, Do::Claim) => Err(No::NothingPending),
        (In::Reserved, Do::Claim) => Err(No::Reserved),

        (In::Reserved | In::PendingEffect, Do::Handoff | Do::Attempt) => Ok(()),
        (In::AttemptOpen, Do::Attempt) => Ok(()), // the same one again, or refused for being another

        // With or without an open attempt evidence is looked at, because it is never dropped.
        (
            In::Reserved
            | In::PendingEffect
            | In::AttemptOpen
            | In::Indeterminate
            | In::Confirmed
            | In::AckPending
            | In::Acknowledged
            | In::Terminal,
            Do::Confirm,
        ) => Ok(()),
        (In::AttemptOpen | In::PendingEffect, Do::Deny) => Ok(()), // pending: the same one again
        (In::AttemptOpen | In::Indeterminate, Do::Unknown) => Ok(()), // indeterminate: the same one again
        // Before an attempt: a word against the record. Settled: the same word again, or one against it.
        (
            In::Received
            | In::Reserved
            | In::PendingEffect
            | In::Indeterminate
            | In::Confirmed
            | In::AckPending
            | In::Acknowledged,
            Do::Reconcile,
        ) => Ok(()),

        (In::Confirmed | In::AckPending | In::Acknowledged, Do::Terminate) => Err(No::EffectExists),
        (_, Do::Terminate) => Ok(()),
        (In::Terminal, Do::Reopen) => Ok(()),
        (_, Do::Reopen) => Err(No::NotTerminal),

        (In::Received, Do::Handoff | Do::Attempt | Do::Confirm) => Err(No::NotReserved),
        (In::Conflicting, _) => Err(No::Conflicting),
        (In::AttemptOpen, Do::Reserve | Do::Claim | Do::Handoff | Do::Reconcile) => Err(No::AttemptOpen),
        (In::Indeterminate, Do::Reserve | Do::Claim | Do::Handoff | Do::Attempt | Do::Deny) => {
            Err(No::EffectUnknown)
        }
        (In::Confirmed | In::AckPending | In::Acknowledged, _) => Err(No::EffectExists),
        (In::Terminal, _) => Err(No::Terminal),
        (_, Do::Deny | Do::Unknown) => Err(No::NoAttempt),
    }
}

/// What a step is judged by, besides the operation.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The contract that the operation runs under.
    pub contract: &'a Contract,
    /// Log time.
    pub now: LogTime,
    /// Wall time of the record.
    pub stamp: WallTime,
    /// The lowest fence that may be handed out.
    pub fence_min: u64,
    /// Whether the owner's lease is live.
    pub owner_lives: bool,
    /// The fence that the caller proved with its token; none if it sent none, or another's.
    pub proved: Option<u64>,
    /// The authenticated subject of the request.
    pub subject: Option<&'a str>,
}

/// Takes a step, or says why not. An operation that others hold is copied when something of it changes, and not before: a
/// refusal changes it where the step brings evidence that contradicts it, and a step that was taken before changes nothing.
///
/// # Errors
/// Why the step was not taken.
pub fn take(operation: &mut Arc<Operation>, step: &Step, context: &Context<'_>) -> Result<(), Rejection> {
    if let Step::Deny { id, reason } = step
        && id.is_empty()
    {
        return no_effect::deny_run(operation, reason, context);
    }
    let standing = Standing::of(operation);
    let ruled = rule(standing, step.kind()).map_err(|refusal| match (refusal, operation.effect) {
        // What is acknowledged for its handoff has no effect yet that anybody knows of.
        (Rejection::EffectExists, Effect::Pending) => Rejection::HandedOff,
        _ => refusal,
    });
    if let (Err(_), Step::Reconcile { happened: Some(evidence), by, .. }) = (ruled, step) {
        contest(operation, attested(evidence, context)?, by, context);
    }
    ruled?;
    match step {
        // A worker reported completion, and its evidence may still arrive.
        Step::Reserve { lease } if unproven::lease(operation).is_some_and(|other| other != *lease) => {
            return Err(Rejection::Reserved);
        }
        Step::Claim { .. } if unproven::lease(operation).is_some() => return Err(Rejection::Reserved),
        Step::Reserve { lease } => {
            if context.owner_lives {
                // One pop may deliver an operation twice: it has one owner.
                let same = operation.owner.is_some_and(|owner| owner.lease() == Some(*lease));
                return if same { Ok(()) } else { Err(Rejection::Reserved) };
            }
            own(Arc::make_mut(operation), Owner::Lease(*lease), context);
        }
        Step::Claim { seconds } => {
            // Who handed off waits for whoever takes over.
            let is_offered =
                operation.handoff.is_some() && operation.owner.is_some_and(|owner| owner.lease().is_some());
            if context.owner_lives && !is_offered {
                return Err(Rejection::Reserved);
            }
            let expires = context.now.plus_seconds(u64::from(*seconds));
            own(Arc::make_mut(operation), Owner::Until(expires), context);
        }
        Step::Handoff { reference } => {
            active(operation, context)?;
            match &operation.handoff {
                Some(known) if *known == **reference => return Ok(()),
                Some(_) => return Err(Rejection::HandoffExists),
                None => {
                    let next = Arc::make_mut(operation);
                    let event = |kind| Event { reference: reference.into(), ..by_owner(kind, context) };
                    history::record_routine(next, EventKind::HandedOff, event);
                    next.handoff = Some(reference.into());
                    set_effect(next, Effect::Pending, context);
                }
            }
        }
        Step::Attempt { id } => {
            fenced(operation, context)?;
            let last = operation.attempt.as_ref().is_some_and(|attempt| attempt.id == *id);
            match (standing, last) {
                (Standing::AttemptOpen, true) => return Ok(()),
                (Standing::AttemptOpen, false) => return Err(Rejection::AttemptOpen),
                (_, true) => return Err(Rejection::AttemptOver),
                (_, false) => active(operation, context)?,
            }
            let next = Arc::make_mut(operation);
            let event = |kind| Event { attempt: id.into(), ..by_owner(kind, context) };
            history::record_routine(next, EventKind::Attempted, event);
            next.attempts = next.attempts.saturating_add(1);
            next.attempt = Some(Attempt {
                id: id.into(),
                fence: next.fence,
                opened: context.stamp,
                call_before: context.now.plus_seconds(u64::from(context.contract.attempt_max_seconds)),
            });
            set_effect(next, Effect::Attempted, context);
        }
        Step::Confirm { evidence } => return confirm(operation, standing, evidence, context),
        Step::Deny { id, reason } => {
            fenced(operation, context)?;
            let same = operation.attempt.as_ref().is_some_and(|attempt| attempt.id == *id);
            match (standing, same) {
                (Standing::AttemptOpen, true) => {}
                (Standing::PendingEffect, true) => return Ok(()),
                _ => return Err(Rejection::NoAttempt),
            }
            let next = Arc::make_mut(operation);
            let event = by_owner(EventKind::Denied, context).decided("", reason);
            history::record(next, Event { attempt: id.into(), ..event });
            next.reason = reason.into();
            let opened = next.attempt.as_ref().map_or(WallTime(0), |attempt| attempt.opened);
            rest(next, opened, context);
        }
        Step::Unknown { id, reason } => {
            fenced(operation, context)?;
            let same = operation.attempt.as_ref().is_some_and(|attempt| attempt.id == *id);
            match (standing, same) {
                (Standing::AttemptOpen, true) => {}
                (Standing::Indeterminate, true) => return Ok(()),
                _ => return Err(Rejection::NoAttempt),
            }
            doubt(Arc::make_mut(operation), reason, context);
        }
        Step::LeaseEnd { lease } => {
            if ends_with(operation, *lease) {
                lease_end(Arc::make_mut(operation), context.stamp);
            }
        }
        Step::Reconcile { happened, by, reason } => {
            return reconcile(operation, standing, happened.as_ref(), by, reason, context);
        }
        Step::Terminate { reason, by } => {
            let unknown = matches!(standing, Standing::Indeterminate | Standing::AttemptOpen)
                || unproven::lease(operation).is_some();
            let reconciler = &context.contract.reconciler;
            if unknown && (by.is_empty() || (!reconciler.is_empty() && by != reconciler)) {
                return Err(Rejection::OwnerOnly);
            }
            if standing != Standing::Terminal {
                give_up(Arc::make_mut(operation), reason, by, context.stamp);
            }
        }
        Step::Postpone { id, reason } => no_effect::postpone(operation, id, reason, context)?,
        Step::Heartbeat { attempt, progress } => {
            annotation::heartbeat(operation, attempt, progress, context)?
        }
        Step::Lookup { id, seconds } => {
            lookup::claim(operation, decisions::digest(&[id.as_bytes()]), *seconds, context)?
        }
        Step::Found { evidence, by } => lookup::found(operation, evidence, by, context)?,
        Step::Commit(report) => local_commit::record(operation, report, context)?,
        Step::Conclude(report) => {
            annotation::conclude(operation, report.event(EventKind::Concluded, context))?
        }
        Step::Compensate(report) => {
            annotation::compensate(operation, report.event(EventKind::Compensated, context))?
        }
        Step::Reopen { .. } if operation.conflicting => return Err(Rejection::Conflicting),
        Step::Reopen { reason, by } => {
            let next = Arc::make_mut(operation);
            history::record(next, Event::new(EventKind::Reopened, context.stamp).decided(by, reason));
            let given_up = next.times.settled;
            next.reason = reason.into();
            next.trail.edit().decided_by = by.into();
            next.failures = 0;
            next.termination.clear(|termination| &mut termination.exhausted);
            next.runs.clear(|runs| &mut runs.postponed);
            failure_step::reset(next);
            settle(next, Settlement::Open, context);
            if next.effect != Effect::Unknown {
                rest(next, given_up, context);
            }
        }
    }
    Ok(())
}

/// Like `take`, for a caller who knows what the record says. Its result confirms an operation that shows no effect, instead of
/// making it indeterminate.
pub(crate) fn take_informed(
    operation: &mut Arc<Operation>,
    step: &Step,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    match (Standing::of(operation), step) {
        (
            Standing::Received | Standing::Reserved | Standing::PendingEffect,
            Step::Reconcile { happened: Some(evidence), by, reason },
        ) => reconcile(operation, Standing::Indeterminate, Some(evidence), by, reason, context),
        _ => take(operation, step, context),
    }
}

/// An operation will not be attempted again. What was being attempted is unknown, and so it stays. What happened is no
/// failure: only its acknowledgement will never come.
pub(crate) fn give_up(operation: &mut Operation, reason: &str, by: &str, time: WallTime) {
    let kind = if operation.effect == Effect::Confirmed { EventKind::Settled } else { EventKind::Terminated };
    history::record(operation, Event::new(kind, time).decided(by, reason));
    if operation.effect == Effect::Attempted || unproven::lease(operation).is_some() {
        operation.acks.clear(|acks| &mut acks.unproven);
        operation.effect = Effect::Unknown;
        operation.times.effect = time;
    }
    operation.reason = reason.into();
    operation.trail.edit().decided_by = by.into();
    operation.owner = None;
    operation.settlement = match operation.effect {
        Effect::Confirmed => Settlement::ByLane,
        _ => Settlement::Terminal,
    };
    operation.times.settled = time;
}

/// The caller is the present owner.
fn fenced(operation: &Operation, context: &Context<'_>) -> Result<(), Rejection> {
    if context.proved == Some(operation.fence) { Ok(()) } else { Err(Rejection::StaleFence) }
}

/// The caller is the present owner, and its lease is live.
pub(crate) fn active(operation: &Operation, context: &Context<'_>) -> Result<(), Rejection> {
    fenced(operation, context)?;
    if context.owner_lives { Ok(()) } else { Err(Rejection::LeaseEnded) }
}

fn own(operation: &mut Operation, owner: Owner, context: &Context<'_>) {
    let fence = (operation.fence + 1).max(context.fence_min);
    let kind = if owner.lease().is_some() { EventKind::Reserved } else { EventKind::Claimed };
    history::record_routine(operation, kind, |kind| Event { fence, ..Event::new(kind, context.stamp) });
    operation.fence = fence;
    operation.owner = Some(owner);
    operation.times.reserved = context.stamp;
    if operation.effect == Effect::None {
        set_effect(operation, Effect::Owned, context);
    }
}

fn by_owner(kind: EventKind, context: &Context<'_>) -> Event {
    Event { fence: context.proved.unwrap_or(0), ..Event::new(kind, context.stamp) }
}

fn doubt(operation: &mut Operation, reason: &str, context: &Context<'_>) {
    history::doubt(operation, reason, context.stamp);
    set_effect(operation, Effect::Unknown, context);
}

fn set_effect(operation: &mut Operation, effect: Effect, context: &Context<'_>) {
    if effect != Effect::Owned {
        operation.acks.clear(|acks| &mut acks.unproven);
        held::end(operation);
    }
    operation.effect = effect;
    operation.times.effect = context.stamp;
}

/// Nothing is being attempted, and it can be. Unless a result was recorded since then: somebody is wrong.
fn rest(operation: &mut Operation, since: WallTime, context: &Context<'_>) {
    let is_contested = operation.contrary_results().any(|evidence| evidence.recorded >= since);
    if is_contested {
        doubt(operation, Cause::Contested.reason(), context);
    } else {
        set_effect(operation, Effect::Pending, context);
    }
}

fn settle(operation: &mut Operation, settlement: Settlement, context: &Context<'_>) {
    operation.settlement = settlement;
    operation.times.settled = context.stamp;
}

/// Whether evidence is what the contract asks for.
pub(crate) fn check_attested(evidence: &Evidence, contract: &Contract) -> Result<(), Rejection> {
    if contract.require_result && evidence.result.is_empty() {
        return Err(Rejection::ResultRequired);
    }
    let authority = &contract.evidence_source;
    let source = &evidence.source;
    if !evidence.is_storable() || (!authority.is_empty() && !source.is_empty() && *source != *authority) {
        return Err(Rejection::NotAuthoritative);
    }
    Ok(())
}

/// Evidence as it is recorded, if it is what the contract asks for. A source that was not named stays empty.
fn attested(evidence: &Evidence, context: &Context<'_>) -> Result<Evidence, Rejection> {
    check_attested(evidence, context.contract)?;
    let source = evidence.source.clone();
    // A copy, because sharing a long text with the thread that parsed it costs more.
    let (result, observed) = (evidence.result.as_str().into(), evidence.observed);
    Ok(Evidence { result, source, observed, recorded: context.stamp })
}

/// Takes evidence in. Whoever brings it, it is kept; whether it decides anything depends on the fence and on what the
/// row says.
pub(crate) fn confirm(
    operation: &mut Arc<Operation>,
    standing: Standing,
    evidence: &Evidence,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    // Without a token of this operation anybody could write anything.
    let fence = context.proved.ok_or(Rejection::StaleFence)?;
    let contract = context.contract;
    let evidence = attested(evidence, context)?;
    if is_settled_by(operation, &evidence) {
        return Ok(());
    }
    let is_current = fence == operation.fence;
    let decides = match standing {
        Standing::AttemptOpen => is_current,
        // Where a result is what made it unknown, its repeat is no proof: somebody has to look.
        Standing::Indeterminate => is_current && operation.cause() != Some(Cause::Contested),
        // Acknowledged for its handoff: the relay that took it over completes the record.
        Standing::AckPending | Standing::Acknowledged => is_current && operation.effect == Effect::Pending,
        Standing::Reserved | Standing::PendingEffect => {
            // What the present owner attempted, it said to have had no effect.
            let is_denied = operation.attempt.as_ref().is_some_and(|attempt| attempt.fence == fence);
            let is_unannounced = contract.attempts == Attempts::Optional && !is_denied;
            is_current && (is_unannounced || unresolved::is_retrying(operation))
        }
        _ => false,
    };
    if decides {
        let next = Arc::make_mut(operation);
        let event = |kind| Event { fence, ..Event::reporting(kind, &evidence) };
        history::record_routine(next, EventKind::Confirmed, event);
        next.evidence = Some(evidence);
        set_effect(next, Effect::Confirmed, context);
        return Ok(());
    }
    let refusal = match standing {
        _ if !is_current => Rejection::StaleFence,
        Standing::Confirmed | Standing::AckPending | Standing::Acknowledged => Rejection::EffectExists,
        Standing::Terminal => Rejection::Terminal,
        // It was said that nothing happened, or nothing was said at all, and here is a result.
        _ if operation.attempts > 0 => Rejection::EffectUnknown,
        _ => Rejection::AttemptRequired,
    };
    contest(operation, evidence, "", context);
    Err(refusal)
}

/// Keeps the evidence of a step that is rejected as stale.
pub(crate) fn keep_evidence(operation: &mut Arc<Operation>, step: &Step, context: &Context<'_>) {
    if let Step::Reconcile { happened: Some(evidence), by, .. } = step
        && let Ok(evidence) = attested(evidence, context)
        && !is_settled_by(operation, &evidence)
    {
        contest(operation, evidence, by, context);
    }
}

/// Whether two reports name the same result. A missing source matches any.
fn is_same(known: &Evidence, new: &Evidence) -> bool {
    known.result == new.result
        && (known.source == new.source || known.source.is_empty() || new.source.is_empty())
}

/// Whether it is what confirmed the effect.
fn is_settled_by(operation: &Operation, evidence: &Evidence) -> bool {
    operation.effect == Effect::Confirmed
        && operation.evidence.as_ref().is_some_and(|known| is_same(known, evidence))
}

/// Keeps evidence against what the row says. Where that is "nothing happened", nobody knows from then on.
fn contest(operation: &mut Arc<Operation>, evidence: Evidence, by: &str, context: &Context<'_>) {
    let known = operation.contrary_results().find(|known| is_same(known, &evidence));
    let is_denied =
        matches!(Standing::of(operation), Standing::Received | Standing::Reserved | Standing::PendingEffect);
    // What says nothing new must change nothing: evidence that takes several group commits is decided again after each.
    let times = &operation.times;
    let is_told = known.is_some_and(|known| {
        matches!(operation.effect, Effect::Unknown | Effect::Confirmed)
            || (!is_denied && known.recorded >= times.effect.max(times.settled))
    });
    if is_told {
        return;
    }
    let next = Arc::make_mut(operation);
    let event = Event::reporting(EventKind::ContraryResult, &evidence).decided(by, "");
    history::record(next, Event { fence: context.proved.unwrap_or(0), ..event });
    // What was found before, and said to be wrong, was found again: `rest` asks when.
    next.doubt.clear(|doubt| &mut doubt.restored);
    let results = next.doubt.edit().contrary_results.edit();
    let known = results.iter().position(|known| is_same(known, &evidence));
    let place = known.unwrap_or(results.len() - usize::from(results.len() >= ANOMALIES_MAX));
    match results.get_mut(place) {
        Some(place) => *place = evidence,
        None => results.push(evidence),
    }
    if is_denied {
        doubt(next, Cause::Contested.reason(), context);
    }
}

/// Whether the end of a hold changes the operation: of a lease, or without one of the claim of somebody without a message.
/// An attempt is unknown when its owner's hold ends; an acknowledgement waits for as long as its lease lives.
pub(crate) fn ends_with(operation: &Operation, lease: Option<LeaseId>) -> bool {
    match (operation.settlement, operation.effect) {
        (Settlement::Open, Effect::Attempted) => operation.owner.is_some_and(|owner| owner.lease() == lease),
        (Settlement::Open, _) => lease.is_some() && unproven::lease(operation) == lease,
        (Settlement::Intended, _) => {
            lease.is_some() && operation.deliveries.iter().any(|delivery| Some(delivery.lease) == lease)
        }
        _ => false,
    }
}

/// What the end of a hold makes of an operation that `ends_with` it.
pub(crate) fn lease_end(operation: &mut Operation, time: WallTime) {
    if operation.settlement == Settlement::Intended {
        operation.settlement = Settlement::Open;
        operation.times.settled = WallTime(0);
    } else if unproven::lease(operation).is_some() {
        unproven::make_indeterminate(operation, time);
    } else {
        history::doubt(operation, "the lease ended while the attempt was open", time);
    }
}

fn reconcile(
    operation: &mut Arc<Operation>,
    standing: Standing,
    happened: Option<&Evidence>,
    by: &str,
    reason: &str,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    let is_settled = matches!(standing, Standing::Confirmed | Standing::AckPending | Standing::Acknowledged);
    let attempt = operation.attempt.as_ref().map(|attempt| attempt.id.clone()).unwrap_or_default();
    let decided = |event: Event| Event { attempt, ..event.decided(by, reason) };
    match (standing, happened) {
        (_, Some(evidence)) if is_settled && operation.effect == Effect::Confirmed => {
            let evidence = attested(evidence, context)?;
            return match is_settled_by(operation, &evidence) {
                true => Ok(()),
                false => {
                    contest(operation, evidence, by, context);
                    Err(Rejection::EffectExists)
                }
            };
        }
        (_, None) if is_settled => return Err(Rejection::EffectExists),
        // Unknown, or acknowledged for its handoff.
        (_, Some(evidence)) if is_settled || standing == Standing::Indeterminate => {
            let evidence = attested(evidence, context)?;
            let next = Arc::make_mut(operation);
            history::record(next, decided(Event::reporting(EventKind::ReconciledHappened, &evidence)));
            next.evidence = Some(evidence);
            set_effect(next, Effect::Confirmed, context);
        }
        (Standing::Indeterminate, None) => {
            let open_until = operation.attempt.as_ref().map_or(LogTime(0), |attempt| attempt.call_before);
            if context.now <= open_until {
                return Err(Rejection::TooEarly);
            }
            let next = Arc::make_mut(operation);
            history::record(next, decided(Event::new(EventKind::ReconciledDidNotHappen, context.stamp)));
            // Doubt that came from a restore or a stray result is not a failed attempt.
            let was_attempted = (next.attempts > 0 || next.cause() == Some(Cause::UnprovenAck))
                && !matches!(next.cause(), Some(Cause::Contested | Cause::WindowExpired))
                && next.doubt.restored.is_none();
            (next.reason, next.trail.edit().decided_by, next.owner) = (reason.into(), by.into(), None);
            set_effect(next, Effect::Pending, context);
            if was_attempted {
                budget::count_failure(
                    next,
                    context.contract,
                    &format!("{by} reconciled it as did_not_happen"),
                    context.stamp,
                );
            }
            return Ok(());
        }
        (_, Some(evidence)) => contest(operation, attested(evidence, context)?, by, context),
        (_, None) => return Err(Rejection::NotUnknown),
    }
    Arc::make_mut(operation).trail.edit().decided_by = by.into();
    Ok(())
}

/// Whether a worker may cause the effect of an operation, now or as soon as an open attempt is denied.
pub(crate) fn may_be_attempted(operation: &Operation) -> bool {
    use Standing::{AttemptOpen, PendingEffect, Received, Reserved};
    matches!(Standing::of(operation), Received | Reserved | PendingEffect | AttemptOpen)
}
