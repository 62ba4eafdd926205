//! What a cursor's change means for operations, and what ends by itself.
//!
//! Purpose: whoever moves a cursor of a contracted group, for whatever reason, moves it through here.
//!
//! Invariants:
//! - In one group commit with the cursor: what it passed is acknowledged, what was being attempted under a lease that is
//!   gone is unknown, and how far it had come before it went back is remembered.
//! - A lease that ran out, and the hold of a relay, end by themselves, whether somebody asks or not.
//!
//! Must not: decide where a cursor goes.

use std::sync::Arc;

use comb_storage::format::contract::Boundary;
use comb_storage::format::delta::{Cause, CursorState, Lease};
use comb_storage::format::ledger::{Effect, Event, EventKind, Operation, Place};
use comb_storage::types::{GroupId, LogTime, Offset};

use super::contracts::give_up_open;
use super::extend::taken_at;
use super::fanout::fan_out_some;
use super::gate::Passage;
use super::judge::{follow_termination, retries_by_itself};
use super::keeper::{EvidenceKeeper, MESSAGES_PER_TURN};
use super::lane::{is_bound_for_dead_letters, parks_in};
use super::owners::{contract_for, owner_lives};
use super::stage::{ledger_room, stage_operation, stage_operations};
use super::view::record_bytes;
use crate::operation::budget::{self, charge};
use crate::operation::steps::{self, Standing};
use crate::operation::{failure_step, local_commit, unresolved};
use crate::protocol::step::{NoRoom, Wait};
use crate::rules::failures::{HISTORY_BYTES, stage_expiry};
use crate::staging::{Signal, Staging, View};
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::DELTA_BYTES;
use crate::state::{Partition, State};

impl EvidenceKeeper {
    /// A pair of partition and group was looked at: is there something that ends, or is to go out of the way?
    pub(crate) fn watch(&mut self, cx: &mut Staging<'_>, key: CursorKey) {
        let (partition, group) = key;
        let Some(contract) = cx.state.ledger().current(group) else {
            return;
        };
        let cursor = cx.state.cursor(key).unwrap_or_default();
        if live_lease(&cursor, cx.now).is_some() {
            return;
        }
        let ledger = cx.state.ledger();
        if cursor.lease.is_some()
            && ledger.within(group, partition, Offset(0)..Offset(u64::MAX)).next().is_some()
        {
            return self.lapsed.push_back(key);
        }
        let start = cx.state.loaded(partition).map_or(Offset(0), |known| known.start);
        let next = cursor.next.max(start);
        let Some(operation) = ledger.at(group, partition, next) else { return };
        if retried(cx, key).is_some() {
            self.lapsed.push_back(key);
        } else if is_bound_for_dead_letters(cx.state, operation, partition, next) {
            self.move_soon(cx, key, next);
        } else if ledger.awaits_routing(operation, partition, next)
            || ((Standing::of(operation) == Standing::Indeterminate
                || local_commit::has_failed_too_often(operation, &contract.contract))
                && parks_in(cx.state, &contract.contract, partition))
        {
            self.park_soon(cx, key, next);
        }
    }

    /// Has a message go to a lane, if it is not there or on its way.
    pub(crate) fn park_soon(&mut self, cx: &mut Staging<'_>, key: CursorKey, offset: Offset) {
        let is_lane = cx.state.loaded(key.0).is_none_or(|known| known.lane_of().is_some());
        if !is_lane {
            self.move_soon(cx, key, offset);
        }
    }

    fn move_soon(&mut self, cx: &mut Staging<'_>, key: CursorKey, offset: Offset) {
        if self.parking.insert((key, offset)) {
            cx.signal(Signal::Park(key, offset));
        }
    }

    /// Records the ends of expired leases, and retries within the provider's window.
    pub(crate) fn end_lapsed(&mut self, cx: &mut Staging<'_>) -> Result<(), NoRoom> {
        while let Some(key) = self.lapsed.front().copied() {
            release_expired(cx, key)?;
            if let Some(retried) = retried(cx, key) {
                ledger_room(cx, record_bytes(&retried)).map_err(|_| NoRoom)?;
                stage_operation(cx, retried);
            }
            self.lapsed.pop_front();
        }
        Ok(())
    }

    /// Ends the holds of relays that ran out before they finished, and continues the fan-out of wide operations.
    pub(crate) fn end_claims(&mut self, cx: &mut Staging<'_>) {
        self.claims_wait = try_to_end_claims(cx).and_then(|()| fan_out_some(cx)).is_err();
    }

    /// When the first hold of a relay runs out; now if a fan-out is in progress.
    pub(crate) fn claims_due(&self, cx: View<'_>) -> Option<LogTime> {
        if !cx.state.ledger().fanout.is_empty() && !self.claims_wait {
            return Some(cx.now);
        }
        let first = cx.state.ledger().next_claim().filter(|_| !self.claims_wait);
        first.map(|(ends, _)| ends.plus_us(1))
    }
}

/// The operation of a cursor's next message after a retry within the provider's window, if it is due for one.
fn retried(cx: &Staging<'_>, key: CursorKey) -> Option<Arc<Operation>> {
    let start = cx.state.loaded(key.0)?.start;
    let next = cx.state.cursor(key).unwrap_or_default().next.max(start);
    let known = cx.state.ledger().at(key.1, key.0, next)?;
    (known.effect == Effect::Unknown && retries_by_itself(cx, known)).then(|| {
        let mut retried = Operation::clone(known);
        unresolved::retry(&mut retried, cx.moment());
        Arc::new(retried)
    })
}

/// Moves a cursor over messages that went elsewhere.
pub(crate) fn pass_aside(cx: &mut Staging<'_>, key: CursorKey) -> Result<(), NoRoom> {
    let (partition, group) = key;
    let ledger = cx.state.ledger();
    if ledger.contract(group).is_none() {
        return Ok(());
    }
    let Some(cursor) = cx.state.cursor(key) else { return Ok(()) };
    if live_lease(&cursor, cx.now).is_some() {
        return Ok(());
    }
    let start = cx.state.loaded(partition).map_or(Offset(0), |known| known.start);
    let from = cursor.next.max(start);
    let aside = ledger.within(group, partition, from..Offset(u64::MAX));
    let next = aside.fold(from, |next, (offset, operation)| {
        let is_next = offset == next && ledger.place_of(operation, partition, offset) == Place::Aside;
        if is_next { next.next() } else { next }
    });
    if next > from {
        cx.room(DELTA_BYTES)?;
        let state = CursorState { next, ..CursorState::default() };
        cx.stage_cursor(key, Cause::Ack, state);
    }
    Ok(())
}

/// How far a cursor is moved that somebody wants at `next`. Under a contract what nobody proved is only passed where they
/// said so (`skip`), and its operations are given up.
pub(crate) fn skip_to(
    cx: &mut Staging<'_>,
    key: CursorKey,
    next: Offset,
    skip: bool,
) -> Result<Offset, Wait> {
    let (partition, group) = key;
    if cx.state.ledger().contract(group).is_none() {
        return Ok(next);
    }
    let at = cx.state.cursor(key).map(|cursor| cursor.next);
    if !skip {
        // It was no way forward when that was decided. Others may have moved the cursor back since.
        return Ok(at.map_or(next, |at| next.min(at)));
    }
    let span = at.unwrap_or(Offset(0))..next;
    give_up_open(cx, group, Some((partition, span)), "passed by a seek")?;
    Ok(next)
}

/// How many messages from a cursor on can be handed out at most: none behind one that holds the group up.
pub(crate) fn most_under_contract(state: &State, partition: &Partition, group: GroupId, next: Offset) -> u32 {
    let ledger = state.ledger();
    let mut known = ledger.within(group, partition.id, next..partition.next);
    let held_up = known.find(|(offset, _)| ledger.holds_up(group, partition, *offset));
    held_up.map_or(u32::MAX, |(offset, _)| u32::try_from(offset.0 - next.0).unwrap_or(u32::MAX))
}

/// Counts an expired lease as a failure and removes it from its cursor, so that it counts once.
fn release_expired(cx: &mut Staging<'_>, key @ (_, group): CursorKey) -> Result<(), NoRoom> {
    let cursor = cx
        .state
        .resident_cursor(key)
        .filter(|_| cx.state.ledger().contract(group).is_some())
        .unwrap_or_default();
    let Some(lease) = cursor.lease.filter(|lease| lease.expires < cx.now) else { return Ok(()) };
    note_unannounced_runs(cx, key, &lease)?;
    let charged = charged_for_expiry(cx, key, &lease);
    ledger_room(cx, DELTA_BYTES + HISTORY_BYTES + charged.as_deref().map_or(0, record_bytes))
        .map_err(|_| NoRoom)?;
    stage_operations(cx, charged.into_iter().collect());
    stage_expiry(cx, key, &cursor);
    let state = CursorState { lease: None, ..cursor };
    cx.stage_cursor(key, Cause::Return, state);
    Ok(())
}

/// Under `attempt: "optional"`, the worker of an expired lease may have run any of its messages. Call again after `NoRoom`.
pub(crate) fn note_unannounced_runs(
    cx: &mut Staging<'_>,
    (partition, group): CursorKey,
    lease: &Lease,
) -> Result<(), NoRoom> {
    if lease.expires == LogTime(0) {
        return Ok(()); // ended by a restore, not by its worker
    }
    let mut from = Offset(0);
    loop {
        let ledger = cx.state.ledger();
        let found = ledger.within(group, partition, from..lease.end.next()).find(|(offset, known)| {
            unresolved::may_have_run(known, Some(lease.id), contract_for(cx.state, known))
                && ledger.delivery(known, partition, *offset).is_some_and(|own| own.lease == lease.id)
                && !was_freed_during(known, lease)
        });
        let Some((offset, mut next)) = found.map(|(offset, known)| (offset, Operation::clone(known))) else {
            break;
        };
        unresolved::note_run(&mut next, taken_at(lease.id), cx.moment());
        ledger_room(cx, record_bytes(&next)).map_err(|_| NoRoom)?;
        stage_operation(cx, Arc::new(next));
        from = offset.next();
    }
    Ok(())
}

/// Whether an operation was reopened, reconciled or released during a lease, whose worker was not allowed to act.
fn was_freed_during(operation: &Operation, lease: &Lease) -> bool {
    operation.effect == Effect::Pending
        && operation.owner.is_none()
        && operation.times.effect > taken_at(lease.id)
}

fn try_to_end_claims(cx: &mut Staging<'_>) -> Result<(), NoRoom> {
    let mut messages = 0;
    while let Some((ends, id)) = cx.state.ledger().next_claim()
        && messages < MESSAGES_PER_TURN
        && ends < cx.now
    {
        let Some(known) = cx.state.ledger().operations.get(&id) else { return Ok(()) };
        messages += 1 + known.deliveries.len();
        let mut ended = Arc::clone(known);
        let (contract, time) = (contract_for(cx.state, known), cx.moment());
        let next = Arc::make_mut(&mut ended);
        if steps::ends_with(next, None) {
            steps::lease_end(next, time);
        } else if contract.boundary == Boundary::Handoff && next.handoff.is_some() {
            next.owner = None; // the contract is already satisfied
        } else {
            if unresolved::may_have_run(next, None, contract) {
                unresolved::note_run(next, known.times.reserved, time);
            }
            budget::charge(next, contract, "the claim expired", time);
            follow_termination(cx.state, known, next);
        }
        cx.room(record_bytes(&ended))?;
        stage_operation(cx, ended);
    }
    Ok(())
}

/// The operation that an expired lease counts against, with the failure applied.
fn charged_for_expiry(
    cx: &Staging<'_>,
    (partition, group): CursorKey,
    lease: &Lease,
) -> Option<Arc<Operation>> {
    if lease.expires == LogTime(0) {
        return None; // ended by a restore, not by its worker
    }
    let ledger = cx.state.ledger();
    let mut leased = ledger.within(group, partition, Offset(0)..lease.end.next());
    let (known, delivery) = leased.find_map(|(offset, known)| {
        let delivery = ledger.delivery(known, partition, offset)?;
        let is_finished = Passage::of(known, delivery.place, ledger.contract_of(known)).is_open();
        (!is_finished).then_some((known, delivery))
    })?;
    if delivery.lease != lease.id || known.acks.unproven.is_some() || owner_lives(cx, known) {
        return None;
    }
    // A lease's time has only milliseconds, so a termination just before it would seem to be during it.
    if was_freed_during(known, lease) && !failure_step::is_missing(known) {
        return None;
    }
    // Duplicates that expire together are one failure.
    let is_new_failure =
        known.owner.is_some_and(|owner| owner.lease() == Some(lease.id)) || delivery.count > known.failures;
    let (contract, time, mut next) = (contract_for(cx.state, known), cx.moment(), Arc::clone(known));
    let event = || Event::new(EventKind::Failed, time).decided("", "the lease expired");
    match Standing::of(known) {
        Standing::Received | Standing::Reserved | Standing::PendingEffect if is_new_failure => {
            charge(Arc::make_mut(&mut next), contract, "the lease expired", time);
        }
        Standing::Confirmed if local_commit::is_awaited(known) => {
            local_commit::count_failure(Arc::make_mut(&mut next), event());
        }
        Standing::Terminal if failure_step::is_missing(known) => {
            failure_step::was_delivered(known)
                .then(|| failure_step::count_failure(Arc::make_mut(&mut next), event()))?;
        }
        Standing::Conflicting if is_new_failure => {
            charge(Arc::make_mut(&mut next), contract, &known.reason, time)
        }
        Standing::Terminal
            if (1..=delivery.count).contains(&contract.terminal_after)
                && known.termination.exhausted.is_none() =>
        {
            Arc::make_mut(&mut next).termination.edit().exhausted = Some(time);
        }
        _ => return None,
    }
    follow_termination(cx.state, known, Arc::make_mut(&mut next));
    Some(next)
}
