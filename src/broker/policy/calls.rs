//! The calls that carry policy fields or return policy errors, which `Command` and `Reply` cannot.
//!
//! Each call falls back to the plain command when it has nothing extra to carry.

use super::backlog::BacklogFull;
use super::{PolicyPatch, QueuePolicy};
use crate::broker::ack::AckWork;
use crate::broker::command::{
    AckCall, AckVerdict, BrokerError, Configure, ConfigureReply, PushGroup, PushVerdict, Reply, Transaction,
    TransactionReply,
};
use crate::broker::core::{Core, Step};
use crate::broker::handle::Handle;
use crate::broker::journal::Journal;
use crate::broker::push::PushWork;
use crate::broker::task::{Interrupt, Task};
use crate::broker::transaction::TransactionWork;

pub(crate) struct ConfigurePolicy(pub(in crate::broker) Configure, pub(in crate::broker) PolicyPatch);

impl Task for ConfigurePolicy {
    type Output = (ConfigureReply, QueuePolicy);

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        match core.configure(&self.0, &self.1) {
            Step::Done(Reply::Configure(reply)) => {
                let policy = core.state.policy(reply.queue);
                Ok((reply, policy))
            }
            step => Err(step.into()),
        }
    }
}

pub(crate) struct ReadPolicy(String);

impl Task for ReadPolicy {
    type Output = QueuePolicy;
    const READ_ONLY: bool = true;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<QueuePolicy, Interrupt> {
        Ok(core.state.queue_named(&self.0).map(|queue| core.state.policy(queue.id)).unwrap_or_default())
    }
}

impl Task for AckWork {
    type Output = Vec<AckVerdict>;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        match core.ack(self) {
            Step::Done(Reply::Ack(verdicts)) => Ok(verdicts),
            step => Err(step.into()),
        }
    }
}

impl Task for PushWork {
    type Output = Result<Vec<Vec<PushVerdict>>, BacklogFull>;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        match core.push(self) {
            Step::Done(Reply::Push(verdicts)) => Ok(Ok(verdicts)),
            step => core.backlog_rejection(&step).map(Err).ok_or_else(|| step.into()),
        }
    }
}

impl Task for TransactionWork {
    type Output = Result<TransactionReply, BacklogFull>;

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt> {
        match core.transaction(self) {
            Step::Done(Reply::Transaction(reply)) => Ok(Ok(reply)),
            step => core.backlog_rejection(&step).map(Err).ok_or_else(|| step.into()),
        }
    }
}

impl Handle {
    fn has_policies(&self) -> bool {
        self.status().meters().policies.any_policy.get() > 0
    }

    pub(in crate::broker) fn has_backlog_limits(&self) -> bool {
        self.status().meters().policies.any_backlog_limit.get() > 0
    }

    /// Like [`Handle::configure`], and changes the queue's policy in the same commit.
    ///
    /// # Errors
    /// See [`Handle::configure`].
    pub async fn configure_with_policy(
        &self,
        configure: Configure,
        policy: PolicyPatch,
    ) -> Result<(ConfigureReply, QueuePolicy), BrokerError> {
        if policy == PolicyPatch::default() && !self.has_policies() {
            return Ok((self.configure(configure).await?, QueuePolicy::default()));
        }
        self.run(ConfigurePolicy(configure, policy)).await
    }

    pub(crate) async fn policy(&self, queue: &str) -> Result<QueuePolicy, BrokerError> {
        if self.has_policies() {
            self.run(ReadPolicy(queue.to_owned())).await
        } else {
            Ok(QueuePolicy::default())
        }
    }

    /// Like [`Handle::ack`]. `retry_after_ms` holds the requested redelivery delay for each item, or is empty.
    ///
    /// # Errors
    /// See [`Handle::ack`].
    pub async fn ack_with_delays(
        &self,
        mut call: AckCall,
        retry_after_ms: &[Option<u32>],
    ) -> Result<Vec<AckVerdict>, BrokerError> {
        if retry_after_ms.iter().all(Option::is_none) {
            return self.ack(call).await;
        }
        let leases = self.deliveries().locate(call.items.iter_mut());
        let verdicts = self.run(AckWork::new(call).with_delays(retry_after_ms)).await?;
        if verdicts.iter().any(|verdict| verdict.lease_released) {
            self.deliveries().forget(leases);
        }
        Ok(verdicts)
    }

    /// Like `push`, which reports a full backlog only as `BrokerError::Overloaded`.
    pub(crate) async fn push_checked(
        &self,
        groups: Vec<PushGroup>,
    ) -> Result<Result<Vec<Vec<PushVerdict>>, BacklogFull>, BrokerError> {
        if self.has_backlog_limits() {
            self.run(PushWork::new(groups)).await
        } else {
            self.push(groups).await.map(Ok)
        }
    }

    /// Like `transaction`, with the extensions of `ack_with_delays` and `push_checked`.
    pub(crate) async fn transaction_checked(
        &self,
        mut transaction: Transaction,
        retry_after_ms: &[Option<u32>],
    ) -> Result<Result<TransactionReply, BacklogFull>, BrokerError> {
        if retry_after_ms.iter().all(Option::is_none) && !self.has_backlog_limits() {
            return self.transaction(transaction).await.map(Ok);
        }
        self.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
        self.run(TransactionWork::new(transaction).with_delays(retry_after_ms)).await
    }
}
