//! Steps on request: one record per step, and the cursor that waited for it.
//!
//! Invariants:
//! - A step is judged after the end of its owner's lease was recorded, if that has passed.
//! - Steps of one call are taken in order, each on what the one before left.
//! - A proven effect commits the acknowledgements that waited for it in the same group commit, or through `fanout`
//!   if the operation has many messages.

use std::sync::Arc;

use comb_storage::format::ledger::Operation;
use smallvec::SmallVec;

use super::fanout::await_fanout;
use super::holes::{close_holes, keys, step_bytes};
use super::keeper::{EvidenceKeeper, MESSAGES_PER_TURN};
use super::lost_interval::{period, power_cut};
use super::owners::end_lease;
use super::stage::{ledger_room, stage_operation};
use super::tokens::owner_token;
use super::view::view_of;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::operation::{failure_step, held};
use crate::protocol::evidence::{StepRequest, StepVerdict};
use crate::protocol::step::{Interrupt, Wait};
use crate::rules::retry::end_backoff;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::State;
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::ledger::fanout::is_wide;

/// Takes steps in order.
#[derive(Debug, Default)]
pub struct TakeSteps {
    pub(crate) steps: Vec<StepRequest>,
    outcomes: Vec<StepVerdict>,
    /// The last step is waiting for its fan-out.
    is_fanning_out: bool,
}

impl TakeSteps {
    pub fn new(steps: Vec<StepRequest>) -> TakeSteps {
        TakeSteps { steps, ..TakeSteps::default() }
    }
}

tasks! {
    impl Task for TakeSteps => Vec<StepVerdict> {
        |task, cx, keeper: EvidenceKeeper| task.take(cx, keeper, |_, _| Ok(()));
    }
}

impl TakeSteps {
    /// `may_attempt` decides on each new attempt that is otherwise valid, and is not asked about a resent one.
    pub(crate) fn take(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &EvidenceKeeper,
        mut may_attempt: impl FnMut(&Staging<'_>, &Operation) -> Result<(), Rejection>,
    ) -> Result<Vec<StepVerdict>, Interrupt> {
        let TakeSteps { steps, outcomes, is_fanning_out } = self;
        let mut messages = 0;
        keeper.finish_holding(cx)?;
        loop {
            finish_step(cx, outcomes.last_mut(), is_fanning_out)?;
            let Some(request) = steps.get(outcomes.len()) else { return Ok(std::mem::take(outcomes)) };
            if messages >= MESSAGES_PER_TURN {
                return Err(Wait::Yield.into());
            }
            let known = cx.state.ledger().operations.get(&request.operation);
            messages += 1 + known.map_or(0, |operation| operation.deliveries.len());
            outcomes.push(keeper.perform(cx, request, &mut may_attempt)?);
        }
    }
}

impl EvidenceKeeper {
    /// Takes a step that somebody asks for.
    fn perform(
        &self,
        cx: &mut Staging<'_>,
        request: &StepRequest,
        may_attempt: impl FnOnce(&Staging<'_>, &Operation) -> Result<(), Rejection>,
    ) -> Result<StepVerdict, Wait> {
        let Some(known) = self.recall_visible(cx, request.operation)? else {
            return Ok(StepVerdict::default());
        };
        for key in leases_to_check(cx.state, &known) {
            ledger_room(cx, DELTA_BYTES)?;
            end_lease(cx, key);
        }
        // The end of a lease may have changed it.
        let known = cx.state.ledger().operations.get(&known.id).cloned().unwrap_or(known);
        let mut taken = self.take_step(cx, &known, request);
        let is_redundant = request.revision.is_some() && taken.verdict.is_ok() && taken.operation.is_none();
        if let Some(changed) = taken.operation {
            let needs_lookups = (held::is_held(&known) && !held::is_held(&changed))
                || (takes_ownership(request) && period::outlives(cx.view(), &known));
            ledger_room(cx, step_bytes(&changed) + u64::from(needs_lookups) * DELTA_BYTES)?;
            if needs_lookups {
                period::extend(cx);
            }
            if changed.attempts > known.attempts
                && matches!(request.step, Step::Attempt { .. })
                && let Err(rejection) = may_attempt(cx, &known)
            {
                taken.verdict = Err(rejection);
            } else {
                stage_operation(cx, Arc::clone(&changed));
                if failure_step::is_missing(&changed) && !failure_step::is_missing(&known) {
                    end_delays(cx, &changed);
                }
                close_holes(cx, &[changed]);
            }
        }
        // Its acknowledgement may have been committed with it.
        let now = cx.state.ledger().operations.get(&known.id).cloned().unwrap_or(known);
        let verdict = step_verdict(cx, &now, request);
        let rejection = taken.verdict.err();
        let token = verdict.token.filter(|_| rejection.is_none());
        let seconds_since_restore = token.and_then(|_| power_cut::seconds_in_doubt(cx.view(), &now));
        Ok(StepVerdict { token, rejection, is_redundant, seconds_since_restore, ..verdict })
    }
}

/// Lets the failure step run without waiting for the delay of an attempt that will not be made.
fn end_delays(cx: &mut Staging<'_>, operation: &Operation) {
    for key @ (partition, group) in keys(operation) {
        let head = cx
            .state
            .resident_cursor(key)
            .and_then(|cursor| cx.state.ledger().at(group, partition, cursor.next));
        if head.is_some_and(|head| head.id == operation.id) {
            // `step_bytes` has reserved a record for each cursor, and nothing is acknowledged.
            _ = end_backoff(cx, key);
        }
    }
}

/// The cursors whose lease expiry is recorded before a step. For a wide operation these are the owner's only; timers
/// handle the rest.
fn leases_to_check(state: &State, operation: &Operation) -> SmallVec<[CursorKey; 2]> {
    if !is_wide(operation) {
        return keys(operation);
    }
    let held = operation.owner.and_then(|owner| state.leased_cursors(owner.lease()?));
    held.into_iter().flatten().copied().filter(|(_, group)| *group == operation.group).collect()
}

fn takes_ownership(request: &StepRequest) -> bool {
    matches!(request.step, Step::Claim { .. } | Step::Reserve { .. })
}

/// What is answered to a step that was taken.
pub(crate) fn step_verdict(
    cx: &Staging<'_>,
    operation: &Arc<Operation>,
    request: &StepRequest,
) -> StepVerdict {
    StepVerdict {
        view: Some(Box::new(view_of(cx, operation))),
        token: takes_ownership(request).then(|| owner_token(cx.state, operation.id, operation.fence)),
        ..StepVerdict::default()
    }
}

/// Waits for the fan-out of a step, then refreshes its verdict: the fan-out may have acknowledged the operation.
fn finish_step(
    cx: &mut Staging<'_>,
    verdict: Option<&mut StepVerdict>,
    is_fanning_out: &mut bool,
) -> Result<(), Wait> {
    let Some(view) = verdict.and_then(|verdict| verdict.view.as_deref_mut()) else { return Ok(()) };
    await_fanout(cx, view.operation.id).inspect_err(|_| *is_fanning_out = true)?;
    if std::mem::take(is_fanning_out)
        && let Some(known) = cx.state.ledger().operations.get(&view.operation.id)
        && (known.fence, known.effect) == (view.operation.fence, view.operation.effect)
    {
        *view = view_of(cx, known);
    }
    Ok(())
}
