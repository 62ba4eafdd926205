//! Tracks changes to operations that have too many messages for one step.

use std::collections::BTreeMap;

use comb_storage::format::ledger::{Delivery, Operation};
use comb_storage::types::{GroupId, OperationId};

use super::Ledger;
use crate::state::State;

/// Messages of one operation that are handled in one step.
pub(crate) const MESSAGES_PER_SLICE: usize = 128;

/// Whether an operation has too many messages to handle in one step.
pub(crate) fn is_wide(operation: &Operation) -> bool {
    operation.deliveries.len() > MESSAGES_PER_SLICE
}

/// Wide operations whose last change has not reached all partitions, each with its next list position.
#[derive(Debug, Default)]
pub(crate) struct Fanout(BTreeMap<OperationId, usize>);

impl Fanout {
    pub(crate) fn first(&self) -> Option<OperationId> {
        self.0.keys().next().copied()
    }

    pub(crate) fn contains(&self, id: OperationId) -> bool {
        self.0.contains_key(&id)
    }

    pub(super) fn finish(&mut self, id: OperationId) {
        self.0.remove(&id);
    }

    pub(super) fn start(&mut self, id: OperationId) {
        self.0.insert(id, 0);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl State {
    /// Advances the fan-out of an operation by one delivery, and ends it after the last.
    pub(crate) fn next_in_fanout(&mut self, id: OperationId) -> Option<(GroupId, Delivery)> {
        let Ledger { fanout, operations, .. } = &mut self.ledger;
        let position = fanout.0.get_mut(&id)?;
        let next =
            operations.get(&id).and_then(|known| Some((known.group, *known.deliveries.get(*position)?)));
        *position += 1;
        if next.is_none() {
            fanout.finish(id);
        }
        next
    }
}
