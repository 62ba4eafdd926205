//! The failure step: the application has acted on an operation that was terminated without an effect.
//!
//! The message of such an operation stays where it is and is delivered again, until a `conclude` step lets it take the
//! terminal route. Whether the step is due follows from the operation alone, so a late result withdraws it.

use comb_storage::format::ledger::{Event, FailureStep, Operation, Place, Settlement};

use super::history;
use super::verdict::may_have_happened;

/// Whether the operation has certainly failed, and a required failure step is not recorded.
///
/// A conflicting operation has none: its message names work that belongs to another operation, which may have succeeded.
#[inline]
pub fn is_missing(operation: &Operation) -> bool {
    operation.settlement == Settlement::Terminal
        && operation.termination.failure_step.is_some()
        && operation.termination.concluded.is_none()
        && !operation.conflicting
        && !may_have_happened(operation)
}

/// Whether the step is missing, and a message is still to be delivered for it.
#[inline]
pub(crate) fn is_awaited(operation: &Operation) -> bool {
    is_missing(operation) && operation.deliveries.iter().rev().any(|known| known.place == Place::Waiting)
}

/// Requires the step if the operation fails.
pub(crate) fn require(operation: &mut Operation) {
    operation.termination.edit().failure_step.get_or_insert_default();
}

/// A reopened operation needs the step again if it fails again.
pub(crate) fn reset(operation: &mut Operation) {
    operation.termination.clear(|it| &mut it.concluded);
    if operation.termination.failure_step.is_some() {
        operation.termination.edit().failure_step = Some(FailureStep::default());
    }
}

/// How often a worker failed, or lost its lease, after it had received the message for the step.
pub fn failures(operation: &Operation) -> u64 {
    operation.termination.failure_step.map_or(0, |step| step.failures.into())
}

/// Whether a message was delivered since the termination. Until then, acks and expired leases concern the effect.
pub(crate) fn was_delivered(operation: &Operation) -> bool {
    operation.termination.failure_step.is_some_and(|step| step.was_delivered)
}

pub(crate) fn note_delivery(operation: &mut Operation) {
    operation.termination.edit().failure_step.get_or_insert_default().was_delivered = true;
}

/// Records a failure of the step.
pub(crate) fn count_failure(operation: &mut Operation, event: Event) {
    history::record(operation, event);
    let step = operation.termination.edit().failure_step.get_or_insert_default();
    *step = FailureStep { failures: step.failures.saturating_add(1), was_delivered: true };
}
