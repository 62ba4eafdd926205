//! Keeps a worker's report from a lost interval from counting as a local commit.
//!
//! A worker that runs through a restore resends the `commit` of a step whose pushes are lost. That step names no lease, so the
//! report is rejected until the message has been delivered again. From then on it cannot be told from the report of the new worker.
//! It is therefore accepted, but withdrawn once if that delivery ends without an ack, so that the step runs again.

use std::sync::Arc;

use super::local_commit;
use super::rejection::Rejection;
use super::steps::Standing;
use crate::format::ledger::{Operation, Place};
use crate::format::note::{self, COMMIT_IN_DOUBT, Event};
use crate::types::WallTime;

const UNDELIVERED: [u64; 1] = [0];
const DELIVERED: [u64; 1] = [1];
const WITHDRAWN: [u64; 1] = [2];

fn has_waiting_message(operation: &Operation) -> bool {
    operation.deliveries.iter().rev().any(|known| known.place == Place::Waiting)
}

/// Call it for each operation that the ledger has when a loss is recorded.
pub(in crate::broker) fn expect_delivery(operation: &mut Operation) {
    if local_commit::is_awaited(operation) {
        COMMIT_IN_DOUBT.set(operation, &UNDELIVERED, WallTime(0));
    }
}

/// Call it when a lookup or an operator has found a result that may be from the lost interval.
pub(in crate::broker) fn note_found(operation: &mut Operation) {
    if local_commit::is_awaited(operation) {
        COMMIT_IN_DOUBT.set(operation, &DELIVERED, WallTime(0));
    }
}

/// Call it when a message is delivered whose operation has the note.
pub(in crate::broker) fn note_delivery(operation: &mut Operation) {
    if Standing::of(operation).is_settled() || COMMIT_IN_DOUBT.get(operation) == Some(WITHDRAWN) {
        return;
    }
    if note::LOCAL_COMMIT.is_on(operation) {
        note::LOCAL_COMMIT.remove(operation);
        COMMIT_IN_DOUBT.set(operation, &WITHDRAWN, WallTime(0));
    } else {
        COMMIT_IN_DOUBT.set(operation, &DELIVERED, WallTime(0));
    }
}

/// Checks a reported commit. That of an operator ends the doubt.
pub(super) fn check(operation: &mut Arc<Operation>, report: &Event) -> Result<(), Rejection> {
    match COMMIT_IN_DOUBT.get(operation) {
        Some(_) if !report.by.is_empty() => COMMIT_IN_DOUBT.remove(Arc::make_mut(operation)),
        Some(UNDELIVERED) if has_waiting_message(operation) => return Err(Rejection::CommitBeforeRestore),
        _ => {}
    }
    Ok(())
}
