//! Stages the records of operations.

use std::sync::Arc;

use comb_storage::format::alike;
use comb_storage::format::delta::Delta;
use comb_storage::format::ledger::{LedgerDelta, Operation};
use comb_storage::types::OperationId;

use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::Table;
use crate::state::journal::Fit;

/// Operations as a unit leaves them that is being decided, in the order in which they were named.
pub(crate) type Ahead = Table<OperationId, Arc<Operation>>;

/// Whether records of so many bytes fit the open group. What may take more than any group has gets one of its own: that is
/// a bound for it, and an operation that was let in by an older version is below the limit all the same.
pub(crate) fn ledger_room(cx: &Staging<'_>, bytes: u64) -> Result<(), Wait> {
    let fit = match cx.journal.fits(0, bytes) {
        Fit::TooLarge { limit } => cx.journal.fits(0, limit),
        fit => fit,
    };
    if fit == Fit::Later { Err(Wait::Room) } else { Ok(()) }
}

/// Stages an operation as it is from now on; its room was made sure of.
pub(crate) fn stage_operation(cx: &mut Staging<'_>, operation: Arc<Operation>) {
    cx.alert_on_changes(std::slice::from_ref(&operation));
    cx.stage_one(&Delta::Ledger(LedgerDelta::Operation(operation)));
}

/// Stages many, in their order.
pub(crate) fn stage_operations(cx: &mut Staging<'_>, operations: Vec<Arc<Operation>>) {
    cx.alert_on_changes(&operations);
    alike::into_records(operations).into_iter().for_each(|record| cx.stage_one(&Delta::Ledger(record)));
}
