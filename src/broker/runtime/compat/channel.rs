//! The released channels. A command joins the task queue, and its reply leaves in a batch of `Answers`.

use std::any::Any;

use tokio::sync::{mpsc, oneshot};

use super::command::{Command, Reply};
use super::dispatch;
use super::work::Work;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{BrokerError, RequestError};
use crate::broker::runtime::handle::polls::release_of;
use crate::broker::runtime::handle::relay::Relay;
use crate::broker::runtime::handle::{DeliveryGuard, Handle};
use crate::broker::runtime::task_queue::{QueuedTask, TaskQueue, enqueue};
use crate::broker::staging::Staging;
use crate::broker::staging::feature::Slots;
use crate::broker::staging::task::{AnyTask, ErasedCall, Progress, Release, Wakeup};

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
    /// Finished commands for the receiver to free. The storage thread sends none.
    pub spent: Vec<Work>,
}

impl Answers {
    /// An answer by itself.
    #[must_use]
    pub fn of(slot: ReplySlot, reply: Reply) -> Answers {
        Answers { replies: vec![(slot, reply)], spent: Vec::new() }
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
        let guard = handle.guard(if let Reply::Pop(pop) = &reply { pop.lease } else { None });
        // A caller that left drops the answer, and the guard hands its claims back.
        let _ = slot.send(Answer { reply, guard });
    }
}

impl Handle {
    /// Queues a command for the storage thread.
    ///
    /// # Errors
    /// It was not queued: the broker is starting, stopping, failed or overloaded.
    pub fn send(&self, request: Request) -> Result<(), BrokerError> {
        self.check_phase(matches!(request.command, Command::Gone(_) | Command::Return { .. }))?;
        let work = request.command.work();
        match self.queue() {
            Some(queue) => enqueue(queue, CommandCall::entry(request))?,
            None => enqueue(self.commands(), request)?,
        }
        self.announce(work);
        Ok(())
    }
}

/// The storage thread's ends of the channels.
pub(in crate::broker::runtime) struct CommandChannels {
    pub(in crate::broker::runtime) requests: mpsc::Receiver<Request>,
    pub(in crate::broker::runtime) answers: mpsc::UnboundedSender<Answers>,
}

impl CommandChannels {
    pub(in crate::broker::runtime) fn receive(&mut self) -> Option<QueuedTask> {
        self.requests.try_recv().ok().map(CommandCall::entry)
    }

    /// Moves the commands that were sent without a handle to the task queue. Returns whether all fit.
    pub(in crate::broker::runtime) fn forward(&mut self, tasks: &TaskQueue) -> bool {
        while !self.requests.is_empty() {
            let Some(Ok(permit)) = tasks.senders().map(|it| it.main.try_reserve_owned()) else {
                return false;
            };
            let Some(entry) = self.receive() else { return false };
            permit.send(entry);
        }
        true
    }

    /// Passes finished tasks to the relay, and wakes it with a batch that holds the replies of the commands among them.
    pub(in crate::broker::runtime) fn send(
        &self,
        finished: &mut Vec<AnyTask>,
        relay: &Relay,
        has_others: bool,
    ) {
        let mut batch = Answers::default();
        for task in finished.iter_mut() {
            if let Some(CommandCall { slot, result, .. }) = (&mut **task as &mut dyn Any).downcast_mut() {
                let reply = result
                    .take()
                    .and_then(|result| result.unwrap_or_else(|error| Some(Reply::Failed(error.released()))));
                batch.replies.extend(slot.take().zip(reply));
            }
        }
        if relay.complete(finished, has_others) || !batch.replies.is_empty() {
            // The embedded API has no receiver.
            let _ = self.answers.send(batch);
        }
    }
}

/// A command, scheduled like any other task.
struct CommandCall {
    work: Work,
    slot: Option<ReplySlot>,
    result: Option<Result<Option<Reply>, RequestError>>,
}

impl CommandCall {
    fn entry(Request { command, reply }: Request) -> QueuedTask {
        QueuedTask::from(
            Box::new(CommandCall { work: Work::new(command), slot: reply, result: None }) as AnyTask
        )
    }

    fn progress(&mut self, outcome: Result<Option<Reply>, Interrupt>) -> Progress {
        let release = |reply: &Option<Reply>| match reply {
            Some(Reply::Pop(pop)) => release_of(pop),
            Some(_) => Release::Durable,
            None => Release::Never,
        };
        Progress::of(outcome, self.slot.is_some(), release, &mut self.result)
    }
}

impl ErasedCall for CommandCall {
    fn step(&mut self, cx: &mut Staging<'_>, slots: &mut Slots<'_>) -> Progress {
        let is_cancelled = self.is_read_only() && self.slot.as_ref().is_none_or(ReplySlot::is_closed);
        let outcome = if is_cancelled { Ok(None) } else { dispatch::execute(cx, slots, &mut self.work) };
        self.progress(outcome)
    }

    fn wake(&mut self, wakeup: Wakeup) -> Progress {
        let reply = dispatch::wake(wakeup, |work| self.work = work);
        self.progress(reply.map(Some).ok_or(Wait::Yield.into()))
    }

    fn fail(&mut self, error: RequestError) -> Progress {
        self.progress(Err(error.into()))
    }

    fn is_read_only(&self) -> bool {
        self.work.only_looks()
    }

    fn shed(&mut self, _: bool) {
        self.work = Work::Plain(Command::Push(Vec::new()));
    }

    /// `CommandChannels::send` has taken the reply.
    fn complete(self: Box<Self>) {}
}
