//! Steps that add to an operation's record without changing its state: heartbeats, evidence of compensation and the failure step.

use std::sync::Arc;

use comb_storage::format::ledger::{Compensations, Event, EventKind, Events, Heartbeat, Operation};

use super::history;
use super::rejection::Rejection;
use super::step::StepKind;
use super::steps::{self, Context, Standing};
use super::verdict::{Verdict, may_have_happened};

/// No compensation is added once there are this many, or their texts are this long.
const COMPENSATIONS_MAX: usize = 32;
const COMPENSATION_BYTES_MAX: usize = 16 << 10;

pub(super) fn heartbeat(
    operation: &mut Arc<Operation>,
    attempt: &str,
    progress: &str,
    context: &Context<'_>,
) -> Result<(), Rejection> {
    let standing = Standing::of(operation);
    steps::rule(standing, StepKind::Attempt)?;
    steps::active(operation, context)?;
    let open = operation.attempt.as_ref().filter(|_| standing == Standing::AttemptOpen);
    if !attempt.is_empty() && open.is_none_or(|open| open.id != attempt) {
        return Err(Rejection::AttemptOver);
    }
    let last = operation.progress.heartbeat.as_ref();
    let work_began = operation.times.reserved.max(operation.times.effect);
    if progress.is_empty() || !last.is_some_and(|last| last.progress == progress && last.at > work_began) {
        let count = last.map_or(0, |last| last.count) + 1;
        let next = Heartbeat { count, progress: progress.into(), at: context.stamp };
        Arc::make_mut(operation).progress.edit().heartbeat = Some(next);
    }
    Ok(())
}

pub(super) fn compensate(operation: &mut Arc<Operation>, event: Event) -> Result<(), Rejection> {
    let mut recorded = Events { omitted: 0, list: operation.termination.compensation_events() };
    if recorded.list.iter().any(|known| (&known.result, &known.source) == (&event.result, &event.source)) {
        return Ok(());
    }
    if Standing::of(operation) != Standing::Terminal && Verdict::of(operation) != Verdict::DoubleEffect {
        return Err(Rejection::NothingToCompensate);
    }
    if recorded.list.len() >= COMPENSATIONS_MAX || recorded.text_bytes() >= COMPENSATION_BYTES_MAX {
        return Err(Rejection::TooManyCompensations);
    }
    let operation = Arc::make_mut(operation);
    history::record(operation, event.clone());
    let at = event.at;
    recorded.list.push(event);
    operation.termination.edit().compensations = Some(Compensations { events: recorded.pack(), at });
    Ok(())
}

/// Records the failure step, and its result as a compensation.
///
/// A result of the effect may have arrived while the step ran. The step is recorded all the same, but it knew nothing of
/// that result and must not count as its compensation.
pub(super) fn conclude(operation: &mut Arc<Operation>, event: Event) -> Result<(), Rejection> {
    if Standing::of(operation) != Standing::Terminal || operation.termination.failure_step.is_none() {
        return Err(Rejection::NoFailureStep);
    }
    if operation.termination.concluded.is_some() {
        return Ok(());
    }
    let next = Arc::make_mut(operation);
    next.termination.edit().concluded = Some(event.at);
    history::record(next, event.clone());
    if !event.result.is_empty() && !may_have_happened(operation) {
        let by = if event.by.is_empty() { "the failure step".into() } else { event.by.clone() };
        // If the list is full, the history still has the result.
        _ = compensate(operation, Event { kind: EventKind::Compensated, by, ..event });
    }
    Ok(())
}
