//! `completed` acks without evidence.
//!
//! The gate rejects such an ack, but it shows that a handler ran, so the effect may exist. The worker can still supply evidence
//! while its lease lives. If the lease ends first, the effect is indeterminate and the message is not delivered again.

use smol_str::format_smolstr;

use super::notes::Note;
use super::steps::Standing;
use crate::format::ledger::{Effect, Operation};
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
    let (lease, _) = Note::UnprovenAck.get(operation).filter(|_| contradicts_completion(operation))?;
    u128::from_str_radix(lease, 16).ok().map(LeaseId)
}

/// Records a rejected ack. Without a lease to wait for, the effect is indeterminate at once.
pub(in crate::broker) fn record(operation: &mut Operation, lease: Option<LeaseId>, time: WallTime) {
    match lease {
        Some(lease) => Note::UnprovenAck.set(operation, format_smolstr!("{:x}", lease.0), time),
        None => make_indeterminate(operation, time),
    }
}

pub(super) fn make_indeterminate(operation: &mut Operation, time: WallTime) {
    Note::UnprovenAck.remove(operation);
    // No owner raised the fence since the last decision, and the next decision has to be able to name this run.
    if operation.owner.is_none() && Note::Decisions.is_on(operation) {
        operation.fence += 1;
    }
    operation.reason = REASON.into();
    (operation.effect, operation.times.effect) = (Effect::Unknown, time);
}
