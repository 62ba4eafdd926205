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

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashSet;

use super::budget;
use super::steps::{self, Standing};
use super::view::record_bytes;
use crate::broker::ack::{CursorKey, live_lease};
use crate::broker::core::{Block, Caller, Core, Work};
use crate::broker::journal::{DELTA_BYTES, Journal};
use crate::broker::pop::NoRoom;
use crate::broker::state::Partition;
use crate::format::contract::{Boundary, Order};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta};
use crate::format::ledger::{LedgerDelta, Place};
use crate::types::{GroupId, LeaseId, LogTime, Offset, OperationId, WallTime};

/// What follows from the state and is yet to be done.
#[derive(Debug, Default)]
pub(in crate::broker) struct Pending {
    /// Cursors whose lease ran out while something hung on it.
    lapsed: VecDeque<CursorKey>,
    /// Messages on their way to a lane.
    pub(super) parking: HashSet<(CursorKey, Offset)>,
    /// The hold of a relay could not be ended for want of room.
    claims_wait: bool,
    pub(super) backlogs: super::horizon::Backlogs,
    /// The settled operation that was looked at last for the archive.
    pub(super) archived: (WallTime, OperationId),
    /// When the next walk over them begins.
    pub(super) archive_again: LogTime,
    /// The highest fence of those that left memory since the start. Their operations may begin anew, beyond their horizon.
    pub(in crate::broker) fence_left: u64,
    /// The wall clock as it was read last, and when that was.
    pub(super) wall: Cell<(LogTime, WallTime)>,
}

impl Pending {
    /// Whether something waits for room.
    pub(in crate::broker) fn wants_room(&self) -> bool {
        !self.lapsed.is_empty() || self.claims_wait
    }
}

impl<J: Journal> Core<J> {
    /// Stages a cursor of a contracted group, and what it means. All of it fits `DELTA_BYTES`.
    pub(in crate::broker) fn stage_contracted(&mut self, delta: &CursorDelta) {
        let key = (delta.partition, delta.group);
        let (partition, group) = key;
        let before = self.state.cursors.get(&key).unwrap_or_default();
        let next = delta.state.next;
        self.stage_one(&Delta::Cursor(*delta));
        let passes = self.state.ledger.within(group, partition, Offset(0)..next).next().is_some();
        if next > before.next && passes {
            let time = self.moment();
            self.stage_one(&Delta::Ledger(LedgerDelta::Passed { partition, group, next, time }));
        }
        let kept = delta.state.lease.map(|lease| lease.id);
        if let Some(lease) = before.lease.map(|lease| lease.id)
            && kept != Some(lease)
            && self.state.ledger.ends_with(key, lease)
        {
            self.stage_lease_end(key, lease);
        }
        if next < before.next {
            // It may have been moved back before, from further on.
            let offset =
                self.state.ledger.floors.get(&key).map_or(before.next, |floor| before.next.max(*floor));
            self.stage_one(&Delta::Ledger(LedgerDelta::Floor { partition, group, offset }));
        }
    }

    /// A pair of partition and group was looked at: is there something that ends, or is to go out of the way?
    pub(in crate::broker) fn watch(&mut self, key: CursorKey) {
        let (partition, group) = key;
        let Some(contract) = self.state.ledger.contract(group).and_then(|bound| bound.current()) else {
            return;
        };
        let cursor = self.state.cursors.get(&key).unwrap_or_default();
        if live_lease(&cursor, self.now).is_some() {
            return;
        }
        let ledger = &self.state.ledger;
        if cursor.lease.is_some()
            && ledger.within(group, partition, Offset(0)..Offset(u64::MAX)).next().is_some()
        {
            return self.evidence.lapsed.push_back(key);
        }
        let start = self.state.partitions.get(&partition).map_or(Offset(0), |known| known.start);
        let next = cursor.next.max(start);
        let Some(operation) = ledger.at(group, partition, next) else { return };
        if self.is_bound_for_dead_letters(operation, partition, next) {
            self.move_soon(key, next);
        } else if ledger.awaits_routing(operation, partition, next)
            || (contract.contract.unknown_order == Order::Park
                && Standing::of(operation) == Standing::Indeterminate)
        {
            self.park_soon(key, next);
        }
    }

    /// Has a message go to a lane, if it is not there or on its way.
    pub(in crate::broker) fn park_soon(&mut self, key: CursorKey, offset: Offset) {
        let is_lane = self.state.partitions.get(&key.0).is_none_or(|known| known.lane_of().is_some());
        if !is_lane {
            self.move_soon(key, offset);
        }
    }

    fn move_soon(&mut self, key: CursorKey, offset: Offset) {
        if self.evidence.parking.insert((key, offset)) {
            self.resumed.push_back((Caller(0), Work::Park(key, offset)));
        }
    }

    /// Moves a cursor over messages that went elsewhere.
    pub(in crate::broker) fn pass_aside(&mut self, key: CursorKey) -> Result<(), NoRoom> {
        let (partition, group) = key;
        let ledger = &self.state.ledger;
        if ledger.contract(group).is_none() {
            return Ok(());
        }
        let Some(cursor) = self.state.cursors.get(&key) else { return Ok(()) };
        if live_lease(&cursor, self.now).is_some() {
            return Ok(());
        }
        let start = self.state.partitions.get(&partition).map_or(Offset(0), |known| known.start);
        let from = cursor.next.max(start);
        let aside = ledger.within(group, partition, from..Offset(u64::MAX));
        let next = aside.fold(from, |next, (offset, operation)| {
            let is_next = offset == next && ledger.place_of(operation, partition, offset) == Place::Aside;
            if is_next { next.next() } else { next }
        });
        if next > from {
            self.room(DELTA_BYTES)?;
            let state = CursorState { next, ..CursorState::default() };
            self.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Ack, state }));
        }
        Ok(())
    }

    /// How far a cursor is moved that somebody wants at `next`. Under a contract what nobody proved is only passed where they
    /// said so (`skip`), and its operations are given up.
    pub(in crate::broker) fn skip_to(
        &mut self,
        key: CursorKey,
        next: Offset,
        skip: bool,
    ) -> Result<Offset, Block> {
        let (partition, group) = key;
        if self.state.ledger.contract(group).is_none() {
            return Ok(next);
        }
        let at = self.state.cursors.get(&key).map(|cursor| cursor.next);
        if !skip {
            // It was no way forward when that was decided. Others may have moved the cursor back since.
            return Ok(at.map_or(next, |at| next.min(at)));
        }
        let span = at.unwrap_or(Offset(0))..next;
        self.give_up_open(group, Some((partition, span)), "passed by a seek")?;
        Ok(next)
    }

    /// How many messages from a cursor on can be handed out at most: none behind one that holds the group up.
    pub(in crate::broker) fn most_under_contract(
        &self,
        partition: &Partition,
        group: GroupId,
        next: Offset,
    ) -> u32 {
        let ledger = &self.state.ledger;
        let mut known = ledger.within(group, partition.id, next..partition.next);
        let held_up = known.find(|(offset, _)| ledger.holds_up(group, partition, *offset));
        held_up.map_or(u32::MAX, |(offset, _)| u32::try_from(offset.0 - next.0).unwrap_or(u32::MAX))
    }

    /// Records the ends of leases that ran out.
    pub(in crate::broker) fn end_lapsed(&mut self) -> Result<(), NoRoom> {
        while let Some(key) = self.evidence.lapsed.front().copied() {
            self.release_expired(key)?;
            self.evidence.lapsed.pop_front();
        }
        Ok(())
    }

    /// Counts an expired lease as a failure and removes it from its cursor, so that it counts once.
    fn release_expired(&mut self, key @ (partition, group): CursorKey) -> Result<(), NoRoom> {
        let cursor = self
            .state
            .cursors
            .get(&key)
            .filter(|_| self.state.ledger.contract(group).is_some())
            .unwrap_or_default();
        let Some(lease) = cursor.lease.filter(|lease| lease.expires < self.now) else { return Ok(()) };
        let charged = self.charged_for_expiry(key, &lease);
        self.ledger_room(DELTA_BYTES + charged.as_deref().map_or(0, record_bytes)).map_err(|_| NoRoom)?;
        self.stage_operations(charged.as_slice());
        let state = CursorState { lease: None, ..cursor };
        self.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Return, state }));
        Ok(())
    }

    /// Records the end of a cursor's lease, if it ran out and something hung on it. Takes `DELTA_BYTES`.
    pub(super) fn end_lease(&mut self, key: CursorKey) {
        let lease = self.state.cursors.get(&key).and_then(|cursor| cursor.lease);
        let Some(lease) = lease.filter(|lease| lease.expires < self.now) else { return };
        if self.state.ledger.ends_with(key, lease.id) {
            self.stage_lease_end(key, lease.id);
        }
    }

    fn stage_lease_end(&mut self, (partition, group): CursorKey, lease: LeaseId) {
        let time = self.moment();
        let mut ending = self.state.ledger.ending_with((partition, group), lease);
        ending.iter_mut().for_each(|operation| steps::lease_end(Arc::make_mut(operation), time));
        self.alert_on_changes(&ending);
        self.stage_one(&Delta::Ledger(LedgerDelta::LeaseEnded { partition, group, lease, time }));
    }

    /// Ends the holds of relays that ran out before they finished, and continues the fan-out of wide operations.
    pub(in crate::broker) fn end_claims(&mut self) {
        self.evidence.claims_wait = self.try_to_end_claims().and_then(|()| self.fan_out_some()).is_err();
    }

    fn try_to_end_claims(&mut self) -> Result<(), NoRoom> {
        let mut messages = 0;
        while let Some((ends, id)) = self.state.ledger.next_claim()
            && messages < super::MESSAGES_PER_TURN
            && ends < self.now
        {
            let Some(known) = self.state.ledger.operations.get(&id) else { return Ok(()) };
            messages += 1 + known.deliveries.len();
            let mut ended = Arc::clone(known);
            let (contract, time) = (self.contract_for(known), self.moment());
            let next = Arc::make_mut(&mut ended);
            if steps::ends_with(next, None) {
                steps::lease_end(next, time);
            } else if contract.boundary == Boundary::Handoff && next.handoff.is_some() {
                next.owner = None; // the contract is already satisfied
            } else {
                budget::charge(next, &contract, "the claim expired", time);
            }
            self.room(record_bytes(&ended))?;
            self.stage_operation(ended);
        }
        Ok(())
    }

    /// When the first hold of a relay runs out; now if a fan-out is in progress.
    pub(in crate::broker) fn claims_due(&self) -> Option<LogTime> {
        if !self.state.ledger.fanout.is_empty() && !self.evidence.claims_wait {
            return Some(self.now);
        }
        let first = self.state.ledger.next_claim().filter(|_| !self.evidence.claims_wait);
        first.map(|(ends, _)| ends.plus_us(1))
    }
}
