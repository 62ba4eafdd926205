//! Acknowledges messages, and keeps the evidence of rejected acks.
//!
//! `ack_and_pop` reports a batch and pops the next one. Nothing that happens to the pop withholds the results of the
//! report.

use std::pin::pin;
use std::time::Duration;

use comb_broker::evidence::RepeatAttempts;
use comb_broker::protocol::{AckCall, BrokerError, Pop, StepRequest};
pub(crate) use comb_broker::protocol::{AckItem, AckOptions, AckRefusal, AckStatus, AckVerdict, RetryAfter};
pub(crate) use comb_broker::rules::UNKNOWN_STATUS_NOTE;
use comb_broker::runtime::{ReleaseLease, ReportResults, WorkerReport};
use comb_storage::types::LeaseId;

use super::evidence::late;
use super::names::check_names;
use super::pop::{Claimed, PopRequest, Popped};
use super::{Error, Service};

/// How long durable results wait for a slow pop. After that, its claims are returned.
const POP_GRACE_SECONDS: u32 = 4;

/// An acknowledgement in the form that a caller holds it.
pub(crate) trait AckSource: Sync {
    /// The message's transaction id; empty if it is missing.
    fn transaction_id(&self) -> &str;

    fn has_evidence(&self) -> bool;

    /// The requested redelivery delay.
    fn retry_after(&self) -> Result<Option<RetryAfter>, Error>;

    /// Validates it and converts it for the broker. `at` is the prefix of error messages.
    fn item(&self, service: &Service, at: std::fmt::Arguments<'_>) -> Result<AckItem, Error>;
}

/// A report, and the pop that follows it.
pub(crate) struct AckAndPop<'a, A> {
    pub(crate) steps: Vec<StepRequest>,
    pub(crate) acks: &'a [A],
    pub(crate) release: Option<LeaseId>,
    /// Also names the queue and the consumer group of the report.
    pub(crate) pop: &'a PopRequest,
    pub(crate) skip_pop: bool,
    pub(crate) options: AckOptions,
}

impl Service {
    /// Acknowledges messages of one consumer group, and returns one verdict for each.
    pub(crate) async fn ack(&self, group: &str, acks: &[impl AckSource]) -> Result<Vec<AckVerdict>, Error> {
        let (handle, (call, delays)) = (self.handle()?, self.ack_call(group, acks)?);
        if acks.is_empty() {
            return Ok(Vec::new());
        }
        let acknowledging = pin!(handle.acknowledge(call, &delays));
        let verdicts = self.timed(&self.meters().requests.ack_us, acknowledging).await?;
        self.finish_ack(group, acks, &verdicts).await?;
        Ok(verdicts)
    }

    /// Validates acks. Returns the broker's call, and their redelivery delays if any has one.
    fn ack_call(
        &self,
        group: &str,
        acks: &[impl AckSource],
    ) -> Result<(AckCall, Vec<Option<RetryAfter>>), Error> {
        check_names("", "", group, self.config.limits.name_bytes)?;
        let mut delays = Vec::new();
        if !acks.iter().all(|ack| matches!(ack.retry_after(), Ok(None))) {
            delays = acks.iter().map(AckSource::retry_after).collect::<Result<_, _>>()?;
        }
        let mut items = Vec::with_capacity(acks.len());
        for (index, ack) in acks.iter().enumerate() {
            items.push(ack.item(self, format_args!("acknowledgments[{index}]: "))?);
        }
        Ok((AckCall { group: group.to_owned(), items }, delays))
    }

    /// Records the evidence of the acks that were rejected.
    async fn finish_ack(
        &self,
        group: &str,
        acks: &[impl AckSource],
        verdicts: &[AckVerdict],
    ) -> Result<(), Error> {
        if verdicts.len() != acks.len() {
            return Err(Error::internal("the broker did not return a result for every acknowledgement"));
        }
        let mut rejected = Vec::new();
        for (ack, verdict) in acks.iter().zip(verdicts) {
            if verdict.refusal.is_some() && ack.has_evidence() {
                rejected.push((ack.transaction_id(), ack.item(self, format_args!(""))?));
            }
        }
        if !rejected.is_empty() {
            // Boxed, so that this rare case does not enlarge the future of every ack.
            Box::pin(late::keep(self, group, rejected)).await?;
        }
        Ok(())
    }

    /// Validates the whole request, then applies it. The pop does not wait for messages.
    pub(crate) async fn ack_and_pop<T>(
        &self,
        AckAndPop { mut steps, acks, release, pop, skip_pop, options }: AckAndPop<'_, impl AckSource>,
        render: impl Fn(Claimed<'_>) -> Result<T, Error>,
    ) -> Result<(ReportResults, Result<Popped<T>, Error>), Error> {
        let handle = self.handle()?;
        let (call, delays) = self.ack_call(&pop.group, acks)?;
        self.check_decisions(&mut steps).await?;
        self.check_may_attempt(&steps)?;
        let attempts = RepeatAttempts::among(&steps);
        let release = release.map(|lease| ReleaseLease {
            lease,
            queue: pop.queue().into(),
            group: pop.group.as_str().into(),
        });
        let command = (!skip_pop).then(|| Pop { wait_us: 0, ..pop.command(handle, &self.inflight) });
        let (reporting, claiming) =
            handle.report_and_pop(WorkerReport { steps, acks: call, delays, release, options }, command)?;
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
        self.repeat_attempts(attempts).await?;
        Ok((reported, popped))
    }
}
