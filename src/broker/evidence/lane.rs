//! The lane: what waits for a person, out of the way of everything behind it.
//!
//! Method: a message whose effect nobody knows, or that was given up, gets a partition of its own that only its group sees.
//! Its operation decides whether that partition can be popped: not before somebody said that the effect did not happen, or
//! opened it again. From there it is an ordinary message, with a lease, a cursor and the gate. An operation has one lane,
//! however many messages ask for it.
//!
//! Invariants:
//! - The copy, its partition, the operation and the cursor that passes the original are in one group commit.
//! - The original is passed as not completed.

use std::sync::Arc;

use comb_storage::format::contract::{Contract, Order, Route};
use comb_storage::format::delta::{Cause, CursorState, Delta, PartitionDef};
use comb_storage::format::ledger::{Delivery, Event, EventKind, Operation, Place};
use comb_storage::format::run::Packing;
use comb_storage::types::{DEFAULT_PARTITION, GroupId, LeaseId, Offset, PartitionId, is_automatic};

use super::keeper::{EvidenceKeeper, MESSAGES_PER_TURN};
use super::owners::{contract_for, end_lease, holds};
use super::stage::stage_operation;
use super::view::record_bytes;
use crate::encryption::stored_text_bytes;
use crate::operation::steps::Standing;
use crate::operation::{failure_step, history};
use crate::protocol::step::{Interrupt, Wait};
use crate::rules::dead_letter::stage_dead_letter;
use crate::staging::Staging;
use crate::staging::messages::{Copy, Fetched};
use crate::state::State;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::ledger::fanout::is_wide;

impl EvidenceKeeper {
    /// Moves an unleased message to a lane, or to the dead letters if that is the route of its exhausted operation.
    pub(crate) fn park_message(
        &mut self,
        cx: &mut Staging<'_>,
        key: CursorKey,
        offset: Offset,
    ) -> Result<(), Interrupt> {
        match try_to_park(cx, key, offset) {
            Err(block) => return Err(block.into()),
            Ok(Ok(())) => {}
            Ok(Err(cause)) => tracing::error!(
                partition = %key.0, group = %key.1, %offset, cause,
                "a message could not be set aside for review or dead-lettered; its partition is blocked \
                 until the cause is fixed"
            ),
        }
        self.parking.remove(&(key, offset));
        Ok(())
    }
}

fn try_to_park(cx: &mut Staging<'_>, key: CursorKey, offset: Offset) -> Result<Result<(), String>, Wait> {
    let (partition, group) = key;
    // Of a lease that ran out the end comes first: nobody could tell later that an attempt was open under it.
    cx.room(DELTA_BYTES).map_err(|_| Wait::Room)?;
    end_lease(cx, key);
    if cx.state.ledger().contract(group).is_none() {
        return Ok(Ok(()));
    }
    let stored = cx.state.cursor(key);
    let cursor = stored.unwrap_or_default();
    let operation = cx.state.ledger().at(group, partition, offset).cloned();
    let operation = operation.filter(|operation| {
        cx.state.ledger().place_of(operation, partition, offset) == Place::Waiting
            && match Standing::of(operation).is_settled() {
                true if !failure_step::is_missing(operation) => {
                    cx.state.ledger().awaits_routing(operation, partition, offset)
                }
                _ => stored.is_some(),
            }
    });
    let Some(operation) = operation.filter(|_| live_lease(&cursor, cx.now).is_none()) else {
        return Ok(Ok(()));
    };
    let Some(known) = cx.state.loaded(partition) else { return Ok(Ok(())) };
    let is_dead_letter = is_bound_for_dead_letters(cx.state, &operation, partition, offset);
    if known.lane_of().is_some() && !is_dead_letter {
        return Ok(Ok(()));
    }
    let next = cursor.next.max(known.start); // retention may have taken what is below
    let copy = match cx.fetch(known, offset) {
        Fetched::Copy(copy) => copy,
        Fetched::Load(block) => return Err(block),
        Fetched::Expired => return Ok(Err("the message expired".to_owned())),
        Fetched::Unreadable(cause) => return Ok(Err(cause)),
    };
    match cx.journal.fits(
        copy.run_bytes(),
        record_bytes(&operation)
            + history::growth(&operation)
            + 4 * DELTA_BYTES
            + known.name.len() as u64
            + stored_text_bytes(&operation.reason, cx.encryption.is_active()),
    ) {
        Fit::Now | Fit::Full { copies: true, .. } => {}
        Fit::Later => return Err(Wait::Room),
        Fit::Full { free_bytes, .. } => {
            return Ok(Err(format!("the disk is full: {free_bytes} bytes are free")));
        }
        Fit::TooLarge { limit } => {
            return Ok(Err(format!("its copy exceeds {limit} bytes (limits.atomic_group_bytes)")));
        }
    }
    let mut operation = with_idle_messages_aside(cx, operation);
    if is_dead_letter {
        let decrypted = cx.encryption.keys().decrypt_text(operation.id.0, &operation.reason);
        let reason = decrypted.as_deref().unwrap_or(&operation.reason);
        stage_dead_letter(cx, key, offset, &copy, operation.failures.saturating_sub(1), reason);
        history::record(Arc::make_mut(&mut operation), Event::new(EventKind::DeadLettered, cx.moment()));
        put_aside(Arc::make_mut(&mut operation), partition, offset);
        stage_operation(cx, operation);
    } else {
        stage_lane(cx, &operation, key, offset, &copy);
    }
    if next == offset {
        let state = CursorState { next: offset.next(), ..CursorState::default() };
        cx.stage_cursor(key, Cause::Nack, state);
    }
    Ok(Ok(()))
}

pub(super) fn is_bound_for_dead_letters(
    state: &State,
    operation: &Operation,
    partition: PartitionId,
    offset: Offset,
) -> bool {
    state.ledger().awaits_routing(operation, partition, offset)
        && contract_for(state, operation).terminal_route == Route::DeadLetter
}

/// Whether a message whose outcome is unknown leaves this partition for the lane, instead of blocking it.
pub(super) fn parks_in(state: &State, contract: &Contract, partition: PartitionId) -> bool {
    match contract.unknown_order {
        Order::Block => false,
        Order::Park => true,
        Order::BlockNamed => state.loaded(partition).is_some_and(|known| {
            known.lane_of().is_some() || known.name == DEFAULT_PARTITION || is_automatic(&known.name)
        }),
    }
}

/// Sets aside, in one record, the other messages of a wide operation whose lease has ended. The lane holds one copy for
/// all of them, and a record for each would repeat the whole list.
fn with_idle_messages_aside(cx: &Staging<'_>, mut operation: Arc<Operation>) -> Arc<Operation> {
    if is_wide(&operation) {
        let Operation { deliveries, lane, group, .. } = Arc::make_mut(&mut operation);
        let idle = deliveries.iter_mut().filter(|known| {
            known.place == Place::Waiting
                && Some(known.partition) != *lane
                && !holds(cx, known.lease, (known.partition, *group))
        });
        idle.take(MESSAGES_PER_TURN).for_each(|known| known.place = Place::Aside);
    }
    operation
}

/// Stages the lane of an operation with the copy of its message, and the operation.
pub(crate) fn stage_lane(
    cx: &mut Staging<'_>,
    operation: &Operation,
    (partition, group): CursorKey,
    offset: Offset,
    copy: &Copy,
) {
    let known = cx.state.loaded(partition).map(|known| (known.queue, known.name.clone()));
    let Some((queue, name)) = known else { return };
    let mut operation = operation.clone();
    put_aside(&mut operation, partition, offset);
    let lane = operation.lane.filter(|lane| is_lane_of(cx.state, *lane, group));
    let is_there = |known: &Delivery| Some(known.partition) == lane && known.place == Place::Waiting;
    if operation.deliveries.iter().any(is_there) {
        // Another message asked for the same, and waits there already.
        return stage_operation(cx, Arc::new(operation));
    }
    let original = |known: &Delivery| (known.partition, known.offset) == (partition, offset);
    if let Some(at) = operation.deliveries.iter().position(original) {
        operation.deliveries.swap(0, at); // the first one says where the copy came from
    }
    let lane = lane.unwrap_or_else(|| {
        let (lane, created) = (cx.state.next_partition(), cx.stamp());
        let empty = PartitionDef::empty(lane, queue, &name, created);
        cx.stage_one(&Delta::Partition(PartitionDef { lane_of: Some(group), ..empty }));
        lane
    });
    let offset_there = cx.stage_run(lane, Packing::NONE, &[&copy.entry], &[(copy.hash, copy.id)]);
    operation.deliveries.push(Delivery {
        partition: lane,
        offset: offset_there,
        count: 0,
        lease: LeaseId(0),
        place: Place::Waiting,
    });
    history::record(&mut operation, Event::new(EventKind::Parked, cx.moment()));
    operation.lane = Some(lane);
    stage_operation(cx, Arc::new(operation));
}

/// Whether this is still a lane of that group. One that went with its group may be in the table for a while.
pub(super) fn is_lane_of(state: &State, lane: PartitionId, group: GroupId) -> bool {
    let known = state.loaded(lane).map(|known| known.name.clone());
    known.is_some_and(|name| state.ledger().lanes.contains(&(group, name, lane)))
}

/// A message of an operation went elsewhere: cursors pass it as not completed.
pub(super) fn put_aside(operation: &mut Operation, partition: PartitionId, offset: Offset) {
    let mut deliveries = operation.deliveries.iter_mut();
    if let Some(delivery) = deliveries.find(|known| (known.partition, known.offset) == (partition, offset)) {
        delivery.place = Place::Aside;
    }
}
