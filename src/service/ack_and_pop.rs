//! Reports a batch and pops the next one. Nothing that happens to the pop withholds the results of the report.

use std::pin::pin;
use std::time::Duration;

use super::ack::AckSource;
use super::pop::{Claimed, PopRequest, Popped};
use super::{Error, Service};
use crate::broker::evidence::request::AnyStep;
use crate::broker::protocol::BrokerError;
use crate::broker::protocol::pop::Pop;
use crate::broker::runtime::handle::ack_and_pop::{ReleaseLease, ReportResults, WorkerReport};
use crate::types::LeaseId;

/// How long durable results wait for a slow pop. After that, its claims are returned.
const POP_GRACE_SECONDS: u32 = 4;

/// A report, and the pop that follows it.
pub(crate) struct AckAndPop<'a, A> {
    pub(crate) steps: Vec<AnyStep>,
    pub(crate) acks: &'a [A],
    pub(crate) release: Option<LeaseId>,
    /// Also names the queue and the consumer group of the report.
    pub(crate) pop: &'a PopRequest,
    pub(crate) skip_pop: bool,
    /// Each message has its own retry budget.
    pub(crate) counts_per_message: bool,
}

impl Service {
    /// Validates the whole request, then applies it. The pop does not wait for messages.
    pub(crate) async fn ack_and_pop<T>(
        &self,
        AckAndPop { mut steps, acks, release, pop, skip_pop, counts_per_message }: AckAndPop<
            '_,
            impl AckSource,
        >,
        render: impl Fn(Claimed<'_>) -> Result<T, Error>,
    ) -> Result<(ReportResults, Result<Popped<T>, Error>), Error> {
        let handle = self.handle()?;
        let (call, delays) = self.ack_call(&pop.group, acks)?;
        self.check_decisions(&mut steps).await?;
        self.check_may_attempt(&steps)?;
        let release = release.map(|lease| ReleaseLease {
            lease,
            queue: pop.queue().into(),
            group: pop.group.as_str().into(),
        });
        let command = (!skip_pop).then(|| Pop { wait_us: 0, ..pop.command(handle, &self.inflight) });
        let (reporting, claiming) = handle.report_and_pop(
            WorkerReport { steps, acks: call, delays, release, counts_per_message },
            command,
        )?;
        let reporting = pin!(reporting);
        let mut reporting = pin!(self.timed(&self.meters().requests.ack_us, reporting));
        let mut popping = pin!(async {
            match claiming {
                Some(claiming) => self.finish_pop(pop, pin!(claiming), render).await,
                None => Ok(Popped::Empty(Default::default())),
            }
        });
        // Polled together, so that admission under a contract does not wait for the report's commit.
        let (reported, popped) = tokio::select! {
            biased;
            reported = &mut reporting => {
                let reported = reported?;
                let popped = tokio::time::timeout(Duration::from_secs(POP_GRACE_SECONDS.into()), popping).await;
                (reported, popped.unwrap_or_else(|_| Err(BrokerError::Timeout { seconds: POP_GRACE_SECONDS }.into())))
            }
            popped = &mut popping => (reporting.await?, popped),
        };
        self.finish_ack(&pop.group, acks, &reported.acks).await?;
        Ok((reported, popped))
    }
}
