//! A task queue without a storage thread, for tests of the layers above the broker.
//!
//! A test receives the tasks that the service has queued, and decides their results and when they are sent. This
//! produces results that a real broker gives only after a fault, such as a corrupt run or a commit that never ends.

use std::any::Any;
use std::io;
use std::sync::Arc;

use comb_storage::io::{IdSource, Waker};
use comb_storage::types::LogId;

use super::handle::Handle;
use super::status::Status;
use super::task_queue::TaskReceivers;
use crate::staging::task::Responder;

/// The capacity of the task queue, and of the cache of delivered offsets.
const CAPACITY: u32 = 1024;

/// The receiving end of a handle's task queue.
pub struct Inbox(TaskReceivers);

/// A task that has not run.
pub struct Received {
    /// The name of the task's type.
    pub name: &'static str,
    /// The task.
    pub task: Box<dyn Any + Send>,
}

impl Inbox {
    /// Creates a handle, and the inbox that receives its tasks.
    ///
    /// # Errors
    /// The process has no free file descriptor.
    pub fn open(status: Arc<Status>, ids: IdSource, log: LogId) -> io::Result<(Handle, Inbox)> {
        let (handle, end) = Handle::new(CAPACITY as usize, CAPACITY, Waker::new()?, status, ids, log);
        Ok((handle, Inbox(end.tasks)))
    }

    /// Waits for the next task, and returns it with the channel to its caller, if it has one. Tasks that are chained to
    /// it are dropped. Returns `None` when no handle is left.
    pub async fn receive(&mut self) -> Option<(Received, Option<Responder>)> {
        let call = self.0.receive().await?.task;
        let name = call.name();
        let (task, caller) = call.into_parts();
        Some((Received { name, task }, caller))
    }
}
