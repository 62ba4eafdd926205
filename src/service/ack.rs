//! Acknowledges messages, and keeps the evidence of rejected acks.

use std::pin::pin;

use super::evidence::late;
use super::names::check_names;
use super::{Error, Service};
use crate::broker::protocol::AckCall;
pub(crate) use crate::broker::protocol::{AckItem, AckStatus, AckVerdict};
pub(crate) use crate::broker::rules::dead_letter::UNKNOWN_STATUS_NOTE;

/// An acknowledgement in the form that a caller holds it.
pub(crate) trait AckSource: Sync {
    /// The message's transaction id; empty if it is missing.
    fn transaction_id(&self) -> &str;

    fn has_evidence(&self) -> bool;

    /// The requested redelivery delay in milliseconds.
    fn retry_after(&self) -> Result<Option<u32>, Error>;

    /// Validates it and converts it for the broker. `at` is the prefix of error messages.
    fn item(&self, service: &Service, at: std::fmt::Arguments<'_>) -> Result<AckItem, Error>;
}

impl Service {
    /// Acknowledges messages of one consumer group, and returns one verdict for each.
    pub(crate) async fn ack(&self, group: &str, acks: &[impl AckSource]) -> Result<Vec<AckVerdict>, Error> {
        let (handle, (call, delays)) = (self.handle()?, self.ack_call(group, acks)?);
        if acks.is_empty() {
            return Ok(Vec::new());
        }
        let verdicts =
            self.timed(&self.meters().requests.ack_us, pin!(handle.acknowledge(call, &delays))).await?;
        self.finish_ack(group, acks, &verdicts).await?;
        Ok(verdicts)
    }

    /// Validates acks. Returns the broker's call, and their redelivery delays if any has one.
    pub(super) fn ack_call(
        &self,
        group: &str,
        acks: &[impl AckSource],
    ) -> Result<(AckCall, Vec<Option<u32>>), Error> {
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
    pub(super) async fn finish_ack(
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
}
