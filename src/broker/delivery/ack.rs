//! Carries out ack requests: resolves transaction ids to offsets, moves cursors and stores dead letters.
//!
//! The acks of a request are divided into *ack sets*, one for each partition and lease. For each set, [`plan_ack`]
//! decides the outcome without changing anything, and [`Dispatcher::stage_ack`] stages it. A set writes one cursor
//! record however many acks it has, and none if the cursor does not change. Transactions use the same two functions.
//!
//! # How an ack finds its offset
//!
//! An ack names its message by partition and transaction id. Only offsets from the cursor to the end of the live lease
//! can be acknowledged; without a live lease, the range has no end. `resolve_offsets` has two ways to find the offset:
//!
//! 1. When a pop is delivered, `deliveries` remembers the offset of each id under the lease, and that offset is
//!    attached to the ack before it reaches the storage thread. This hint is used only if the ack names the live lease
//!    and the offset is in the range. Conflating groups do not use hints.
//! 2. Otherwise, for example after a restart, `find_id` searches the index for the hash of the id, and the request
//!    waits if index files have to be read. If the id is not in the range, it is searched for before the cursor, so
//!    that a repeated ack can be told from an unknown id.
//!
//! If an id occurs several times in the lease, successive acks for it refer to successive messages, oldest first.
//!
//! # Why an ack cannot skip a failure
//!
//! A cursor is a single offset, so completing a message also completes the earlier messages of the partition. Three
//! rules keep this from passing a message that the worker reports as `failed`, `retry` or `dlq`:
//!
//! - A set is decided as a whole, by `rules::decide`. That function finds the lowest offset with such a status, the
//!   *head*, and ignores all completions from there on, whatever their order in the request. Acks without a lease id
//!   are first merged into the set that names the live lease ([`merge_leaseless`]), so they cannot be decided apart.
//! - A failure ends the lease, so later acks that name this lease are rejected. The head and the messages after it are
//!   delivered again.
//! - The cursor passes the head only if the head is dead-lettered or, by the queue's options, dropped. The dead letter
//!   and the cursor record are in the same group commit. If the message cannot be read or its copy cannot be stored,
//!   the whole set is undone and the cursor stays. A head that has already expired is dropped.
//!
//! An ack that names no lease is not tied to a delivery. It is rejected if it would pass a message that has failed and
//! was not delivered since (`misdirected`).
//!
//! A request can ask that an expired lease be accepted. Its set is then decided as if the lease ended now
//! (`lease::revived`).
//!
//! For a consumer group with a contract, `evidence` makes the decision instead, and also requires evidence for each
//! message that the cursor passes.
//!
//! A full disk does not reject acks, because space is reserved for their records. Only a dead letter can lack space.

use std::sync::Arc;

use comb_storage::format::alike::Batch;
use comb_storage::format::attribute::{Isolation, Tombstone};
use comb_storage::format::delta::CursorState;
use comb_storage::format::ledger::Settlement;
use comb_storage::index::{IdQuery, Ids, Lookup};
use comb_storage::meters::Event;
use comb_storage::types::{IdHash, LeaseId, Offset, OperationId, PartitionId, QUEUE_MODE_GROUP, QueueId};
use hashbrown::HashMap;
use smallvec::{SmallVec, smallvec};

use super::Dispatcher;
use super::lease::revived;
use super::metering::count_acks;
use super::misdirected::{is_for_named_group, passes_failure};
use crate::encryption::stored_text_bytes;
use crate::evidence::EvidenceKeeper;
use crate::evidence::acks::{contract_over, long_retry_delay, retry_delay, storable_error};
use crate::evidence::holes::{close_hole, hand_unknown_back, stage_evidence};
use crate::evidence::judged::{Addressed, Judged};
use crate::evidence::lane::stage_lane;
use crate::evidence::stage::{Ahead, stage_operations};
use crate::evidence::view::{batch_bytes, record_bytes};
use crate::protocol::step::{Interrupt, LOOKED_AHEAD, Wait};
use crate::protocol::{
    AckCall, AckItem, AckOptions, AckRefusal, AckStatus, AckVerdict, DeliveredAt, Reference, RetryAfter,
};
use crate::rules::dead_letter::stage_dead_letter;
use crate::rules::decide::{self, Decision, Fate, Found, Item, Meant, Rules, Span};
use crate::rules::failures::{Failure, HISTORY_BYTES};
use crate::rules::postponement::postpone;
use crate::rules::retry::{Budget, Nack, stage_nack};
use crate::staging::Staging;
use crate::staging::messages::{Copy, Fetched};
use crate::state::Partition;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::policies::cursor_owner;

/// The retry delay for a `failed` ack that follows Comb's temporary rejection of the worker's transaction. It equals
/// the `Retry-After` of that rejection.
const REJECTED_RETRY_MS: u32 = 1000;

/// The acks of one request that name the same partition and lease. They are decided together.
#[derive(Debug)]
pub(crate) struct AckSet {
    pub(crate) partition: PartitionId,
    /// The lease that these acks name.
    pub(crate) lease: Reference<LeaseId>,
    /// The positions of these acks in the request, in ascending order.
    pub(crate) items: SmallVec<[usize; 2]>,
    /// The `retryAfterMs` of every ack in the request, if any ack has one.
    delays: Option<Arc<[Option<RetryAfter>]>>,
    /// Whether the request also reports a failure in another set.
    fails_elsewhere: bool,
    options: AckOptions,
}

impl AckSet {
    pub(crate) fn new(partition: PartitionId, lease: Reference<LeaseId>, first: usize) -> AckSet {
        AckSet {
            partition,
            lease,
            items: smallvec![first],
            delays: None,
            fails_elsewhere: false,
            options: AckOptions::default(),
        }
    }

    /// Sets `fails_elsewhere` in the sets of a request. `status` gives the status of the ack at a position.
    pub(crate) fn share_failures(sets: &mut [AckSet], status: impl Fn(usize) -> Option<AckStatus>) {
        let fails = |set: &&AckSet| set.items.iter().any(|index| status(*index) == Some(AckStatus::Failed));
        if sets.len() > 1 && sets.iter().filter(fails).nth(1).is_some() {
            sets.iter_mut().for_each(|set| set.fails_elsewhere = true);
        }
    }

    /// Which budget the failures among these items use. If several messages failed together, the one at fault is unknown,
    /// unless they were delivered one at a time.
    fn budget(&self, cx: &Staging<'_>, key: CursorKey, items: &[Item<'_>]) -> Budget {
        let failed = items.iter().filter(|item| item.status == AckStatus::Failed);
        let mut found = failed.map(|item| item.found).filter(|found| matches!(found, Found::In(_)));
        let is_batch = !self.options.counts_per_message
            && found.next().is_some_and(|first| self.fails_elsewhere || found.any(|other| other != first))
            && cx.state.ledger().contract(key.1).is_none()
            && cx.state.attributes().get::<Isolation>(cursor_owner(key)).is_none();
        if is_batch { Budget::Batch } else { Budget::Message }
    }

    /// Gives each set the `retryAfterMs` values of the whole request.
    pub(crate) fn share_delays(sets: &mut [AckSet], delays: &[Option<RetryAfter>]) {
        let shared = delays.iter().any(Option::is_some).then(|| Arc::from(delays));
        sets.iter_mut().for_each(|set| set.delays.clone_from(&shared));
    }

    /// Copies the verdicts of this set to the positions of its items among the verdicts of the whole request.
    pub(crate) fn store_verdicts(&self, own: impl Iterator<Item = AckVerdict>, all: &mut [AckVerdict]) {
        for (index, verdict) in self.items.iter().zip(own) {
            if let Some(slot) = all.get_mut(*index) {
                *slot = verdict;
            }
        }
    }

    /// The `retryAfterMs` of the ack at this position within the set.
    fn delay_of(&self, item: usize) -> Option<RetryAfter> {
        *self.delays.as_ref()?.get(*self.items.get(item)?)?
    }

    /// The cursor as these acks see it: with their lease live, if it has expired and they ask to accept that.
    fn sees(&self, cx: &Staging<'_>, key: CursorKey, cursor: CursorState) -> CursorState {
        match self.lease {
            Reference::Id(lease) if self.options.accepts_expired => revived(cx, key, cursor, lease),
            _ => cursor,
        }
    }
}

/// Returns the partition and the transaction id hash that an ack names.
///
/// # Errors
/// The ack lacks one of the two, or its partition id is malformed.
pub(crate) fn address(item: &AckItem) -> Result<(PartitionId, IdHash), AckRefusal> {
    let hash = item.hash.ok_or(AckRefusal::NoTransactionId)?;
    match item.partition {
        Reference::Absent => Err(AckRefusal::NoPartitionId),
        Reference::Malformed => Err(AckRefusal::MalformedPartitionId),
        Reference::Id(partition) => Ok((partition, hash)),
    }
}

/// An ack request and its progress. The request resumes at the first unfinished partition after a wait.
#[derive(Debug)]
pub struct AckWork {
    pub call: AckCall,
    pub(crate) sets: Vec<AckSet>,
    /// The number of leading entries of `sets` that have been carried out.
    done: usize,
    verdicts: Vec<AckVerdict>,
}

impl AckWork {
    /// Divides the acks of a request by partition and lease, in order of first appearance.
    /// `delays` holds the redelivery delay of each ack, or is empty.
    #[must_use]
    pub fn new(call: AckCall, delays: &[Option<RetryAfter>]) -> AckWork {
        let mut verdicts = vec![AckVerdict::default(); call.items.len()];
        let mut sets: Vec<AckSet> = Vec::with_capacity(1);
        let mut known: HashMap<(PartitionId, Reference<LeaseId>), usize> = HashMap::new();
        for (index, (item, verdict)) in call.items.iter().zip(&mut verdicts).enumerate() {
            match address(item) {
                Err(refusal) => verdict.refusal = Some(refusal),
                Ok((partition, _)) => {
                    let at = match sets.last() {
                        Some(last) if (last.partition, last.lease) == (partition, item.lease) => {
                            sets.len() - 1
                        }
                        _ if call.items.len() == 1 => 0,
                        _ => *known.entry((partition, item.lease)).or_insert(sets.len()),
                    };
                    match sets.get_mut(at) {
                        Some(set) => set.items.push(index),
                        None => sets.push(AckSet::new(partition, item.lease, index)),
                    }
                }
            }
        }
        AckSet::share_failures(&mut sets, |index| call.items.get(index).map(|item| item.status));
        AckSet::share_delays(&mut sets, delays);
        AckWork { call, sets, done: 0, verdicts }
    }

    pub(crate) fn with_options(mut self, options: AckOptions) -> Self {
        self.sets.iter_mut().for_each(|set| set.options = options);
        self
    }
}

/// The cursors and ledger operations that earlier parts of the same transaction will change. [`plan_ack`] reads them in
/// preference to the state, because those changes are not staged yet.
#[derive(Debug, Default)]
pub(crate) struct AckOverlay {
    pub(crate) cursors: HashMap<CursorKey, CursorState>,
    pub(crate) operations: Ahead,
    /// Whether only one ack set is planned and then staged at once, as in an ack request outside a transaction.
    /// Only then does a repeat of the ack that completed a lease succeed: a transaction's other effects would happen twice.
    pub(crate) is_single_set: bool,
}

/// The decided outcome of an ack set, with all data that is needed to stage it.
#[derive(Debug)]
pub(crate) struct AckPlan<'a> {
    key: CursorKey,
    queue: QueueId,
    before: CursorState,
    /// The offsets that the set can acknowledge.
    span: Span,
    trusts_hints: bool,
    decision: Decision<'a>,
    copy: Option<Copy>,
    nack: Option<Nack>,
    failure: Option<Failure<'a>>,
    /// Whether the reason of a dead letter can grow by encryption.
    may_encrypt: bool,
    /// The ledger operations that the acks change, if the consumer group has a contract.
    operations: Ahead,
    /// Further changed operations, encoded as one batch record. Used only if `AckOverlay::is_single_set` is true.
    batch: Option<Box<Batch>>,
    /// The operation whose message goes to the review queue instead of the dead letters.
    parked: Option<OperationId>,
    /// The cursors with a pending ack that may have been waiting for these operations to change.
    held_up: Vec<CursorKey>,
}

impl AckPlan<'_> {
    pub(crate) fn key(&self) -> CursorKey {
        self.key
    }

    /// The state of the cursor after the plan is staged.
    pub(crate) fn state(&self) -> CursorState {
        self.decision.state
    }

    /// The result of each ack in the set.
    pub(crate) fn verdicts(&self) -> &[AckVerdict] {
        &self.decision.verdicts
    }

    /// The ledger operations that the plan changes.
    pub(crate) fn operations(&self) -> &Ahead {
        &self.operations
    }

    pub(crate) fn operations_mut(&mut self) -> &mut Ahead {
        &mut self.operations
    }

    /// Whether the plan leaves the cursor unchanged.
    fn is_noop(&self) -> bool {
        self.decision.state == self.before
    }

    /// Upper bounds of the message bytes and the record bytes that staging this plan takes, including the records of
    /// [`follow_ack`].
    pub(crate) fn cost(&self) -> (u64, u64) {
        let operations: u64 = self.operations.values().map(|operation| record_bytes(operation)).sum();
        let operations = operations
            + self.batch.as_deref().map_or(0, batch_bytes)
            + self.failure.map_or(0, |_| HISTORY_BYTES);
        let operations =
            operations + self.held_up.len() as u64 * DELTA_BYTES + self.nack.map_or(0, Nack::bytes);
        match (&self.copy, self.decision.fate) {
            (Some(copy), Fate::Filed { reason, .. }) => {
                // The additional records are the dead letter and the internal partition that holds its copy.
                (copy.run_bytes(), operations + 4 * DELTA_BYTES + stored_text_bytes(reason, self.may_encrypt))
            }
            _ if self.is_noop() && self.operations.is_empty() && self.nack.is_none() => (0, 0),
            _ => (0, operations + 2 * DELTA_BYTES),
        }
    }

    /// Cancels the plan because its dead letter cannot be stored. Only the evidence in its operations is kept.
    fn undo_dead_letter(&mut self, items: &[Item<'_>], why: AckRefusal) {
        self.decision.unfiled(&self.before, items, why);
        self.operations.retain(|_, operation| operation.settlement != Settlement::Terminal);
        (self.copy, self.parked, self.nack, self.failure) = (None, None, None, None);
    }
}

/// The result of [`plan_ack`].
pub(crate) enum AckOutcome<'a> {
    /// Every ack of the set is rejected for this reason.
    Refused(AckRefusal),
    /// The set was decided and can be staged.
    Plan(Box<AckPlan<'a>>),
    /// Data must be read from disk first, such as index rows or the message to dead-letter.
    Load(Wait),
}

impl Dispatcher {
    /// Plans and stages the sets of an ack request one after another, and returns the result of each ack.
    pub(crate) fn ack(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &EvidenceKeeper,
        work: &mut AckWork,
    ) -> Result<Vec<AckVerdict>, Interrupt> {
        let AckWork { call, sets, done, verdicts } = work;
        let prepare = |cx: &Staging<'_>, sets: &[AckSet]| -> Result<(), Interrupt> {
            cx.check_owner(|parts| sets.iter().for_each(|set| parts.partition_id(set.partition)))?;
            Ok(cx.state.need(sets.iter().map(|set| set.partition))?)
        };
        // Each dead letter can suspend the task for a read, so a later step prepares only the sets that it reaches.
        let is_resumed = *done > 0;
        if !is_resumed {
            prepare(cx, sets)?;
            merge_leaseless(cx, sets, |_| &call.group);
        }
        let mut items: Vec<&AckItem> = Vec::new();
        let overlay = AckOverlay { is_single_set: true, ..AckOverlay::default() };
        while let Some(set) = sets.get(*done) {
            if is_resumed {
                prepare(cx, std::slice::from_ref(set))?;
            }
            items.clear();
            items.extend(set.items.iter().filter_map(|index| call.items.get(*index)));
            match plan_ack(cx, keeper, &call.group, set, &items, &overlay) {
                AckOutcome::Load(wait) => {
                    let acks = |index| Some((call.group.as_str(), call.items.get(index)?));
                    return Err(load_ahead(cx, keeper, wait, sets.iter().skip(*done + 1), acks).into());
                }
                AckOutcome::Refused(refusal) => {
                    let late = match refusal {
                        AckRefusal::NoPartition(_) => ack_removed(cx, &call.group, set, &items)?,
                        _ => None,
                    };
                    let refused = AckVerdict { refusal: Some(refusal), ..AckVerdict::default() };
                    let results = late.into_iter().flatten().chain(std::iter::repeat(refused));
                    set.store_verdicts(results, verdicts);
                }
                AckOutcome::Plan(mut plan) => {
                    let (run_bytes, delta_bytes) = plan.cost();
                    if delta_bytes > 0 {
                        match cx.ack_fits(run_bytes, delta_bytes) {
                            // Disk space is reserved for acks, so they are staged even if the disk is full.
                            Fit::Now | Fit::Full { copies: true, .. } => {
                                self.stage_ack(cx, &mut plan);
                                follow_ack(cx, &plan);
                            }
                            Fit::Full { copies: false, free_bytes } => {
                                tracing::error!(
                                    free_bytes,
                                    run_bytes,
                                    "no disk space or memory for a dead letter; the message stays leased \
                                     until space is freed or memory.limit is raised"
                                );
                                cancel_dead_letter(cx, &mut plan, &items, AckRefusal::CopyWithoutSpace);
                            }
                            Fit::Later => return Err(Wait::Room.into()),
                            Fit::TooLarge { .. } if stage_evidence(cx, plan.operations()) => {
                                return Err(Wait::Room.into());
                            }
                            Fit::TooLarge { limit } => {
                                let (partition, consumer) = plan.key;
                                tracing::error!(
                                    %partition, group = %consumer, run_bytes, limit,
                                    "a dead letter does not fit a group commit; raise limits.atomic_group_bytes"
                                );
                                cancel_dead_letter(cx, &mut plan, &items, AckRefusal::CopyTooLarge);
                            }
                        }
                    }
                    set.store_verdicts(plan.verdicts().iter().copied(), verdicts);
                }
            }
            *done += 1;
        }
        if is_resumed {
            cx.state.need(sets.iter().map(|set| set.partition))?;
        }
        count_acks(cx, &call.group, sets, verdicts, |item| call.items.get(item).map(|item| item.status));
        Ok(std::mem::take(verdicts))
    }

    /// Stages the records of a plan. The plan must have been made in the current step, so that it is not stale.
    pub(crate) fn stage_ack(&mut self, cx: &mut Staging<'_>, plan: &mut AckPlan<'_>) {
        let (partition, group) = plan.key;
        let mut changed = std::mem::take(&mut plan.operations);
        let parked = plan.parked.and_then(|id| changed.shift_remove(&id));
        // The operations are moved out of the plan, so that the state can update them in place when the cursor passes
        // their messages.
        stage_operations(cx, changed.into_values().collect());
        if let Some(batch) = plan.batch.take() {
            cx.stage_batch(*batch);
        }
        match (plan.decision.fate, &plan.copy, parked) {
            (Fate::Filed { offset, .. }, Some(copy), Some(operation)) => {
                stage_lane(cx, &operation, plan.key, offset, copy);
            }
            (Fate::Filed { offset, retries_used, reason }, Some(copy), None) => {
                stage_dead_letter(cx, plan.key, offset, copy, retries_used, reason);
            }
            (Fate::Dropped { offset, retries_used }, ..) => tracing::warn!(
                %partition, %group, %offset, retries_used,
                "a message was dropped: its retries are exhausted, and it expired or the queue keeps no dead letters"
            ),
            _ => {}
        }
        if !plan.is_noop() {
            cx.stage_cursor(plan.key, plan.decision.cause, plan.decision.state);
            if let (Some(ended), None) = (plan.before.lease, plan.decision.state.lease) {
                cx.count_redeliveries(group, plan.decision.state.next, ended.end);
            }
            if let Some(failure) = plan.failure {
                failure.stage(cx, plan.key);
            }
            // Messages that expired during the lease were counted as expired, and do not count as processed.
            let kept = cx.state.loaded(partition).map_or(Offset(0), |partition| partition.start);
            let passed = plan.decision.state.next.0.saturating_sub(plan.before.next.max(kept).0);
            self.rates.note(group, passed, cx.now);
            let conflated = plan.verdicts().iter().find_map(|verdict| verdict.conflated).unwrap_or_default();
            let events = [(Event::Processed, passed), (Event::Conflated, conflated)];
            cx.meters.count(cx.state, plan.queue, &events);
        }
        if let Some(nack) = plan.nack {
            stage_nack(cx, plan.key, nack);
        }
    }
}

/// Adds the messages that the following sets will dead-letter to a wait for one message. Otherwise each would have a read
/// and a commit of its own. `acks` gives the group and the ack at a position of the request.
pub(crate) fn load_ahead<'a>(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    mut wait: Wait,
    following: impl Iterator<Item = &'a AckSet>,
    acks: impl Fn(usize) -> Option<(&'a str, &'a AckItem)>,
) -> Wait {
    let Wait::Load(messages) = &mut wait else { return wait };
    for set in following.take(LOOKED_AHEAD).filter(|set| cx.state.resident(set.partition).is_some()) {
        let (groups, items): (Vec<_>, Vec<_>) = set.items.iter().filter_map(|index| acks(*index)).unzip();
        if let Some(group) = groups.first()
            && items.iter().any(|item| item.status != AckStatus::Completed)
            && let AckOutcome::Load(Wait::Load(more)) =
                plan_ack(cx, keeper, group, set, &items, &AckOverlay::default())
        {
            messages.extend(more);
        }
    }
    wait
}

/// Merges the acks that name no lease into the set that names the live lease of the same cursor, if the request has
/// such a set. If the two were decided separately, a completion in one could move the cursor past a failure in the
/// other. Sets are not merged for groups with a contract, which accept no ack without a lease, or for conflating
/// groups.
pub(crate) fn merge_leaseless<'a>(
    cx: &Staging<'_>,
    sets: &mut Vec<AckSet>,
    consumer: impl Fn(&AckSet) -> &'a str,
) {
    let is_leaseless = |set: &AckSet| set.lease == Reference::Absent;
    if !sets.iter().any(is_leaseless) || sets.iter().all(is_leaseless) {
        return;
    }
    let leaseless = sets.iter().enumerate().filter(|(_, set)| is_leaseless(set));
    let leaseless: HashMap<(PartitionId, &str), usize> =
        leaseless.map(|(at, set)| ((set.partition, consumer(set)), at)).collect();
    for at in 0..sets.len() {
        let other = sets.get(at).filter(|set| !is_leaseless(set)).and_then(|set| {
            let other = leaseless.get(&(set.partition, consumer(set)))?;
            let live = plain_lease(cx, set, consumer(set))?;
            (set.lease == Reference::Id(live)).then_some(*other)
        });
        let items = other.and_then(|other| sets.get_mut(other)).map(|other| std::mem::take(&mut other.items));
        if let Some((items, set)) = items.zip(sets.get_mut(at)) {
            set.items.extend(items);
            set.items.sort_unstable();
        }
    }
    sets.retain(|set| !set.items.is_empty());
}

/// Returns the live lease of a consumer group in a set's partition. Returns `None` if the group has a contract, or if it
/// is conflating, because under a conflating lease every id refers to the newest message.
pub(crate) fn plain_lease(cx: &Staging<'_>, set: &AckSet, consumer: &str) -> Option<LeaseId> {
    let queue = cx.state.loaded(set.partition)?.queue;
    let key = (set.partition, *cx.state.queues().get(&queue)?.groups.get(consumer)?);
    let cursor = set.sees(cx, key, cx.state.cursor(key)?);
    let lease = live_lease(&cursor, cx.now)?;
    let is_plain =
        contract_over(cx.view(), key, &cursor).is_none() && !cx.state.groups().get(&key.1)?.conflating;
    is_plain.then_some(lease.id)
}

/// Decides an ack set without changing the state.
pub(crate) fn plan_ack<'a>(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    consumer: &str,
    set: &AckSet,
    items: &[&'a AckItem],
    overlay: &AckOverlay,
) -> AckOutcome<'a> {
    let no_partition = AckOutcome::Refused(AckRefusal::NoPartition(set.partition));
    // The internal partitions that hold dead letters are never popped, so they cannot be acknowledged.
    let Some(partition) =
        cx.state.loaded(set.partition).filter(|partition| partition.dead_letters_of().is_none())
    else {
        return no_partition;
    };
    let Some(queue) = cx.state.queues().get(&partition.queue).filter(|queue| cx.sees(&queue.name)) else {
        return no_partition;
    };
    let names_nothing = set.lease == Reference::Absent && consumer == QUEUE_MODE_GROUP;
    // A lease follows its group through a rename, and its worker still has the old name.
    let renamed =
        || cx.state.later_names(&queue.name, consumer).last().filter(|_| set.lease != Reference::Absent);
    let Some(consumer) = queue.groups.get(consumer).or_else(|| queue.groups.get(renamed()?)) else {
        return AckOutcome::Refused(AckRefusal::NoCursor);
    };
    let key = (partition.id, *consumer);
    let Some(before) = overlay.cursors.get(&key).copied().or_else(|| cx.state.cursor(key)) else {
        return AckOutcome::Refused(AckRefusal::NoCursor);
    };
    let before = set.sees(cx, key, before);
    let rules = Rules {
        retry_limit: queue.options.retry_limit,
        dead_letters: queue.options.dead_letters(),
        conflating: cx.state.groups().get(consumer).is_some_and(|consumer| consumer.conflating),
        repeats: overlay.is_single_set,
    };
    let span = match rules.conflating {
        true => Span::of_newest(&before, set.lease, cx.now),
        false => Span::of(&before, cx.now),
    };
    let mut lookups = Vec::new();
    let calls = items;
    let holds = live_lease(&before, cx.now).is_some_and(|lease| set.lease == Reference::Id(lease.id));
    let trusts_hints = holds && !rules.conflating;
    let mut items = resolve_offsets(cx, partition, &span, calls, trusts_hints, &mut lookups);
    if names_nothing
        && lookups.is_empty()
        && let Some((call, item)) = calls.last().zip(items.last())
        && is_for_named_group(cx, (queue, partition), &before, (call, item.found), &mut lookups)
    {
        return AckOutcome::Refused(AckRefusal::NoCursor);
    }
    if !lookups.is_empty() {
        return AckOutcome::Load(Wait::Index(lookups));
    }
    // If Comb rejected the worker's transaction, a `failed` ack only reports that rejection, so it uses no retry.
    let was_rejected = cx.state.excused_lease(key, &before).is_some_and(|excused| excused.covers_failure);
    if was_rejected {
        let failed = items.iter_mut().filter(|item| item.status == AckStatus::Failed);
        failed.for_each(|item| item.status = AckStatus::Retry);
    }
    let contract = contract_over(cx.view(), key, &before);
    let may_postpone = contract.is_none() && set.delays.is_some();
    let postponed = may_postpone.then(|| postpone(cx, key, &mut items, |item| set.delay_of(item))).flatten();
    let budget = set.budget(cx, key, &items);
    let judged = match contract {
        None => {
            // A batch without a retry left is isolated, and none of its messages is given up.
            let rules =
                if budget == Budget::Batch { Rules { retry_limit: u32::MAX, ..rules } } else { rules };
            let cursor =
                CursorState { retries_used: budget.used(cx.state, (key, &before), &items), ..before };
            let decision = decide::decide(&cursor, set.lease, &items, rules, cx.now);
            let state = if decision.state == cursor { before } else { decision.state };
            if set.lease == Reference::Absent && passes_failure(cx, (key, &before), state.next, &items) {
                return AckOutcome::Refused(AckRefusal::PassesFailure);
            }
            Ok(Judged::plain(Decision { state, ..decision }))
        }
        Some(contract) => {
            let addressed =
                Addressed { key, cursor: before, lease: set.lease, is_alone: overlay.is_single_set };
            keeper.judge_acks(cx, &addressed, contract, &items, calls, &overlay.operations)
        }
    };
    let Judged { decision, operations, batch, parked, held_up } = match judged {
        Ok(judged) => judged,
        Err(block) => return AckOutcome::Load(block),
    };
    let fate = decision.fate;
    let is_long = set.options.long_retries && !queue.options.sets_retry_delay();
    let has_backoff = is_long || queue.options.effective_backoff().is_some();
    let delay_of = |index| {
        let (item, changed) = (items.get(index)?, (key, &operations));
        let asked = set.delay_of(index).map(|delay| delay.ms).or(was_rejected.then_some(REJECTED_RETRY_MS));
        let delay = asked.or_else(|| is_long.then(|| long_retry_delay(cx.state, changed, item)).flatten());
        retry_delay(cx.state, changed, item, (delay, has_backoff))
    };
    let nack = Nack::find((&queue.options, budget), &before, &items, &decision, delay_of)
        .map(|nack| nack.with_long_retries(is_long).with_postponement(postponed));
    let mut failure = Failure::find(&items, &decision);
    if let Some(failure) = &mut failure
        && let Some(def) = cx.state.ledger().current(key.1)
    {
        failure.error = storable_error(&def.contract, failure.error);
    }
    let mut plan = Box::new(AckPlan {
        key,
        queue: queue.id,
        before,
        span,
        trusts_hints,
        decision,
        copy: None,
        nack,
        failure,
        may_encrypt: cx.encryption.is_active(),
        operations,
        batch,
        parked,
        held_up,
    });
    if let Fate::Filed { offset, .. } = fate {
        match cx.fetch(partition, offset) {
            Fetched::Copy(fetched) => plan.copy = Some(fetched),
            Fetched::Load(block) => return AckOutcome::Load(block),
            Fetched::Expired => {
                plan.decision.head_expired(&items);
                plan.parked = None;
            }
            Fetched::Unreadable(cause) => {
                tracing::error!(
                    queue = %queue.name, partition = %partition.id, %offset, cause,
                    "a message could not be read, so it was not dead-lettered; check the disk and run `combctl verify`"
                );
                plan.undo_dead_letter(&items, AckRefusal::PayloadUnreadable);
            }
        }
    }
    AckOutcome::Plan(plan)
}

/// Resolves the transaction id of each ack to an offset. If this appends to `lookups`, the result is incomplete, and
/// the caller must wait for those lookups and try again.
///
/// `trusts_hints` says that the acks name the live lease, so the offsets that were remembered at delivery can be used.
fn resolve_offsets<'a>(
    cx: &Staging<'_>,
    partition: &Partition,
    span: &Span,
    items: &[&'a AckItem],
    trusts_hints: bool,
    lookups: &mut Vec<Lookup>,
) -> Vec<Item<'a>> {
    let (from, to) = span.ends();
    let in_span = |offset: Offset| offset >= from && to.is_some_and(|to| offset <= to);
    // If all index rows of the range that can be acknowledged are in memory, a search there finds every match.
    let is_resident = cx.state.index().is_resident(&partition.spans, from, to);
    // An id can occur several times if deduplication is off or its window has passed. Each id is searched for once.
    let mut known: HashMap<IdHash, Meant> = HashMap::new();
    let mut find = |item: &AckItem| {
        let delivered = item.delivered.as_ref().filter(|_| trusts_hints);
        if let Some(DeliveredAt::One(offset)) = delivered
            && in_span(*offset)
        {
            return Found::In(*offset);
        }
        let Some(hash) = item.hash else { return Found::Nowhere };
        let meant = known.entry(hash).or_insert_with(|| match delivered {
            Some(DeliveredAt::Several(offsets)) if offsets.iter().any(|offset| in_span(*offset)) => {
                span.locate(offsets.iter().copied())
            }
            _ => find_id(cx, partition, span, (hash, items.len()), is_resident, lookups),
        });
        meant.next()
    };
    let item =
        |item: &&'a AckItem| Item { status: item.status, found: find(item), error: item.error.as_deref() };
    items.iter().map(item).collect()
}

/// Searches the index for the messages with one transaction id, which up to `mentions` acks name. `is_resident` says
/// that the index rows of all offsets in `span` are in memory.
pub(super) fn find_id(
    cx: &Staging<'_>,
    partition: &Partition,
    span: &Span,
    (hash, mentions): (IdHash, usize),
    is_resident: bool,
    lookups: &mut Vec<Lookup>,
) -> Meant {
    let (next, end) = span.ends();
    let newest = IdQuery {
        offsets: next..end.map_or(Offset(u64::MAX), Offset::next),
        ..IdQuery::newest(partition.id, hash)
    };
    let locate = |hits: &Ids| span.locate(hits.iter().map(|hit| hit.offset));
    let is_certain = |hits: &Ids| locate(hits).is_certain(is_resident);
    let asked_before = lookups.len();
    if span.is_conflated() {
        let meant = locate(&cx.query_ids(&newest, is_certain, lookups));
        if meant.is_certain(false) || lookups.len() > asked_before {
            return meant;
        }
    }
    // Without a live lease, all acks for this id refer to its oldest unacknowledged message.
    let oldest = IdQuery { newest_first: false, limit: end.map_or(1, |_| mentions), ..newest };
    let mut hits = cx.query_ids(&oldest, is_certain, lookups);
    if hits.is_empty() && lookups.len() == asked_before {
        // Only the newest match before the cursor matters: if its id is no longer retained, neither is an older one.
        let below = IdQuery { offsets: Offset(0)..next, ..IdQuery::newest(partition.id, hash) };
        hits = cx.query_ids(&below, |_| false, lookups);
        hits.retain(|hit| cx.state.knows_id(partition, hit.offset, hit.logged, cx.now));
    }
    locate(&hits)
}

/// Cancels a plan whose dead letter cannot be stored, and rejects its acks with `why`.
fn cancel_dead_letter(cx: &Staging<'_>, plan: &mut AckPlan<'_>, items: &[&AckItem], why: AckRefusal) {
    if let Some(partition) = cx.state.loaded(plan.key.0) {
        // The plan was made in this step, so resolving the ids again needs no lookup.
        let items = resolve_offsets(cx, partition, &plan.span, items, plan.trusts_hints, &mut Vec::new());
        plan.undo_dead_letter(&items, why);
    }
}

/// Stages the consequences of a staged plan under a contract. It commits the pending acks that waited for the plan, and
/// ends a lease whose only remaining message must go to the review queue.
pub(crate) fn follow_ack(cx: &mut Staging<'_>, plan: &AckPlan<'_>) {
    plan.held_up.iter().for_each(|key| close_hole(cx, *key));
    hand_unknown_back(cx, plan.key);
}

/// Decides acks for a partition that has been removed, as its last cursor would have, so that a repeated ack still
/// succeeds. Returns `None` if the partition left no tombstone for this consumer group. Nothing is staged.
fn ack_removed(
    cx: &Staging<'_>,
    consumer: &str,
    set: &AckSet,
    items: &[&AckItem],
) -> Result<Option<Vec<AckVerdict>>, Wait> {
    let mut lookups = Vec::new();
    let verdicts = cx.removed_cursor(set.partition, consumer, &mut lookups).and_then(|(queue, digest)| {
        let queue = cx.state.queues().get(&queue).filter(|queue| cx.sees(&queue.name))?;
        let since = cx.now.minus_seconds(queue.options.id_horizon_seconds());
        let items = items.iter().map(|item| {
            let partition = [set.partition].into_iter();
            let hit = item.hash.and_then(|hash| cx.find_in_any(partition, hash, since, &mut lookups));
            Item { status: item.status, found: hit.map_or(Found::Nowhere, |_| Found::Below), error: None }
        });
        let items: Vec<Item<'_>> = items.collect();
        let settled = match set.lease {
            Reference::Id(lease) if Tombstone::lease_digest(Some(lease)) == digest => Some(lease),
            _ => None,
        };
        let cursor = CursorState { settled, ..CursorState::default() };
        let rules = Rules { retry_limit: 0, dead_letters: false, conflating: false, repeats: true };
        Some(decide::decide(&cursor, set.lease, &items, rules, cx.now).verdicts)
    });
    if lookups.is_empty() { Ok(verdicts) } else { Err(Wait::Index(lookups)) }
}
