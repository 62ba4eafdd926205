//! Acknowledging messages.

use std::time::Duration;

use comb_broker::protocol::{AckItem, AckStatus, AckVerdict, Reference};
use serde_json::{Map, Value};

use super::pop::Receipt;
use super::{Comb, Evidence, Message, Operation, milliseconds, only};
use crate::service::ack::{AckSource, RetryAfter};
use crate::service::configure::delay_ms;
use crate::service::error::clip;
use crate::service::evidence::proof::Proof;
use crate::service::json::parse;
use crate::service::{Error, Service};

/// The outcome of processing a [`Message`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Ack {
    pub(super) receipt: Receipt,
    transaction_id: String,
    status: AckStatus,
    reason: String,
    delay: Option<Duration>,
    /// The JSON form of the evidence and its owner.
    proof: Map<String, Value>,
}

impl Ack {
    /// The message is done. Without a contract, so are the earlier messages of its partition.
    pub fn completed(message: &Message) -> Ack {
        Ack {
            receipt: message.receipt.clone(),
            transaction_id: message.transaction_id.clone(),
            status: AckStatus::Completed,
            reason: String::new(),
            delay: None,
            proof: Map::new(),
        }
    }

    /// Processing failed. This counts against the queue's `retryLimit`.
    pub fn failed(message: &Message, reason: impl Into<String>) -> Ack {
        Ack { status: AckStatus::Failed, reason: reason.into(), ..Ack::completed(message) }
    }

    /// Returns the message without counting a failure.
    pub fn retry(message: &Message) -> Ack {
        Ack { status: AckStatus::Retry, ..Ack::completed(message) }
    }

    /// Moves the message to the dead-letter queue.
    pub fn dead_letter(message: &Message, reason: impl Into<String>) -> Ack {
        Ack { status: AckStatus::DeadLetter, ..Ack::failed(message, reason) }
    }

    /// Delays the redelivery after [`Ack::failed`] or [`Ack::retry`]. On other acks it is an error.
    pub fn retry_after(self, delay: Duration) -> Ack {
        Ack { delay: Some(delay), ..self }
    }

    /// Confirms the effect of the message's operation in the same commit as the ack.
    pub fn evidence(mut self, operation: &Operation, evidence: Evidence) -> Ack {
        self.proof.retain(|field, _| field == "localCommit");
        self.proof.extend(evidence.0);
        self.proof.extend(operation.ownership());
        self.proof.insert("operationId".to_owned(), operation.id.as_str().into());
        self
    }

    /// Records, in the same commit as the ack, that the application has stored the confirmed result.
    pub fn local_commit(mut self) -> Ack {
        self.proof.insert("localCommit".to_owned(), true.into());
        self
    }
}

impl AckSource for Ack {
    fn transaction_id(&self) -> &str {
        &self.transaction_id
    }

    fn has_evidence(&self) -> bool {
        !self.proof.is_empty()
    }

    fn retry_after(&self) -> Result<Option<RetryAfter>, Error> {
        let Some(delay) = self.delay else { return Ok(None) };
        if !matches!(self.status, AckStatus::Failed | AckStatus::Retry) {
            return Err(Error::bad_option("retryAfterMs", "retry_after needs Ack::failed or Ack::retry"));
        }
        delay_ms("retryAfterMs", &milliseconds(delay).into(), 0)
            .map(|ms| Some(RetryAfter { ms, postpones: false }))
    }

    fn item(&self, service: &Service, at: std::fmt::Arguments<'_>) -> Result<AckItem, Error> {
        let limits = &service.config.limits;
        let proof = self.has_evidence().then(|| Value::Object(self.proof.clone()).to_string());
        let evidence =
            proof.map(|proof| parse::<Proof<'_>>(proof.as_bytes(), limits.json_depth, "ack")?.evidence(at));
        let reason = clip(&self.reason, limits.error_bytes as usize);
        Ok(AckItem {
            hash: Some(service.id_hash(&self.transaction_id)?),
            partition: Reference::Id(self.receipt.partition),
            status: self.status,
            lease: Reference::Id(self.receipt.lease),
            error: (!reason.is_empty()).then(|| reason.to_owned()),
            evidence: evidence.transpose()?.map(Box::new),
            delivered: None,
        })
    }
}

/// The result of an accepted [`Ack`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Acked {
    /// The lease on the partition has ended.
    pub lease_released: bool,
    /// The message was moved to the dead-letter queue.
    pub dead_lettered: bool,
    /// The message had already been completed.
    pub noop: bool,
}

pub(super) fn result(verdict: &AckVerdict) -> Result<Acked, Error> {
    let AckVerdict { refusal, lease_released, dead_lettered, noop, pending, .. } = *verdict;
    let Some(refusal) = refusal else { return Ok(Acked { lease_released, dead_lettered, noop }) };
    let code = if pending { "ack_pending" } else { "rejected_ack" };
    Err(Error::conflict(code, refusal.to_string()).with("leaseReleased", lease_released))
}

impl Comb {
    /// Acknowledges one message.
    ///
    /// # Errors
    /// `rejected_ack`, for example if the lease has ended or the contract requires evidence. `ack_pending` if the effect is
    /// confirmed but an earlier message is not: the ack then commits if that message is settled within the lease.
    pub fn ack(&self, ack: Ack) -> Result<Acked, Error> {
        only(self.ack_batch(&[ack])?)?
    }

    /// Acknowledges messages of one consumer group. Each ack has its own result, as for [`Comb::ack`].
    ///
    /// # Errors
    /// An ack is invalid, or the acks belong to several groups. None is applied then.
    pub fn ack_batch(&self, acks: &[Ack]) -> Result<Vec<Result<Acked, Error>>, Error> {
        let Some(group) = acks.first().map(|ack| &ack.receipt.group) else { return Ok(Vec::new()) };
        if acks.iter().any(|ack| ack.receipt.group != *group) {
            return Err(Error::bad_request(
                "the acks belong to several consumer groups; use one batch per group, or a transaction",
            ));
        }
        Ok(self.executor.run(self.service.ack(group, acks))?.iter().map(result).collect())
    }
}
