//! The bounded queue that carries tasks to the storage thread.

use std::sync::{Mutex, PoisonError};

use tokio::sync::mpsc;

use crate::broker::protocol::BrokerError;
use crate::broker::staging::task::AnyTask;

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
