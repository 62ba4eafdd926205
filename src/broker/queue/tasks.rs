//! Tasks that carry policy fields or return policy errors, which `Command` and `Reply` cannot.

use super::push::{PushWork, push};
use super::queues::configure;
use super::transaction::{TransactionWork, transaction};
use crate::broker::delivery::Dispatcher;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::settings::PolicyPatch;
use crate::broker::protocol::step::Interrupt;
use crate::broker::protocol::{Configure, ConfigureReply, PushVerdict, TransactionReply};
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::Journal;
use crate::format::attribute::policy::QueuePolicy;

pub(crate) struct ConfigurePolicy(pub(in crate::broker) Configure, pub(in crate::broker) PolicyPatch);

impl Task for ConfigurePolicy {
    type Output = (ConfigureReply, QueuePolicy);
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<Self::Output, Interrupt> {
        let reply = configure(cx, &self.0, &self.1)?;
        let policy = cx.state.policy(reply.queue);
        Ok((reply, policy))
    }
}

pub(crate) struct ReadPolicy(pub(in crate::broker) String);

impl Task for ReadPolicy {
    type Output = QueuePolicy;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_, impl Journal>, (): ()) -> Result<QueuePolicy, Interrupt> {
        Ok(cx.state.queue_named(&self.0).map(|queue| cx.state.policy(queue.id)).unwrap_or_default())
    }
}

impl Task for PushWork {
    type Output = Vec<Vec<PushVerdict>>;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        (keeper, retention): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        push(cx, keeper, retention, self)
    }
}

impl Task for TransactionWork {
    type Output = TransactionReply;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper, &'a mut Retention);

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        (dispatcher, keeper, retention): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        transaction(cx, dispatcher, keeper, retention, self)
    }
}
