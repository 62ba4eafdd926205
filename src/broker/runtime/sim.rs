//! Gives the simulator the private parts of the request path. This is not a stable API.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

use comb_storage::engine::Maintenance;
pub use comb_storage::engine::compression::Compressor;
use comb_storage::engine::compression::Mode;
use comb_storage::format::attribute::Limits;
use comb_storage::format::contract::Contract;
use comb_storage::io::{Clock, Fs, Ring};
use comb_storage::types::{FileNumber, LeaseId, Offset, PartitionId};

use super::handle::polls::WorkerReport;
use super::handle::relay::{complete_tasks, wake_storage};
use super::handle::{Delivery, Handle, TaskFuture};
use super::status::Status;
use super::storage::Storage;
use crate::delivery::contracts::PutContract;
use crate::delivery::controls::change::{ChangeControls, ControlChange};
use crate::delivery::tasks::EndPolls;
use crate::delivery::unreadable::ShortenLease;
use crate::evidence::attempts::RepeatAttempts;
use crate::evidence::lost_interval::period::{Loss, LossCause, ReportLoss};
use crate::evidence::lost_interval::power_cut::ReportPowerCut;
use crate::evidence::perform::TakeSteps;
use crate::protocol::evidence::{ContractRefusal, StepRequest, StepVerdict};
use crate::protocol::pop::{Pop, StartRequest};
use crate::protocol::{
    AckCall, AckOptions, AckVerdict, BrokerError, PushGroup, PushVerdict, RetryAfter, Transaction,
    TransactionReply,
};
use crate::query::segments::FindSegment;
use crate::queue::push::combined::CombinedPush;
use crate::shards::membership::ChangeShard;
use crate::staging::task::STEPPED;

/// Runs both directions of the daemon's relay in one future, so that no Tokio runtime is needed.
pub async fn relay(handle: Handle) {
    tokio::join!(wake_storage(handle.clone()), complete_tasks(handle, 0));
}

/// Whether I/O is in progress, or the storage thread has work that is due within `horizon`.
pub fn is_busy(storage: &Storage<impl Ring>, horizon: Duration) -> bool {
    !storage.core.journal.is_idle()
        || storage.core.journal.oldest_commit_us().is_some()
        || storage.core.state.store.is_loading()
        || storage.is_postponed
        || storage.timeout.is_some_and(|timeout| timeout <= horizon)
}

/// Creates the state of the compression thread, as with `log.compression = "eager"`.
pub fn compressor<F: Fs>(maintenance: &Maintenance<F>, status: &Status, clock: Clock) -> Compressor<F> {
    Compressor::new(maintenance, &status.compression, status.meters(), clock, Mode::Eager)
}

/// Stores several single-message pushes in one task. `Ok(None)` marks a push that the task did not process.
pub async fn push_combined(
    handle: &Handle,
    pushes: Vec<PushGroup>,
) -> Result<Vec<Result<Option<PushVerdict>, BrokerError>>, BrokerError> {
    let stored = handle.push_combined(CombinedPush::new(pushes))?.await?;
    Ok(stored.results)
}

/// Runs a push.
pub fn push(handle: &Handle, groups: Vec<PushGroup>) -> impl TaskFuture<Vec<Vec<PushVerdict>>> {
    let storing = handle.store(groups);
    async { Ok(storing.await?.verdicts) }
}

/// Runs acks. `delays` holds the redelivery delay of each ack, or is empty.
pub fn ack(
    handle: &Handle,
    call: AckCall,
    delays: &[Option<RetryAfter>],
) -> impl TaskFuture<Vec<AckVerdict>> {
    handle.acknowledge(call, delays)
}

/// Runs a transaction.
pub fn transact(handle: &Handle, transaction: Transaction) -> impl TaskFuture<TransactionReply> {
    handle.transact(transaction, &[])
}

/// Gives a consumer group a contract.
pub async fn put_contract(
    handle: Handle,
    (queue, group): (&str, &str),
    contract: Contract,
) -> Result<Result<(), ContractRefusal>, BrokerError> {
    let task = PutContract { queue: queue.into(), group: group.into(), contract, start: StartRequest::All };
    Ok(handle.run(task).await?.map(drop))
}

/// Applies a workflow step to an operation.
pub async fn take_step(handle: Handle, step: StepRequest) -> Result<Vec<StepVerdict>, BrokerError> {
    let steps = vec![step];
    let attempts = RepeatAttempts::among(&steps);
    handle.run_with_attempts(TakeSteps::new(steps), attempts).await
}

/// Queues acks and a pop as one sequence.
pub fn ack_and_pop(
    handle: &Handle,
    acks: AckCall,
    pop: Pop,
) -> Result<(impl TaskFuture<Vec<AckVerdict>>, impl TaskFuture<Delivery>), BrokerError> {
    let report = WorkerReport {
        steps: Vec::new(),
        acks,
        delays: Vec::new(),
        release: None,
        options: AckOptions::default(),
    };
    let (reported, popped) = handle.report_and_pop(report, Some(pop))?;
    let acked = async { Ok(reported.await?.acks) };
    Ok((acked, async { popped.expect("a pop was queued").await }))
}

/// Runs the internal tasks that follow a leader change, a scrub, and a corrupt second message in the given claim.
/// Returns whether all succeed.
pub async fn run_internal_tasks(handle: Handle, (lease, partition): (LeaseId, PartitionId)) -> bool {
    handle.run(EndPolls).await.is_ok()
        && handle.run(ReportPowerCut).await.is_ok()
        && handle.run(FindSegment(FileNumber(1))).await.is_ok()
        && handle.run(ShortenLease { lease, last: vec![(partition, Offset(0))] }).await.is_ok()
}

/// Records the start of a shard and its confirmation by another, as the daemon does. Returns whether both succeed.
pub async fn confirm_shard(handle: Handle) -> bool {
    handle.run(ChangeShard::Begin).await.is_ok() && handle.run(ChangeShard::Confirmed).await.is_ok()
}

/// Reports that the daemon has started on a copy of the data directory. Returns `Some` once the report is durable.
pub async fn report_copy(handle: Handle, is_certain: bool) -> Option<bool> {
    handle.run(ReportLoss::new(Loss { cause: LossCause::Copy, is_certain })).await.ok()
}

/// Reports that a single node has started after a power cut. Returns `Some` once the report is durable.
pub async fn report_power_cut(handle: Handle) -> Option<()> {
    handle.run(ReportPowerCut).await.ok()
}

/// The task types that have run on this thread since the last call. The first call starts recording.
pub fn take_stepped_tasks() -> BTreeSet<&'static str> {
    STEPPED.replace(Some(BTreeSet::new())).unwrap_or_default()
}

/// Sets the rate and concurrency of a consumer group; 0 is unlimited. Returns whether that succeeded.
pub async fn limit_group(handle: Handle, (queue, group): (&str, &str), rate: u32, concurrency: u32) -> bool {
    let change = ControlChange::Limits(Limits {
        millirate: NonZeroU32::new(rate * 1000),
        concurrency: NonZeroU32::new(concurrency),
    });
    matches!(
        handle.run(ChangeControls { queue: queue.into(), group: group.into(), change }).await,
        Ok(Some(_))
    )
}

/// Counts what storage threads have loaded from tables after recovery.
#[derive(Clone, Copy, Debug, Default)]
pub struct Loads {
    /// All loaded partitions.
    pub all: u64,
    /// Loaded dead letters, which `all` does not include.
    pub letters: u64,
    /// The partitions that the storage thread had to read itself, with a blocking read.
    pub blocking: u64,
}

thread_local! {
    /// The pressure that replaces the measured one, and the number of pushes that it has delayed.
    pub(super) static PRESSURE: Cell<Option<(u64, u64)>> = const { Cell::new(None) };
    pub(super) static RESIDENT: Cell<Option<usize>> = const { Cell::new(None) };
    pub(super) static LOADS: Cell<Loads> = const { Cell::new(Loads { all: 0, letters: 0, blocking: 0 }) };
}

/// Sets `memory.partitions` for every broker that `run` starts on this thread. The value 3 also makes every step count
/// as too long, so that it does only one kind of bulk work. A step panics if it treats a partition on disk as absent.
pub fn with_few_partitions<T>(resident: usize, run: impl FnOnce() -> T) -> (T, Loads) {
    let (outer, before) = (RESIDENT.replace(Some(resident)), LOADS.get());
    let (result, after) = (run(), LOADS.get());
    RESIDENT.set(outer);
    (
        result,
        Loads {
            all: after.all - before.all,
            letters: after.letters - before.letters,
            blocking: after.blocking - before.blocking,
        },
    )
}

/// Makes the brokers on this thread act as if background work were behind; a `pressure` of 100 is a debt at its limit.
/// Also returns the number of delayed pushes.
pub fn with_debt<T>(pressure: u64, run: impl FnOnce() -> T) -> (T, u64) {
    PRESSURE.set(Some((pressure, 0)));
    (run(), PRESSURE.take().map_or(0, |(_, delayed)| delayed))
}

thread_local! {
    /// The value of `log.erase_within_seconds`, and the highest round of erasure that a node has finished.
    pub(super) static ERASURE: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Gives the brokers that `run` starts on this thread an erasure deadline. Also returns the highest finished round.
pub fn with_erasure<T>(within_seconds: u64, run: impl FnOnce() -> T) -> (T, u64) {
    ERASURE.set((within_seconds, 0));
    (run(), ERASURE.take().1)
}
