//! The bounded queue that carries tasks to the storage thread.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::mpsc;

use super::handle::relay::Relay;
use crate::auth::Identity;
use crate::broker::protocol::BrokerError;
use crate::broker::staging::task::AnyTask;

/// An entry of the task queue.
pub(super) struct Queued {
    pub(super) task: AnyTask,
    pub(super) identity: Option<Arc<Identity>>,
    /// Starts as soon as this task is staged, so they share a commit unless one has to wait. Dropped if this task fails.
    pub(super) next: Option<Box<Queued>>,
}

impl From<AnyTask> for Queued {
    fn from(task: AnyTask) -> Queued {
        Queued { task, identity: None, next: None }
    }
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

    pub(super) fn sender(&self) -> Option<mpsc::Sender<Queued>> {
        self.sender.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Adds an entry to a queue without waiting.
pub(super) fn enqueue<T>(queue: &mpsc::Sender<T>, item: T) -> Result<(), BrokerError> {
    queue.try_send(item).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => BrokerError::Overloaded { retry_seconds: 1 },
        mpsc::error::TrySendError::Closed(_) => BrokerError::Stopping,
    })
}

pub(super) fn no_storage() -> BrokerError {
    BrokerError::Starting("the storage thread is not running".to_owned())
}
