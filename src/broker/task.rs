//! Tasks: commands whose result type is part of their definition.
//!
//! A feature implements [`Task`], adds one line to `tasks!` below and calls `Handle::run`. The storage thread schedules
//! a task like any other command, and releases its result once everything staged before it is durable. Tasks have their
//! own bounded queue, so a task and a `Command` that are sent concurrently run in either order.

use std::sync::{Mutex, PoisonError};

use tokio::sync::{mpsc, oneshot};

use super::command::{BrokerError, Reply};
use super::core::{Block, Core, Step, Stop};
use super::journal::Journal;
use crate::index::Lookup;

/// Work for the storage thread.
pub(crate) trait Task: Send + 'static {
    /// The result. A task with errors of its own uses a `Result`.
    type Output: Send + 'static;

    /// A read-only task has low priority for index lookups and is cancelled when its caller goes away.
    const READ_ONLY: bool = false;

    /// Does a bounded amount of work. After `Interrupt::Blocked` it is called again, and the state may have changed.
    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Self::Output, Interrupt>;
}

/// Why a step returned no result.
#[derive(Debug)]
pub(crate) enum Interrupt {
    Blocked(Block),
    Failed(BrokerError),
}

impl From<Block> for Interrupt {
    fn from(block: Block) -> Interrupt {
        Interrupt::Blocked(block)
    }
}

impl From<Lookup> for Interrupt {
    fn from(lookup: Lookup) -> Interrupt {
        Interrupt::Blocked(Block::Index(vec![lookup]))
    }
}

impl From<BrokerError> for Interrupt {
    fn from(error: BrokerError) -> Interrupt {
        Interrupt::Failed(error)
    }
}

/// For a step that blocked or failed. The task handles successful replies itself.
impl From<Step> for Interrupt {
    fn from(step: Step) -> Interrupt {
        match step {
            Step::Blocked(block) => Interrupt::Blocked(block),
            Step::Done(Reply::Failed(error)) => Interrupt::Failed(error),
            other => unreachable!("{other:?} does not interrupt a task"),
        }
    }
}

impl From<Stop> for Interrupt {
    fn from(stop: Stop) -> Interrupt {
        Interrupt::from(*stop)
    }
}

/// Sends a result to its caller.
pub(super) type Completion = Box<dyn FnOnce() + Send>;

/// A task and the channel for its result.
pub(crate) struct Call<T: Task> {
    task: T,
    caller: Option<oneshot::Sender<Result<T::Output, BrokerError>>>,
}

impl<T: Task> Call<T> {
    pub(super) fn new(task: T, caller: oneshot::Sender<Result<T::Output, BrokerError>>) -> Call<T> {
        Call { task, caller: Some(caller) }
    }

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Option<Completion>, Block> {
        if T::READ_ONLY && self.caller.as_ref().is_none_or(oneshot::Sender::is_closed) {
            return Ok(None);
        }
        match self.task.step(core) {
            Ok(output) => Ok(Some(self.complete(Ok(output)))),
            Err(Interrupt::Blocked(block)) => Err(block),
            // A full disk may not accept the commit that this error would otherwise wait for.
            Err(Interrupt::Failed(error @ BrokerError::StorageFull { .. })) => {
                self.complete(Err(error))();
                Ok(None)
            }
            Err(Interrupt::Failed(error)) => Ok(Some(self.complete(Err(error)))),
        }
    }

    fn complete(&mut self, result: Result<T::Output, BrokerError>) -> Completion {
        let caller = self.caller.take();
        Box::new(move || drop(caller.map(|caller| caller.send(result))))
    }
}

/// Defines `AnyTask`. It is an enum because `Task::step` is generic over the journal, which rules out trait objects.
macro_rules! tasks {
    ($($name:ident($task:ty),)*) => {
        /// A call of any registered task.
        pub(crate) enum AnyTask {
            $($name(Box<Call<$task>>),)*
        }

        $(impl From<Call<$task>> for AnyTask {
            fn from(call: Call<$task>) -> AnyTask {
                AnyTask::$name(Box::new(call))
            }
        })*

        impl AnyTask {
            /// Runs one step. A completion must wait until everything staged so far is durable.
            pub(super) fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<Option<Completion>, Block> {
                match *self {
                    $(AnyTask::$name(ref mut call) => call.step(core),)*
                }
            }

            pub(super) fn fail(&mut self, error: BrokerError) -> Completion {
                match *self {
                    $(AnyTask::$name(ref mut call) => call.complete(Err(error)),)*
                }
            }

            pub(super) fn is_read_only(&self) -> bool {
                match *self {
                    $(AnyTask::$name(_) => <$task>::READ_ONLY,)*
                }
            }
        }
    };
}

tasks! {
    Ack(super::ack::AckWork),
    ConfigurePolicy(super::policy::calls::ConfigurePolicy),
    LocateLetters(super::dead_letters::bulk::LocateLetters),
    PruneAudiences(super::dead_letters::audience::PruneAudiences),
    Push(super::push::PushWork),
    ReadPolicy(super::policy::calls::ReadPolicy),
    ReplayLetters(super::dead_letters::bulk::ReplayLetters),
    RetirePoison(super::policy::poison::RetirePoison),
    SelectLetters(super::dead_letters::bulk::SelectLetters),
    SkipForeign(super::dead_letters::audience::SkipForeign),
    Transaction(super::transaction::TransactionWork),
    Import(super::import::Import),
    SeekOffset(super::unreadable::SeekOffset),
    IsRegistered(super::registration::IsRegistered),
    ShortenLease(super::unreadable::ShortenLease),
    LostIntervals(super::evidence::release::LostIntervals),
    Release(super::evidence::release::Release),
}

impl<J: Journal> Core<J> {
    /// Schedules a task that has no caller.
    pub(super) fn spawn<T: Task>(&mut self, task: T)
    where
        AnyTask: From<Call<T>>,
    {
        self.spawned.push_back(Call { task, caller: None }.into());
    }
}

/// The sending end of the task queue. The storage thread opens it, and handles find it in the shared status.
#[derive(Debug, Default)]
pub(super) struct TaskQueue(Mutex<Option<mpsc::Sender<AnyTask>>>);

impl TaskQueue {
    pub(super) fn open(&self, capacity: usize) -> mpsc::Receiver<AnyTask> {
        let (sender, receiver) = mpsc::channel(capacity);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }

    pub(super) fn send(&self, task: AnyTask) -> Result<(), BrokerError> {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(sender) => enqueue(sender, task),
            None => Err(BrokerError::Starting("the storage thread is not running".to_owned())),
        }
    }
}

/// Adds a command or task to its queue without waiting.
pub(super) fn enqueue<T>(queue: &mpsc::Sender<T>, item: T) -> Result<(), BrokerError> {
    queue.try_send(item).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => BrokerError::Overloaded { retry_seconds: 1 },
        mpsc::error::TrySendError::Closed(_) => BrokerError::Stopping,
    })
}
