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

use tokio::sync::mpsc;

use crate::auth::Identity;
use crate::protocol::BrokerError;
use crate::staging::task::AnyTask;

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

/// Creates the two queues, each with this capacity.
pub(super) fn task_queues(capacity: usize) -> (TaskSenders, TaskReceivers) {
    let (main, quick) = (mpsc::channel(capacity), mpsc::channel(capacity));
    let receivers = TaskReceivers { main: main.1, quick: quick.1, counted: 0, was_quick: false };
    (TaskSenders { main: main.0, quick: quick.0 }, receivers)
}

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

    /// Waits for a task in either queue. The storage thread does not use this, because it waits for I/O as well.
    pub(super) async fn receive(&mut self) -> Option<T> {
        tokio::select! {
            biased;
            task = self.quick.recv() => task,
            task = self.main.recv() => task,
        }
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
