//! An operation as clients see it.

use std::sync::Arc;

use crate::broker::operation::steps::Standing;
use crate::broker::protocol::evidence::OperationView;
use crate::broker::state::State;
use crate::format::ledger::Operation;
use crate::types::WallTime;

impl State {
    /// An operation with the names, the contract and the dates around it. What depends on the present moment is left
    /// open: files do not know it.
    #[must_use]
    pub fn operation_view(&self, operation: &Arc<Operation>) -> OperationView {
        let queue = self.queues.get(&operation.queue).map(|queue| Arc::clone(&queue.name));
        let group = self.group_of_letters(operation.group).map(|group| Arc::clone(&group.name));
        let cited = self.cited_version(operation);
        let queue = queue.or_else(|| cited.map(|version| Arc::clone(&version.queue)));
        let group = group.or_else(|| cited.map(|version| Arc::clone(&version.group)));
        let contract =
            cited.map(|version| &version.def.contract).or_else(|| self.ledger.contract_of(operation));
        let lease = operation.owner.and_then(|owner| owner.lease);
        let is_settled = Standing::of(operation).is_settled();
        let horizon_us = u64::from(operation.horizon_seconds) * 1_000_000;
        OperationView {
            queue: queue.unwrap_or_else(|| "".into()),
            group: group.unwrap_or_else(|| "".into()),
            contract: contract.cloned().unwrap_or_default(),
            call_before: None,
            owned_until: None,
            extensions: lease.and_then(|id| self.ledger.uses.get(&id)).map_or(0, |used| used.extensions),
            kept_until: is_settled.then(|| WallTime(operation.times.settled.0 + horizon_us)),
            operation: Arc::clone(operation),
        }
    }
}
