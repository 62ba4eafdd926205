//! The local commit: the application has stored the confirmed result in its own database.
//!
//! The requirement is a note on the operation, so the gate, the indexes and the statement need no contract to apply it.

use std::sync::Arc;

use super::rejection::Rejection;
use super::steps::Standing;
use super::{failure_step, history, stale_commit};
use crate::format::contract::{Contract, Order};
use crate::format::ledger::{Effect, Operation};
use crate::format::note::{self, Event, Events};
use crate::types::WallTime;

/// Whether the effect is confirmed and a required local commit is not recorded.
#[inline]
pub(crate) fn is_missing(operation: &Operation) -> bool {
    operation.effect == Effect::Confirmed
        && note::COMMIT_REQUIRED.is_on(operation)
        && !note::LOCAL_COMMIT.is_on(operation)
}

/// Whether the operation cannot settle before its local commit.
#[inline]
pub(in crate::broker) fn is_awaited(operation: &Operation) -> bool {
    is_missing(operation) && !Standing::of(operation).is_settled()
}

/// Requires a local commit, unless the operation is already acknowledged.
pub(in crate::broker) fn require(operation: &mut Arc<Operation>) {
    if Standing::of(operation) != Standing::Acknowledged && !note::COMMIT_REQUIRED.is_on(operation) {
        note::COMMIT_REQUIRED.set(Arc::make_mut(operation), &[0], WallTime(0));
    }
}

/// Records the commit. The event's result, if it has one, must be the confirmed one.
pub(in crate::broker) fn record(operation: &mut Arc<Operation>, event: Event) -> Result<(), Rejection> {
    let evidence = operation.evidence.as_ref().filter(|_| operation.effect == Effect::Confirmed);
    let confirmed = &evidence.ok_or(Rejection::NotConfirmed)?.result;
    if !event.result.is_empty() && event.result != *confirmed {
        return Err(Rejection::ResultDiffers);
    }
    stale_commit::check(operation, &event)?;
    if !note::LOCAL_COMMIT.is_on(operation) {
        // The result is left out, so that the operations of a batch stay alike.
        let (time, mut details) =
            (event.at, Events { omitted: 0, list: vec![Event { result: "".into(), ..event }] });
        if details.text_bytes() == 0 {
            details.list.clear();
        }
        note::LOCAL_COMMIT.set(Arc::make_mut(operation), &details, time);
    }
    Ok(())
}

/// How often a worker failed, or lost its lease, while the local commit was awaited.
pub(crate) fn failures(operation: &Operation) -> u64 {
    note::COMMIT_REQUIRED.get(operation).map_or(0, |[failures]| failures)
}

/// Records such a failure. It never terminates the operation.
pub(in crate::broker) fn count_failure(operation: &mut Operation, event: Event) {
    history::record(operation, event);
    note::COMMIT_REQUIRED.set(operation, &[failures(operation).saturating_add(1)], WallTime(0));
}

/// Whether the commit, or the failure step, has failed so often that its message should stop blocking its partition.
pub(in crate::broker) fn should_park(operation: &Operation, contract: &Contract) -> bool {
    let is_spent = |failures: u64| (1..=failures).contains(&contract.terminal_after.into());
    contract.unknown_order == Order::Park
        && ((is_awaited(operation) && is_spent(failures(operation)))
            || (failure_step::is_missing(operation) && is_spent(failure_step::failures(operation))))
}
