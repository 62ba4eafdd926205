//! Sends the requests of a history the way the daemon does: as tasks, combined pushes and ack-and-pop sequences.
//!
//! Futures are polled in the order in which they are woken, so responses keep the order in which storage decided them.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Wake, Waker};

use comb_broker::protocol::{
    AckCall, AckVerdict, Admitted, BrokerError, Configure, ContractRefusal, ExtendReply, GroupReply,
    OperationPage, OperationView, Pop, PopReply, PushGroup, PushVerdict, StepVerdict, TransactionReply,
};
use comb_broker::query::{DeadLetterPage, Survey};
use comb_broker::queue::{ChangeQueue, DeleteQueue, Replayed};
use comb_broker::runtime::{Delivery, DeliveryGuard, Handle, TaskFuture};
use comb_broker::sim;
use comb_broker::staging::task::Task;
use comb_broker::traces::TracePage;

use crate::oracle::model::CommandId;

/// The result of a request, in the form in which the oracle checks it.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant holds the output of the task that it names")]
pub enum Reply {
    Push(Vec<Vec<PushVerdict>>),
    Pop(PopReply),
    Ack(Vec<AckVerdict>),
    Extend(ExtendReply),
    Transaction(TransactionReply),
    Configure,
    DeleteQueue(bool),
    DeadLetters(DeadLetterPage),
    LettersRemoved(u64),
    Replay(Replayed),
    Group(GroupReply),
    Survey(Box<Survey>),
    Trace,
    Traces(TracePage),
    Contract(Result<(), ContractRefusal>),
    ContractDeleted(Result<bool, ContractRefusal>),
    Admitted(Option<Vec<Admitted>>),
    Steps(Vec<StepVerdict>),
    Operation(Option<Box<OperationView>>),
    Operations(OperationPage),
    Failed(BrokerError),
}

/// A reply, and the guard of its claims if it is that of a pop.
pub type Response = (Reply, Option<DeliveryGuard>);

type Running<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What a simulated client asks of the broker. Pushes, acks and pops stay recognizable, because the daemon combines them.
pub enum Request {
    /// Stores messages.
    Push(Vec<PushGroup>),
    /// Acknowledges messages.
    Ack(AckCall),
    /// Claims messages.
    Pop(Pop),
    /// Runs any other task.
    Other(Box<dyn FnOnce(Handle) -> Running<Result<Reply, BrokerError>> + Send>),
}

impl Request {
    /// Runs a task, and converts its output with `reply`.
    pub fn task<T: Task>(task: T, reply: fn(T::Output) -> Reply) -> Request {
        Request::call(async move |handle: Handle| handle.run(task).await, reply)
    }

    /// Calls a function that runs tasks, and converts its output with `reply`.
    pub fn call<T: 'static, F: TaskFuture<T> + Send + 'static>(
        call: impl FnOnce(Handle) -> F + Send + 'static,
        reply: fn(T) -> Reply,
    ) -> Request {
        Request::Other(Box::new(move |handle| Box::pin(async move { call(handle).await.map(reply) })))
    }

    /// Creates or changes a queue.
    #[must_use]
    pub fn configure(change: Configure) -> Request {
        Request::task(ChangeQueue(change), |_| Reply::Configure)
    }

    /// Deletes a queue.
    #[must_use]
    pub fn delete_queue(queue: &str, force: bool) -> Request {
        Request::task(DeleteQueue { queue: queue.to_owned(), force }, Reply::DeleteQueue)
    }

    /// Queues the request on its own.
    ///
    /// # Errors
    /// The broker does not accept requests, or its queue is full.
    pub fn send(self, handle: &Handle) -> Result<InFlight, BrokerError> {
        let mut in_flight = InFlight(Box::pin(self.run(handle.clone())));
        match in_flight.poll() {
            None => Ok(in_flight),
            Some((Reply::Failed(error), _)) => Err(error),
            Some((reply, _)) => unreachable!("{reply:?} arrived before the storage thread took a step"),
        }
    }

    async fn run(self, handle: Handle) -> Response {
        let reply = match self {
            Request::Pop(pop) => return handle.claim(pop).await.map_or_else(failed, popped),
            Request::Push(groups) => sim::push(&handle, groups).await.map(Reply::Push),
            Request::Ack(call) => sim::ack(&handle, call, &[]).await.map(Reply::Ack),
            Request::Other(run) => run(handle).await,
        };
        reply.map_or_else(failed, |reply| (reply, None))
    }
}

/// A request that has been queued. Dropping it disconnects the client.
pub struct InFlight(Running<Response>);

impl InFlight {
    /// Returns the response if it has arrived. It must not be called again after that.
    pub fn poll(&mut self) -> Option<Response> {
        match self.0.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => Some(response),
            Poll::Pending => None,
        }
    }
}

/// Returns the reply of a response that has reached its client, which keeps any claims.
#[must_use]
pub fn delivered((reply, guard): Response) -> Reply {
    guard.into_iter().for_each(DeliveryGuard::delivered);
    reply
}

enum Event {
    Response(CommandId, Box<Response>),
    /// A combined push left this one untouched.
    Resend(CommandId, Box<PushGroup>),
}

/// Identifies a future.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Single(CommandId),
    /// It serves several requests, so it continues if one client leaves.
    Shared(CommandId),
}

struct Alarm(Key, Sender<Key>);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        let _ = self.1.send(self.0);
    }
}

/// The requests in flight to one process.
pub(crate) struct Requests {
    handle: Handle,
    futures: BTreeMap<Key, Running<()>>,
    woken: (Sender<Key>, Receiver<Key>),
    events: (Sender<Event>, Receiver<Event>),
    /// The single-message pushes of this round.
    pushes: Vec<(CommandId, PushGroup)>,
    /// An ack that waits for a pop until the round ends.
    ack: Option<(CommandId, AckCall)>,
}

impl Requests {
    pub(crate) fn new(handle: Handle) -> Requests {
        Requests {
            handle,
            futures: BTreeMap::new(),
            woken: channel(),
            events: channel(),
            pushes: Vec::new(),
            ack: None,
        }
    }

    /// Sends a request now or at the end of the round. Returns whether it joined an earlier one.
    pub(crate) fn send(&mut self, id: CommandId, request: Request) -> bool {
        match request {
            Request::Push(groups) if matches!(&*groups, [group] if group.items.len() == 1) => {
                self.pushes.extend(groups.into_iter().map(|group| (id, group)));
                return self.pushes.len() > 1;
            }
            Request::Ack(call) if self.ack.is_none() => self.ack = Some((id, call)),
            Request::Pop(pop) => match self.ack.take_if(|_| pop.wait_us == 0) {
                Some(ack) => {
                    self.spawn(
                        Key::Shared(id),
                        ack_and_pop(self.handle.clone(), ack, (id, pop), self.events.0.clone()),
                    );
                    return true;
                }
                None => self.send_single(id, Request::Pop(pop)),
            },
            request => self.send_single(id, request),
        }
        false
    }

    /// Sends the requests that waited for others.
    pub(crate) fn end_round(&mut self) {
        if let Some((id, call)) = self.ack.take() {
            self.send_single(id, Request::Ack(call));
        }
        let pushes = std::mem::take(&mut self.pushes);
        if let Some(&(first, _)) = pushes.first() {
            self.spawn(Key::Shared(first), push_combined(self.handle.clone(), pushes, self.events.0.clone()));
        }
    }

    /// The client disconnects.
    pub(crate) fn cancel(&mut self, id: CommandId) {
        self.futures.remove(&Key::Single(id));
    }

    pub(crate) fn next_response(&mut self) -> Option<(CommandId, Response)> {
        loop {
            match self.events.1.try_recv() {
                Ok(Event::Response(id, response)) => return Some((id, *response)),
                Ok(Event::Resend(id, push)) => self.send_single(id, Request::Push(vec![*push])),
                Err(_) => self.poll(self.woken.1.try_recv().ok()?),
            }
        }
    }

    fn send_single(&mut self, id: CommandId, request: Request) {
        let (handle, events) = (self.handle.clone(), self.events.0.clone());
        self.spawn(Key::Single(id), async move { respond(&events, id, Ok(request.run(handle).await)) });
    }

    fn spawn(&mut self, key: Key, future: impl Future<Output = ()> + Send + 'static) {
        self.futures.insert(key, Box::pin(future));
        self.poll(key);
    }

    fn poll(&mut self, key: Key) {
        let waker = Waker::from(Arc::new(Alarm(key, self.woken.0.clone())));
        if let Some(future) = self.futures.get_mut(&key)
            && future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready()
        {
            self.futures.remove(&key);
        }
    }
}

fn respond(events: &Sender<Event>, id: CommandId, result: Result<Response, BrokerError>) {
    let _ = events.send(Event::Response(id, Box::new(result.unwrap_or_else(failed))));
}

fn failed(error: BrokerError) -> Response {
    (Reply::Failed(error), None)
}

fn popped(delivery: Delivery) -> Response {
    let (reply, guard) = delivery.split();
    (Reply::Pop(reply), Some(guard))
}

async fn push_combined(handle: Handle, pushes: Vec<(CommandId, PushGroup)>, events: Sender<Event>) {
    let copies = pushes.iter().map(|(_, push)| PushGroup {
        queue: push.queue.clone(),
        partition: push.partition.clone(),
        items: push.items.clone(),
        entries: push.entries.clone(),
        packed: push.packed.clone(),
    });
    let results = sim::push_combined(&handle, copies.collect()).await.unwrap_or_else(|error| match error {
        BrokerError::StorageFull { .. } => vec![Ok(None); pushes.len()],
        error => vec![Err(error); pushes.len()],
    });
    for ((id, push), result) in pushes.into_iter().zip(results) {
        match result.transpose() {
            Some(result) => {
                respond(&events, id, result.map(|verdict| (Reply::Push(vec![vec![verdict]]), None)))
            }
            None => drop(events.send(Event::Resend(id, Box::new(push)))),
        }
    }
}

async fn ack_and_pop(
    handle: Handle,
    (ack_id, acks): (CommandId, AckCall),
    (pop_id, pop): (CommandId, Pop),
    events: Sender<Event>,
) {
    let (acking, popping) = match sim::ack_and_pop(&handle, acks, pop) {
        Ok(futures) => futures,
        Err(error) => {
            return [ack_id, pop_id].into_iter().for_each(|id| respond(&events, id, Err(error.clone())));
        }
    };
    let (mut acking, mut popping, mut is_acked, mut is_popped) = (pin!(acking), pin!(popping), false, false);
    // One response per wake-up: a long poll may have been served between the two.
    poll_fn(|cx| {
        if !is_acked && let Poll::Ready(result) = acking.as_mut().poll(cx) {
            is_acked = true;
            respond(&events, ack_id, result.map(|verdicts| (Reply::Ack(verdicts), None)));
        } else if !is_popped && let Poll::Ready(result) = popping.as_mut().poll(cx) {
            is_popped = true;
            respond(&events, pop_id, result.map(popped));
        }
        if is_acked && is_popped { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
