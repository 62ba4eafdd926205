//! Attempts and permits wait briefly for their group's rate limit, so that a worker at the limit is rarely rejected.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Error, Service};
use crate::broker::delivery::controls::starts::{ControlledSteps, TakePermit};
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::evidence::request::{AnyStep, Outcome};
use crate::broker::operation::rejection::Rejection;
use crate::types::LeaseId;

/// Just over one window of the limit. Workers deduct the time of an `attempt` request from that of their call.
const MAX_WAIT: Duration = Duration::from_millis(1100);

/// The time until another try of a request that `began` then, if there is one.
fn delay(rejection: Option<Rejection>, began: Instant) -> Option<Duration> {
    let Rejection::RateLimited { wait_ms } = rejection? else { return None };
    Some(Duration::from_millis(wait_ms.into())).filter(|wait| began.elapsed() + *wait <= MAX_WAIT)
}

impl Service {
    pub(super) async fn take_controlled(&self, steps: Vec<AnyStep>) -> Result<Vec<Outcome>, Error> {
        let take = |steps| self.run(ControlledSteps(TakeSteps::new(steps)));
        let began = Instant::now();
        let (mut outcomes, steps) = take(steps).await?;
        while let Some(wait) = outcomes.iter().find_map(|outcome| delay(outcome.rejection, began)) {
            sleep(wait).await;
            let (waiting, again): (Vec<_>, Vec<_>) = (outcomes.iter_mut().zip(&steps))
                .filter(|(outcome, _)| matches!(outcome.rejection, Some(Rejection::RateLimited { .. })))
                .map(|(outcome, step)| (outcome, step.clone()))
                .unzip();
            let (results, _) = take(again).await?;
            waiting.into_iter().zip(results).for_each(|(outcome, result)| *outcome = result);
        }
        Ok(outcomes)
    }

    /// If the lease's holder may start one message, returns whether a rate limit applies.
    pub(crate) async fn take_permit(&self, lease: LeaseId) -> Result<Option<bool>, Error> {
        let began = Instant::now();
        loop {
            let result = self.run(TakePermit(lease)).await?;
            let Some(wait) = delay(result.err(), began) else { return Ok(result.ok()) };
            sleep(wait).await;
        }
    }
}
