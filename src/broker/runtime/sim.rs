//! Gives the simulator the private parts of the request path. This is not a stable API.

use std::collections::BTreeSet;

use tokio::sync::mpsc::UnboundedReceiver;

use super::handle::ack_and_pop::Report;
use super::handle::relay::{complete_tasks, wake_storage};
use super::handle::{Answers, Delivery, Handle};
use crate::broker::protocol::pop::Pop;
use crate::broker::protocol::{AckCall, AckVerdict, BrokerError, PushGroup, PushVerdict, RequestError};
use crate::broker::staging::task::STEPPED;

/// The daemon's relay, without a runtime.
pub async fn relay(handle: Handle, batches: UnboundedReceiver<Answers>) {
    tokio::join!(wake_storage(handle.clone()), complete_tasks(handle, batches, 0));
}

/// Stores pushes of one message each in one task. `Ok(None)` marks one that was left untouched.
pub async fn push_combined(
    handle: &Handle,
    pushes: Vec<PushGroup>,
) -> Result<Vec<Result<Option<PushVerdict>, BrokerError>>, BrokerError> {
    let stored = handle.push_combined(pushes)?.await.map_err(RequestError::released)?;
    Ok(stored.results.into_iter().map(|result| result.map_err(RequestError::released)).collect())
}

/// Queues acks and a pop as one sequence. `acked` gets the verdicts as soon as they are durable.
pub async fn ack_and_pop(
    handle: &Handle,
    acks: AckCall,
    pop: Pop,
    acked: impl FnOnce(Result<Vec<AckVerdict>, BrokerError>),
) -> Result<Delivery, BrokerError> {
    let report = Report { steps: Vec::new(), acks, delays: Vec::new(), release: None };
    let (reported, popped) = handle.report_and_pop(report, Some(pop))?;
    let reported =
        async { acked(reported.await.map(|reported| reported.acks).map_err(RequestError::released)) };
    tokio::join!(biased; reported, popped.expect("a pop was queued")).1.map_err(RequestError::released)
}

/// The task types that have run on this thread since the last call. The first call starts recording.
pub fn take_stepped_tasks() -> BTreeSet<&'static str> {
    STEPPED.replace(Some(BTreeSet::new())).unwrap_or_default()
}
