//! `completed` acks without evidence.
//!
//! The gate rejects such an ack, but it shows that a handler ran, so the effect may exist. The worker can still supply evidence
//! while its lease lives. If the lease ends first, the effect is indeterminate and the message is not delivered again.

use comb_storage::format::ledger::{Cause, Operation, UnprovenAck};
use comb_storage::types::{LeaseId, WallTime};

use super::history;
use super::steps::Standing;

/// Whether the record says that nothing happened. A handoff is exempt: it explains why the worker reports completion.
pub(crate) fn contradicts_completion(operation: &Operation) -> bool {
    matches!(Standing::of(operation), Standing::Received | Standing::Reserved | Standing::PendingEffect)
        && operation.handoff.is_none()
}

/// The lease during which evidence for a rejected ack can still arrive.
pub(crate) fn lease(operation: &Operation) -> Option<LeaseId> {
    operation.acks.unproven.as_ref().map(|ack| ack.lease).filter(|_| contradicts_completion(operation))
}

/// Records a rejected ack. Without a lease to wait for, the effect is indeterminate at once.
pub(crate) fn record(operation: &mut Operation, lease: Option<LeaseId>, time: WallTime) {
    match lease {
        Some(lease) => operation.acks.edit().unproven = Some(Box::new(UnprovenAck { lease, at: time })),
        None => make_indeterminate(operation, time),
    }
}

pub(super) fn make_indeterminate(operation: &mut Operation, time: WallTime) {
    operation.acks.clear(|acks| &mut acks.unproven);
    history::doubt(operation, Cause::UnprovenAck.reason(), time);
    // No owner raised the fence since the last decision, and the next decision has to be able to name this run.
    if operation.owner.is_none() && operation.trail.decisions.is_some() {
        operation.fence += 1;
    }
}
