//! Propagates a state change of an operation with many messages to its partitions, one slice per step.
//!
//! The operation changes in one record, and pops and acknowledgements always consult it, so the delay affects liveness only:
//! waiting acknowledgements commit, and blocked partitions become ready, a few steps later. Recovery queues every wide
//! operation that it loads, so a crash between two slices loses nothing.

use comb_storage::format::ledger::Place;
use comb_storage::types::OperationId;

use super::holes::{PASSING_BYTES, close_hole, hand_unknown_back};
use crate::protocol::step::{NoRoom, Wait};
use crate::staging::Staging;
use crate::state::Touched;
use crate::state::ledger::fanout::MESSAGES_PER_SLICE;

/// Handles one slice of any queued operation.
pub(super) fn fan_out_some(cx: &mut Staging<'_>) -> Result<(), NoRoom> {
    let first = cx.state.ledger().fanout.first();
    first.map_or(Ok(()), |id| fan_out(cx, id))
}

/// Blocks a command until the last change of an operation has reached all of its partitions.
pub(super) fn await_fanout(cx: &mut Staging<'_>, id: OperationId) -> Result<(), Wait> {
    if !cx.state.ledger().fanout.contains(id) {
        return Ok(());
    }
    Err(fan_out(cx, id).map_or(Wait::Room, |()| Wait::Yield))
}

fn fan_out(cx: &mut Staging<'_>, id: OperationId) -> Result<(), NoRoom> {
    for _ in 0..MESSAGES_PER_SLICE {
        cx.room(PASSING_BYTES)?;
        let Some((group, delivery)) = cx.state.next_in_fanout(id) else { break };
        if delivery.place != Place::Passed && cx.state.groups().contains_key(&group) {
            close_hole(cx, (delivery.partition, group));
            hand_unknown_back(cx, (delivery.partition, group));
            cx.state.touched.push(Touched::Cursor(delivery.partition, group));
        }
    }
    Ok(())
}
