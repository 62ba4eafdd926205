//! Queues a worker's operation steps, acks and next pop as one sequence of tasks, so that they share a commit.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Delivery, Handle, TaskFuture};
use crate::auth::Identity;
use crate::broker::delivery::ack::AckWork;
pub(crate) use crate::broker::delivery::lease::ReleaseLease;
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::evidence::request::{AnyStep, Outcome};
use crate::broker::protocol::pop::Pop;
use crate::broker::protocol::{AckCall, AckVerdict, BrokerError};
use crate::broker::runtime::task_queue::{QueuedTask, no_storage};
use crate::broker::staging::task::{Call, Task};

/// What a worker reports about its previous batch, in the order in which it is applied.
pub(crate) struct WorkerReport {
    pub(crate) steps: Vec<AnyStep>,
    pub(crate) acks: AckCall,
    /// The redelivery delay of each ack, or empty.
    pub(crate) delays: Vec<Option<u32>>,
    pub(crate) release: Option<ReleaseLease>,
    /// Whether retries are counted for each message separately.
    pub(crate) counts_per_message: bool,
}

/// The durable results of a [`WorkerReport`].
#[derive(Default)]
pub(crate) struct ReportResults {
    pub(crate) steps: Vec<Outcome>,
    pub(crate) acks: Vec<AckVerdict>,
}

/// Collects tasks that are then linked through `QueuedTask::next` and queued as one entry.
struct TaskSequence<'a> {
    handle: &'a Handle,
    entries: Vec<QueuedTask>,
    weight: usize,
}

impl<'a> TaskSequence<'a> {
    fn task<T: Task>(&mut self, task: T) -> impl TaskFuture<T::Output> + use<'a, T> {
        self.task_as(self.handle.caller().cloned(), task)
    }

    fn task_as<T: Task>(
        &mut self,
        identity: Option<Arc<Identity>>,
        task: T,
    ) -> impl TaskFuture<T::Output> + use<'a, T> {
        let (handle, (sender, receiver)) = (self.handle, oneshot::channel());
        self.weight = self.weight.saturating_add(task.weight());
        self.entries.push(QueuedTask { task: Call::boxed(task, Some(sender)), identity, next: None });
        async move { receiver.await.map_err(|_| handle.dropped())? }
    }

    fn report(&mut self, report: WorkerReport) -> impl TaskFuture<ReportResults> + use<'a> {
        let WorkerReport { steps, acks: mut call, delays, release, counts_per_message } = report;
        let deliveries = self.handle.deliveries();
        let leases = deliveries.locate(call.items.iter_mut());
        let steps = (!steps.is_empty()).then(|| self.task(TakeSteps::new(steps)));
        let acks = (!call.items.is_empty()).then(|| {
            self.task(AckWork::new(call).with_delays(&delays).counting_per_message(counts_per_message))
        });
        let release = release.map(|release| self.task(release));
        async move {
            let mut reported = ReportResults::default();
            if let Some(steps) = steps {
                reported.steps = steps.await?;
            }
            if let Some(acks) = acks {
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

    fn pop(&mut self, pop: Pop) -> impl TaskFuture<Delivery> + use<'a> {
        let (task, guard) = self.handle.pop_task(pop);
        guard.during(self.task_as(None, task))
    }
}

impl Handle {
    /// Queues a report and an optional pop together; after an error, neither is queued. Their results arrive
    /// separately, so the pop can fail or be dropped without affecting the report.
    pub(crate) fn report_and_pop(
        &self,
        report: WorkerReport,
        pop: Option<Pop>,
    ) -> Result<(impl TaskFuture<ReportResults>, Option<impl TaskFuture<Delivery>>), BrokerError> {
        self.check_phase(false)?;
        self.queue().ok_or_else(no_storage)?;
        let weight = if report.steps.is_empty() { 0 } else { usize::MAX };
        let mut sequence = TaskSequence { handle: self, entries: Vec::with_capacity(2), weight };
        let results = (sequence.report(report), pop.map(|pop| sequence.pop(pop)));
        let entries = sequence.entries.into_iter().rev();
        if let Some(first) = entries.reduce(|next, entry| QueuedTask { next: Some(Box::new(next)), ..entry })
        {
            self.submit(first, sequence.weight)?;
        }
        Ok(results)
    }
}
