//! What the caller of the current step may see (ADR 28).
//!
//! Code that resolves an id from a request, or walks over queues, must treat a queue that fails these checks as absent.
//! Background work has no caller and sees everything.

use super::Staging;
use crate::auth::QueueScope;
use crate::broker::protocol::RequestError;
use crate::types::{GroupId, PartitionId, QueueId};

impl Staging<'_> {
    /// The authenticated subject, for the ledger.
    pub(in crate::broker) fn subject(&self) -> Option<&str> {
        self.identity?.subject()
    }

    /// Whether the caller's token may decide outcomes under the group's current contract. `None` without a token or a contract.
    pub(in crate::broker) fn may_decide(&self, group: GroupId) -> Option<bool> {
        Some(self.identity?.may_decide(&self.state.ledger.contract(group)?.current()?.contract.reconciler))
    }

    /// Call in the step that changes or ends a contract, which may be newer than the one that the service checked.
    pub(in crate::broker) fn recheck_contract_owner(&self, group: GroupId) -> Result<(), RequestError> {
        let current = self.state.ledger.contract(group).and_then(|bound| bound.current());
        match (self.identity, current.map(|version| &version.contract.reconciler)) {
            (Some(caller), Some(owner)) if !caller.may_decide(owner) => Err(RequestError::NotContractOwner {
                owner: owner.to_string(),
                has_reconcile_claim: caller.reconcile,
            }),
            _ => Ok(()),
        }
    }

    /// `None` allows all queues.
    pub(in crate::broker) fn scope(&self) -> Option<&QueueScope> {
        self.identity?.scope()
    }

    pub(in crate::broker) fn sees(&self, queue: &str) -> bool {
        self.scope().is_none_or(|scope| scope.contains(queue))
    }

    pub(in crate::broker) fn sees_queue(&self, id: QueueId) -> bool {
        self.scope().is_none() || self.state.queues.get(&id).is_some_and(|queue| self.sees(&queue.name))
    }

    pub(in crate::broker) fn sees_partition(&self, id: PartitionId) -> bool {
        self.scope().is_none()
            || self.state.loaded(id).is_some_and(|partition| self.sees_queue(partition.queue))
    }
}
