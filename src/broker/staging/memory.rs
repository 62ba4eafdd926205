//! Admits requests that grow the state, while the memory budget allows it.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use comb_storage::format::attribute::Quota;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::types::QueueId;

use super::{Staging, View};
use crate::memory::{Priority, Shares};
use crate::protocol::BrokerError;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::memory::{CONTRACT_BYTES, LETTER_BYTES, PAIR_BYTES, group_bytes, queue_bytes};

/// What the storage thread last learned from the budget, and what it has admitted since.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// The state is near its share of `memory.limit`.
    pub(crate) pressure: bool,
    /// `None` without a limit.
    shares: Option<Shares>,
    /// By priority.
    headroom: [u64; 3],
    is_exhausted: bool,
    /// The largest number of consumer groups in one queue.
    groups_max: u64,
    admitted: Cell<u64>,
    /// Growth of requests that take several steps, which a measurement sees only in part.
    promised: Arc<AtomicU64>,
    rejections: Cell<u64>,
}

/// Keeps admitted memory from other requests until it is dropped.
#[derive(Debug)]
pub(crate) struct Promise(Arc<AtomicU64>, u64);

impl Drop for Promise {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Admission {
    /// Takes a new measurement, which includes everything admitted so far.
    pub(crate) fn update(&mut self, shares: Shares, groups_max: u64) {
        let priorities = [Priority::Produce, Priority::Consume, Priority::Finish];
        self.headroom = priorities.map(|priority| shares.headroom(priority));
        (self.pressure, self.is_exhausted) = (shares.is_under_pressure(), shares.is_exhausted());
        (self.shares, self.groups_max) = (Some(shares), groups_max);
        self.admitted.set(0);
    }

    /// Whether so much was admitted that the next measurement should not wait.
    pub(crate) fn is_outdated(&self) -> bool {
        self.shares.as_ref().is_some_and(|shares| self.admitted.get() > shares.limit.bytes / 64)
    }

    pub(crate) fn has_rejections(&self) -> bool {
        self.rejections.get() > 0
    }

    /// The number of rejections since the last call.
    pub(crate) fn take_rejections(&self) -> u64 {
        self.rejections.take()
    }

    /// Under pressure, a segment is sealed when its index rows and the building of its index file need this much.
    pub(crate) fn segment_rows_max(&self) -> u64 {
        self.shares.as_ref().map_or(u64::MAX, |shares| shares.limit.bytes / 8)
    }

    fn left(&self, priority: Priority) -> u64 {
        if self.shares.is_none() {
            return u64::MAX;
        }
        let headroom = self.headroom.get(priority as usize).copied().unwrap_or(0);
        headroom.saturating_sub(self.admitted.get() + self.promised.load(Ordering::Relaxed))
    }

    fn take(&self, bytes: u64) {
        self.admitted.set(self.admitted.get().saturating_add(bytes));
    }

    fn reject(&self, priority: Priority, bytes: u64) -> BrokerError {
        self.rejections.set(self.rejections.get() + 1);
        let text = self.shares.as_ref().map(|shares| shares.explain(priority, bytes));
        let is_oversized = self.shares.as_ref().is_some_and(|shares| shares.is_oversized(priority, bytes));
        BrokerError::MemoryFull { text: text.unwrap_or_default(), is_oversized }
    }

    fn admit(&self, priority: Priority, bytes: u64) -> Result<(), BrokerError> {
        if bytes > self.left(priority) {
            return Err(self.reject(priority, bytes));
        }
        self.take(bytes);
        Ok(())
    }
}

impl View<'_> {
    /// Whether state that can be removed early should be removed now.
    pub(crate) fn memory_pressure(self) -> bool {
        self.memory.pressure
    }
}

impl Staging<'_> {
    /// See [`View::memory_pressure`].
    pub(crate) fn memory_pressure(&self) -> bool {
        self.memory.pressure
    }

    /// The rest of this step serves a consumer, so it may use the memory that producers have to leave free.
    pub(crate) fn serve_consumer(&mut self) {
        self.priority = Priority::Consume;
    }

    /// Admits a growth of the state. Call it before anything is staged.
    pub(crate) fn admit_memory(&self, bytes: u64) -> Result<(), BrokerError> {
        self.memory.admit(self.priority, bytes)
    }

    /// Admits an upper bound of a growth if there is plenty of memory, which saves computing the exact size. `bound` gets
    /// the largest number of groups in a queue.
    pub(crate) fn admit_if_ample(&self, bound: impl FnOnce(u64) -> u64) -> Option<u64> {
        let bytes = bound(self.memory.groups_max);
        let is_ample = !self.memory.pressure && bytes <= self.memory.left(self.priority) / 16;
        is_ample.then(|| self.memory.take(bytes)).map(|()| bytes)
    }

    /// Keeps admitted bytes for a request that goes on in later steps.
    pub(crate) fn promise_memory(&self, bytes: u64) -> Promise {
        self.memory.admitted.set(self.memory.admitted.get().saturating_sub(bytes));
        self.memory.promised.fetch_add(bytes, Ordering::Relaxed);
        Promise(Arc::clone(&self.memory.promised), bytes)
    }

    /// Admits a queue that a consumer asks for, with its group.
    pub(crate) fn admit_queue_for(&self, queue: &str, group: &str) -> Result<(), BrokerError> {
        self.state.check_group_name(queue, group)?;
        self.admit_one(Quota::Queues, queue)?;
        self.memory.admit(Priority::Consume, queue_bytes(2 * queue.len()) + group_bytes(group))
    }

    /// Admits a new consumer group, and its cursors if it `reads_backlog`. Those of a queue's first group are reserved.
    pub(crate) fn admit_group(
        &self,
        queue: QueueId,
        name: &str,
        reads_backlog: bool,
    ) -> Result<(), BrokerError> {
        let Some(queue) = self.state.queues().get(&queue) else { return Ok(()) };
        self.state.check_group_name(&queue.name, name)?;
        if queue.groups.is_empty() && !queue.partitions.is_empty() {
            return self.admit_pop();
        }
        let pairs = if reads_backlog { self.in_memory(queue.partitions.len() as u64) } else { 0 };
        self.memory.admit(Priority::Consume, group_bytes(name) + pairs * PAIR_BYTES)
    }

    /// How many of so many partitions are in memory at once.
    pub(crate) fn in_memory(&self, partitions: u64) -> u64 {
        let resident = self.state.resident_count().max(4 * self.state.store.batch());
        if self.state.can_page() { partitions.min(resident as u64) } else { partitions }
    }

    /// Admits a version of a contract whose records take `bytes`. Replaced versions are retained, so each one grows the state.
    pub(crate) fn admit_contract(&self, bytes: u64, is_first_group: bool) -> Result<(), BrokerError> {
        let priority = if is_first_group { Priority::Finish } else { Priority::Consume };
        self.memory.admit(priority, CONTRACT_BYTES + bytes)
    }

    /// Admits a move of a group's cursors after which so many more partitions have messages for it.
    pub(crate) fn admit_rewind(&self, partitions: u64) -> Result<(), BrokerError> {
        self.memory.admit(Priority::Consume, partitions * PAIR_BYTES)
    }

    /// The cursors of a pop are reserved, unless the state was written under a higher limit.
    pub(crate) fn admit_pop(&self) -> Result<(), BrokerError> {
        if self.memory.is_exhausted { Err(self.memory.reject(Priority::Finish, PAIR_BYTES)) } else { Ok(()) }
    }

    /// Admits the dead letters of an ack, given the bytes of their copies and of the ack's records.
    pub(crate) fn admit_letters(&self, run_bytes: u64, delta_bytes: u64) -> Result<(), BrokerError> {
        if run_bytes == 0 {
            return Ok(());
        }
        let letters = delta_bytes.div_ceil(DELTA_BYTES).min(run_bytes.div_ceil(RUN_HEADER_BYTES as u64));
        self.memory.admit(Priority::Finish, letters * LETTER_BYTES)
    }

    /// Like `Journal::fits` for an ack. If its dead letters do not fit the memory, the result is that of a full disk.
    pub(crate) fn ack_fits(&self, run_bytes: u64, delta_bytes: u64) -> Fit {
        match self.journal.fits(run_bytes, delta_bytes) {
            Fit::Now | Fit::Full { copies: true, .. }
                if self.admit_letters(run_bytes, delta_bytes).is_err() =>
            {
                Fit::Full { free_bytes: 0, copies: false }
            }
            fit => fit,
        }
    }
}
