//! The local commit: the application has stored the confirmed result in its own database.
//!
//! The requirement is stored with the operation, so the gate, the indexes and the statement need no contract to apply it.

use std::sync::Arc;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{CommitReport, Effect, Event, EventKind, Events, Operation};

use super::rejection::Rejection;
use super::step::Report;
use super::steps::{Context, Standing};
use super::{failure_step, history, stale_commit};

/// Whether the effect is confirmed and a required local commit is not recorded.
#[inline]
pub fn is_missing(operation: &Operation) -> bool {
    operation.effect == Effect::Confirmed && operation.commit.is_required && operation.commit.report.is_none()
}

/// Whether the operation cannot settle before its local commit.
#[inline]
pub(crate) fn is_awaited(operation: &Operation) -> bool {
    is_missing(operation) && !Standing::of(operation).is_settled()
}

/// Requires a local commit, unless the operation is already acknowledged.
pub(crate) fn require(operation: &mut Arc<Operation>) {
    if Standing::of(operation) != Standing::Acknowledged && !operation.commit.is_required {
        Arc::make_mut(operation).commit.edit().is_required = true;
    }
}

/// Records the commit. The report's result, if it has one, must be the confirmed one.
pub(crate) fn record(
    operation: &mut Arc<Operation>,
    report: &Report,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    let evidence = operation.evidence.as_ref().filter(|_| operation.effect == Effect::Confirmed);
    let confirmed = &evidence.ok_or(Rejection::NotConfirmed)?.result;
    if !report.result.is_empty() && report.result != *confirmed {
        return Err(Rejection::ResultDiffers);
    }
    stale_commit::check(operation, report)?;
    if operation.commit.report.is_none() {
        // The result is left out, so that the operations of a batch stay alike.
        let details = Report { result: "".into(), ..report.clone() };
        let details = (details != Report::default() || context.subject.is_some_and(|name| !name.is_empty()))
            .then(|| {
                Events { omitted: 0, list: vec![details.event(EventKind::LocalCommitted, context)] }.pack()
            });
        Arc::make_mut(operation).commit.edit().report = Some(CommitReport { at: context.stamp, details });
    }
    Ok(())
}

/// How often a worker failed, or lost its lease, while the local commit was awaited.
pub fn failures(operation: &Operation) -> u64 {
    operation.commit.failures.into()
}

/// Records such a failure. It never terminates the operation.
pub(crate) fn count_failure(operation: &mut Operation, event: Event) {
    history::record(operation, event);
    operation.commit.edit().failures = operation.commit.failures.saturating_add(1);
}

/// Whether the commit, or the failure step, has failed so often that its message is parked like an unknown outcome.
pub(crate) fn has_failed_too_often(operation: &Operation, contract: &Contract) -> bool {
    let is_spent = |failures: u64| (1..=failures).contains(&contract.terminal_after.into());
    (is_awaited(operation) && is_spent(failures(operation)))
        || (failure_step::is_missing(operation) && is_spent(failure_step::failures(operation)))
}
