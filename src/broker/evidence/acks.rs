//! Acknowledgements under a contract: evidence that comes with them, the gate, and what fails.
//!
//! Purpose: make of a group of items what an uncontracted one becomes, a decision about one cursor, and the operations that
//! change with it; both are staged as one unit.
//!
//! Invariants:
//! - Evidence that is valid is kept, also where its acknowledgement is refused or held up.
//! - Whatever fails for good is terminal in the ledger before the cursor may pass it.
//! - Without its live lease nothing is acknowledged.
//!
//! Must not: stage.

use std::sync::Arc;

use comb_storage::format::contract::{Contract, Route};
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::format::ledger::{CountedDelivery, Event, EventKind, Operation, Place, Settlement};
use comb_storage::types::{LeaseId, Offset, OperationId, PartitionId, UNLIMITED};

use super::extend::taken_at;
use super::gate::{self, Passage};
use super::holes::held_up_by;
use super::judge::follow_termination;
use super::judged::{Addressed, Judged, commit_report};
use super::keeper::EvidenceKeeper;
use super::lane::put_aside;
use super::owners::owner_lives;
use super::privacy;
use super::stage::Ahead;
use crate::operation::rejection::Rejection;
use crate::operation::step::Step;
use crate::operation::steps::{self, Standing};
use crate::operation::{budget, failure_step, history, local_commit, no_effect, unproven, unresolved};
use crate::protocol::evidence::{AckEvidence, StepRequest};
use crate::protocol::step::Wait;
use crate::protocol::{AckItem, AckRefusal, AckStatus, AckVerdict, Reference};
use crate::rules::dead_letter::client_reason;
use crate::rules::decide::{Decision, Fate, Found, Item};
use crate::rules::long_retries;
use crate::staging::stamps::minted_at;
use crate::staging::{Staging, View};
use crate::state::State;
use crate::state::cursors::{CursorKey, live_lease};

/// The reason of a failure that nobody gave one.
const NO_REASON: &str = "failed";

const WITHHELD_REASON: &str = "failed (the reason is withheld by privacy.forbid)";

/// The error of an ack, unless the contract forbids storing it.
pub(crate) fn storable_error<'a>(contract: &Contract, error: &'a str) -> &'a str {
    privacy::check_value(contract, "error", error).map_or(WITHHELD_REASON, |()| error)
}

/// The delay after a failure step that failed, if neither the ack nor the queue sets one. A worker that does not know the
/// step fails every delivery at once.
const FAILURE_STEP_RETRY_MS: u32 = 1000;

/// The retry delay of a nacked message, where `asked` is the ack's. If the operation awaits its failure step, a delay that
/// was meant for the next attempt does not apply.
pub(crate) fn retry_delay(
    state: &State,
    ((partition, group), changed): (CursorKey, &Ahead),
    item: &Item<'_>,
    (asked, has_backoff): (Option<u32>, bool),
) -> Option<u32> {
    let Found::In(offset) = item.found else { return asked };
    let known = state.ledger().contract(group).and_then(|_| state.ledger().at(group, partition, offset));
    match known
        .map(|known| changed.get(&known.id).unwrap_or(known))
        .filter(|known| failure_step::is_missing(known))
    {
        Some(known) if !failure_step::was_delivered(known) => Some(0),
        Some(_) if item.status != AckStatus::Retry && !has_backoff => asked.or(Some(FAILURE_STEP_RETRY_MS)),
        _ => asked,
    }
}

/// The delay that `long_retries` chooses for a `failed` ack, by the failures of its operation. The local commit and the
/// failure step have their own counts and no limit.
pub(crate) fn long_retry_delay(
    state: &State,
    ((partition, group), changed): (CursorKey, &Ahead),
    item: &Item<'_>,
) -> Option<u32> {
    let (Found::In(offset), AckStatus::Failed) = (item.found, item.status) else { return None };
    let contract = &state.ledger().current(group)?.contract;
    let known = state.ledger().at(group, partition, offset)?;
    let operation = changed.get(&known.id).unwrap_or(known);
    let unlimited = |failures| long_retries::delay_ms(u32::try_from(failures).unwrap_or(u32::MAX), UNLIMITED);
    Some(if failure_step::is_missing(operation) {
        unlimited(failure_step::failures(operation))
    } else if local_commit::is_awaited(operation) {
        unlimited(local_commit::failures(operation))
    } else {
        let ms = long_retries::delay_ms(operation.failures, contract.terminal_after.saturating_sub(1));
        let is_in_doubt =
            Standing::of(operation) == Standing::Indeterminate || unresolved::is_retrying(operation);
        // A repeat of the call must reach the provider while that still recognises it.
        match contract.retry_within_provider_window && is_in_doubt {
            true => ms.min(contract.provider_dedup_seconds.saturating_mul(1000) / 8),
            false => ms,
        }
    })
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
        let known = self.cx.state.ledger().at(group, partition, offset)?;
        Some(self.newest(known.id).unwrap_or(known))
    }

    fn passage(&self, offset: Offset) -> Passage {
        let ledger = self.cx.state.ledger();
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
        let ((partition, group), ledger) = (self.key, self.cx.state.ledger());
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
        let Some(known) = known else { return Ok(Some(AckRefusal::Evidence(Rejection::NotReserved))) };
        let confirm = (!sent.local_commit || sent.owner.is_some())
            .then(|| Step::Confirm { evidence: sent.evidence.clone() });
        let commit = sent.local_commit.then(|| Step::Commit(commit_report(sent)));
        for step in confirm.into_iter().chain(commit) {
            let newest = self.newest(known.id).unwrap_or(&known);
            let taken = self.keeper.take_step(self.cx, newest, &StepRequest::new(known.id, step, sent.owner));
            self.changed.extend(taken.operation.map(|operation| (operation.id, operation)));
            match taken.verdict {
                // Without a confirmed effect, the gate names the cause.
                Ok(()) | Err(Rejection::NotConfirmed) => {}
                Err(rejection) => return Ok(Some(AckRefusal::Evidence(rejection))),
            }
        }
        Ok(None)
    }
}

impl EvidenceKeeper {
    /// Decides a group of acknowledgements under a contract, and what it does to operations.
    pub(crate) fn judge_acks<'a>(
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
        let waiting = cx.state.ledger().last_intended(key.1, key.0);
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
}

/// The contract that acknowledgements of a cursor are judged by. A lease that was taken before there was one is not.
pub(crate) fn contract_over<'a>(
    cx: View<'a>,
    (_, group): CursorKey,
    cursor: &CursorState,
) -> Option<&'a Arc<Contract>> {
    let def = cx.state.ledger().current(group)?;
    let is_older = live_lease(cursor, cx.now).is_some_and(|lease| minted_at(lease.id) < minted_at(def.since));
    (!is_older).then_some(&def.contract)
}

/// Operations were decided on for a unit, and part of that unit is staged by now. What cursors and lanes did to their
/// messages meanwhile stays as it is. `partition`: where the messages are that were decided on.
pub(crate) fn follow_unit(state: &State, partition: PartitionId, operations: &mut Ahead) {
    for operation in operations.values_mut() {
        let Some(known) = state.ledger().operations.get(&operation.id) else { continue };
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
        let implied = self.cx.state.ledger().within(self.key.1, self.key.0, implied);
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
            Standing::of(known) != Standing::Acknowledged && known.acks.attempted.is_none()
        };
        for item in items.iter().filter(|item| item.status == AckStatus::Completed) {
            if let Found::In(offset) = item.found
                && offset >= first
                && self.at(offset).is_some_and(is_first)
            {
                self.change(offset, |operation| operation.acks.edit().attempted = Some(time));
            }
        }
    }

    /// Records which message settles an operation that has several.
    fn credit_deliveries(&mut self, passed: std::ops::Range<Offset>) {
        let (cx, (partition, group)) = (self.cx, self.key);
        let shared = cx
            .state
            .ledger()
            .within(group, partition, passed)
            .filter(|(_, known)| known.deliveries.len() > 1);
        for (offset, known) in shared {
            let known = self.newest(known.id).unwrap_or(known);
            let is_first = !Standing::of(known).is_settled() && known.acks.credited.is_none();
            let delivery = cx.state.ledger().delivery(known, partition, offset).copied();
            if let Some(delivery) = delivery.filter(|delivery| is_first && delivery.place == Place::Waiting) {
                let credited = Box::new(CountedDelivery::of(&delivery, cx.moment()));
                self.change(offset, |operation| operation.acks.edit().credited = Some(credited));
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
        let delivery = self.cx.state.ledger().delivery(operation, self.key.0, offset);
        if status == AckStatus::Retry {
            // The worker withdraws its earlier `completed`. `failed` does not: it may only be reporting the rejected ack.
            if delivery.is_some_and(|delivery| unproven::lease(operation) == Some(delivery.lease)) {
                self.change(offset, |operation| operation.acks.clear(|acks| &mut acks.unproven));
            }
            return None;
        }
        let lease = delivery.map(|delivery| delivery.lease);
        if status == AckStatus::Failed && lease.is_some_and(|lease| no_effect::is_postponed(operation, lease))
        {
            return None;
        }
        if operation.termination.concluded.is_some() {
            return Some(operation.failures.saturating_sub(1));
        }
        let is_commit_failure = local_commit::is_awaited(operation);
        let is_counted = delivery.is_some_and(|delivery| budget::is_counted(operation, delivery));
        let unannounced_run =
            lease.filter(|lease| !is_counted && unresolved::may_have_run(operation, Some(*lease), contract));
        let failures = operation.failures.saturating_sub(u32::from(is_counted));
        let reasons = contract.retryable_reasons.as_ref();
        let gives_up = status == AckStatus::DeadLetter
            || matches!(Standing::of(operation), Standing::Conflicting | Standing::Terminal)
            || reasons.is_some_and(|reasons| !reasons.iter().any(|known| known == client_reason(reason)))
            || failures.saturating_add(1) >= contract.terminal_after;
        // The dead letter keeps the whole reason.
        let reason = history::prefix(reason, contract.value_bytes_max as usize);
        let reason = &*privacy::stored_error(self.cx, operation, storable_error(contract, reason));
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
