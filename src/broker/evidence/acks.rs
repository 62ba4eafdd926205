//! Decides acks under a contract: the evidence that comes with them, the gate, and failures.
//!
//! Like an ack without a contract, a group of items results in one decision about one cursor. That decision also
//! lists the operations that change, and the caller stages both as one unit. Nothing is staged here.
//!
//! In the usual ack, the owner completes the next messages of its lease in order, each with valid evidence.
//! `judge_in_order` checks once what these items share. Anything else is decided item by item, and debug builds assert
//! that both methods agree.
//!
//! Invariants:
//! - Valid evidence is kept, even if its ack is rejected or held up.
//! - An operation that fails permanently is terminal in the ledger before the cursor may pass it.
//! - Nothing is acknowledged without a live lease.

use std::ops::Range;
use std::sync::Arc;

use super::gate::{self, Passage};
use super::holes::held_up_by;
use super::judge::{follow_termination, requires_local_commit, stamped};
use super::lane::put_aside;
use super::owners::{contract_for, owner_lives, taken_at};
use super::perform::{Action, AnyStep};
use super::stage::Ahead;
use super::tokens::RecentTokens;
use super::view::batch_bytes;
use super::{EvidenceKeeper, privacy};
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::rejection::Rejection;
use crate::broker::operation::steps::{self, Context, Standing, Step as Taking};
use crate::broker::operation::{
    budget, failure_step, history, local_commit, no_effect, unproven, unresolved,
};
use crate::broker::protocol::evidence::AckEvidence;
use crate::broker::protocol::step::Wait;
use crate::broker::protocol::{AckItem, AckRefusal, AckStatus, AckVerdict, Reference};
use crate::broker::rules::dead_letter::client_reason;
use crate::broker::rules::decide::{Decision, Fate, Found, Item};
use crate::broker::staging::stamps::minted_at;
use crate::broker::staging::{Staging, View};
use crate::broker::state::State;
use crate::broker::state::cursors::{CursorKey, live_lease};
use crate::broker::state::journal::{DELTA_BYTES, Fit};
use crate::format::alike::{AlikeMember, Batch};
use crate::format::contract::{Contract, Route};
use crate::format::delta::{Cause, CursorState};
use crate::format::ledger::{Evidence, Operation, Place, Settlement};
use crate::format::note::{self, Event, EventKind};
use crate::types::{LeaseId, Offset, OperationId, PartitionId};

/// The reason of a failure that nobody gave one.
const NO_REASON: &str = "failed";

const WITHHELD_REASON: &str = "failed (the reason is withheld by privacy.forbid)";

/// The error of an ack, unless the contract forbids storing it.
pub(in crate::broker) fn storable_error<'a>(contract: &Contract, error: &'a str) -> &'a str {
    privacy::check_value(contract, "error", error).map_or(WITHHELD_REASON, |()| error)
}

/// The delay after a failure step that failed, if neither the ack nor the queue sets one. A worker that does not know the
/// step fails every delivery at once.
const FAILURE_STEP_RETRY_MS: u32 = 1000;

/// The retry delay of a nacked message, where `asked` is the ack's. If the operation awaits its failure step, a delay that
/// was meant for the next attempt does not apply.
pub(in crate::broker) fn retry_delay(
    state: &State,
    ((partition, group), changed): (CursorKey, &Ahead),
    item: &Item<'_>,
    (asked, has_backoff): (Option<u32>, bool),
) -> Option<u32> {
    let Found::In(offset) = item.found else { return asked };
    let known = state.ledger.contract(group).and_then(|_| state.ledger.at(group, partition, offset));
    match known
        .map(|known| changed.get(&known.id).unwrap_or(known))
        .filter(|known| failure_step::is_missing(known))
    {
        Some(known) if !failure_step::was_delivered(known) => Some(0),
        Some(_) if item.status != AckStatus::Retry && !has_backoff => asked.or(Some(FAILURE_STEP_RETRY_MS)),
        _ => asked,
    }
}

/// The operations of a partition and group, over what is known of them.
struct Changes<'a, 's> {
    cx: &'a Staging<'s>,
    keeper: &'a EvidenceKeeper,
    key: CursorKey,
    ahead: &'a Ahead,
    changed: Ahead,
}

impl Changes<'_, '_> {
    fn newest(&self, id: OperationId) -> Option<&Arc<Operation>> {
        self.changed.get(&id).or_else(|| self.ahead.get(&id))
    }

    fn at(&self, offset: Offset) -> Option<&Arc<Operation>> {
        let (partition, group) = self.key;
        let known = self.cx.state.ledger.at(group, partition, offset)?;
        Some(self.newest(known.id).unwrap_or(known))
    }

    fn passage(&self, offset: Offset) -> Passage {
        let ledger = &self.cx.state.ledger;
        self.at(offset).map_or(Passage::Unproven, |operation| {
            Passage::of(
                operation,
                ledger.place_of(operation, self.key.0, offset),
                ledger.contract_of(operation),
            )
        })
    }

    /// What the gate is told about a span, from its first message to its last: each is asked for several times.
    fn passages(&self, first: Offset, last: Offset) -> Vec<Passage> {
        let ((partition, group), ledger) = (self.key, &self.cx.state.ledger);
        let messages = usize::try_from((last.0 + 1).saturating_sub(first.0)).unwrap_or(0);
        let mut passages = vec![Passage::Unproven; messages];
        for (offset, known) in ledger.within(group, partition, first..last.next()) {
            let operation = self.newest(known.id).unwrap_or(known);
            let place = ledger.place_of(operation, partition, offset);
            let at = usize::try_from(offset.0 - first.0).ok().and_then(|at| passages.get_mut(at));
            if let Some(passage) = at {
                *passage = Passage::of(operation, place, ledger.contract_of(operation));
            }
        }
        passages
    }

    fn change(&mut self, offset: Offset, change: impl FnOnce(&mut Operation)) {
        let Some(operation) = self.at(offset).cloned() else { return };
        change(Arc::make_mut(self.changed.entry(operation.id).or_insert(operation)));
    }

    /// Takes evidence in that came with an item; why not, if it was not taken.
    fn confirm(&mut self, found: Found, sent: &AckEvidence) -> Result<Option<AckRefusal>, Wait> {
        let known = match (sent.operation, found) {
            (Some(id), _) => self
                .newest(id)
                .cloned()
                .map_or_else(|| self.keeper.recall(self.cx, id), |known| Ok(Some(known)))?,
            (None, Found::In(offset)) => self.at(offset).cloned(),
            (None, Found::Below | Found::Nowhere) => None,
        };
        let known = known.filter(|known| super::view::sees_operation(self.cx, known));
        let Some(known) = known else { return Ok(Some(AckRefusal::Evidence(Refusal::NotReserved))) };
        let commits = sent.has_local_commit() && self.cx.allows_format(note::WORKFLOW_FORMAT);
        let confirm = (!sent.has_local_commit() || sent.owner.is_some())
            .then(|| Action::Transition(Taking::Confirm { evidence: sent.evidence.clone() }));
        let commit = commits.then(|| Action::Commit(Box::new(commit_event(sent))));
        for action in confirm.into_iter().chain(commit) {
            let newest = self.newest(known.id).unwrap_or(&known);
            let taken = self.keeper.take_step(self.cx, newest, &AnyStep::new(known.id, action, sent.owner));
            self.changed.extend(taken.operation.map(|operation| (operation.id, operation)));
            match taken.verdict {
                // Without a confirmed effect, the gate names the cause.
                Ok(()) | Err(Rejection::NotConfirmed) => {}
                Err(rejection) => return Ok(Some(AckRefusal::Evidence(rejection.released()))),
            }
        }
        Ok(None)
    }
}

impl EvidenceKeeper {
    /// Decides a group of acknowledgements under a contract, and what it does to operations.
    pub(in crate::broker) fn judge_acks<'a>(
        &self,
        cx: &Staging<'_>,
        addressed: &Addressed,
        contract: &Contract,
        items: &[Item<'a>],
        calls: &[&'a AckItem],
        ahead: &Ahead,
    ) -> Result<Judged<'a>, Wait> {
        let general = || self.judge_each(cx, addressed, contract, items, calls, ahead);
        if ahead.is_empty()
            && let Some(judged) = self.judge_in_order(cx, addressed, items, calls)
        {
            debug_assert!(general().is_ok_and(|general| judged.agrees_with(&general)), "{judged:?}");
            return Ok(judged);
        }
        general()
    }

    fn judge_each<'a>(
        &self,
        cx: &Staging<'_>,
        &Addressed { key, ref cursor, lease, .. }: &Addressed,
        contract: &Contract,
        items: &[Item<'a>],
        calls: &[&'a AckItem],
        ahead: &Ahead,
    ) -> Result<Judged<'a>, Wait> {
        let mut changes = Changes { cx, keeper: self, key, ahead, changed: Ahead::default() };
        changes.changed.reserve(calls.iter().filter(|call| call.evidence.is_some()).count());
        let mut judged = Vec::with_capacity(items.len());
        for (item, call) in items.iter().zip(calls) {
            let refusal = match &call.evidence {
                Some(evidence) => changes.confirm(item.found, evidence)?,
                None => None,
            };
            judged.push(gate::Item { status: item.status, found: item.found, refusal });
        }
        let live = live_lease(cursor, cx.now).filter(|live| lease == Reference::Id(live.id));
        changes.record_unproven(cursor, lease, items);
        let Some(live) = live else {
            changes.note_ack_attempts(items, Offset(0));
            let (decision, operations) = (refuse(cursor, lease, items), changes.changed);
            let held_up = held_up_by(cx.state, operations.values());
            return Ok(Judged { decision, operations, batch: None, parked: None, held_up });
        };
        let waiting = cx.state.ledger.last_intended(key.1, key.0);
        let named = judged.iter().filter_map(|item| match item.found {
            Found::In(offset) => Some(offset),
            Found::Below | Found::Nowhere => None,
        });
        let last = named.chain(waiting).max();
        let passages = last.map_or_else(Vec::new, |last| changes.passages(cursor.next, last));
        let decided = gate::decide(cursor.next, &judged, waiting, |offset| {
            let at = offset.0.checked_sub(cursor.next.0).and_then(|at| usize::try_from(at).ok());
            at.and_then(|at| passages.get(at)).copied().unwrap_or(Passage::Unproven)
        });
        let mut state = CursorState { next: decided.next, ..*cursor };
        let (mut fate, mut cause, mut parked) = (Fate::Kept, Cause::Ack, None);
        if let Some((offset, status)) = decided.head {
            cause = Cause::Nack;
            state.lease = None;
            let reason = reason(items, offset);
            if let Some(retries_used) = changes.charge(offset, status, contract, reason) {
                let is_lane = cx.state.loaded(key.0).is_some_and(|known| known.lane_of().is_some());
                if contract.terminal_route == Route::DeadLetter || !is_lane {
                    fate = Fate::Filed { offset, retries_used, reason };
                    changes.change(offset, |operation| {
                        if contract.terminal_route == Route::DeadLetter {
                            history::record(operation, Event::new(EventKind::DeadLettered, cx.moment()));
                        }
                        put_aside(operation, key.0, offset);
                    });
                    state.next = gate::advance(decided.next, offset, |offset| changes.passage(offset));
                    parked = changes.at(offset).map(|operation| operation.id);
                    parked = parked.filter(|_| contract.terminal_route == Route::Park);
                }
            }
        } else if decided.next > live.end {
            state = CursorState { next: decided.next, settled: Some(live.id), ..CursorState::default() };
        }
        for offset in &decided.intended {
            if changes.at(*offset).is_some_and(|operation| operation.settlement == Settlement::Open) {
                changes.change(*offset, |operation| operation.settlement = Settlement::Intended);
            }
        }
        changes.credit_deliveries(cursor.next..decided.next);
        // In the review queue an operation can also settle without an ack, so its settlement time does not tell.
        let is_lane = cx.state.loaded(key.0).is_some_and(|known| known.lane_of().is_some());
        changes.note_ack_attempts(items, if is_lane { Offset(0) } else { decided.next });
        let lease_released = state.lease.is_none();
        let is_filed = |item: &Item<'_>| match fate {
            Fate::Filed { offset, .. } => parked.is_none() && item.found == Found::In(offset),
            Fate::Kept | Fate::Dropped { .. } => false,
        };
        let verdicts = items.iter().zip(&decided.verdicts).map(|(item, verdict)| AckVerdict {
            refusal: verdict.refusal,
            lease_released,
            dead_lettered: is_filed(item) && item.status != AckStatus::Completed,
            noop: verdict.noop,
            pending: verdict.pending,
            conflated: None,
        });
        let decision = Decision { state, cause, fate, verdicts: verdicts.collect() };
        let held_up = held_up_by(cx.state, changes.changed.values());
        Ok(Judged { decision, operations: changes.changed, batch: None, parked, held_up })
    }

    /// Decides the acks if all of them confirm their operation and move the cursor.
    fn judge_in_order<'a>(
        &self,
        cx: &Staging<'_>,
        &Addressed { key: (partition, group), ref cursor, lease, is_alone }: &Addressed,
        items: &[Item<'_>],
        calls: &[&AckItem],
    ) -> Option<Judged<'a>> {
        let live = live_lease(cursor, cx.now).filter(|live| lease == Reference::Id(live.id))?;
        let (ledger, stored) = (&cx.state.ledger, cx.state.loaded(partition)?);
        let completes = |(item, offset): (&Item<'_>, u64)| {
            item.status == AckStatus::Completed && item.found == Found::In(Offset(offset))
        };
        if stored.lane_of().is_some()
            || cursor.next < stored.start
            || ledger.last_intended(group, partition).is_some()
            || !items.iter().zip(cursor.next.0..).all(completes)
            || !calls.iter().all(|call| call.evidence.as_ref().is_some_and(|sent| sent.owner.is_some()))
        {
            return None;
        }
        let next = Offset(cursor.next.0 + items.len() as u64);
        let batch =
            is_alone.then(|| self.confirm_batch(cx, (partition, group), cursor.next, calls)).flatten();
        let operations = match batch {
            Some(_) => Ahead::default(),
            None => self.confirm_each(cx, (partition, group), cursor.next..next, calls)?,
        };
        let lease_released = next > live.end;
        let state = match lease_released {
            true => CursorState { next, settled: Some(live.id), ..CursorState::default() },
            false => CursorState { next, ..*cursor },
        };
        let verdicts = items.iter().map(|_| AckVerdict { lease_released, ..AckVerdict::default() }).collect();
        Some(Judged {
            operations,
            batch,
            ..Judged::plain(Decision { state, cause: Cause::Ack, fate: Fate::Kept, verdicts })
        })
    }

    /// The operations of a span of messages, each with the evidence of its ack.
    fn confirm_each(
        &self,
        cx: &Staging<'_>,
        (partition, group): CursorKey,
        span: Range<Offset>,
        calls: &[&AckItem],
    ) -> Option<Ahead> {
        let mut known = Vec::with_capacity(calls.len());
        known.extend(cx.state.ledger.within(group, partition, span).map(|(_, known)| &**known));
        let first = known.first().filter(|_| known.len() == calls.len())?;
        let context = self.step_context(cx, contract_for(cx.state, first), first, None);
        let mut operations = Ahead::default();
        operations.reserve(known.len());
        for (known, call) in known.iter().zip(calls) {
            if (known.version, known.owner) != (first.version, first.owner) {
                return None;
            }
            operations.insert(known.id, confirmed(cx, &self.tokens, known, call, &context)?);
        }
        Some(operations)
    }

    /// Like `confirm_each`, if the acks are those of one complete batch and leave its operations alike. The first operation
    /// takes the step. For the others, everything that the step reads of an ack is checked.
    fn confirm_batch(
        &self,
        cx: &Staging<'_>,
        (partition, group): CursorKey,
        start: Offset,
        calls: &[&AckItem],
    ) -> Option<Box<Batch>> {
        let known = cx.state.ledger.batch_at(group, partition, start)?;
        if !known.members().iter().map(|member| member.offset.0).eq((start.0..).take(calls.len())) {
            return None;
        }
        let context = self.step_context(cx, contract_for(cx.state, &known.first), &known.first, None);
        let first =
            Arc::unwrap_or_clone(confirmed(cx, &self.tokens, &known.first, calls.first()?, &context)?);
        // A stored history names the result.
        let (shared, fence) = (first.evidence.clone().filter(|_| !note::HISTORY.is_on(&first))?, first.fence);
        let has_local_commit = calls.first()?.evidence.as_ref()?.has_local_commit();
        let mut batch = Box::new(Batch::new(first, calls.len()));
        for (&AlikeMember { id, fingerprint, offset, .. }, call) in known.members().iter().zip(calls).skip(1)
        {
            let sent =
                call.evidence.as_ref().filter(|sent| sent.operation.is_none_or(|named| named == id))?;
            let token = self.tokens.get(cx.state.log(), (partition, offset), id, fence);
            sent.owner.filter(|owner| (owner.fence, owner.token) == (fence, token))?;
            let Evidence { result, source, observed, recorded: _ } = &sent.evidence;
            if (source, *observed, sent.has_local_commit())
                != (&shared.source, shared.observed, has_local_commit)
            {
                return None;
            }
            privacy::check_evidence(context.contract, &sent.evidence).ok()?;
            steps::check_attested(&sent.evidence, context.contract).ok()?;
            batch.push(id, fingerprint, offset, result);
        }
        // Evidence that exceeds a group commit is staged in parts.
        let fit = cx.journal.fits(0, batch_bytes(&batch) + 2 * DELTA_BYTES);
        (!matches!(fit, Fit::TooLarge { .. })).then_some(batch)
    }
}

/// The contract that acknowledgements of a cursor are judged by. A lease that was taken before there was one is not.
pub(in crate::broker) fn contract_over<'a>(
    cx: View<'a>,
    (_, group): CursorKey,
    cursor: &CursorState,
) -> Option<&'a Arc<Contract>> {
    let def = cx.state.ledger.contract(group)?.current()?;
    let is_older = live_lease(cursor, cx.now).is_some_and(|lease| minted_at(lease.id) < minted_at(def.since));
    (!is_older).then_some(&def.contract)
}

/// Operations were decided on for a unit, and part of that unit is staged by now. What cursors and lanes did to their
/// messages meanwhile stays as it is. `partition`: where the messages are that were decided on.
pub(in crate::broker) fn follow_unit(state: &State, partition: PartitionId, operations: &mut Ahead) {
    for operation in operations.values_mut() {
        let Some(known) = state.ledger.operations.get(&operation.id) else { continue };
        let operation = Arc::make_mut(operation);
        let decided = std::mem::replace(&mut operation.deliveries, known.deliveries.clone());
        let aside = decided.iter().filter(|own| own.partition == partition && own.place == Place::Aside);
        aside.for_each(|own| put_aside(operation, partition, own.offset));
        operation.lane = known.lane;
        if !Standing::of(operation).is_settled() {
            operation.settlement = known.settlement;
            operation.times.settled = known.times.settled;
        }
    }
}

impl Changes<'_, '_> {
    /// Records the messages that a call reports as completed although the ledger says that nothing happened.
    fn record_unproven(&mut self, cursor: &CursorState, lease: Reference<LeaseId>, items: &[Item<'_>]) {
        let named = |is_completed: bool| {
            items.iter().filter_map(move |item| match item.found {
                Found::In(offset) if (item.status == AckStatus::Completed) == is_completed => Some(offset),
                _ => None,
            })
        };
        let is_unproven =
            |offset: &Offset| self.at(*offset).is_some_and(|known| unproven::contradicts_completion(known));
        let mut offsets: Vec<Offset> = named(true).filter(is_unproven).collect();
        let Some(last) = offsets.iter().max().copied() else { return };
        // An ack also reports the earlier messages as completed, up to the first that it reports as failed.
        let implied = cursor.next..named(false).fold(last, Offset::min);
        let implied = self.cx.state.ledger.within(self.key.1, self.key.0, implied);
        offsets.extend(implied.map(|(offset, _)| offset));
        let (live, time) = (live_lease(cursor, self.cx.now).map(|live| live.id), self.cx.moment());
        for offset in offsets {
            let is_news = |known: &&Arc<Operation>| {
                unproven::contradicts_completion(known)
                    && unproven::lease(known).is_none()
                    && !matches!(lease, Reference::Id(id) if no_effect::is_reported(known, Some(id)))
            };
            let Some(known) = self.at(offset).filter(is_news) else { continue };
            // A worker whose lease has ended cannot add evidence, but it does not interrupt the current owner either.
            let until = live.filter(|live| {
                [Reference::Id(*live), Reference::Absent].contains(&lease) || owner_lives(self.cx, known)
            });
            self.change(offset, |operation| unproven::record(operation, until, time));
        }
    }

    /// Records the time of the first `completed` ack, for the messages from `first` on.
    fn note_ack_attempts(&mut self, items: &[Item<'_>], first: Offset) {
        let time = self.cx.moment();
        let is_first = |known: &Arc<Operation>| {
            Standing::of(known) != Standing::Acknowledged && !note::ACK_ATTEMPT.is_on(known)
        };
        for item in items.iter().filter(|item| item.status == AckStatus::Completed) {
            if let Found::In(offset) = item.found
                && offset >= first
                && self.at(offset).is_some_and(is_first)
            {
                self.change(offset, |operation| note::ACK_ATTEMPT.set(operation, &(), time));
            }
        }
    }

    /// Records which message settles an operation that has several.
    fn credit_deliveries(&mut self, passed: std::ops::Range<Offset>) {
        let (cx, (partition, group)) = (self.cx, self.key);
        let shared =
            cx.state.ledger.within(group, partition, passed).filter(|(_, known)| known.deliveries.len() > 1);
        for (offset, known) in shared {
            let known = self.newest(known.id).unwrap_or(known);
            let is_first = !Standing::of(known).is_settled() && !note::ACKNOWLEDGED.is_on(known);
            let delivery = cx.state.ledger.delivery(known, partition, offset).copied();
            if let Some(delivery) = delivery.filter(|delivery| is_first && delivery.place == Place::Waiting) {
                self.change(offset, |operation| note::ACKNOWLEDGED.set(operation, &delivery, cx.moment()));
            }
        }
    }

    /// Notes an explicit failure. If the message takes the terminal route now: how often it had failed before.
    fn charge(
        &mut self,
        offset: Offset,
        status: AckStatus,
        contract: &Contract,
        reason: &str,
    ) -> Option<u32> {
        let operation = self.at(offset)?;
        let delivery = self.cx.state.ledger.delivery(operation, self.key.0, offset);
        if status == AckStatus::Retry {
            // The worker withdraws its earlier `completed`. `failed` does not: it may only be reporting the rejected ack.
            if delivery.is_some_and(|delivery| unproven::lease(operation) == Some(delivery.lease)) {
                self.change(offset, |operation| note::UNPROVEN_ACK.remove(operation));
            }
            return None;
        }
        let lease = delivery.map(|delivery| delivery.lease);
        if status == AckStatus::Failed && lease.is_some_and(|lease| no_effect::is_postponed(operation, lease))
        {
            return None;
        }
        if note::FAILURE_STEP.is_on(operation) {
            return Some(operation.failures.saturating_sub(1));
        }
        let is_commit_failure = local_commit::is_awaited(operation);
        let is_counted = delivery.is_some_and(|delivery| budget::is_counted(operation, delivery));
        let unannounced_run = lease.filter(|lease| {
            !is_counted
                && self.cx.allows_format(note::WORKFLOW_FORMAT)
                && unresolved::may_have_run(operation, Some(*lease), contract)
        });
        let failures = operation.failures.saturating_sub(u32::from(is_counted));
        let reasons = contract.retryable_reasons.as_ref();
        let gives_up = status == AckStatus::DeadLetter
            || matches!(Standing::of(operation), Standing::Conflicting | Standing::Terminal)
            || reasons.is_some_and(|reasons| !reasons.iter().any(|known| known == client_reason(reason)))
            || failures.saturating_add(1) >= contract.terminal_after;
        // The dead letter keeps the whole reason.
        let reason = history::prefix(reason, contract.value_bytes_max as usize);
        let reason = storable_error(contract, reason);
        let subject = self.cx.subject().unwrap_or_default().into();
        let time = self.cx.moment();
        let event = Event { subject, ..Event::new(EventKind::Failed, time).decided("", reason) };
        if is_commit_failure {
            self.change(offset, |operation| local_commit::count_failure(operation, event));
            return None;
        }
        if failure_step::is_missing(operation) {
            if failure_step::was_delivered(operation) {
                self.change(offset, |operation| failure_step::count_failure(operation, event));
            }
            return None;
        }
        let (state, before) = (&*self.cx.state, Arc::clone(operation));
        self.change(offset, |operation| {
            history::record(operation, event);
            if let Some(lease) = unannounced_run {
                unresolved::note_run(operation, taken_at(lease), time);
            }
            operation.failures = failures.saturating_add(1);
            match gives_up {
                // Who gave it up, when and why stays as it was said.
                true if operation.settlement == Settlement::Terminal => {}
                true => steps::give_up(operation, reason, "", time),
                false => operation.reason = reason.into(),
            }
            follow_termination(state, &before, operation);
        });
        (gives_up && !failure_step::is_missing(self.at(offset)?)).then_some(failures)
    }
}

fn reason<'a>(items: &[Item<'a>], head: Offset) -> &'a str {
    let of_head = items.iter().filter(|item| item.found == Found::In(head));
    of_head
        .filter(|item| item.status != AckStatus::Completed)
        .find_map(|item| item.error)
        .unwrap_or(NO_REASON)
}

/// Nothing is acknowledged without the live lease. The repeat of the call that completed a batch is told so again.
fn refuse<'a>(before: &CursorState, lease: Reference<LeaseId>, items: &[Item<'a>]) -> Decision<'a> {
    let settled = matches!(lease, Reference::Id(id) if before.settled == Some(id));
    let refusal = if lease == Reference::Absent { AckRefusal::LeaseRequired } else { AckRefusal::Lease };
    let verdict = |item: &Item<'_>| match settled
        && item.status == AckStatus::Completed
        && item.found == Found::Below
    {
        true => AckVerdict { lease_released: true, noop: true, ..AckVerdict::default() },
        false => AckVerdict { refusal: Some(refusal), ..AckVerdict::default() },
    };
    Decision {
        state: *before,
        cause: Cause::Ack,
        fate: Fate::Kept,
        verdicts: items.iter().map(verdict).collect(),
    }
}

/// What a group of acknowledgements is about.
pub(in crate::broker) struct Addressed {
    pub(in crate::broker) key: CursorKey,
    pub(in crate::broker) cursor: CursorState,
    /// The lease that its items name.
    pub(in crate::broker) lease: Reference<LeaseId>,
    /// Whether the decision is staged before anything else looks at its operations, so that they may be in `Judged::batch`.
    pub(in crate::broker) is_alone: bool,
}

/// What a group of acknowledgements under a contract comes to.
#[derive(Debug)]
pub(in crate::broker) struct Judged<'a> {
    /// The cursor, and what each item is answered.
    pub(in crate::broker) decision: Decision<'a>,
    /// Operations that change with it.
    pub(in crate::broker) operations: Ahead,
    /// More of them.
    pub(in crate::broker) batch: Option<Box<Batch>>,
    /// The operation of the message that is given up, if it goes to the lane and not to the dead letters.
    pub(in crate::broker) parked: Option<OperationId>,
    /// Cursors with an acknowledgement that may have waited for this.
    pub(in crate::broker) held_up: Vec<CursorKey>,
}

impl<'a> Judged<'a> {
    /// A decision without a contract.
    pub(in crate::broker) fn plain(decision: Decision<'a>) -> Judged<'a> {
        Judged { decision, operations: Ahead::default(), batch: None, parked: None, held_up: Vec::new() }
    }

    /// Whether it equals a decision that has no batch.
    fn agrees_with(&self, general: &Judged<'a>) -> bool {
        let members = self.batch.iter().flat_map(|batch| batch.operations());
        self.operations.values().cloned().chain(members).eq(general.operations.values().cloned())
            && (&self.decision, self.parked, &self.held_up)
                == (&general.decision, general.parked, &general.held_up)
    }
}

/// The local commit that an ack reports.
fn commit_event(sent: &AckEvidence) -> Event {
    Event { kind: EventKind::LocalCommitted, result: sent.evidence.result.clone(), ..Event::default() }
}

/// The operation with the ack's evidence, if it has only this message accepts the evidence and awaits no local commit.
fn confirmed(
    cx: &Staging<'_>,
    tokens: &RecentTokens,
    known: &Operation,
    call: &AckItem,
    context: &Context<'_>,
) -> Option<Arc<Operation>> {
    let sent = call.evidence.as_ref().filter(|sent| sent.operation.is_none_or(|id| id == known.id))?;
    let standing = Standing::of(known);
    let [only] = known.deliveries.as_slice() else { return None };
    if !matches!(standing, Standing::Reserved | Standing::AttemptOpen) || only.place != Place::Waiting {
        return None;
    }
    privacy::check_evidence(context.contract, &sent.evidence).ok()?;
    let mut next = Arc::new(Operation {
        // `clone` is slow for a `SmallVec`.
        deliveries: [*only].into(),
        anomalies: known.anomalies.clone(),
        attempt: known.attempt.clone(),
        handoff: known.handoff.clone(),
        evidence: known.evidence.clone(),
        reason: known.reason.clone(),
        decided_by: known.decided_by.clone(),
        ..*known
    });
    let owner = sent.owner.as_ref()?;
    let token = tokens.get(cx.state.log(), (only.partition, only.offset), known.id, owner.fence);
    let proved = (token == owner.token).then_some(owner.fence);
    steps::confirm(&mut next, standing, &sent.evidence, &Context { proved, ..*context }).ok()?;
    if requires_local_commit(cx.state, known) {
        local_commit::require(&mut next);
    }
    if cx.subject().is_some() || !next.anomalies.is_empty() {
        history::attribute(known, Arc::make_mut(&mut next), cx.subject());
    }
    if sent.has_local_commit() && cx.allows_format(note::WORKFLOW_FORMAT) {
        local_commit::record(&mut next, stamped(cx, &commit_event(sent))).ok()?;
    }
    (!local_commit::is_missing(&next)).then_some(next)
}
