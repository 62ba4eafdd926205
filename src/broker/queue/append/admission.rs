//! Checks a request against the limits on appends.
//!
//! [`AppendAdmission::new`] selects the checks of a request from the table of exceptions by origin. Two calls then run
//! them in the same order for every origin, and the first failure decides the error:
//!
//! 1. [`AppendAdmission::prepare`]: shard, encryption, loading, names. The first three can change while a request waits,
//!    so a request repeats this call in every step.
//! 2. [`PreparedBatches::admit`]: size, quota, backlog, memory. They apply to the request as a whole, so that none of
//!    its batches is stored if a later one would be rejected.
//!
//! The last check, whether the new messages fit the open commit, needs their plans and is in `AdmittedAppend::new`.
//! `queue/tests/admission.txt` records the result of each origin at each pair of limits.
//!
//! To add a limit, add a field to [`AppendAdmission`] and run its check in `admit`. The compiler then requires a row in
//! the table, with a decision for every origin.

use comb_storage::types::{GroupId, Offset, name_bytes};

use super::backlog::admit_backlog;
use super::memory::{admit_growth, admit_if_ample};
use super::need_partitions;
use super::plan::{batch_cost, is_new_partition, plan_append};
use super::probe::ProbedPartition;
use super::quotas::admit_quotas;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::Interrupt;
use crate::protocol::{BrokerError, PushGroup};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::backlog::Reservation;
use crate::staging::memory::Promise;
use crate::staging::ownership::Parts;
use crate::staging::policies::admission::QuotaHold;
use crate::state::cursors::CursorKey;
use crate::state::journal::Fit;

/// The kind of request that appends messages.
#[derive(Clone, Copy)]
pub(crate) enum AppendOrigin {
    /// A push, a combined push or an import.
    Push,
    /// A transaction of a client, or the output of a stream.
    Transaction,
    /// Due timers, delayed pushes and schedules.
    Timer,
    /// The replay of a dead letter.
    Replay,
}

impl AppendOrigin {
    /// Selects this origin's column from a row of the table.
    fn pick<T>(self, [push, transaction, timer, replay]: [T; 4]) -> T {
        match self {
            AppendOrigin::Push => push,
            AppendOrigin::Transaction => transaction,
            AppendOrigin::Timer => timer,
            AppendOrigin::Replay => replay,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardCheck {
    /// Checks ownership, and marks the spread queues that receive transaction ids which do not determine the shard.
    NewIds,
    /// Checks only ownership.
    Owner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BacklogCheck {
    /// The request must leave capacity for the due timers that wait for it.
    InTurn,
    /// The request gets free capacity before the others. An empty queue accepts one message of any size, which would
    /// otherwise wait forever.
    First,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemoryCheck {
    /// Uses the share of producers, unless the step has called `Staging::serve_consumer`.
    Producer,
    /// May also use the memory that producers have to leave free.
    Consumer,
    /// Like `Consumer`, but applies only to a request that creates a partition.
    NewPartition,
}

/// The checks that a request has to pass. `false` and `None` mean that it is exempt.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the checks are independent")]
pub(crate) struct AppendAdmission {
    /// This shard must own the queues and partitions.
    shard: ShardCheck,
    /// The partitions must be in memory, or known not to exist.
    loading: bool,
    /// The names of queue and partition must not exceed the length limit.
    names: bool,
    /// Each batch must fit an empty commit, and the disk must not be too full to begin.
    size: bool,

    /// The queues must stay within `maxBacklog`.
    backlog: Option<BacklogCheck>,
    /// The state in memory must stay within `memory.limit`.
    memory: Option<MemoryCheck>,
    /// The new messages must fit the open commit and the disk.
    fit: bool,
}

/// Proof that a request has passed [`AppendAdmission::prepare`]. It must not be kept beyond the current step.
pub(crate) struct PreparedBatches(AppendAdmission);

/// Proof that a request has passed [`PreparedBatches::admit`]. Until it is dropped, other requests cannot take the
/// request's share of the quotas and backlogs, so a push that takes several steps is admitted only once.
#[derive(Debug)]
pub(crate) struct AdmittedRequest {
    _quotas: Vec<QuotaHold>,
    _backlog: Option<Reservation>,
    memory_bytes: u64,
    needs_fit: bool,
}

impl AdmittedRequest {
    /// Keeps the admitted memory from other requests, for a request that continues in later steps.
    pub(crate) fn promise_memory(&self, cx: &Staging<'_>) -> Promise {
        cx.promise_memory(self.memory_bytes)
    }

    pub(super) fn needs_fit(&self) -> bool {
        self.needs_fit
    }
}

impl AppendAdmission {
    /// The checks for an origin. Encryption and quotas apply to all. This table holds all exceptions, which have these
    /// reasons:
    ///
    /// - **shard:** The ids of a timer were checked when it was scheduled, and a replay keeps its routing key.
    /// - **names:** A timer has no client that could correct a name, so a rejection would hold it back forever.
    /// - **size:** Only a push can be split over several commits. For the other origins, `fit` covers the whole
    ///   request.
    /// - **backlog:** Due timers would starve if they had to compete with producers.
    /// - **memory:** A due timer was accepted earlier, so it is not new work. A replay frees a dead letter, so it must
    ///   work when dead letters have filled the memory. A transaction with acks calls `Staging::serve_consumer` itself.
    /// - **fit:** A transaction checks its messages together with its other parts, in `transaction::check_capacity`.
    #[inline]
    #[rustfmt::skip]
    pub(crate) fn new(origin: AppendOrigin) -> AppendAdmission {
        use self::BacklogCheck::{First, InTurn};
        use self::MemoryCheck::{Consumer, NewPartition, Producer};
        use self::ShardCheck::{NewIds, Owner};
        AppendAdmission {
            //                       Push            Transaction     Timer           Replay
            shard:      origin.pick([NewIds,         NewIds,         Owner,          Owner]),
            loading:    origin.pick([true,           true,           true,           true]),
            names:      origin.pick([true,           true,           false,          true]),
            size:       origin.pick([true,           false,          false,          false]),
            backlog:    origin.pick([Some(InTurn),   Some(InTurn),   Some(First),    Some(InTurn)]),
            memory:     origin.pick([Some(Producer), Some(Producer), Some(Consumer), Some(NewPartition)]),
            fit:        origin.pick([true,           false,          true,           true]),
        }
    }

    /// The checks that remain for each push of a combined push.
    ///
    /// If no queue has a backlog limit, all names are valid and memory is ample, these checks pass for all pushes at
    /// once. `size` is then left out too, because `fit` makes the same check for a request with one batch.
    pub(crate) fn for_each_of(cx: &Staging<'_>, pushes: &[PushGroup]) -> AppendAdmission {
        let all = AppendAdmission::new(AppendOrigin::Push);
        if cx.backlogs.has_limits || check_names(cx, pushes).is_err() || admit_if_ample(cx, pushes).is_none()
        {
            return all;
        }
        AppendAdmission { names: false, size: false, backlog: None, memory: None, ..all }
    }

    /// Skips the loading check of a request with one batch, whose partition a probe has found in memory.
    pub(crate) fn note_loaded(&mut self, _: &ProbedPartition) {
        self.loading = false;
    }

    /// Checks shard, encryption, loading and names. Call it in every step that appends.
    ///
    /// `list` names the parts of the request that this shard must own, which must cover the batches. Batches that were
    /// encoded before their queue became encrypted are encrypted here, which needs a key.
    #[inline]
    pub(crate) fn prepare(
        self,
        cx: &mut Staging<'_>,
        batches: &mut [PushGroup],
        list: impl FnOnce(&mut Parts<'_>, &[PushGroup]),
    ) -> Result<PreparedBatches, Interrupt> {
        match self.shard {
            ShardCheck::NewIds => cx.admit_owned(|parts| list(parts, batches))?,
            ShardCheck::Owner => cx.check_owner(|parts| list(parts, batches))?,
        }
        cx.encrypt_overtaken(&mut *batches)?;
        if self.loading {
            need_partitions(cx, &*batches)?;
        }
        if self.names {
            check_names(cx, batches)?;
        }
        Ok(PreparedBatches(self))
    }
}

impl PreparedBatches {
    /// Checks size, quota, backlog and memory for all batches of a request.
    ///
    /// `finished` are the consumer groups whose messages the same commit acknowledges or replays, and `moved` are the
    /// cursors that it advances. Such a request may exceed some limits, so that a full queue can still be drained.
    #[inline]
    pub(crate) fn admit(
        &self,
        cx: &mut Staging<'_>,
        (keeper, retention): (&mut EvidenceKeeper, &mut Retention),
        batches: &[PushGroup],
        finished: impl IntoIterator<Item = GroupId>,
        moved: impl IntoIterator<Item = (CursorKey, Offset)>,
    ) -> Result<AdmittedRequest, Interrupt> {
        // The pattern has no `..`, so a new check fails to compile until it is handled here.
        let AppendAdmission { shard: _, loading: _, names: _, size, backlog, memory, fit } = self.0;
        if size {
            check_size(cx, batches)?;
        }
        let quotas = admit_quotas(cx, batches, finished)?;
        let backlog = match backlog.filter(|_| cx.backlogs.has_limits) {
            None => None,
            Some(BacklogCheck::InTurn) => admit_backlog(cx, keeper, retention, batches, moved, false)?,
            Some(BacklogCheck::First) => match admit_backlog(cx, keeper, retention, batches, moved, true) {
                Err(Interrupt::Failed(BrokerError::BacklogFull(full)))
                    if full.backlog == 0 && matches!(batches, [batch] if batch.items.len() == 1) =>
                {
                    None
                }
                checked => checked?,
            },
        };
        let memory_bytes = match memory {
            None => 0,
            Some(MemoryCheck::NewPartition) if !batches.iter().any(|batch| is_new_partition(cx, batch)) => 0,
            Some(MemoryCheck::Producer) => admit_growth(cx, batches)?,
            Some(MemoryCheck::Consumer | MemoryCheck::NewPartition) => {
                cx.serve_consumer();
                admit_growth(cx, batches)?
            }
        };
        Ok(AdmittedRequest { _quotas: quotas, _backlog: backlog, memory_bytes, needs_fit: fit })
    }
}

/// Lists the parts of a request that has nothing but new messages.
pub(crate) fn list_messages(parts: &mut Parts<'_>, batches: &[PushGroup]) {
    batches.iter().for_each(|batch| parts.messages(batch));
}

/// Rejects the first batch whose names are too long.
pub(crate) fn check_names(cx: &Staging<'_>, batches: &[PushGroup]) -> Result<(), BrokerError> {
    batches.iter().try_for_each(|it| cx.settings.check_name_bytes(name_bytes(&it.queue, &it.partition, "")))
}

/// Rejects a request that has a batch too large for any commit, or that the disk is known to have no space for.
///
/// Nothing is stored in either case, so the error is true of the whole request. The check of the disk covers at most
/// the size of one commit, so a push of several batches can still be stored in part when the disk becomes full.
pub(crate) fn check_size(cx: &Staging<'_>, batches: &[PushGroup]) -> Result<(), BrokerError> {
    let mut upper_bound = 0;
    for batch in batches {
        let (bytes, record_bytes) = batch_cost(batch, batch.entries.len() as u64);
        if let Fit::TooLarge { limit } = cx.journal.fits(bytes, record_bytes) {
            return Err(BrokerError::GroupTooLarge { bytes, limit });
        }
        upper_bound += bytes;
    }
    let check_disk = |run_bytes: u64| {
        let fit = match cx.journal.fits(run_bytes, 0) {
            Fit::TooLarge { limit } => cx.journal.fits(limit, 0),
            other => other,
        };
        if let Fit::Full { free_bytes, .. } = fit { Err(cx.storage_full(free_bytes)) } else { Ok(()) }
    };
    // Duplicates need no space, but finding them takes time, so they are subtracted only if space is short.
    check_disk(upper_bound).or_else(|_| {
        match batches.iter().map(|batch| plan_append(cx, batch).cost(batch).0).sum::<u64>() {
            0 => Ok(()),
            run_bytes => check_disk(run_bytes),
        }
    })
}
