//! Tracks changes to operations that have too many messages for one step.

use std::collections::BTreeMap;

use crate::format::ledger::Operation;
use crate::types::OperationId;

/// Messages of one operation that are handled in one step.
pub(in crate::broker) const MESSAGES_PER_SLICE: usize = 128;

/// Whether an operation has too many messages to handle in one step.
pub(in crate::broker) fn is_wide(operation: &Operation) -> bool {
    operation.deliveries.len() > MESSAGES_PER_SLICE
}

/// Wide operations whose last change has not reached all partitions, each with its next list position.
#[derive(Debug, Default)]
pub(in crate::broker) struct Fanout(BTreeMap<OperationId, usize>);

impl Fanout {
    pub(in crate::broker) fn first(&self) -> Option<OperationId> {
        self.0.keys().next().copied()
    }

    pub(in crate::broker) fn contains(&self, id: OperationId) -> bool {
        self.0.contains_key(&id)
    }

    /// The index of the next delivery to visit.
    pub(in crate::broker) fn position_mut(&mut self, id: OperationId) -> Option<&mut usize> {
        self.0.get_mut(&id)
    }

    pub(in crate::broker) fn finish(&mut self, id: OperationId) {
        self.0.remove(&id);
    }

    pub(in crate::broker) fn start(&mut self, id: OperationId) {
        self.0.insert(id, 0);
    }

    pub(in crate::broker) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
