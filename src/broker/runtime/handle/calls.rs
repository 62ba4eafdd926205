//! The methods of `Handle` for requests that need more than a call of `Handle::run`, such as pushes and acks.

use tokio::sync::oneshot;

use super::{Handle, TaskFuture};
use crate::broker::delivery::ack::AckWork;
use crate::broker::evidence::request::AnyStep;
use crate::broker::protocol::{
    AckCall, AckVerdict, BrokerError, PushGroup, PushVerdict, RequestError, Transaction, TransactionReply,
};
use crate::broker::query::scoped_traces::{ScanTraces, count_names};
use crate::broker::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
use crate::broker::queue::push::PushWork;
use crate::broker::queue::push::combined::CombinedPush;
use crate::broker::queue::push::routing::ChosenPartitions;
use crate::broker::queue::transaction::TransactionWork;
use crate::broker::runtime::task_queue::{enqueue, no_storage};
use crate::broker::staging::task::Call;
use crate::broker::traces::{NamesPage, NamesWork, TracePage, TraceQuery, TracesOf};

impl Handle {
    /// Runs a push. The caller must have checked the client's permissions.
    pub(crate) fn store(&self, groups: Vec<PushGroup>) -> impl TaskFuture<Vec<Vec<PushVerdict>>> {
        self.store_naming(groups, None)
    }

    /// Like `store`, and records in `chosen` which partitions were chosen automatically.
    pub(crate) fn store_naming(
        &self,
        groups: Vec<PushGroup>,
        chosen: Option<ChosenPartitions>,
    ) -> impl TaskFuture<Vec<Vec<PushVerdict>>> {
        self.run_as(None, PushWork::independent(groups, chosen))
    }

    /// Whether `push_combined` is available, and other pushes are likely to arrive.
    pub(crate) fn combines_pushes(&self) -> bool {
        self.relay().is_batching() && self.runs_tasks()
    }

    /// Queues the single pushes of several requests as one task, and wakes the storage thread at once.
    pub(crate) fn push_combined(
        &self,
        task: CombinedPush,
    ) -> Result<impl TaskFuture<CombinedPush> + use<>, BrokerError> {
        self.check_phase(false)?;
        let requests = u32::try_from(task.pushes.len()).unwrap_or(u32::MAX);
        let (handle, (sender, receiver)) = (self.clone(), oneshot::channel());
        let task = Call::boxed(task, Some(sender));
        enqueue(&self.senders().ok_or_else(no_storage)?.quick, task.into())?;
        self.relay().announce_combined(requests, &self.inner.waker);
        Ok(async move { receiver.await.map_err(|_| handle.dropped())? })
    }

    /// Runs acks, after adding the cached offsets of their messages. `delays` holds the redelivery delay of each ack in
    /// milliseconds, or is empty.
    pub(crate) async fn acknowledge(
        &self,
        mut call: AckCall,
        delays: &[Option<u32>],
    ) -> Result<Vec<AckVerdict>, RequestError> {
        let leases = self.deliveries().locate(call.items.iter_mut());
        let verdicts = self.run(AckWork::new(call).with_delays(delays)).await?;
        if verdicts.iter().any(|verdict| verdict.lease_released) {
            self.deliveries().forget(leases);
        }
        Ok(verdicts)
    }

    pub(crate) fn transact(
        &self,
        mut transaction: Transaction,
        steps: Vec<AnyStep>,
        delays: &[Option<u32>],
    ) -> impl TaskFuture<TransactionReply> {
        self.deliveries().locate(transaction.acks.iter_mut().map(|ack| &mut ack.item));
        self.run(TransactionWork::new(transaction).with_steps(steps).with_delays(delays))
    }

    pub(crate) async fn replay_letter(
        &self,
        replay: Replay,
        scope: ReplayScope,
    ) -> Result<Replayed, RequestError> {
        self.run(ReplayLetters::new(vec![replay], scope)).await?.pop().expect("one result per replay")
    }

    pub(crate) async fn list_traces(&self, query: TraceQuery) -> Result<TracePage, RequestError> {
        match query.of {
            TracesOf::Name(name) if self.scope().is_some() => {
                self.run(ScanTraces::named(name, query.offset, query.limit)).await
            }
            _ => self.run(query).await,
        }
    }

    pub(crate) async fn list_trace_names(&self, page: NamesWork) -> Result<NamesPage, RequestError> {
        if self.scope().is_some() {
            return Ok(count_names(&self.run(ScanTraces::default()).await?, &page));
        }
        self.run(page).await
    }
}
