//! `completed` acks without evidence.
//!
//! The gate rejects such an ack, but it shows that a handler ran, so the effect may exist. The worker can still supply evidence
//! while its lease lives. If the lease ends first, the effect is indeterminate and the message is not delivered again.

use super::history;
use super::steps::Standing;
use crate::format::ledger::Operation;
use crate::format::note;
use crate::types::{LeaseId, WallTime};

pub(in crate::broker) const REASON: &str =
    "ack_without_evidence: a worker acknowledged the message as completed without evidence";

/// Whether the record says that nothing happened. A handoff is exempt: it explains why the worker reports completion.
pub(in crate::broker) fn contradicts_completion(operation: &Operation) -> bool {
    matches!(Standing::of(operation), Standing::Received | Standing::Reserved | Standing::PendingEffect)
        && operation.handoff.is_none()
}

/// The lease during which evidence for a rejected ack can still arrive.
pub(in crate::broker) fn lease(operation: &Operation) -> Option<LeaseId> {
    note::UNPROVEN_ACK.get(operation).filter(|_| contradicts_completion(operation))
}

/// Records a rejected ack. Without a lease to wait for, the effect is indeterminate at once.
pub(in crate::broker) fn record(operation: &mut Operation, lease: Option<LeaseId>, time: WallTime) {
    match lease {
        Some(lease) => note::UNPROVEN_ACK.set(operation, &lease, time),
        None => make_indeterminate(operation, time),
    }
}

pub(super) fn make_indeterminate(operation: &mut Operation, time: WallTime) {
    note::UNPROVEN_ACK.remove(operation);
    history::doubt(operation, REASON, time);
    // No owner raised the fence since the last decision, and the next decision has to be able to name this run.
    if operation.owner.is_none() && note::DECISIONS.is_on(operation) {
        operation.fence += 1;
    }
}
