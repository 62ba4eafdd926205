//! Tasks: commands whose result type is part of their definition.
//!
//! A feature implements [`Task`], and a caller passes it to `Handle::run`. The storage thread schedules a task like any
//! other command, and releases its result once everything staged before it is durable. Tasks have their own bounded
//! queue, so a task and a `Command` that are sent concurrently run in either order.

use std::any::Any;

use tokio::sync::oneshot;

use super::Staging;
use super::feature::{Slots, Uses};
use crate::broker::protocol::RequestError;
use crate::broker::protocol::pop::Source;
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::state::journal::{Fit, Journal};
use crate::format::alike::Batch;
use crate::format::attribute::AttributeRecord;
use crate::format::delta::Delta;
use crate::format::row::RowRecord;
use crate::format::run::RunHeader;
use crate::index::runs::{Place, Run};
use crate::types::PartitionId;

/// Work for the storage thread.
pub(crate) trait Task: Send + 'static {
    /// The result. A task with errors of its own uses a `Result`.
    type Output: Send + 'static;

    /// The features that it needs; see [`Uses`].
    type Uses<'a>: Uses<'a>;

    /// A read-only task has low priority for index lookups and is cancelled when its caller goes away.
    const READ_ONLY: bool = false;

    /// Does a bounded amount of work. After `Interrupt::Blocked` it is called again, and the state may have changed.
    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        uses: Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt>;
}

/// A task and the channel for its result.
pub(in crate::broker) struct Call<T: Task> {
    task: T,
    caller: Option<oneshot::Sender<Result<T::Output, RequestError>>>,
}

impl<T: Task> Call<T> {
    pub(in crate::broker) fn new(
        task: T,
        caller: Option<oneshot::Sender<Result<T::Output, RequestError>>>,
    ) -> Call<T> {
        Call { task, caller }
    }

    /// Runs one step. A completion must wait until everything staged so far is durable.
    pub(in crate::broker) fn run(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        slots: &mut Slots<'_>,
    ) -> Result<Option<Completion>, Block> {
        if T::READ_ONLY && self.caller.as_ref().is_none_or(oneshot::Sender::is_closed) {
            return Ok(None);
        }
        match self.task.step(cx, Uses::take(slots)) {
            Ok(output) => Ok(Some(self.complete(Ok(output)))),
            Err(Interrupt::Blocked(block)) => Err(block),
            // A full disk may not accept the commit that this error would otherwise wait for.
            Err(Interrupt::Failed(error)) if error.is_storage_full() => {
                self.complete(Err(error))();
                Ok(None)
            }
            Err(Interrupt::Failed(error)) => Ok(Some(self.complete(Err(error)))),
        }
    }

    fn complete(&mut self, result: Result<T::Output, RequestError>) -> Completion {
        let caller = self.caller.take();
        Box::new(move || drop(caller.map(|caller| caller.send(result))))
    }
}

/// A call of any task.
pub(in crate::broker) type AnyTask = Box<dyn ErasedCall>;

/// A [`Call`] without its types.
pub(in crate::broker) trait ErasedCall: Any + Send {
    fn step(
        &mut self,
        cx: &mut Staging<'_, ErasedJournal<'_>>,
        slots: &mut Slots<'_>,
    ) -> Result<Option<Completion>, Block>;
    fn fail(&mut self, error: RequestError) -> Completion;
    fn is_read_only(&self) -> bool;
}

impl<T: Task> ErasedCall for Call<T> {
    fn step(
        &mut self,
        cx: &mut Staging<'_, ErasedJournal<'_>>,
        slots: &mut Slots<'_>,
    ) -> Result<Option<Completion>, Block> {
        self.run(cx, slots)
    }

    fn fail(&mut self, error: RequestError) -> Completion {
        self.complete(Err(error))
    }

    fn is_read_only(&self) -> bool {
        T::READ_ONLY
    }
}

/// Any journal. A method of a trait object cannot be generic over it.
pub(in crate::broker) struct ErasedJournal<'a>(pub(in crate::broker) &'a mut dyn Journal);

impl Journal for ErasedJournal<'_> {
    fn fits(&self, run_bytes: u64, delta_bytes: u64) -> Fit {
        self.0.fits(run_bytes, delta_bytes)
    }

    fn stage(&mut self, delta: &Delta<'_>) {
        self.0.stage(delta);
    }

    fn stage_batch(&mut self, batch: &Batch) {
        self.0.stage_batch(batch);
    }

    fn stage_attribute(&mut self, record: &AttributeRecord) {
        self.0.stage_attribute(record);
    }

    fn stage_row(&mut self, record: &RowRecord<'_>) {
        self.0.stage_row(record);
    }

    fn stage_run(&mut self, run: &RunHeader, entries: &[&[u8]]) -> Place {
        self.0.stage_run(run, entries)
    }

    fn note_cold_run(&mut self) {
        self.0.note_cold_run();
    }

    fn source(&self, partition: PartitionId, run: &Run) -> Source {
        self.0.source(partition, run)
    }
}

/// Sends a result to its caller.
pub(in crate::broker) type Completion = Box<dyn FnOnce() + Send>;
