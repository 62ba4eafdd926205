//! The broker's handle. It sends tasks to the storage thread through one bounded queue and waits for their results.

pub(crate) mod ack_and_pop;
mod calls;
pub(super) mod polls;
pub(crate) mod relay;
mod spin;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{mpsc, oneshot};

pub use self::polls::{Delivery, DeliveryGuard};
pub(crate) use super::compat::channel::Answers;
use super::compat::channel::Request;
use super::compat::custom::Forwarded;
use super::status::{Phase, Status};
use super::task_queue::{QueuedTask, TaskSenders, enqueue};
use crate::auth::{Identity, QueueScope};
use crate::broker::delivery::deliveries::Deliveries;
use crate::broker::protocol::{BrokerError, RequestError};
use crate::broker::staging::task::{Call, Task};
use crate::io::{IdSource, Waker};
use crate::types::LogId;

/// The future result of a task.
pub(crate) trait TaskFuture<T>: Future<Output = Result<T, RequestError>> {}

impl<T, F: Future<Output = Result<T, RequestError>>> TaskFuture<T> for F {}

/// Cheap to clone; one per connection.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<HandleInner>,
    caller: Option<Arc<Identity>>,
}

struct HandleInner {
    tasks: OnceLock<TaskSenders>,
    requests: mpsc::Sender<Request>,
    waker: Waker,
    status: Arc<Status>,
    ids: IdSource,
    log: LogId,
    next_ticket: AtomicU64,
    deliveries: Deliveries,
}

impl Handle {
    /// A handle to a storage thread that receives from the other end of `requests` and sleeps on `waker`. `remembered`: most
    /// messages of leases that it knows the places of.
    #[must_use]
    pub fn new(
        requests: mpsc::Sender<Request>,
        waker: Waker,
        status: Arc<Status>,
        ids: IdSource,
        log: LogId,
        remembered: u32,
    ) -> Handle {
        let (next_ticket, deliveries) = (AtomicU64::new(1), Deliveries::new(remembered));
        Handle {
            caller: None,
            inner: Arc::new(HandleInner {
                tasks: OnceLock::new(),
                requests,
                waker,
                status,
                ids,
                log,
                next_ticket,
                deliveries,
            }),
        }
    }

    /// A handle whose tasks see what `caller` may see; `None` sees everything. Queue names in a task
    /// are checked by `service::permissions`.
    pub(crate) fn acting_as(&self, caller: Option<Arc<Identity>>) -> Handle {
        Handle { inner: Arc::clone(&self.inner), caller }
    }

    pub(crate) fn caller(&self) -> Option<&Arc<Identity>> {
        self.caller.as_ref()
    }

    pub(crate) fn scope(&self) -> Option<&QueueScope> {
        self.caller()?.scope()
    }

    /// Where messages are that leases were given out for.
    #[must_use]
    pub fn deliveries(&self) -> &Deliveries {
        &self.inner.deliveries
    }

    /// Shared status.
    #[must_use]
    pub fn status(&self) -> &Arc<Status> {
        &self.inner.status
    }

    /// Source of message ids.
    #[must_use]
    pub fn ids(&self) -> &IdSource {
        &self.inner.ids
    }

    /// Identity of the log, the seed of id hashes.
    #[must_use]
    pub fn log(&self) -> LogId {
        self.inner.log
    }

    /// Makes the storage thread return its free memory to the operating system.
    pub(crate) fn release_memory(&self) {
        self.inner.status.tasks.release_memory.store(true, Ordering::Relaxed);
        self.inner.waker.wake();
    }

    fn relay(&self) -> &relay::Relay {
        &self.inner.status.tasks.relay
    }

    pub(super) fn announce(&self, work: u32) {
        self.relay().announce(work, &self.inner.waker);
    }

    pub(super) fn check_phase(&self, allowed_while_stopping: bool) -> Result<(), BrokerError> {
        match self.inner.status.phase() {
            Phase::Recovering => Err(BrokerError::Starting("recovering".to_owned())),
            Phase::Poisoned => {
                Err(BrokerError::OutcomeUnknown(self.inner.status.cause().unwrap_or_default()))
            }
            Phase::Stopping if !allowed_while_stopping => Err(BrokerError::Stopping),
            Phase::Stopping | Phase::Ready | Phase::Full | Phase::Stalled => Ok(()),
        }
    }

    /// The error for a request that the storage thread dropped because it failed or stopped.
    fn dropped(&self) -> BrokerError {
        self.inner.status.cause().map_or(BrokerError::Stopping, BrokerError::OutcomeUnknown)
    }

    /// The task queue. There is none if a program serves released commands instead of the storage thread.
    pub(super) fn queue(&self) -> Option<&mpsc::Sender<QueuedTask>> {
        self.senders().map(|senders| &senders.main)
    }

    fn senders(&self) -> Option<&TaskSenders> {
        let HandleInner { tasks, status, .. } = &*self.inner;
        tasks.get().or_else(|| status.tasks.senders().map(|sender| tasks.get_or_init(|| sender)))
    }

    pub(crate) fn runs_tasks(&self) -> bool {
        self.queue().is_some()
    }

    pub(super) fn commands(&self) -> &mpsc::Sender<Request> {
        &self.inner.requests
    }

    /// Runs a task on the storage thread. Its changes are durable when this returns.
    pub(crate) fn run<T: Task>(&self, task: T) -> impl TaskFuture<T::Output> {
        self.run_as(self.caller.clone(), task)
    }

    /// Boxes the task at once, so that the future does not hold a copy of it.
    fn run_as<T: Task>(&self, identity: Option<Arc<Identity>>, task: T) -> impl TaskFuture<T::Output> {
        let (weight, (sender, receiver)) = (task.weight(), oneshot::channel());
        let entry = QueuedTask { task: Call::boxed(task, Some(sender)), identity, next: None };
        async move {
            self.check_phase(false)?;
            let forwarded = self.submit(entry, weight)?;
            if let Some(forwarded) = forwarded {
                forwarded.await;
            }
            receiver.await.unwrap_or_else(|_| Err(self.dropped().into()))
        }
    }

    fn submit(&self, entry: QueuedTask, weight: usize) -> Result<Option<Forwarded>, BrokerError> {
        let Some(senders) = self.senders() else { return self.forward(entry).map(Some) };
        enqueue(if entry.task.is_quick() { &senders.quick } else { &senders.main }, entry)?;
        self.announce(u32::try_from(weight.max(1)).unwrap_or(u32::MAX));
        Ok(None)
    }

    /// Queues a task that undoes a claim or a poll, even during shutdown. A full queue is harmless: both time out.
    fn undo(&self, task: impl Task) {
        if self.check_phase(true).is_ok() {
            drop(self.submit(Call::boxed(task, None).into(), usize::MAX));
        }
    }
}
