//! Calls that use a task if a queue policy requires it, and a command otherwise.

use super::Handle;
use crate::broker::delivery::ack::AckWork;
use crate::broker::evidence::request::AnyStep;
use crate::broker::protocol::settings::PolicyPatch;
use crate::broker::protocol::{
    AckCall, AckVerdict, BrokerError, Configure, ConfigureReply, PushGroup, PushVerdict, RequestError,
    Transaction, TransactionReply,
};
use crate::broker::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
use crate::broker::queue::push::PushWork;
use crate::broker::queue::tasks::{ConfigurePolicy, ReadPolicy};
use crate::broker::queue::transaction::TransactionWork;
use crate::format::attribute::policy::QueuePolicy;

impl Handle {
    /// Like [`Handle::replay`], with a scope.
    ///
    /// # Errors
    /// See [`Handle::replay`]. A full backlog is reported as `BrokerError::Overloaded`.
    pub async fn replay_to(&self, replay: Replay, scope: ReplayScope) -> Result<Replayed, BrokerError> {
        self.replay_checked(replay, scope).await.map_err(RequestError::released)
    }

    pub(crate) async fn replay_checked(
        &self,
        replay: Replay,
        scope: ReplayScope,
    ) -> Result<Replayed, RequestError> {
        if scope == ReplayScope::Queue && !self.has_backlog_limits() {
            return Ok(self.replay(replay).await?);
        }
        self.run(ReplayLetters::new(vec![replay], scope)).await?.pop().expect("one result per replay")
    }
}

impl Handle {
    fn has_policies(&self) -> bool {
        self.status().meters().policies.any_policy.get() > 0
    }

    pub(in crate::broker::runtime) fn has_backlog_limits(&self) -> bool {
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
        self.run(ConfigurePolicy(configure, policy)).await.map_err(RequestError::released)
    }

    pub(crate) async fn policy(&self, queue: &str) -> Result<QueuePolicy, RequestError> {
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
        let verdicts =
            self.run(AckWork::new(call).with_delays(retry_after_ms)).await.map_err(RequestError::released)?;
        if verdicts.iter().any(|verdict| verdict.lease_released) {
            self.deliveries().forget(leases);
        }
        Ok(verdicts)
    }

    /// Like `push`, which reports a full backlog only as `BrokerError::Overloaded`.
    pub(crate) async fn push_checked(
        &self,
        groups: Vec<PushGroup>,
    ) -> Result<Vec<Vec<PushVerdict>>, RequestError> {
        if self.has_backlog_limits() {
            self.run(PushWork::new(groups)).await
        } else {
            Ok(self.push(groups).await?)
        }
    }

    /// Like `transaction`, with any steps and the extensions of `ack_with_delays` and `push_checked`.
    pub(crate) async fn transaction_checked(
        &self,
        mut transaction: Transaction,
        steps: Vec<AnyStep>,
        retry_after_ms: &[Option<u32>],
    ) -> Result<TransactionReply, RequestError> {
        if steps.is_empty() && retry_after_ms.iter().all(Option::is_none) && !self.has_backlog_limits() {
            return Ok(self.transaction(transaction).await?);
        }
        self.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
        self.run(TransactionWork::new(transaction).with_steps(steps).with_delays(retry_after_ms)).await
    }
}
