//! The broker's handle: what `http` calls. The one place below `http` that touches tokio.
//!
//! A call goes through a bounded queue to the storage thread and waits for its answer there. Answers come back in
//! batches, one wake-up per group commit; `dispatch` hands them to the waiting calls on the runtime's own threads.

pub(crate) mod ack_and_pop;
mod combined;
mod ledger;
mod policies;
pub(crate) mod relay;
mod spin;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot};

use super::command::{Command, Reply};
use super::pairs::{self, Paired};
use super::status::{Phase, Status};
use super::task_queue::{Queued, enqueue};
use super::work::Work;
use crate::auth::{Identity, QueueScope};
use crate::broker::delivery::deliveries::Deliveries;
use crate::broker::protocol::pop::{Pop, PopReply, PopTicket, Presence, ResponseMemory};
use crate::broker::protocol::{
    AckCall, AckVerdict, BrokerError, Configure, ConfigureReply, ExtendReply, GroupChange, GroupReply,
    PushGroup, PushVerdict, Reference, RequestError, Transaction, TransactionReply,
};
use crate::broker::query::browse::message::Message;
use crate::broker::query::browse::{BrowseQuery, MessagePage};
use crate::broker::query::dead_letters::LetterFilter;
use crate::broker::query::dead_letters::list::{DeadLetterPage, DeadLetterQuery};
use crate::broker::query::reads::changed::{Changed, ChangedQuery};
use crate::broker::query::reads::fetch::{Fetch, Fetched};
use crate::broker::query::reads::times::{TimeFound, TimeQuery};
use crate::broker::query::scoped_traces::{ScanTraces, count_names};
use crate::broker::query::survey::{Survey, SurveyQuery};
use crate::broker::query::survey_slice::{FullSurvey, TakeSurvey};
use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
use crate::broker::staging::task::{Call, Task};
use crate::broker::traces::{NamesPage, NamesWork, NewTrace, TracePage, TraceQuery, TracesOf};
use crate::io::{IdSource, Waker};
use crate::types::{IdHash, LeaseId, LogId, PartitionId};

/// A command on its way to the storage thread.
#[derive(Debug)]
pub struct Request {
    /// What to do.
    pub command: Command,
    /// Where the answer goes; `None` for commands without one.
    pub reply: Option<ReplySlot>,
}

/// Where an answer goes.
pub type ReplySlot = oneshot::Sender<Answer>;

/// An answer on its way to its caller. However it is lost on that way, its guard hands claims back.
pub struct Answer {
    reply: Reply,
    guard: DeliveryGuard,
}

impl Answer {
    /// The reply, and the guard that hands claims back when it is dropped armed.
    #[must_use]
    pub fn split(self) -> (Reply, DeliveryGuard) {
        (self.reply, self.guard)
    }
}

impl std::fmt::Debug for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.reply.fmt(f)
    }
}

/// Answers of one or more group commits on their way back.
#[derive(Default)]
pub struct Answers {
    /// Each with its caller.
    pub replies: Vec<(ReplySlot, Reply)>,
    /// Commands that were carried out. Their memory is freed here, where most of it was allocated: the allocator makes threads
    /// wait for each other that free what another one allocated.
    pub spent: Vec<Work>,
}

impl Answers {
    /// An answer by itself.
    #[must_use]
    pub fn of(slot: ReplySlot, reply: Reply) -> Answers {
        Answers { replies: vec![(slot, reply)], spent: Vec::new() }
    }
}

/// The result of work that is already queued.
pub(crate) trait Pending<T>: Future<Output = Result<T, RequestError>> {}

impl<T, F: Future<Output = Result<T, RequestError>>> Pending<T> for F {}

/// Cheap to clone; one per connection.
#[derive(Clone)]
pub struct Handle {
    inner: Arc<Inner>,
    caller: Option<Arc<Identity>>,
}

struct Inner {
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
            inner: Arc::new(Inner { requests, waker, status, ids, log, next_ticket, deliveries }),
        }
    }

    /// A handle whose commands and tasks see what `caller` may see; `None` sees everything. Queue names in a command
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

    /// Queues a command for the storage thread.
    ///
    /// # Errors
    /// It was not queued: the broker is not ready, stops, failed, or too many wait.
    pub fn send(&self, request: Request) -> Result<(), BrokerError> {
        // What undoes a claim is taken as long as anybody is there to take it.
        self.check_phase(matches!(request.command, Command::Gone(_) | Command::Return { .. }))?;
        let work = request.command.work();
        let Inner { requests, status, .. } = &*self.inner;
        match (&self.caller, &request.command) {
            (None, _) | (_, Command::Push(_)) => enqueue(requests, request)?,
            // A pop's step also serves other clients' polls, so its scope is in its `Presence` instead.
            (_, Command::Pop(_)) => status.tasks.send(Queued::Command(request, None))?,
            (caller, _) => status.tasks.send(Queued::Command(request, caller.clone()))?,
        }
        self.announce(work);
        Ok(())
    }

    /// Makes the storage thread return its free memory to the operating system.
    pub(crate) fn release_memory(&self) {
        self.inner.status.tasks.release_memory.store(true, Ordering::Relaxed);
        self.inner.waker.wake();
    }

    fn relay(&self) -> &relay::Relay {
        &self.inner.status.tasks.relay
    }

    fn announce(&self, work: u32) {
        self.relay().announce(work, &self.inner.waker);
    }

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
    pub(crate) async fn run<T: Task>(&self, task: T) -> Result<T::Output, RequestError> {
        self.check_phase(false)?;
        let (sender, receiver) = oneshot::channel();
        self.inner
            .status
            .tasks
            .send(Queued::Task(Box::new(Call::new(task, Some(sender))), self.caller.clone()))?;
        self.announce(1);
        receiver.await.unwrap_or_else(|_| Err(self.dropped().into()))
    }

    async fn call<P: Paired>(&self, request: P) -> Result<P::Output, BrokerError> {
        let receiver = self.submit(request.command())?;
        P::output(self.answer(receiver.await)?.reply)
    }

    /// Not async, so that the caller's future does not hold a copy of the command.
    fn submit(&self, command: Command) -> Result<oneshot::Receiver<Answer>, BrokerError> {
        let (sender, receiver) = oneshot::channel();
        self.send(Request { command, reply: Some(sender) })?;
        Ok(receiver)
    }

    fn answer(&self, received: Result<Answer, RecvError>) -> Result<Answer, BrokerError> {
        match received {
            Ok(Answer { reply: Reply::Failed(error), .. }) => Err(error),
            Ok(answer) => Ok(answer),
            Err(_) => Err(self.dropped()),
        }
    }

    /// Stores messages; verdicts per group and item. Durable when it returns.
    ///
    /// # Errors
    /// Nothing of a group was stored, or the outcome is unknown; the error says which.
    pub async fn push(&self, groups: Vec<PushGroup>) -> Result<Vec<Vec<PushVerdict>>, BrokerError> {
        self.call(pairs::PushRequest { groups }).await
    }

    /// A ticket and presence for a new pop or fetch.
    #[must_use]
    pub fn pop_identity(&self) -> (PopTicket, Arc<Presence>) {
        self.pop_identity_within(None)
    }

    /// Like `pop_identity`, for a pop that claims only what fits in `memory`.
    pub(crate) fn pop_identity_within(
        &self,
        memory: Option<Arc<dyn ResponseMemory>>,
    ) -> (PopTicket, Arc<Presence>) {
        (
            PopTicket(self.inner.next_ticket.fetch_add(1, Ordering::Relaxed)),
            Arc::new(Presence::new(self.scope().cloned(), memory)),
        )
    }

    /// Delivers messages. If the returned future is dropped before it is done, the poll is cancelled and whatever
    /// was claimed for it is handed back. Where all of it `is_to_be_admitted`, that is durable when `admit` has answered.
    ///
    /// # Errors
    /// Nothing was claimed.
    pub async fn pop(&self, pop: Pop) -> Result<Delivery, BrokerError> {
        let mut guard = PopGuard {
            handle: self.clone(),
            ticket: pop.ticket,
            presence: Arc::clone(&pop.presence),
            done: false,
        };
        let answer = match self.submit(pairs::PopRequest { pop }.command()) {
            Ok(receiver) => self.answer(receiver.await),
            Err(error) => Err(error),
        };
        guard.done = true;
        let Answer { reply, guard } = answer?;
        Ok(Delivery { reply: pairs::PopRequest::output(reply)?, guard })
    }

    /// Hands some claims of a lease back that are not delivered.
    pub fn return_some(&self, lease: LeaseId, partitions: Vec<PartitionId>) {
        // A full queue is harmless: the lease ends by itself.
        let _ =
            self.send(Request { command: Command::Return { lease, only: Some(partitions) }, reply: None });
    }

    /// Acknowledges; verdicts per item.
    ///
    /// # Errors
    /// The outcome is unknown or nothing was done; the error says which.
    pub async fn ack(&self, mut call: AckCall) -> Result<Vec<AckVerdict>, BrokerError> {
        let leases = self.deliveries().locate(call.items.iter_mut());
        let verdicts = self.call(pairs::AckRequest { call }).await?;
        if verdicts.iter().any(|verdict| verdict.lease_released) {
            self.deliveries().forget(leases);
        }
        Ok(verdicts)
    }

    /// Extends a lease.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn extend(&self, lease: Reference<LeaseId>, seconds: u32) -> Result<ExtendReply, BrokerError> {
        self.call(pairs::ExtendRequest { lease, seconds }).await
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn transaction(&self, mut transaction: Transaction) -> Result<TransactionReply, BrokerError> {
        self.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
        self.call(pairs::TransactionRequest { transaction }).await
    }

    /// Creates or changes a queue.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn configure(&self, configure: Configure) -> Result<ConfigureReply, BrokerError> {
        self.call(pairs::ConfigureRequest { configure }).await
    }

    /// Deletes a queue; whether it existed. With `force` also one that has open operations.
    ///
    /// # Errors
    /// Operations are open, or as `ack`.
    pub async fn delete_queue(&self, queue: String, force: bool) -> Result<bool, BrokerError> {
        self.call(pairs::DeleteQueueRequest { queue, force }).await
    }

    /// Changes a consumer group.
    ///
    /// # Errors
    /// As `ack`; some of it may be done.
    pub async fn change_group(&self, change: GroupChange) -> Result<GroupReply, BrokerError> {
        self.call(pairs::GroupRequest { change }).await
    }

    /// Counts what there is.
    ///
    /// # Errors
    /// An index cannot be read, or as `ack`.
    pub async fn survey(&self, query: SurveyQuery) -> Result<Survey, BrokerError> {
        Ok(*self.call(pairs::SurveyRequest { query }).await?)
    }

    /// A program that serves commands itself, instead of the storage thread, runs no tasks.
    pub(crate) fn runs_tasks(&self) -> bool {
        self.status().tasks.is_open()
    }

    /// Like `survey`, with the disk use of each queue if tasks are run.
    pub(crate) async fn full_survey(&self, query: SurveyQuery) -> Result<FullSurvey, RequestError> {
        if self.runs_tasks() {
            self.run(TakeSurvey::new(query)).await
        } else {
            Ok(self.survey(query).await?.into())
        }
    }

    /// Keeps a trace.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn trace(&self, trace: NewTrace) -> Result<(), BrokerError> {
        self.call(pairs::TraceRequest { trace }).await
    }

    /// Lists traces.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn traces(&self, query: TraceQuery) -> Result<TracePage, BrokerError> {
        match query.of {
            TracesOf::Name(name) if self.scope().is_some() => self
                .run(ScanTraces::named(name, query.offset, query.limit))
                .await
                .map_err(RequestError::released),
            _ => self.call(pairs::TracesRequest { query }).await,
        }
    }

    /// Lists the names of traces.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn trace_names(&self, page: NamesWork) -> Result<NamesPage, BrokerError> {
        if self.scope().is_some() {
            return Ok(count_names(
                &self.run(ScanTraces::default()).await.map_err(RequestError::released)?,
                &page,
            ));
        }
        self.call(pairs::TraceNamesRequest { page }).await
    }

    /// Reads by offset; one element per entry. If the returned future is dropped before it is done, the fetch ends.
    ///
    /// # Errors
    /// An index cannot be read, or as `ack`.
    pub async fn fetch(&self, fetch: Fetch) -> Result<Vec<Fetched>, BrokerError> {
        let mut guard =
            PopGuard { handle: self.clone(), ticket: fetch.ticket, presence: Arc::default(), done: false };
        let answer = self.call(pairs::FetchRequest { fetch }).await;
        guard.done = true;
        answer
    }

    /// Finds the first messages from a time on; one element per query.
    ///
    /// # Errors
    /// As `fetch`.
    pub async fn times(&self, queries: Vec<TimeQuery>) -> Result<Vec<TimeFound>, BrokerError> {
        self.call(pairs::TimesRequest { queries }).await
    }

    /// Lists partitions that were written to.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn changed(&self, query: ChangedQuery) -> Result<Changed, BrokerError> {
        self.call(pairs::ChangedRequest { query }).await
    }

    /// Lists dead letters.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn dead_letters(&self, query: DeadLetterQuery) -> Result<DeadLetterPage, BrokerError> {
        self.call(pairs::DeadLettersRequest { query }).await
    }

    /// Removes dead letters; how many there were.
    ///
    /// # Errors
    /// As `ack`; some of them may be gone.
    pub async fn remove_letters(&self, filter: LetterFilter) -> Result<u64, BrokerError> {
        self.call(pairs::RemoveLettersRequest { filter }).await
    }

    /// Moves a dead letter back to a queue.
    ///
    /// # Errors
    /// As `ack`.
    pub async fn replay(&self, replay: Replay) -> Result<Replayed, BrokerError> {
        self.call(pairs::ReplayRequest { replay }).await
    }

    /// Lists messages without consuming them.
    ///
    /// # Errors
    /// The page would cost too much, or as `survey`.
    pub async fn browse(&self, query: BrowseQuery) -> Result<MessagePage, BrokerError> {
        self.call(pairs::BrowseRequest { query }).await
    }

    /// A message by its transaction id, or the copy of its dead letter.
    ///
    /// # Errors
    /// As `survey`.
    pub async fn message(
        &self,
        partition: PartitionId,
        hash: IdHash,
    ) -> Result<Option<Message>, BrokerError> {
        Ok(self.call(pairs::MessageRequest { partition, hash }).await?.map(|found| *found))
    }
}

/// Cancels a pop or a fetch whose caller went away.
struct PopGuard {
    handle: Handle,
    ticket: PopTicket,
    presence: Arc<Presence>,
    done: bool,
}

impl Drop for PopGuard {
    fn drop(&mut self) {
        if !self.done {
            self.presence.leave();
            // A full queue is harmless: the presence flag alone keeps anything from being claimed.
            let _ = self.handle.send(Request { command: Command::Gone(self.ticket), reply: None });
        }
    }
}

/// What a pop claimed. Dropped without `delivered`, the claims are handed back.
pub struct Delivery {
    /// The answer.
    pub reply: PopReply,
    guard: DeliveryGuard,
}

impl Delivery {
    /// Splits the answer from the guard that hands the claims back when it is dropped armed.
    #[must_use]
    pub fn split(self) -> (PopReply, DeliveryGuard) {
        (self.reply, self.guard)
    }
}

/// Hands claims back unless it is disarmed.
pub struct DeliveryGuard {
    handle: Handle,
    lease: Option<LeaseId>,
}

impl DeliveryGuard {
    /// The answer was handed to the connection.
    pub fn delivered(mut self) {
        self.lease = None;
    }
}

impl Drop for DeliveryGuard {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            // A full queue is harmless: the lease ends by itself.
            let _ = self.handle.send(Request { command: Command::Return { lease, only: None }, reply: None });
        }
    }
}

/// Hands batches of answers to the calls that wait for them, until the storage thread is gone.
pub async fn dispatch(handle: Handle, mut batches: mpsc::UnboundedReceiver<Answers>) {
    while let Some(batch) = batches.recv().await {
        deliver(&handle, batch);
    }
}

/// Hands one batch of answers to the calls that wait for them.
pub fn deliver(handle: &Handle, batch: Answers) {
    for (slot, reply) in batch.replies {
        let lease = match &reply {
            Reply::Pop(pop) => pop.lease,
            _ => None,
        };
        let guard = DeliveryGuard { handle: handle.clone(), lease };
        // A caller that left drops the answer, and the guard hands its claims back.
        let _ = slot.send(Answer { reply, guard });
    }
    for work in batch.spent {
        if let Work::Push(push) = work {
            push.recycle();
        }
    }
}
