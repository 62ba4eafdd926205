//! Suspends the confirmed or failed step of an operation if it keeps killing the process.
//!
//! The daemon never gives up on a message that awaits such a step. The worker therefore fails a number of
//! deliveries after each crash without running the step. The operation's history holds the count, for all workers.

use std::time::Duration;

use reqwest::Method;

use crate::contract::Terms;
use crate::error::Error;
use crate::message::{Ack, Delivery, Operation, Status};
use crate::subscription::{MAX_BACKOFF, Session};

const CRASHES: usize = 3;
/// A worker that started during a suspension may have a fix, so it runs the step, unless that has crashed this often.
const MAX_CRASHES: usize = 6;
/// The history must have room for this many events after each of the crashes.
const SKIPPED_DELIVERIES: usize = 15;
/// The delay until the failures suffice for the review queue, which lets the partition continue.
const QUICK: Duration = Duration::from_millis(250);

/// The ack that takes the place of the step, if that is suspended.
pub(crate) async fn suspension(
    session: &Session,
    message: &Delivery,
    operation: &Operation,
    terms: &Terms,
    lease: Duration,
) -> Result<Option<Ack>, Error> {
    let (failures, step, command) = match operation.failure_step_due {
        true => (operation.failure_step_failures, "failed", "conclude"),
        false => (operation.local_commit_failures, "confirmed", "commit"),
    };
    if failures < CRASHES {
        return Ok(None);
    }
    let path = format!("/api/v1/operations/{}", operation.id);
    let Operation { history, .. } = session.request(Method::GET, &path, ()).await?;
    let failed = history.iter().rev().filter(|row| row.event == "failed").take(failures);
    let crashed = failed.map(|row| row.reason.as_deref() == Some("the lease expired"));
    let (crashes, skipped) = (crashed.clone().filter(|it| *it).count(), crashed.take_while(|it| !it).count());
    if crashes < CRASHES || skipped >= SKIPPED_DELIVERIES {
        return Ok(None);
    }
    let delay = MAX_BACKOFF.min(2 * lease);
    let delays = skipped.min(failures.saturating_sub(terms.failure_budget));
    let suspended_for = delay * u32::try_from(delays).unwrap_or(0);
    if crashes < MAX_CRASHES && session.started_at.elapsed() < suspended_for {
        return Ok(None);
    }
    let reason = format!(
        "the {step} step keeps killing its worker; fix it, or do its work and run `combctl operations {command}`"
    );
    tracing::error!(operation = operation.id, "{reason}");
    let delay = if failures < terms.failure_budget { QUICK } else { delay };
    Ok(Some(message.ack(Status::Failed).reason(&reason).delay(Some(delay))))
}
