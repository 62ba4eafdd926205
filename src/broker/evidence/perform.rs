//! Steps on request: one record per step, and the cursor that waited for it.
//!
//! Invariants:
//! - A step is judged after the end of its owner's lease was recorded, if that has passed.
//! - Steps of one call are taken in order, each on what the one before left.
//! - A proven effect commits the acknowledgements that waited for it in the same group commit, or through `fanout`
//!   if the operation has many messages.

use std::sync::{Arc, LazyLock};

use smallvec::SmallVec;

use super::acks::Ahead;
use super::fanout::await_fanout;
use super::follow::end_lease;
use super::gate::{self, Passage};
use super::request::{Action, AnyStep, Outcome};
use super::tokens::owner_token;
use super::view::{record_bytes, view_of};
use super::{EvidenceKeeper, MESSAGES_PER_TURN};
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::steps::{self, Standing, Step as Taking};
use crate::broker::protocol::evidence::StepVerdict;
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::State;
use crate::broker::state::cursors::{CursorKey, live_lease};
use crate::broker::state::journal::{DELTA_BYTES, Fit, Journal};
use crate::broker::state::ledger::fanout::is_wide;
use crate::format::alike;
use crate::format::contract::{Contract, Order};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta};
use crate::format::ledger::{LedgerDelta, Operation, Place, Settlement};
use crate::types::{LeaseId, Offset};

/// Takes steps in order.
#[derive(Debug, Default)]
pub(crate) struct TakeSteps {
    steps: Vec<AnyStep>,
    outcomes: Vec<Outcome>,
    /// The last step is waiting for its fan-out.
    is_fanning_out: bool,
}

impl TakeSteps {
    pub(crate) fn new(steps: Vec<AnyStep>) -> TakeSteps {
        TakeSteps { steps, ..TakeSteps::default() }
    }
}

impl Task for TakeSteps {
    type Output = Vec<Outcome>;
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        keeper: Self::Uses<'_>,
    ) -> Result<Vec<Outcome>, Interrupt> {
        let TakeSteps { steps, outcomes, is_fanning_out } = self;
        let mut messages = 0;
        loop {
            finish_step(cx, outcomes.last_mut().map(|outcome| &mut outcome.verdict), is_fanning_out)?;
            let Some(request) = steps.get(outcomes.len()) else { return Ok(std::mem::take(outcomes)) };
            if messages >= MESSAGES_PER_TURN {
                return Err(Block::Yield.into());
            }
            let known = cx.state.ledger.operations.get(&request.operation);
            messages += 1 + known.map_or(0, |operation| operation.deliveries.len());
            outcomes.push(keeper.perform(cx, request)?);
        }
    }
}

impl EvidenceKeeper {
    /// Takes a step that somebody asks for.
    fn perform(&self, cx: &mut Staging<'_, impl Journal>, request: &AnyStep) -> Result<Outcome, Block> {
        let Some(known) = self.recall_visible(cx, request.operation)? else {
            let verdict = StepVerdict { view: None, token: None, refusal: None };
            return Ok(Outcome { verdict, rejection: None });
        };
        for key in leases_to_check(cx.state, &known) {
            ledger_room(cx, DELTA_BYTES)?;
            end_lease(cx, key);
        }
        // The end of a lease may have changed it.
        let known = cx.state.ledger.operations.get(&known.id).cloned().unwrap_or(known);
        let taken = self.take_step(cx, &known, request);
        if let Some(changed) = taken.operation {
            ledger_room(cx, step_bytes(&changed))?;
            stage_operation(cx, Arc::clone(&changed));
            close_holes(cx, &[changed]);
        }
        // Its acknowledgement may have been committed with it.
        let now = cx.state.ledger.operations.get(&known.id).cloned().unwrap_or(known);
        let verdict = step_verdict(cx, &now, request);
        let rejection = taken.verdict.err();
        let token = verdict.token.filter(|_| rejection.is_none());
        let refusal = rejection.map(|rejection| rejection.released());
        Ok(Outcome { verdict: StepVerdict { token, refusal, ..verdict }, rejection })
    }

    /// Takes a step of an operation in the present state.
    pub(super) fn judge_step(
        &self,
        cx: &Staging<'_, impl Journal>,
        operation: &mut Arc<Operation>,
        step: &Taking,
        proved: Option<u64>,
    ) -> Result<(), Refusal> {
        let contract = contract_for(cx.state, operation);
        let context = self.step_context(cx, contract, operation, proved);
        steps::take(operation, step, &context)
    }

    pub(super) fn step_context<'a>(
        &self,
        cx: &Staging<'_, impl Journal>,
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
        }
    }

    /// The lowest fence that an owner gets: above all that were given out before for operations that memory does not have.
    fn fence_min(&self, cx: &Staging<'_, impl Journal>) -> u64 {
        (cx.epoch().0 << 32).max(self.fence_left + 1)
    }
}

/// The cursors whose lease expiry is recorded before a step. For a wide operation these are the owner's only; timers
/// handle the rest.
fn leases_to_check(state: &State, operation: &Operation) -> SmallVec<[CursorKey; 2]> {
    if !is_wide(operation) {
        return keys(operation);
    }
    let held = operation.owner.and_then(|owner| state.leases.get(&owner.lease?));
    held.into_iter().flatten().copied().filter(|(_, group)| *group == operation.group).collect()
}

/// What is answered to a step that was taken.
pub(in crate::broker) fn step_verdict(
    cx: &Staging<'_, impl Journal>,
    operation: &Arc<Operation>,
    request: &AnyStep,
) -> StepVerdict {
    let is_owner =
        matches!(request.action, Action::Transition(Taking::Claim { .. } | Taking::Reserve { .. }));
    StepVerdict {
        view: Some(Box::new(view_of(cx, operation))),
        token: is_owner.then(|| owner_token(cx.state.log(), operation.id, operation.fence)),
        refusal: None,
    }
}

/// Stages the acknowledgements that waited for changes of these operations, which were staged before. They change operations,
/// too, and cursors, so nothing may be staged behind it that was decided on those.
pub(in crate::broker) fn close_holes(cx: &mut Staging<'_, impl Journal>, operations: &[Arc<Operation>]) {
    for operation in operations {
        for key in keys(operation) {
            close_hole(cx, key);
            hand_unknown_back(cx, key);
        }
    }
}

/// Cursors with an acknowledgement that waits, and that one of these operations may have held up.
pub(super) fn held_up_by<'a>(
    state: &State,
    operations: impl IntoIterator<Item = &'a Arc<Operation>>,
) -> Vec<CursorKey> {
    let ledger = &state.ledger;
    if ledger.places().intended().is_empty() {
        return Vec::new();
    }
    let mut all: Vec<CursorKey> = operations.into_iter().flat_map(|operation| keys(operation)).collect();
    all.sort_unstable();
    all.dedup();
    all.retain(|(partition, group)| ledger.last_intended(*group, *partition).is_some());
    all
}

/// The contract that an operation runs under. Where that is gone, so is whatever it asked for.
pub(super) fn contract_for<'a>(state: &'a State, operation: &Operation) -> &'a Contract {
    static NONE: LazyLock<Contract> = LazyLock::new(Contract::default);
    state.ledger.contract_of(operation).map_or(&NONE, |contract| contract)
}

/// Whether the owner's hold is live: its lease may go on over other messages.
pub(super) fn owner_lives(cx: &Staging<'_, impl Journal>, operation: &Operation) -> bool {
    let Some(owner) = operation.owner else { return false };
    let Some(lease) = owner.lease else { return owner.expires >= cx.now };
    is_delivered_under(cx, operation, lease)
}

/// Whether a message of an operation is under this lease, and the lease is live.
pub(super) fn is_delivered_under(
    cx: &Staging<'_, impl Journal>,
    operation: &Operation,
    lease: LeaseId,
) -> bool {
    if is_wide(operation) {
        // The lease covers fewer messages than the operation lists.
        let (ledger, mut held) = (&cx.state.ledger, cx.state.leases.get(&lease).into_iter().flatten());
        return held.any(|&(partition, group)| {
            holds(cx, lease, (partition, group))
                && ledger.within(group, partition, Offset(0)..Offset(u64::MAX)).any(|(offset, known)| {
                    known.id == operation.id
                        && ledger
                            .delivery(operation, partition, offset)
                            .is_some_and(|own| (own.lease, own.place) == (lease, Place::Waiting))
                })
        });
    }
    let mut waiting = operation.deliveries.iter().filter(|delivery| delivery.place == Place::Waiting);
    waiting.any(|delivery| delivery.lease == lease && holds(cx, lease, (delivery.partition, operation.group)))
}

/// Whether a cursor is held under this lease, and the lease is live.
pub(super) fn holds(cx: &Staging<'_, impl Journal>, lease: LeaseId, key: CursorKey) -> bool {
    let cursor = cx.state.cursors.get(&key);
    let live = cursor.and_then(|cursor| live_lease(&cursor, cx.now));
    live.is_some_and(|live| live.id == lease) && cx.state.groups.contains_key(&key.1)
}

/// What the gate is told about a message.
fn passage(state: &State, (partition, group): CursorKey, offset: Offset) -> Passage {
    let ledger = &state.ledger;
    ledger.at(group, partition, offset).map_or(Passage::Unproven, |operation| {
        Passage::of(operation, ledger.place_of(operation, partition, offset), ledger.contract_of(operation))
    })
}

/// Commits acknowledgements that waited for a message below them, as far as they can be now.
pub(in crate::broker) fn close_hole(cx: &mut Staging<'_, impl Journal>, key: CursorKey) {
    let (partition, group) = key;
    let Some(target) = cx.state.ledger.last_intended(group, partition) else { return };
    let Some(cursor) = cx.state.cursors.get(&key) else { return };
    let Some(lease) = live_lease(&cursor, cx.now) else { return };
    let next = gate::advance(cursor.next, target, |offset| passage(cx.state, key, offset));
    if next == cursor.next {
        return;
    }
    let state = if next > lease.end {
        CursorState { next, settled: Some(lease.id), ..CursorState::default() }
    } else {
        CursorState { next, ..cursor }
    };
    cx.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Ack, state }));
}

/// Ends a lease that is left with nothing but a message for the lane: its worker can do no more, and others wait.
pub(in crate::broker) fn hand_unknown_back(cx: &mut Staging<'_, impl Journal>, key: CursorKey) {
    let (partition, group) = key;
    if cx.state.ledger.contract(group).is_none() {
        return;
    }
    let Some(cursor) = cx.state.cursors.get(&key) else { return };
    let is_last = live_lease(&cursor, cx.now).is_some_and(|lease| lease.end == cursor.next);
    let last = cx.state.ledger.at(group, partition, cursor.next).filter(|_| is_last);
    let goes_aside = last.is_some_and(|operation| {
        Standing::of(operation) == Standing::Indeterminate
            && contract_for(cx.state, operation).unknown_order == Order::Park
    });
    if goes_aside {
        let state = CursorState { lease: None, ..cursor };
        cx.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Return, state }));
    }
}

/// Whether records of so many bytes fit the open group. What may take more than any group has gets one of its own: that is
/// a bound for it, and an operation that was let in by an older version is below the limit all the same.
pub(in crate::broker) fn ledger_room(cx: &Staging<'_, impl Journal>, bytes: u64) -> Result<(), Block> {
    let fit = match cx.journal.fits(0, bytes) {
        Fit::TooLarge { limit } => cx.journal.fits(0, limit),
        fit => fit,
    };
    if fit == Fit::Later { Err(Block::Room) } else { Ok(()) }
}

/// Stages an operation as it is from now on; its room was made sure of.
pub(in crate::broker) fn stage_operation(cx: &mut Staging<'_, impl Journal>, operation: Arc<Operation>) {
    cx.alert_on_changes(std::slice::from_ref(&operation));
    cx.stage_one(&Delta::Ledger(LedgerDelta::Operation(operation)));
}

/// Stages many, in their order.
pub(in crate::broker) fn stage_operations(
    cx: &mut Staging<'_, impl Journal>,
    operations: Vec<Arc<Operation>>,
) {
    cx.alert_on_changes(&operations);
    alike::into_records(operations).into_iter().for_each(|record| cx.stage_one(&Delta::Ledger(record)));
}

/// Stages some of the evidence that came with acknowledgements, more than a group commit holds, ahead of their cursor;
/// whether the rest is to be decided again. Nothing else may go ahead: a failure would count twice.
pub(in crate::broker) fn stage_evidence(cx: &mut Staging<'_, impl Journal>, operations: &Ahead) -> bool {
    let known = &cx.state.ledger.operations;
    let is_evidence = |operation: &&Arc<Operation>| {
        let failures = known.get(&operation.id).map_or(0, |known| known.failures);
        operation.settlement != Settlement::Terminal && operation.failures == failures
    };
    let (mut ahead, mut bytes, mut is_later) = (Vec::new(), 0, false);
    for operation in operations.values().filter(is_evidence) {
        bytes += record_bytes(operation) + held_up_by(cx.state, [operation]).len() as u64 * DELTA_BYTES;
        let fit = cx.journal.fits(0, bytes);
        if fit != Fit::Now {
            is_later = fit == Fit::Later;
            break;
        }
        ahead.push(Arc::clone(operation));
    }
    let held_up = held_up_by(cx.state, &ahead);
    let has_staged = !ahead.is_empty();
    stage_operations(cx, ahead);
    held_up.into_iter().for_each(|key| close_hole(cx, key));
    is_later || has_staged
}

/// Bytes that a step may stage for one partition: a cursor that passes a message, and one that hands the rest back.
pub(super) const PASSING_BYTES: u64 = 2 * DELTA_BYTES;

/// Bytes that a step may stage, of which this operation comes: its record, and what waited for it.
pub(in crate::broker) fn step_bytes(operation: &Operation) -> u64 {
    record_bytes(operation) + PASSING_BYTES * keys(operation).len() as u64
}

/// The cursors that messages of an operation are in front of. Empty for a wide operation: `fanout` visits its cursors.
fn keys(operation: &Operation) -> SmallVec<[CursorKey; 2]> {
    if is_wide(operation) {
        return SmallVec::new();
    }
    let waiting = operation.deliveries.iter().filter(|delivery| delivery.place == Place::Waiting);
    let mut keys: SmallVec<[CursorKey; 2]> =
        waiting.map(|delivery| (delivery.partition, operation.group)).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Waits for the fan-out of a step, then refreshes its verdict: the fan-out may have acknowledged the operation.
fn finish_step(
    cx: &mut Staging<'_, impl Journal>,
    verdict: Option<&mut StepVerdict>,
    is_fanning_out: &mut bool,
) -> Result<(), Block> {
    let Some(view) = verdict.and_then(|verdict| verdict.view.as_deref_mut()) else { return Ok(()) };
    await_fanout(cx, view.operation.id).inspect_err(|_| *is_fanning_out = true)?;
    if std::mem::take(is_fanning_out)
        && let Some(known) = cx.state.ledger.operations.get(&view.operation.id)
        && (known.fence, known.effect) == (view.operation.fence, view.operation.effect)
    {
        *view = view_of(cx, known);
    }
    Ok(())
}
