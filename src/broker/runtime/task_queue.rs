//! The bounded queues that carry tasks to the storage thread. When a queue is full, the request is rejected as
//! overloaded.
//!
//! Pushes of a single message use the `quick` queue, so that they do not wait for other clients' batches. All other
//! tasks use the `main` queue.
//!
//! A step of the storage thread reads the clock once, and takes only those tasks of the main queue that arrived before
//! that. Otherwise a lease or a delay could be dated before its request, and would end early by as long as the thread
//! was preempted.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::mpsc;

use super::handle::relay::Relay;
use crate::auth::Identity;
use crate::broker::protocol::BrokerError;
use crate::broker::staging::task::AnyTask;
use crate::sync::Mutex;

/// A task, and the identity of the client on whose behalf it runs.
pub(super) struct QueuedTask {
    pub(super) task: AnyTask,
    pub(super) identity: Option<Arc<Identity>>,
    /// A task that starts as soon as this one has finished or parked, so that both normally share a commit. It is
    /// dropped if this task fails.
    pub(super) next: Option<Box<QueuedTask>>,
}

impl From<AnyTask> for QueuedTask {
    fn from(task: AnyTask) -> QueuedTask {
        QueuedTask { task, identity: None, next: None }
    }
}

/// The part of the task queue that is shared through `Status`. The storage thread opens it, and each `Handle` gets its
/// senders here.
#[derive(Debug, Default)]
pub(super) struct TaskQueue {
    senders: Mutex<Option<TaskSenders>>,
    pub(super) relay: Relay,
    /// Asks the storage thread to release its free memory.
    pub(super) release_memory: AtomicBool,
}

impl TaskQueue {
    pub(super) fn open(&self, capacity: usize) -> TaskReceivers {
        let (main, quick) = (mpsc::channel(capacity), mpsc::channel(capacity));
        *self.senders.lock() = Some(TaskSenders { main: main.0, quick: quick.0 });
        TaskReceivers { main: main.1, quick: quick.1, counted: 0, was_quick: false }
    }

    pub(super) fn senders(&self) -> Option<TaskSenders> {
        self.senders.lock().clone()
    }
}

#[derive(Clone, Debug)]
pub(super) struct TaskSenders {
    pub(super) main: mpsc::Sender<QueuedTask>,
    pub(super) quick: mpsc::Sender<QueuedTask>,
}

/// The storage thread's ends of the two queues.
pub(super) struct TaskReceivers<T = QueuedTask> {
    main: mpsc::Receiver<T>,
    quick: mpsc::Receiver<T>,
    /// The number of tasks that may still be taken from `main` in this step.
    counted: usize,
    was_quick: bool,
}

impl<T> TaskReceivers<T> {
    /// Allows the tasks that are now in the main queue to be taken. Call it before the step reads the clock.
    pub(super) fn count(&mut self) {
        self.counted = self.main.len();
    }

    /// Takes the next task. The two queues alternate, so that neither can fill every commit alone.
    pub(super) fn take(&mut self) -> Option<T> {
        match self.was_quick {
            true => self.take_main().or_else(|| self.take_quick()),
            false => self.take_quick().or_else(|| self.take_main()),
        }
    }

    pub(super) fn take_quick(&mut self) -> Option<T> {
        self.quick.try_recv().ok().inspect(|_| self.was_quick = true)
    }

    fn take_main(&mut self) -> Option<T> {
        self.counted = self.counted.checked_sub(1)?;
        self.main.try_recv().ok().inspect(|_| self.was_quick = false)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.main.is_empty() && self.quick.is_empty()
    }

    pub(super) fn close(&mut self) {
        self.main.close();
        self.quick.close();
        self.counted = usize::MAX;
    }
}

/// Adds an item to a queue without waiting. A full queue returns `Overloaded`, and a closed one `Stopping`.
pub(super) fn enqueue<T>(queue: &mpsc::Sender<T>, item: T) -> Result<(), BrokerError> {
    queue.try_send(item).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => BrokerError::Overloaded { retry_seconds: 1 },
        mpsc::error::TrySendError::Closed(_) => BrokerError::Stopping,
    })
}

pub(super) fn no_storage() -> BrokerError {
    BrokerError::Starting("the storage thread is not running".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queues_take_turns_and_each_keeps_its_order() {
        let [main, quick] = [1..5, 11..14].map(|mut tasks| {
            let (sender, receiver) = mpsc::channel(8);
            assert!(tasks.all(|task| enqueue(&sender, task).is_ok()));
            receiver
        });
        let mut arrivals = TaskReceivers { main, quick, counted: 0, was_quick: false };
        arrivals.count();
        assert_eq!(arrivals.take_quick(), Some(11));
        assert_eq!(std::iter::from_fn(|| arrivals.take()).collect::<Vec<_>>(), [1, 12, 2, 13, 3, 4]);
    }
}
