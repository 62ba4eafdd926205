//! The handle through which other threads send tasks to the storage thread.
//!
//! `Handle::run` boxes a task together with a oneshot channel for its result, adds it to the bounded task queue, and
//! wakes the storage thread through the `relay`. The result arrives on the channel once it is durable. Dropping the
//! future does not remove a queued task, so its changes still take effect. Pops and fetches have guards that undo them
//! (`polls`).
//!
//! Requests that need more than a call of `Handle::run`, such as pushes and acks, have methods of their own.

pub(crate) mod polls;
pub mod relay;
mod spin;

pub use self::polls::{Delivery, DeliveryGuard};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use comb_storage::io::{IdSource, Waker};
use comb_storage::sync::Mutex;
use comb_storage::types::LogId;
use futures_util::FutureExt as _;
use tokio::sync::mpsc;

use super::status::{Phase, Status};
use super::task_queue::{QueuedTask, TaskReceivers, TaskSenders, enqueue, task_queues};
use crate::auth::{Identity, QueueScope};
use crate::delivery::ack::AckWork;
use crate::delivery::deliveries::Deliveries;
use crate::evidence::attempts::RepeatAttempts;
use crate::protocol::{
    AckCall, AckVerdict, BrokerError, PushGroup, Pushed, RetryAfter, Transaction, TransactionReply,
};
use crate::query::scoped_traces::{ScanTraces, count_names};
use crate::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::queue::dead_letters::removal::{Replay, Replayed};
use crate::queue::push::PushWork;
use crate::queue::push::combined::CombinedPush;
use crate::queue::transaction::TransactionWork;
use crate::staging::task::{AnyOutput, AnyResult, Call, Prepared, Task, typed};
use crate::traces::{NamesPage, NamesWork, TracePage, TraceQuery, TracesOf};

/// A future that resolves to the result of a task.
pub trait TaskFuture<T>: Future<Output = Result<T, BrokerError>> {}

impl<T, F: Future<Output = Result<T, BrokerError>>> TaskFuture<T> for F {}

/// Sends requests to the broker. Clones are cheap, and all reach the same storage thread.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<HandleInner>,
    caller: Option<Arc<Identity>>,
}

struct HandleInner {
    tasks: TaskSenders,
    /// The other end of `StorageEnd::relay_wakeups`, until the relay starts and takes it.
    relay_wakeups: Mutex<Option<mpsc::UnboundedReceiver<()>>>,
    waker: Waker,
    status: Arc<Status>,
    ids: IdSource,
    log: LogId,
    next_ticket: AtomicU64,
    deliveries: Deliveries,
}

/// The storage thread's ends of the channels of a handle.
pub(super) struct StorageEnd {
    pub(super) tasks: TaskReceivers,
    /// Wakes the relay when its outbox has results. Dropping it ends the relay.
    pub(super) relay_wakeups: mpsc::UnboundedSender<()>,
}

impl Handle {
    /// Creates a handle to a storage thread that is woken by `waker`. `capacity` is that of each task queue, and
    /// `remembered` is the maximum number of leased messages whose offsets are cached for their acks.
    pub(super) fn new(
        capacity: usize,
        remembered: u32,
        waker: Waker,
        status: Arc<Status>,
        ids: IdSource,
        log: LogId,
    ) -> (Handle, StorageEnd) {
        let ((senders, receivers), (relay_wakeups, woken)) =
            (task_queues(capacity), mpsc::unbounded_channel());
        let inner = HandleInner {
            tasks: senders,
            relay_wakeups: Mutex::new(Some(woken)),
            waker,
            status,
            ids,
            log,
            next_ticket: AtomicU64::new(1),
            deliveries: Deliveries::new(remembered),
        };
        (Handle { caller: None, inner: Arc::new(inner) }, StorageEnd { tasks: receivers, relay_wakeups })
    }

    /// Returns a handle whose tasks see only the queues that `caller` may access; `None` sees all queues. Queue names
    /// that a task contains are checked separately, by `service::permissions`.
    pub fn acting_as(&self, caller: Option<Arc<Identity>>) -> Handle {
        Handle { inner: Arc::clone(&self.inner), caller }
    }

    pub fn caller(&self) -> Option<&Arc<Identity>> {
        self.caller.as_ref()
    }

    pub fn scope(&self) -> Option<&QueueScope> {
        self.caller()?.scope()
    }

    /// The cached offsets of leased messages, which save an ack its index lookup.
    #[must_use]
    pub fn deliveries(&self) -> &Deliveries {
        &self.inner.deliveries
    }

    /// The phase, log positions and meters of the broker.
    #[must_use]
    pub fn status(&self) -> &Arc<Status> {
        &self.inner.status
    }

    /// The generator of message ids.
    #[must_use]
    pub fn ids(&self) -> &IdSource {
        &self.inner.ids
    }

    /// The id of the log, which also seeds the hashes of transaction ids.
    #[must_use]
    pub fn log(&self) -> LogId {
        self.inner.log
    }

    /// Makes the storage thread return its free memory to the operating system.
    pub fn release_memory(&self) {
        self.inner.status.release_memory.store(true, Ordering::Relaxed);
        self.inner.waker.wake();
    }

    fn relay(&self) -> &relay::Relay {
        &self.inner.status.relay
    }

    /// Rejects a request while the broker is recovering, has failed or is stopping.
    fn check_phase(&self, allowed_while_stopping: bool) -> Result<(), BrokerError> {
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

    /// Runs a task on the storage thread. Its changes are durable when this returns.
    pub fn run<T: Task>(&self, task: T) -> impl TaskFuture<T::Output> {
        self.run_as(self.caller.clone(), task)
    }

    /// Like `run`, for a given identity. The task is boxed at once, so that the future does not hold a copy of it.
    fn run_as<T: Task>(&self, identity: Option<Arc<Identity>>, task: T) -> impl TaskFuture<T::Output> {
        self.run_prepared_as(identity, Prepared::new(task)).map(typed::<T::Output, _>)
    }

    /// Like `run`, for a task whose type is erased.
    pub fn run_prepared(&self, prepared: Prepared) -> impl TaskFuture<AnyOutput> {
        self.run_prepared_as(self.caller.clone(), prepared)
    }

    async fn run_prepared_as(&self, identity: Option<Arc<Identity>>, prepared: Prepared) -> AnyResult {
        self.check_phase(false)?;
        self.submit(QueuedTask { task: prepared.task, identity, next: None }, prepared.weight)?;
        prepared.result.await.unwrap_or_else(|_| Err(self.dropped()))
    }

    /// Queues a task and announces it to the storage thread.
    pub(super) fn submit(&self, entry: QueuedTask, weight: usize) -> Result<(), BrokerError> {
        let HandleInner { tasks, waker, .. } = &*self.inner;
        enqueue(if entry.task.is_quick() { &tasks.quick } else { &tasks.main }, entry)?;
        self.relay().announce(u32::try_from(weight.max(1)).unwrap_or(u32::MAX), waker);
        Ok(())
    }

    /// Queues a task that returns claims or cancels a poll, even during shutdown. If the queue is full, the task is
    /// dropped. That is safe, because leases and polls also time out.
    fn undo(&self, task: impl Task) {
        if self.check_phase(true).is_ok() {
            drop(self.submit(Call::boxed(task, None).into(), usize::MAX));
        }
    }

    /// Runs a push. The caller must have checked the client's permissions.
    pub fn store(&self, groups: Vec<PushGroup>) -> impl TaskFuture<Pushed> {
        self.run_as(None, PushWork::independent(groups))
    }

    /// Whether recent requests have overlapped, so that others are likely to be waiting.
    pub fn is_busy(&self) -> bool {
        self.relay().is_batching()
    }

    /// Queues the single pushes of several requests as one task, and wakes the storage thread at once.
    pub fn push_combined(
        &self,
        task: CombinedPush,
    ) -> Result<impl TaskFuture<CombinedPush> + use<>, BrokerError> {
        self.check_phase(false)?;
        let requests = u32::try_from(task.pushes.len()).unwrap_or(u32::MAX);
        let (handle, Prepared { task, result, .. }) = (self.clone(), Prepared::new(task));
        enqueue(&self.inner.tasks.quick, task.into())?;
        self.relay().announce_combined(requests, &self.inner.waker);
        Ok(async move { typed(result.await.map_err(|_| handle.dropped())?) })
    }

    /// Runs acks, after adding the cached offsets of their messages. `delays` holds the redelivery delay of each ack,
    /// or is empty.
    pub async fn acknowledge(
        &self,
        mut call: AckCall,
        delays: &[Option<RetryAfter>],
    ) -> Result<Vec<AckVerdict>, BrokerError> {
        let leases = self.deliveries().locate(call.items.iter_mut());
        let acked = self.run(AckWork::new(call, delays)).await?;
        if acked.iter().any(|verdict| verdict.lease_released) {
            self.deliveries().forget(&leases);
        }
        Ok(acked)
    }

    pub fn transact(
        &self,
        mut transaction: Transaction,
        delays: &[Option<RetryAfter>],
    ) -> impl TaskFuture<TransactionReply> {
        self.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
        let attempts = RepeatAttempts::among(&transaction.steps);
        let work = TransactionWork::new(transaction, delays);
        self.run_with_attempts(work, attempts)
    }

    /// Runs a task that takes evidence steps, and then writes the attempts among them again.
    pub fn run_with_attempts<T: Task>(
        &self,
        task: T,
        attempts: Option<RepeatAttempts>,
    ) -> impl TaskFuture<T::Output> {
        let running = self.run(task);
        async move {
            let output = running.await?;
            if let Some(attempts) = attempts {
                self.run(attempts).await?;
            }
            Ok(output)
        }
    }

    pub async fn replay_letter(&self, replay: Replay, scope: ReplayScope) -> Result<Replayed, BrokerError> {
        self.run(ReplayLetters::new(vec![replay], scope)).await?.pop().expect("one result per replay")
    }

    pub async fn list_traces(&self, query: TraceQuery) -> Result<TracePage, BrokerError> {
        match query.of {
            TracesOf::Name(name) if self.scope().is_some() => {
                self.run(ScanTraces::named(name, query.offset, query.limit)).await
            }
            _ => self.run(query).await,
        }
    }

    pub async fn list_trace_names(&self, page: NamesWork) -> Result<NamesPage, BrokerError> {
        if self.scope().is_some() {
            return Ok(count_names(&self.run(ScanTraces::default()).await?, &page));
        }
        self.run(page).await
    }
}
