//! Separates the new messages of a batch from its duplicates, and computes the space that the new ones need.
//!
//! A message is a duplicate if an earlier item of its batch has its transaction id, or if that id was stored within the
//! queue's deduplication window. The search covers the batch's partition, removed partitions of the same name, and the
//! automatic partitions that an earlier value of `autoPartitions` would have chosen. The verdict of a duplicate has the
//! id and the offset of the original. For a client's push, an id that a timer has `reserved` is a duplicate too.
//!
//! Planning changes nothing. If it needs an index file that is not in memory, the plan lists the lookups, and the task
//! waits for them and plans again. A plan assigns offsets, so it is valid only until its partition is appended to.

use comb_storage::format::attribute::Predecessors;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::index::Lookup;
use comb_storage::types::{Offset, PartitionId};
use smol_str::SmolStr;

use super::admission::{AdmittedRequest, PreparedBatches};
use super::probe::ProbedPartition;
use super::{id_times, reserved};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, Original, PackedMessages, PushGroup, PushVerdict};
use crate::rules::auto_partitions::Siblings;
use crate::staging::Staging;
use crate::staging::backlog::Size;
use crate::state::journal::{DELTA_BYTES, Fit};

/// The result of deduplicating one batch.
#[derive(Debug, Default)]
pub(crate) struct AppendPlan {
    /// One verdict for each item of the batch.
    pub(crate) verdicts: Vec<PushVerdict>,
    /// `None` if the partition does not exist yet.
    pub(super) partition: Option<PartitionId>,
    /// The removed partitions from which a new partition inherits transaction ids.
    pub(super) predecessors: Option<Box<Predecessors>>,
    /// The offset of the first new message.
    pub(super) base: Offset,
    /// The number of new messages, and the bytes of their entries.
    pub(super) added: Size,
    /// The index of the first item that duplicates a stored message or a timer, as opposed to an earlier item of the batch.
    pub(crate) first_stored: Option<usize>,
    /// The duplicates whose original is in another automatic partition, each as its index and that partition's name.
    pub(crate) elsewhere: Vec<(usize, SmolStr)>,
    /// The index lookups that deduplication still needs. The verdicts are final only if there are none.
    pub(crate) lookups: Vec<Lookup>,
}

impl AppendPlan {
    pub(crate) fn stores_nothing(&self) -> bool {
        self.added.messages == 0
    }

    /// The bytes of runs and of records that staging this plan takes.
    pub(crate) fn cost(&self, batch: &PushGroup) -> (u64, u64) {
        let bytes = self.compressed(batch).map_or(self.added.bytes, PackedMessages::bytes);
        let (run_bytes, record_bytes) = batch_cost(batch, bytes);
        let inherited = self.predecessors.as_ref().map_or(0, |_| DELTA_BYTES);
        if self.stores_nothing() { (0, 0) } else { (run_bytes, record_bytes + inherited) }
    }

    /// The batch as its client compressed it. That form can be stored only if every message in it is new.
    pub(super) fn compressed<'a>(&self, batch: &'a PushGroup) -> Option<&'a PackedMessages> {
        batch.packed.as_ref().filter(|_| self.added.messages == batch.items.len() as u64)
    }
}

/// Batches that have passed every check, with their plans. It must be staged in the step that created it.
#[must_use]
pub(crate) struct AdmittedAppend<'a> {
    batches: &'a [PushGroup],
    plans: &'a [AppendPlan],
}

impl<'a> AdmittedAppend<'a> {
    /// Runs the last check: the new messages must fit the open commit, together with the bytes of runs and of records
    /// that the caller stages with them. `plans` has a final plan for each batch, and the partitions must differ.
    #[inline]
    pub(crate) fn new(
        cx: &Staging<'_>,
        (_, admitted): (&PreparedBatches, &AdmittedRequest),
        batches: &'a [PushGroup],
        plans: &'a [AppendPlan],
        (mut run_bytes, mut record_bytes): (u64, u64),
    ) -> Result<AdmittedAppend<'a>, Interrupt> {
        assert_eq!(batches.len(), plans.len(), "every batch has a plan");
        for (batch, plan) in batches.iter().zip(plans) {
            assert!(plan.lookups.is_empty(), "a plan with open lookups could store a duplicate");
            let (runs, records) = plan.cost(batch);
            run_bytes += runs;
            record_bytes += records;
        }
        let needs_space = admitted.needs_fit() && run_bytes + record_bytes > 0;
        match if needs_space { cx.journal.fits(run_bytes, record_bytes) } else { Fit::Now } {
            Fit::Now => Ok(AdmittedAppend { batches, plans }),
            Fit::Later => Err(Wait::Room.into()),
            Fit::Full { free_bytes, .. } => Err(cx.storage_full(free_bytes).into()),
            Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes: run_bytes, limit }.into()),
        }
    }

    pub(super) fn into_parts(self) -> impl Iterator<Item = (&'a PushGroup, &'a AppendPlan)> {
        self.batches.iter().zip(self.plans)
    }
}

/// The bytes of runs and of records for a batch, including the records that would create its queue and partition.
pub(super) fn batch_cost(batch: &PushGroup, entry_bytes: u64) -> (u64, u64) {
    // The record of a queue also holds its namespace and task, which are parts of its name.
    let names = 3 * batch.queue.len() + batch.partition.len();
    (RUN_HEADER_BYTES as u64 + entry_bytes, 2 * DELTA_BYTES + names as u64)
}

pub(super) fn is_new_partition(cx: &Staging<'_>, batch: &PushGroup) -> bool {
    let queue = cx.state.queue_named(&batch.queue);
    queue.and_then(|queue| cx.state.loaded_named(queue, &batch.partition)).is_none()
}

/// Returns a final plan for each batch, or one wait for the index lookups of all of them.
pub(crate) fn plan_all<'a>(
    cx: &Staging<'_>,
    batches: impl IntoIterator<Item = &'a PushGroup>,
) -> Result<Vec<AppendPlan>, Wait> {
    let plans: Vec<_> = batches.into_iter().map(|batch| plan_append(cx, batch)).collect();
    let lookups: Vec<_> = plans.iter().flat_map(|plan| &plan.lookups).copied().collect();
    if lookups.is_empty() { Ok(plans) } else { Err(Wait::Index(lookups)) }
}

/// Plans a batch in which a probe has ruled out stored duplicates. Returns `None` if the partition has grown since the
/// probe, or if the batch repeats one of its own ids or that of a timer.
pub(crate) fn plan_probed(
    cx: &Staging<'_>,
    batch: &PushGroup,
    ProbedPartition { partition, next }: ProbedPartition,
) -> Option<AppendPlan> {
    let has_repeats = batch.items.iter().any(|item| item.repeat_of.is_some());
    cx.state
        .loaded(partition)
        .filter(|known| known.next == next && !has_repeats && !reserved::has_reserved_id(cx, batch))?;
    let verdicts = batch.items.iter().zip(next.0..).map(|(item, offset)| PushVerdict {
        id: item.id,
        offset: Offset(offset),
        duplicate: false,
        original: Original::Unknown,
    });
    let bytes = batch.items.last().map_or(0, |item| u64::from(item.end));
    Some(AppendPlan {
        verdicts: verdicts.collect(),
        partition: Some(partition),
        base: next,
        added: Size { messages: batch.items.len() as u64, bytes },
        ..AppendPlan::default()
    })
}

/// Deduplicates a batch, and assigns offsets to its new messages. Its partition must have passed `need_partitions`.
/// It ignores reservations, which suits the daemon's own messages and gives admission an upper bound.
#[inline]
pub(crate) fn plan_append(cx: &Staging<'_>, batch: &PushGroup) -> AppendPlan {
    plan(cx, batch, None)
}

/// Like `plan_append`, for the messages of a client. `removed` has the sorted row versions of the timers that the same
/// request removes, whose ids are therefore free.
#[inline]
pub(crate) fn plan_push(cx: &Staging<'_>, batch: &PushGroup, removed: &[u64]) -> AppendPlan {
    plan(cx, batch, reserved::has_reservations(cx, &batch.queue).then_some(removed))
}

/// With `removed_timers`, the other timers reserve their ids.
fn plan(cx: &Staging<'_>, batch: &PushGroup, removed_timers: Option<&[u64]>) -> AppendPlan {
    let queue = cx.state.queue_named(&batch.queue);
    let partition = queue
        .and_then(|queue| cx.state.loaded_named(queue, &batch.partition))
        .and_then(|id| cx.state.loaded(id));
    let window = queue.map_or(0, |queue| u64::from(queue.options.dedup_window_seconds));
    let since = cx.now.minus_seconds(window);
    let first = || queue.map_or(Offset(0), |queue| cx.state.first_offset(queue.id, &batch.partition));
    let base = partition.map_or_else(first, |partition| partition.next);
    let ledger = cx.state.ledger();
    let is_contracted = || {
        !ledger.contracts.is_empty()
            && queue.is_some_and(|queue| queue.groups.values().any(|group| ledger.contract(*group).is_some()))
    };
    // Only duplicates need this walk over the consumer groups.
    let is_contracted = std::cell::LazyCell::new(is_contracted);
    let siblings = queue.and_then(|queue| Siblings::of(cx, queue, &batch.partition));
    let mut plan = AppendPlan {
        verdicts: Vec::with_capacity(batch.items.len()),
        partition: partition.map(|partition| partition.id),
        base,
        ..AppendPlan::default()
    };
    let predecessors =
        queue.map(|queue| cx.predecessors(queue, &batch.partition, plan.partition, &mut plan.lookups));
    let predecessors = predecessors.filter(|removed| !removed.0.is_empty());
    let hashes = batch.items.iter().map(|item| item.hash);
    let needs_search = window > 0 && batch.items.iter().any(|item| !item.minted);
    let known = match partition.filter(|_| needs_search) {
        Some(partition) => cx.state.index().may_know(
            partition.id,
            hashes,
            id_times::earliest(cx.state, id_times::searched(batch), since),
        ),
        None => Vec::new(),
    };
    for (index, (item, entry)) in batch.messages().enumerate() {
        let first =
            item.repeat_of.and_then(|first| plan.verdicts.get(usize::try_from(first).unwrap_or(usize::MAX)));
        let current = plan.partition.filter(|_| known.get(index) == Some(&true));
        let repeat = |holder: Option<PartitionId>, id, offset| {
            let original = match holder {
                Some(holder) if *is_contracted => Original::Contracted(holder),
                Some(holder) => Original::Stored(holder),
                None => Original::Unknown,
            };
            PushVerdict { id, offset, duplicate: true, original }
        };
        let is_first = first.is_none();
        let duplicate = match first {
            Some(first) if first.duplicate => Some(*first),
            Some(first) => Some(repeat(plan.partition, first.id, first.offset)),
            None if !item.minted && (current.is_some() || predecessors.is_some() || siblings.is_some()) => {
                let since = id_times::earliest(cx.state, [entry], since);
                let removed = predecessors.iter().flat_map(|removed| removed.since(since));
                let hit =
                    cx.find_in_any(current.into_iter().chain(removed), item.hash, since, &mut plan.lookups);
                let hit = hit.map(|hit| (plan.partition, hit)).or_else(|| {
                    let ((holder, hit), name) =
                        siblings?.find(cx, (entry, item.hash), since, &mut plan.lookups)?;
                    plan.elsewhere.push((index, name));
                    Some((Some(holder), hit))
                });
                hit.map(|(holder, hit)| repeat(holder, hit.id, hit.offset))
            }
            None => None,
        };
        let duplicate = duplicate.or_else(|| {
            let removed = removed_timers.filter(|_| !item.minted)?;
            let mut holders = reserved::holders(cx, batch, item.hash);
            reserved::verdict(holders.find(|row| removed.binary_search(&row.version()).is_err())?)
        });
        if is_first && duplicate.is_some() {
            plan.first_stored.get_or_insert(index);
        }
        plan.verdicts.push(match duplicate {
            Some(verdict) => verdict,
            None => {
                let offset = Offset(base.0 + plan.added.messages);
                plan.added.messages += 1;
                plan.added.bytes += entry.len() as u64;
                PushVerdict { id: item.id, offset, duplicate: false, original: Original::Unknown }
            }
        });
    }
    plan.predecessors = predecessors.filter(|_| partition.is_none()).map(Box::new);
    plan
}
