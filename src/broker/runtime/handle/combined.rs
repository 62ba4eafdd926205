//! Queues the pushes of several requests as one task.

use tokio::sync::oneshot;

use super::{Handle, Pending};
use crate::broker::protocol::{BrokerError, PushGroup};
use crate::broker::queue::push::combined::CombinedPush;
use crate::broker::runtime::task_queue::Queued;
use crate::broker::staging::task::Call;

impl Handle {
    /// Whether to use `push_combined`. It needs a storage thread that runs tasks, and stores nothing under backlog limits.
    pub(crate) fn combines_pushes(&self) -> bool {
        self.relay().is_running() && !self.has_backlog_limits()
    }

    /// Queues the pushes and wakes the storage thread now. Their permissions must have been checked.
    pub(crate) fn push_combined(
        &self,
        pushes: Vec<PushGroup>,
    ) -> Result<impl Pending<CombinedPush> + use<>, BrokerError> {
        self.check_phase(false)?;
        let requests = u32::try_from(pushes.len()).unwrap_or(u32::MAX);
        let (sender, receiver) = oneshot::channel();
        let task = Box::new(Call::new(CombinedPush::new(pushes), Some(sender)));
        self.inner.status.tasks.send(Queued::Task(task, None))?;
        self.relay().announce_combined(requests, &self.inner.waker);
        let handle = self.clone();
        Ok(async move { receiver.await.unwrap_or_else(|_| Err(handle.dropped().into())) })
    }
}
