//! Pops and fetches, and the guards that undo them if the client disconnects.
//!
//! While a request waits, a `PollGuard` cancels its long poll if the future is dropped. The result of a pop carries a
//! `DeliveryGuard`, which returns the claimed messages to their consumer group unless the response was written to the
//! socket. Messages that the client never received thus need not wait for their lease to expire.
//!
//! `Handle::report_and_pop` queues a worker's operation steps, acks and next pop as one sequence of tasks, so that they
//! share a commit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use comb_storage::types::{LeaseId, PartitionId};

use super::{Handle, TaskFuture};
use crate::auth::Identity;
use crate::delivery::ack::AckWork;
pub use crate::delivery::lease::ReleaseLease;
use crate::delivery::tasks::{CancelPoll, ReturnLease};
use crate::delivery::{Dispatcher, PollResult};
use crate::evidence::EvidenceKeeper;
use crate::evidence::perform::TakeSteps;
use crate::protocol::evidence::{StepRequest, StepVerdict};
use crate::protocol::pop::{Pop, PopReply, PopTicket, Presence};
use crate::protocol::step::Interrupt;
use crate::protocol::{AckCall, AckOptions, AckVerdict, BrokerError, RetryAfter};
use crate::query::reads::fetch::{Fetch, FetchWork, Fetched, Waiting};
use crate::reclaim::retention::Retention;
use crate::runtime::task_queue::QueuedTask;
use crate::staging::task::{Prepared, Release, Task, Wakeup, tasks, typed};

/// The task of a pop. It runs without an identity, because its step also serves other clients' long polls. The queues
/// that the client may access are in `Pop::scope` instead.
pub struct PopTask(pub Pop, pub Handle);

tasks! {
    impl Task for PopTask => Delivery {
        |PopTask(pop, handle), cx, dispatcher: Dispatcher, keeper: EvidenceKeeper, retention: Retention, fetches: Waiting| {
            let reply = dispatcher.pop(cx, keeper, retention, fetches, pop)?;
            Ok(handle.delivery(reply))
        };

        fn wake(&mut self, wakeup: Wakeup) -> Result<Delivery, Interrupt> {
            let result: PollResult = *wakeup.downcast().expect("only the dispatcher wakes a pop");
            Ok(self.1.delivery(result?))
        }

        fn release(delivery: &Delivery) -> Release {
            release_of(&delivery.reply)
        }

        fn is_light(&self) -> bool {
            true
        }
    }
}

/// Decides when the result of a pop is released. Claims under a contract are released before they are durable, because
/// they reach the client only after a second task has admitted them to the ledger. That task's result waits for both
/// changes.
fn release_of(reply: &PopReply) -> Release {
    match (reply.is_to_be_admitted(), reply.waited) {
        (false, _) => Release::Durable,
        (true, false) => Release::NowAndHold,
        // Do not hold the commit for a long poll: that would delay the push that woke it.
        (true, true) => Release::Now,
    }
}

/// What a worker reports about its previous batch, in the order in which it is applied.
pub struct WorkerReport {
    pub steps: Vec<StepRequest>,
    pub acks: AckCall,
    /// The redelivery delay of each ack, or empty.
    pub delays: Vec<Option<RetryAfter>>,
    pub release: Option<ReleaseLease>,
    pub options: AckOptions,
}

/// The durable results of a [`WorkerReport`].
#[derive(Default)]
pub struct ReportResults {
    pub steps: Vec<StepVerdict>,
    pub acks: Vec<AckVerdict>,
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
        let (handle, Prepared { task, weight, result }) = (self.handle, Prepared::new(task));
        self.weight = self.weight.saturating_add(weight);
        self.entries.push(QueuedTask { task, identity, next: None });
        async move { typed(result.await.map_err(|_| handle.dropped())?) }
    }

    fn report(&mut self, report: WorkerReport) -> impl TaskFuture<ReportResults> + use<'a> {
        let WorkerReport { steps, acks: mut call, delays, release, options } = report;
        let deliveries = self.handle.deliveries();
        let leases = deliveries.locate(call.items.iter_mut());
        let steps = (!steps.is_empty()).then(|| self.task(TakeSteps::new(steps)));
        let acks =
            (!call.items.is_empty()).then(|| self.task(AckWork::new(call, &delays).with_options(options)));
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
                deliveries.forget(&leases);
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
    /// Creates the ticket that identifies a new pop or fetch.
    #[must_use]
    pub fn next_ticket(&self) -> PopTicket {
        PopTicket(self.inner.next_ticket.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs a pop. Dropping the future cancels it and returns its claims.
    pub fn claim(&self, pop: Pop) -> impl TaskFuture<Delivery> {
        let (task, guard) = self.pop_task(pop);
        guard.during(self.run_as(None, task))
    }

    fn pop_task(&self, pop: Pop) -> (PopTask, PollGuard<'_>) {
        let guard = PollGuard { handle: self, ticket: pop.ticket, presence: Some(Arc::clone(&pop.presence)) };
        (PopTask(pop, self.clone()), guard)
    }

    /// Runs a fetch. Dropping the future cancels it.
    pub fn read_by_offset(&self, fetch: Fetch, is_inspection: bool) -> impl TaskFuture<Vec<Fetched>> {
        let guard = PollGuard { handle: self, ticket: fetch.ticket, presence: Some(Arc::default()) };
        let mut work = FetchWork::new(fetch);
        work.is_inspection = is_inspection;
        guard.during(self.run(work))
    }

    /// Returns the undelivered claims of a lease in these partitions.
    pub fn return_some(&self, lease: LeaseId, partitions: Vec<PartitionId>) {
        self.undo(ReturnLease(lease, Some(partitions)));
    }

    /// Adds the guard that returns the claims of a reply if it is not delivered.
    #[must_use]
    pub fn delivery(&self, reply: PopReply) -> Delivery {
        Delivery { guard: DeliveryGuard { handle: self.clone(), lease: reply.lease }, reply }
    }

    /// Queues a report and an optional pop together; after an error, neither is queued. Their results arrive
    /// separately, so the pop can fail or be dropped without affecting the report.
    pub fn report_and_pop(
        &self,
        report: WorkerReport,
        pop: Option<Pop>,
    ) -> Result<(impl TaskFuture<ReportResults>, Option<impl TaskFuture<Delivery>>), BrokerError> {
        self.check_phase(false)?;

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

/// Cancels a pop or a fetch if its future is dropped before the result arrives.
pub(super) struct PollGuard<'a> {
    handle: &'a Handle,
    ticket: PopTicket,
    /// `None` once the result has arrived.
    presence: Option<Arc<Presence>>,
}

impl PollGuard<'_> {
    pub(super) async fn during<T>(mut self, result: impl TaskFuture<T>) -> Result<T, BrokerError> {
        let result = result.await;
        self.presence.take();
        result
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        if let Some(presence) = &self.presence {
            presence.leave();
            self.handle.undo(CancelPoll(self.ticket));
        }
    }
}

/// The result of a pop. Its claims are returned to the consumer group unless [`DeliveryGuard::delivered`] is called.
pub struct Delivery {
    /// The lease and the claimed messages.
    pub reply: PopReply,
    guard: DeliveryGuard,
}

impl Delivery {
    /// Separates the reply from the guard, which the caller must keep until the response has been sent.
    #[must_use]
    pub fn split(self) -> (PopReply, DeliveryGuard) {
        (self.reply, self.guard)
    }
}

/// Returns the claims of a lease to the consumer group when it is dropped, unless `delivered` was called.
pub struct DeliveryGuard {
    handle: Handle,
    lease: Option<LeaseId>,
}

impl DeliveryGuard {
    /// Records that the response was sent, so that the client keeps its lease.
    pub fn delivered(mut self) {
        self.lease = None;
    }
}

impl Drop for DeliveryGuard {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.handle.undo(ReturnLease(lease, None));
        }
    }
}
