//! The failure step: the application has acted on an operation that was terminated without an effect.
//!
//! The message of such an operation stays where it is and is delivered again, until a `conclude` step lets it take the
//! terminal route. Whether the step is due follows from the operation alone, so a late result withdraws it.

use super::history;
use super::verdict::may_have_happened;
use crate::format::ledger::{Operation, Place, Settlement};
use crate::format::note::{self, Event};
use crate::types::WallTime;

/// Whether the operation has certainly failed, and a required failure step is not recorded.
///
/// A conflicting operation has none: its message names work that belongs to another operation, which may have succeeded.
#[inline]
pub(crate) fn is_missing(operation: &Operation) -> bool {
    operation.settlement == Settlement::Terminal
        && note::FAILURE_STEP_REQUIRED.is_on(operation)
        && !note::FAILURE_STEP.is_on(operation)
        && !operation.conflicting
        && !may_have_happened(operation)
}

/// Whether the step is missing, and a message is still to be delivered for it.
#[inline]
pub(in crate::broker) fn is_awaited(operation: &Operation) -> bool {
    is_missing(operation) && operation.deliveries.iter().rev().any(|known| known.place == Place::Waiting)
}

/// Requires the step if the operation fails.
pub(in crate::broker) fn require(operation: &mut Operation) {
    if !note::FAILURE_STEP_REQUIRED.is_on(operation) {
        note::FAILURE_STEP_REQUIRED.set(operation, &[0, 0], WallTime(0));
    }
}

/// A reopened operation needs the step again if it fails again.
pub(in crate::broker) fn reset(operation: &mut Operation) {
    note::FAILURE_STEP.remove(operation);
    if note::FAILURE_STEP_REQUIRED.is_on(operation) {
        note::FAILURE_STEP_REQUIRED.set(operation, &[0, 0], WallTime(0));
    }
}

/// How often a worker failed, or lost its lease, after it had received the message for the step.
pub(crate) fn failures(operation: &Operation) -> u64 {
    note::FAILURE_STEP_REQUIRED.get(operation).map_or(0, |[failures, _]| failures)
}

/// Whether a message was delivered since the termination. Until then, acks and expired leases concern the effect.
pub(in crate::broker) fn was_delivered(operation: &Operation) -> bool {
    note::FAILURE_STEP_REQUIRED.get(operation).is_some_and(|[_, delivered]| delivered == 1)
}

pub(in crate::broker) fn note_delivery(operation: &mut Operation) {
    note::FAILURE_STEP_REQUIRED.set(operation, &[failures(operation), 1], WallTime(0));
}

/// Records a failure of the step.
pub(in crate::broker) fn count_failure(operation: &mut Operation, event: Event) {
    history::record(operation, event);
    note::FAILURE_STEP_REQUIRED.set(operation, &[failures(operation).saturating_add(1), 1], WallTime(0));
}
