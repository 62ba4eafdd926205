//! Automatic lookups: the claim that lets one worker at a time query the provider, and what a lookup reports.
//!
//! A lookup can lag behind the provider. If it finds nothing and the effect is then repeated or terminated, the operation is
//! listed for a recheck, so that a double effect is found even if that worker dies.

use std::sync::Arc;

use comb_storage::format::ledger::{Effect, Evidence, LookupClaim, Operation, Recheck, Settlement};
use comb_storage::types::WallTime;

use super::rejection::Rejection;
use super::step::Step;
use super::steps::{self, Context, Standing};

/// How long a settled operation stays in memory for its recheck.
const RECHECK_SECONDS: u32 = 3600;

/// Whether a result that a lookup missed may still appear.
pub fn awaits_recheck(operation: &Operation) -> bool {
    operation.doubt.recheck.as_ref().is_some_and(|recheck| {
        operation.settlement == Settlement::Terminal
            || (operation.effect == Effect::Confirmed && operation.attempts > recheck.attempts)
    })
}

/// Whether an operation that has rested for `age_us` has to stay in memory, where workers list it.
pub(crate) fn is_kept_for_recheck(operation: &Operation, age_us: u64) -> bool {
    let kept_us = u64::from(RECHECK_SECONDS.min(operation.horizon_seconds)) * 1_000_000;
    awaits_recheck(operation) && age_us < kept_us
}

/// The latest claim, unless the effect has changed since.
fn latest_claim(operation: &Operation) -> Option<&LookupClaim> {
    operation.doubt.lookup.as_deref().filter(|claim| claim.at >= operation.times.effect)
}

/// When the latest claim ends or ended.
pub fn claimed_until(operation: &Operation) -> Option<WallTime> {
    latest_claim(operation).map(|claim| claim.until)
}

/// Whether there is anything to look up.
pub(crate) fn is_needed(operation: &Operation) -> bool {
    Standing::of(operation) == Standing::Indeterminate || awaits_recheck(operation)
}

/// Takes or renews the claim for `seconds`. Without them, it ends the claim and the recheck.
pub(crate) fn claim(
    operation: &mut Arc<Operation>,
    holder: u64,
    seconds: Option<u32>,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    if !is_needed(operation) {
        return if seconds.is_some() { Err(Rejection::NotUnknown) } else { Ok(()) };
    }
    if latest_claim(operation).is_some_and(|claim| claim.holder != holder && claim.ends >= context.now) {
        return Err(Rejection::LookupClaimed);
    }
    let next = Arc::make_mut(operation);
    if let Some(seconds) = seconds.map(u64::from) {
        let (taken, at) = (context.now, context.stamp);
        let (ends, until) = (taken.plus_seconds(seconds), WallTime(at.0 + seconds * 1_000_000));
        next.doubt.edit().lookup = Some(Box::new(LookupClaim { holder, taken, ends, at, until }));
    } else {
        next.doubt.clear(|doubt| &mut doubt.lookup);
        if awaits_recheck(next) {
            next.doubt.clear(|doubt| &mut doubt.recheck);
        }
    }
    Ok(())
}

/// Checks that an empty lookup proves something: it ran under the latest claim, after the call must have ended.
pub(crate) fn check_absence(operation: &Operation, holder: u64) -> Result<(), Rejection> {
    let claim = latest_claim(operation).filter(|claim| claim.holder == holder);
    let taken = claim.ok_or(Rejection::LookupClaimed)?.taken;
    match operation.attempt.as_ref().is_some_and(|attempt| taken <= attempt.call_before) {
        true => Err(Rejection::TooEarly),
        false => Ok(()),
    }
}

/// Remembers that a lookup, not an operator, decided that the effect did not happen.
pub(crate) fn record_absence(operation: &mut Operation, time: WallTime) {
    if operation.doubt.recheck.is_none() {
        operation.doubt.edit().recheck = Some(Box::new(Recheck { attempts: operation.attempts, at: time }));
    }
}

/// Records a result that a lookup found. It confirms the effect if the state allows that, and is kept otherwise.
pub(crate) fn found(
    operation: &mut Arc<Operation>,
    evidence: &Evidence,
    by: &str,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    let step = Step::Reconcile { happened: Some(evidence.clone()), by: by.to_owned(), reason: String::new() };
    match steps::take_informed(operation, &step, context) {
        Err(Rejection::EffectExists | Rejection::AttemptOpen | Rejection::Terminal) => Ok(()),
        verdict => verdict,
    }
}
