//! The bounded queue that carries tasks to the storage thread.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::mpsc;

use super::handle::Request;
use super::handle::relay::Relay;
use crate::auth::Identity;
use crate::broker::protocol::BrokerError;
use crate::broker::staging::task::AnyTask;

/// An entry of the task queue. Authenticated commands take this queue too, because `Request` cannot hold an identity.
#[expect(
    clippy::large_enum_variant,
    reason = "boxing would add an allocation to every authenticated pop and ack"
)]
pub(super) enum Queued {
    Task(AnyTask, Option<Arc<Identity>>),
    Command(Request, Option<Arc<Identity>>),
    /// Each entry starts as soon as the previous one is staged, so they share a commit unless one has to wait. If a
    /// command fails, the rest is dropped.
    Sequence(VecDeque<Queued>),
}

/// The sending end of the task queue. The storage thread opens it, and handles find it in the shared status.
#[derive(Debug, Default)]
pub(super) struct TaskQueue {
    sender: Mutex<Option<mpsc::Sender<Queued>>>,
    pub(super) relay: Relay,
    /// Asks the storage thread to release its free memory.
    pub(super) release_memory: AtomicBool,
}

impl TaskQueue {
    pub(super) fn open(&self, capacity: usize) -> mpsc::Receiver<Queued> {
        let (sender, receiver) = mpsc::channel(capacity);
        *self.sender.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }

    pub(super) fn is_open(&self) -> bool {
        self.sender.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    pub(super) fn send(&self, task: Queued) -> Result<(), BrokerError> {
        match &*self.sender.lock().unwrap_or_else(PoisonError::into_inner) {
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
