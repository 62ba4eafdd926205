//! Stages the records of operations.

use std::sync::Arc;

use crate::broker::protocol::step::Wait;
use crate::broker::staging::Staging;
use crate::broker::state::Table;
use crate::broker::state::journal::Fit;
use crate::format::alike;
use crate::format::delta::Delta;
use crate::format::ledger::{LedgerDelta, Operation};
use crate::types::OperationId;

/// Operations as a unit leaves them that is being decided, in the order in which they were named.
pub(in crate::broker) type Ahead = Table<OperationId, Arc<Operation>>;

/// Whether records of so many bytes fit the open group. What may take more than any group has gets one of its own: that is
/// a bound for it, and an operation that was let in by an older version is below the limit all the same.
pub(in crate::broker) fn ledger_room(cx: &Staging<'_>, bytes: u64) -> Result<(), Wait> {
    let fit = match cx.journal.fits(0, bytes) {
        Fit::TooLarge { limit } => cx.journal.fits(0, limit),
        fit => fit,
    };
    if fit == Fit::Later { Err(Wait::Room) } else { Ok(()) }
}

/// Stages an operation as it is from now on; its room was made sure of.
pub(in crate::broker) fn stage_operation(cx: &mut Staging<'_>, operation: Arc<Operation>) {
    cx.alert_on_changes(std::slice::from_ref(&operation));
    cx.stage_one(&Delta::Ledger(LedgerDelta::Operation(operation)));
}

/// Stages many, in their order.
pub(in crate::broker) fn stage_operations(cx: &mut Staging<'_>, operations: Vec<Arc<Operation>>) {
    cx.alert_on_changes(&operations);
    alike::into_records(operations).into_iter().for_each(|record| cx.stage_one(&Delta::Ledger(record)));
}
