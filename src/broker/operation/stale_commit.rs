//! Keeps a worker's report from a lost interval from counting as a local commit.
//!
//! A worker that runs through a restore resends the `commit` of a step whose pushes are lost. That step names no lease, so the
//! report is rejected until the message has been delivered again. From then on it cannot be told from the report of the new worker.
//! It is therefore accepted, but withdrawn once if that delivery ends without an ack, so that the step runs again.

use std::sync::Arc;

use comb_storage::format::ledger::{CommitDoubt, Operation, Place};

use super::local_commit;
use super::rejection::Rejection;
use super::step::Report;
use super::steps::Standing;

fn has_waiting_message(operation: &Operation) -> bool {
    operation.deliveries.iter().rev().any(|known| known.place == Place::Waiting)
}

/// Call it for each operation that the ledger has when a loss is recorded.
pub(crate) fn expect_delivery(operation: &mut Operation) {
    if local_commit::is_awaited(operation) {
        operation.commit.edit().doubt = Some(CommitDoubt::Undelivered);
    }
}

/// Call it when a lookup or an operator has found a result that may be from the lost interval.
pub(crate) fn note_found(operation: &mut Operation) {
    if local_commit::is_awaited(operation) {
        operation.commit.edit().doubt = Some(CommitDoubt::Delivered);
    }
}

/// Call it when a message is delivered whose local commit is in doubt.
pub(crate) fn note_delivery(operation: &mut Operation) {
    if Standing::of(operation).is_settled() || operation.commit.doubt == Some(CommitDoubt::Withdrawn) {
        return;
    }
    if operation.commit.report.is_some() {
        operation.commit.clear(|commit| &mut commit.report);
        operation.commit.edit().doubt = Some(CommitDoubt::Withdrawn);
    } else {
        operation.commit.edit().doubt = Some(CommitDoubt::Delivered);
    }
}

/// Checks a reported commit. That of an operator ends the doubt.
pub(super) fn check(operation: &mut Arc<Operation>, report: &Report) -> Result<(), Rejection> {
    match operation.commit.doubt {
        Some(_) if !report.by.is_empty() => Arc::make_mut(operation).commit.clear(|commit| &mut commit.doubt),
        Some(CommitDoubt::Undelivered) if has_waiting_message(operation) => {
            return Err(Rejection::CommitBeforeRestore);
        }
        _ => {}
    }
    Ok(())
}
