//! Propagates a state change of an operation with many messages to its partitions, one slice per step.
//!
//! The operation changes in one record, and pops and acknowledgements always consult it, so the delay affects liveness only:
//! waiting acknowledgements commit, and blocked partitions become ready, a few steps later. Recovery queues every wide
//! operation that it loads, so a crash between two slices loses nothing.

use std::collections::BTreeMap;

use super::perform::PASSING_BYTES;
use crate::broker::core::{Block, Core};
use crate::broker::journal::Journal;
use crate::broker::pop::NoRoom;
use crate::broker::state::Touched;
use crate::format::ledger::{Operation, Place};
use crate::types::OperationId;

/// Messages of one operation that are handled in one step.
const MESSAGES_PER_SLICE: usize = 128;

/// Whether an operation has too many messages to handle in one step.
pub(super) fn is_wide(operation: &Operation) -> bool {
    operation.deliveries.len() > MESSAGES_PER_SLICE
}

/// Wide operations whose last change has not reached all partitions, each with its next list position.
#[derive(Debug, Default)]
pub(super) struct Fanout(BTreeMap<OperationId, usize>);

impl Fanout {
    pub(super) fn start(&mut self, id: OperationId) {
        self.0.insert(id, 0);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<J: Journal> Core<J> {
    /// Handles one slice of any queued operation.
    pub(super) fn fan_out_some(&mut self) -> Result<(), NoRoom> {
        let first = self.state.ledger.fanout.0.keys().next().copied();
        first.map_or(Ok(()), |id| self.fan_out(id))
    }

    /// Blocks a command until the last change of an operation has reached all of its partitions.
    pub(super) fn await_fanout(&mut self, id: OperationId) -> Result<(), Block> {
        if !self.state.ledger.fanout.0.contains_key(&id) {
            return Ok(());
        }
        Err(self.fan_out(id).map_or(Block::Room, |()| Block::Yield))
    }

    fn fan_out(&mut self, id: OperationId) -> Result<(), NoRoom> {
        for _ in 0..MESSAGES_PER_SLICE {
            self.room(PASSING_BYTES)?;
            let ledger = &mut self.state.ledger;
            let Some(next) = ledger.fanout.0.get_mut(&id) else { break };
            let known = ledger.operations.get(&id);
            let Some((group, delivery)) =
                known.and_then(|known| Some((known.group, *known.deliveries.get(*next)?)))
            else {
                ledger.fanout.0.remove(&id);
                break;
            };
            *next += 1;
            if delivery.place != Place::Passed && self.state.groups.contains_key(&group) {
                self.close_hole((delivery.partition, group));
                self.hand_unknown_back((delivery.partition, group));
                self.state.touched.push(Touched::Cursor(delivery.partition, group));
            }
        }
        Ok(())
    }
}
