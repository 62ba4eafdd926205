//! What the caller of the current step may see (ADR 28).
//!
//! Code that resolves an id from a request, or walks over queues, must treat a queue that fails these checks as absent.
//! Background work has no caller and sees everything.

use super::Staging;
use crate::auth::QueueScope;
use crate::types::{PartitionId, QueueId};

impl<J> Staging<'_, J> {
    /// The authenticated subject, for the ledger.
    pub(in crate::broker) fn subject(&self) -> Option<&str> {
        self.identity?.subject()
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
            || self.state.partitions.get(&id).is_some_and(|partition| self.sees_queue(partition.queue))
    }
}
