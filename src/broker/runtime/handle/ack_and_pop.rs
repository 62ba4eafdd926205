//! Queues a worker's steps, acks and next pop as one sequence, so that they share a commit.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Answer, Delivery, DeliveryGuard, Handle, Pending, PopGuard, Request};
use crate::broker::delivery::ack::AckWork;
pub(crate) use crate::broker::delivery::lease::ReleaseLease;
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::evidence::request::{AnyStep, Outcome};
use crate::broker::protocol::pop::Pop;
use crate::broker::protocol::{AckCall, AckVerdict, BrokerError};
use crate::broker::runtime::command::{Command, Reply};
use crate::broker::runtime::pairs::{self, Paired};
use crate::broker::runtime::task_queue::Queued;
use crate::broker::staging::task::{Call, Task};

/// What a worker reports about its previous batch, in the order in which it is applied.
pub(crate) struct Report {
    pub(crate) steps: Vec<AnyStep>,
    pub(crate) acks: AckCall,
    /// The redelivery delay of each ack, or empty.
    pub(crate) delays: Vec<Option<u32>>,
    pub(crate) release: Option<ReleaseLease>,
}

/// The durable results of a [`Report`].
#[derive(Default)]
pub(crate) struct Reported {
    pub(crate) steps: Vec<Outcome>,
    pub(crate) acks: Vec<AckVerdict>,
}

struct Sequence<'a> {
    handle: &'a Handle,
    entries: Vec<Queued>,
    /// See `Command::work`.
    work: u32,
}

impl<'a> Sequence<'a> {
    fn command<P: Paired>(&mut self, request: P) -> impl Pending<(P::Output, DeliveryGuard)> + use<'a, P> {
        let (handle, command, (sender, receiver)) = (self.handle, request.command(), oneshot::channel());
        self.work = self.work.saturating_add(command.work());
        // As in `Handle::send`, a pop carries its scope in its `Presence`.
        let caller = handle.caller().filter(|_| !matches!(command, Command::Pop(_))).cloned();
        self.entries.push(Queued::Command(Request { command, reply: Some(sender) }, caller));
        async move {
            match receiver.await.map_err(|_| handle.dropped())? {
                Answer { reply: Reply::Failed(error), .. } => Err(error.into()),
                Answer { reply, guard } => Ok((P::output(reply)?, guard)),
            }
        }
    }

    fn task<T: Task>(&mut self, task: T) -> impl Pending<T::Output> + use<'a, T> {
        let (handle, (sender, receiver)) = (self.handle, oneshot::channel());
        self.work = u32::MAX;
        self.entries.push(Queued::Task(Box::new(Call::new(task, Some(sender))), handle.caller().cloned()));
        async move { receiver.await.map_err(|_| handle.dropped())? }
    }

    fn report(&mut self, report: Report) -> impl Pending<Reported> + use<'a> {
        let Report { steps, acks: mut call, delays, release } = report;
        let deliveries = self.handle.deliveries();
        let leases = deliveries.locate(call.items.iter_mut());
        let steps = (!steps.is_empty()).then(|| self.task(TakeSteps::new(steps)));
        let (acks, delayed_acks) = match (call.items.is_empty(), delays.is_empty()) {
            (true, _) => (None, None),
            (false, true) => (Some(self.command(pairs::AckRequest { call })), None),
            (false, false) => (None, Some(self.task(AckWork::new(call).with_delays(&delays)))),
        };
        let release = release.map(|release| self.task(release));
        async move {
            let mut reported = Reported::default();
            if let Some(steps) = steps {
                reported.steps = steps.await?;
            }
            if let Some(acks) = acks {
                reported.acks = acks.await?.0;
            } else if let Some(acks) = delayed_acks {
                reported.acks = acks.await?;
            }
            if release.is_some() || reported.acks.iter().any(|verdict| verdict.lease_released) {
                deliveries.forget(leases);
            }
            if let Some(release) = release {
                release.await?;
            }
            Ok(reported)
        }
    }

    fn pop(&mut self, pop: Pop) -> impl Pending<Delivery> + use<'a> {
        let (handle, presence) = (self.handle.clone(), Arc::clone(&pop.presence));
        let cancel = PopGuard { handle, ticket: pop.ticket, presence, done: false };
        let answer = self.command(pairs::PopRequest { pop });
        async move {
            // Moved as a whole: otherwise the block would capture only the field that it sets.
            let cancel = &mut { cancel };
            let answer = answer.await;
            cancel.done = true;
            answer.map(|(reply, guard)| Delivery { reply, guard })
        }
    }
}

impl Handle {
    /// Queues a report and a pop, or nothing. Their results arrive separately, so a pop can fail or be dropped
    /// without affecting the report.
    pub(crate) fn report_and_pop(
        &self,
        report: Report,
        pop: Option<Pop>,
    ) -> Result<(impl Pending<Reported>, Option<impl Pending<Delivery>>), BrokerError> {
        self.check_phase(false)?;
        let mut sequence = Sequence { handle: self, entries: Vec::with_capacity(2), work: 0 };
        let results = (sequence.report(report), pop.map(|pop| sequence.pop(pop)));
        self.inner.status.tasks.send(Queued::Sequence(sequence.entries.into()))?;
        self.announce(sequence.work.max(1));
        Ok(results)
    }
}
