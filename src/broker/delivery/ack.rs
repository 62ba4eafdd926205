//! Acknowledgements: resolve ids, decide per group, file dead letters, move cursors.
//!
//! Purpose: carry out an ack call group by group; a group is the items of one partition and one lease.
//!
//! Invariants:
//! - One cursor record per group, however many items it has, and none when nothing changes.
//! - A dead letter's copy, its row and the cursor that passes it are one unit.
//! - Acks are never refused for want of space.
//!
//! Must not: keep anything per message.

use std::sync::Arc;

use hashbrown::HashMap;

use super::Dispatcher;
use super::metering::count_acks;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::acks::{contract_over, retry_delay, storable_error};
use crate::broker::evidence::holes::{close_hole, hand_unknown_back, stage_evidence};
use crate::broker::evidence::judged::{Addressed, Judged};
use crate::broker::evidence::lane::stage_lane;
use crate::broker::evidence::stage::{Ahead, stage_operations};
use crate::broker::evidence::view::{batch_bytes, record_bytes};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{AckCall, AckItem, AckRefusal, AckStatus, AckVerdict, DeliveredAt, Reference};
use crate::broker::rules::dead_letter::stage_dead_letter;
use crate::broker::rules::decide::{self, Decision, Fate, Found, Item, Meant, Rules, Span};
use crate::broker::rules::failures::{Failure, HISTORY_BYTES};
use crate::broker::rules::retry::{Nack, earlier_failures, stage_nack};
use crate::broker::staging::Staging;
use crate::broker::staging::messages::{Copy, Fetched};
use crate::broker::state::Partition;
use crate::broker::state::cursors::{CursorKey, live_lease};
use crate::broker::state::journal::{DELTA_BYTES, Fit};
use crate::broker::state::policies::cursor_owner;
use crate::format::alike::Batch;
use crate::format::attribute::partitions::Tombstone;
use crate::format::attribute::policy::{Isolation, RetryScope};
use crate::format::delta::{CursorDelta, CursorState, Delta};
use crate::format::ledger::Settlement;
use crate::index::id_query::IdQuery;
use crate::index::{Ids, Lookup};
use crate::meters::Event;
use crate::types::{IdHash, LeaseId, Offset, OperationId, PartitionId, QueueId};

/// The delay after a `failed` ack that follows a temporary rejection. It equals the rejection's `Retry-After`.
const REJECTED_RETRY_MS: u32 = 1000;

/// Items of one call that are decided together.
#[derive(Debug)]
pub(in crate::broker) struct AckSet {
    /// The partition.
    pub(in crate::broker) partition: PartitionId,
    /// The lease that its items name.
    pub(in crate::broker) lease: Reference<LeaseId>,
    /// Indexes of its items in the call, ascending.
    pub(in crate::broker) items: Vec<usize>,
    /// The `retryAfterMs` of every item in the call, if any item has one.
    pub(in crate::broker) retry_after_ms: Option<Arc<[Option<u32>]>>,
    /// Whether the call fails several messages, so that it may not say which one is at fault.
    fails_several: bool,
    /// Whether the worker asks for a retry budget per message, whatever the queue's `retryScope`.
    counts_per_message: bool,
}

impl AckSet {
    pub(in crate::broker) fn new(partition: PartitionId, lease: Reference<LeaseId>, first: usize) -> AckSet {
        AckSet {
            partition,
            lease,
            items: vec![first],
            retry_after_ms: None,
            fails_several: false,
            counts_per_message: false,
        }
    }

    /// Tells the groups of a call about the failures among all of its items.
    pub(in crate::broker) fn share_failures<'a>(
        sets: &mut [AckSet],
        items: impl Iterator<Item = &'a AckItem>,
    ) {
        if items.filter(|item| item.status == AckStatus::Failed).nth(1).is_some() {
            sets.iter_mut().for_each(|set| set.fails_several = true);
        }
    }

    pub(in crate::broker) fn share_delays(sets: &mut [AckSet], retry_after_ms: &[Option<u32>]) {
        let shared = retry_after_ms.iter().any(Option::is_some).then(|| Arc::from(retry_after_ms));
        sets.iter_mut().for_each(|set| set.retry_after_ms.clone_from(&shared));
    }

    /// Copies the verdicts of this set to the positions of its items among the verdicts of the whole request.
    fn store_verdicts(&self, own: impl Iterator<Item = AckVerdict>, all: &mut [AckVerdict]) {
        for (index, verdict) in self.items.iter().zip(own) {
            if let Some(slot) = all.get_mut(*index) {
                *slot = verdict;
            }
        }
    }

    /// The `retryAfterMs` of the group's n-th item.
    fn delay_of(&self, item: usize) -> Option<u32> {
        *self.retry_after_ms.as_ref()?.get(*self.items.get(item)?)?
    }
}

/// Partition and transaction id of an item, if both were sent and can be ours.
///
/// # Errors
/// What is missing.
pub(in crate::broker) fn address(item: &AckItem) -> Result<(PartitionId, IdHash), AckRefusal> {
    let hash = item.hash.ok_or(AckRefusal::NoTransactionId)?;
    match item.partition {
        Reference::Absent => Err(AckRefusal::NoPartitionId),
        Reference::Malformed => Err(AckRefusal::MalformedPartitionId),
        Reference::Id(partition) => Ok((partition, hash)),
    }
}

/// An ack call being carried out.
#[derive(Debug)]
pub struct AckWork {
    pub(in crate::broker) call: AckCall,
    pub(in crate::broker) sets: Vec<AckSet>,
    /// Groups that are done.
    done: usize,
    verdicts: Vec<AckVerdict>,
}

impl AckWork {
    /// Groups the items of a call in order of first appearance.
    #[must_use]
    pub fn new(call: AckCall) -> AckWork {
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
        AckSet::share_failures(&mut sets, call.items.iter());
        AckWork { call, sets, done: 0, verdicts }
    }

    pub(in crate::broker) fn counting_per_message(mut self, is_wanted: bool) -> Self {
        self.sets.iter_mut().for_each(|set| set.counts_per_message = is_wanted);
        self
    }

    /// Adds the `retryAfterMs` of each ack.
    pub(in crate::broker) fn with_delays(mut self, retry_after_ms: &[Option<u32>]) -> Self {
        AckSet::share_delays(&mut self.sets, retry_after_ms);
        self
    }
}

/// What acknowledgements are planned on: cursors and operations as earlier groups of the same unit leave them.
#[derive(Debug, Default)]
pub(in crate::broker) struct AckOverlay {
    pub(in crate::broker) cursors: HashMap<CursorKey, CursorState>,
    pub(in crate::broker) operations: Ahead,
    /// It has one group, which is staged as soon as it is planned.
    pub(in crate::broker) is_single_set: bool,
}

/// A group of acknowledgements, decided, with everything at hand to carry it out.
#[derive(Debug)]
pub(in crate::broker) struct AckPlan<'a> {
    key: CursorKey,
    queue: QueueId,
    before: CursorState,
    span: Span,
    trusts_hints: bool,
    decision: Decision<'a>,
    copy: Option<Copy>,
    nack: Option<Nack>,
    failure: Option<Failure<'a>>,
    /// Whether it removes the first of several failed messages, which may be healthy.
    blames_first: bool,
    /// Under a contract: operations that change with it.
    operations: Ahead,
    /// More of them, if its unit `is_alone`.
    batch: Option<Box<Batch>>,
    /// The one of them whose message goes to the lane, not to the dead letters.
    parked: Option<OperationId>,
    /// Cursors with an acknowledgement that may have waited for this.
    held_up: Vec<CursorKey>,
}

impl AckPlan<'_> {
    /// The cursor.
    pub(in crate::broker) fn key(&self) -> CursorKey {
        self.key
    }

    /// What the cursor becomes.
    pub(in crate::broker) fn state(&self) -> CursorState {
        self.decision.state
    }

    /// One verdict per item.
    pub(in crate::broker) fn verdicts(&self) -> &[AckVerdict] {
        &self.decision.verdicts
    }

    /// Operations that change with it.
    pub(in crate::broker) fn operations(&self) -> &Ahead {
        &self.operations
    }

    /// The same, to be changed.
    pub(in crate::broker) fn operations_mut(&mut self) -> &mut Ahead {
        &mut self.operations
    }

    /// Whether the cursor stays as it is.
    fn is_noop(&self) -> bool {
        self.decision.state == self.before
    }

    /// Bytes of runs and of records that staging it takes, with the end of the lease behind it.
    pub(in crate::broker) fn cost(&self) -> (u64, u64) {
        let operations: u64 = self.operations.values().map(|operation| record_bytes(operation)).sum();
        let operations = operations
            + self.batch.as_deref().map_or(0, batch_bytes)
            + self.failure.map_or(0, |_| HISTORY_BYTES);
        let operations =
            operations + self.held_up.len() as u64 * DELTA_BYTES + self.nack.map_or(0, Nack::bytes);
        match (&self.copy, self.decision.fate) {
            (Some(copy), Fate::Filed { reason, .. }) => {
                // The copies' partition and the dead letter as well.
                (copy.run_bytes(), operations + 4 * DELTA_BYTES + reason.len() as u64)
            }
            _ if self.is_noop() && self.operations.is_empty() && self.nack.is_none() => (0, 0),
            _ => (0, operations + 2 * DELTA_BYTES),
        }
    }

    /// Takes everything back but the evidence, because the head could not be filed.
    fn undo_dead_letter(&mut self, items: &[Item<'_>], why: AckRefusal) {
        self.decision.unfiled(&self.before, items, why);
        self.operations.retain(|_, operation| operation.settlement != Settlement::Terminal);
        (self.copy, self.parked, self.nack, self.failure) = (None, None, None, None);
    }
}

/// What planning a group comes to.
pub(in crate::broker) enum AckOutcome<'a> {
    /// Every item is refused.
    Refused(AckRefusal),
    /// It can be carried out.
    Plan(Box<AckPlan<'a>>),
    /// The head's bytes are needed first.
    Load(Wait),
}

impl Dispatcher {
    pub(in crate::broker) fn ack(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &EvidenceKeeper,
        work: &mut AckWork,
    ) -> Result<Vec<AckVerdict>, Interrupt> {
        let AckWork { call, sets, done, verdicts } = work;
        cx.check_owner(|parts| sets.iter().for_each(|set| parts.partition_id(set.partition)))?;
        cx.state.need(sets.iter().map(|set| set.partition))?;
        if *done == 0 {
            merge_leaseless(cx, sets, |_| &call.group);
        }
        while let Some(set) = sets.get(*done) {
            let items: Vec<&AckItem> = set.items.iter().filter_map(|index| call.items.get(*index)).collect();
            let overlay = AckOverlay { is_single_set: true, ..AckOverlay::default() };
            match plan_ack(cx, keeper, &call.group, set, &items, &overlay, true) {
                AckOutcome::Load(block) => return Err(block.into()),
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
                            // What an ack takes is held in reserve.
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
        count_acks(cx, &call.group, sets, verdicts, |item| call.items.get(item).map(|item| item.status));
        Ok(std::mem::take(verdicts))
    }

    /// Stages what a plan changes; it must have been made in this step.
    pub(in crate::broker) fn stage_ack(&mut self, cx: &mut Staging<'_>, plan: &mut AckPlan<'_>) {
        let (partition, group) = plan.key;
        let mut changed = std::mem::take(&mut plan.operations);
        let parked = plan.parked.and_then(|id| changed.shift_remove(&id));
        // Nothing holds them when the cursor passes their messages: they are changed where they are.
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
            let delta =
                CursorDelta { partition, group, cause: plan.decision.cause, state: plan.decision.state };
            cx.stage(&Delta::Cursor(delta));
            if let (Some(ended), None) = (plan.before.lease, plan.decision.state.lease) {
                cx.count_redeliveries(group, plan.decision.state.next, ended.end);
            }
            if let Some(failure) = plan.failure {
                failure.stage(cx, plan.key);
            }
            // What expired meanwhile was counted as that.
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
        if plan.blames_first {
            self.report_failed_batch(cx, plan.key);
        }
    }
}

/// Who names no lease speaks about the batch of those in the same call that name the live one, if there are any: decided
/// apart, what the one completes would pass what the other says has failed. Contracts take nothing without its lease.
pub(in crate::broker) fn merge_leaseless<'a>(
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
            let live = plain_lease(cx, set.partition, consumer(set))?;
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

/// The live lease over a partition, unless its group is under a contract, or gets newest messages only: under its lease every
/// id means the newest one.
pub(in crate::broker) fn plain_lease(
    cx: &Staging<'_>,
    partition: PartitionId,
    consumer: &str,
) -> Option<LeaseId> {
    let queue = cx.state.loaded(partition)?.queue;
    let key = (partition, *cx.state.queues.get(&queue)?.groups.get(consumer)?);
    let cursor = cx.state.cursor(key)?;
    let lease = live_lease(&cursor, cx.now)?;
    let is_plain =
        contract_over(cx.view(), key, &cursor).is_none() && !cx.state.groups.get(&key.1)?.conflating;
    is_plain.then_some(lease.id)
}

/// Decides a group. `repeats`: the repeat of a completing ack is a success.
pub(in crate::broker) fn plan_ack<'a>(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    consumer: &str,
    set: &AckSet,
    items: &[&'a AckItem],
    overlay: &AckOverlay,
    repeats: bool,
) -> AckOutcome<'a> {
    let no_partition = AckOutcome::Refused(AckRefusal::NoPartition(set.partition));
    // Copies of dead letters are no messages that anyone popped.
    let Some(partition) =
        cx.state.loaded(set.partition).filter(|partition| partition.dead_letters_of().is_none())
    else {
        return no_partition;
    };
    let Some(queue) = cx.state.queues.get(&partition.queue).filter(|queue| cx.sees(&queue.name)) else {
        return no_partition;
    };
    let Some(consumer) = queue.groups.get(consumer) else {
        return AckOutcome::Refused(AckRefusal::NoCursor);
    };
    let key = (partition.id, *consumer);
    let Some(before) = overlay.cursors.get(&key).copied().or_else(|| cx.state.cursor(key)) else {
        return AckOutcome::Refused(AckRefusal::NoCursor);
    };
    let mut policy = cx.state.retry_policy(queue);
    if set.counts_per_message {
        policy.retry_scope = RetryScope::Message;
    }
    let isolating = cx.state.groups.get(consumer).filter(|group| cx.state.isolating_policy(group).is_some());
    let is_last_delivery =
        isolating.is_some_and(|group| cx.state.exhausted_message(partition.id, group, &before).is_some());
    // Only a failure that is certain to be a message's own may dead-letter it.
    let is_ambiguous = set.fails_several
        && isolating.is_some()
        && cx.state.attributes.get::<Isolation>(cursor_owner(key)).is_none();
    let rules = Rules {
        retry_limit: match (is_last_delivery, is_ambiguous) {
            (true, _) => 0,
            (false, true) => u32::MAX,
            (false, false) => queue.options.retry_limit,
        },
        dead_letters: queue.options.dead_letters(),
        conflating: cx.state.groups.get(consumer).is_some_and(|consumer| consumer.conflating),
        repeats,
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
    if !lookups.is_empty() {
        return AckOutcome::Load(Wait::Index(lookups));
    }
    // A worker that fails after Comb rejected its transaction passes that rejection on.
    let was_rejected = isolating.is_some()
        && cx.state.excused_lease(key, &before).is_some_and(|excused| excused.covers_failure);
    if was_rejected {
        let failed = items.iter_mut().filter(|item| item.status == AckStatus::Failed);
        failed.for_each(|item| item.status = AckStatus::Retry);
    }
    let judged = match contract_over(cx.view(), key, &before) {
        None if policy.retry_scope == RetryScope::Message => {
            let cursor = CursorState { retries_used: earlier_failures(cx.state, key, &items), ..before };
            let decision = decide::decide(&cursor, set.lease, &items, rules, cx.now);
            let state = if decision.state == cursor { before } else { decision.state };
            Ok(Judged::plain(Decision { state, ..decision }))
        }
        None => Ok(Judged::plain(decide::decide(&before, set.lease, &items, rules, cx.now))),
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
    let delay_of = |item| {
        let delay = set.delay_of(item).or(was_rejected.then_some(REJECTED_RETRY_MS));
        retry_delay(cx.state, (key, &operations), items.get(item)?, (delay, policy.backoff.is_some()))
    };
    let mut nack = Nack::find(&policy, &before, &items, &decision, delay_of);
    if let Some(nack) = nack.as_mut().filter(|_| is_ambiguous) {
        nack.isolate(&items, &decision, queue.options.retry_limit);
    }
    let mut failure = Failure::find(&items, &decision);
    if let Some(failure) = &mut failure
        && let Some(def) = cx.state.ledger.contract(key.1).and_then(|bound| bound.current())
    {
        failure.error = storable_error(&def.contract, failure.error);
    }
    let blames_first = fate != Fate::Kept
        && items.len() > 1
        && items.iter().all(|item| item.status == AckStatus::Failed)
        && isolating.is_none()
        && cx.state.ledger.contract(key.1).is_none();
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
        blames_first,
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

/// Where the items' messages are. Appends to `lookups` what has to be looked up before that can be said. `trusts_hints`: the
/// span is that of the lease under which they were delivered, so nothing has to be looked up that the handle remembers.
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
    // Then whatever is found in memory is all that there is in the span.
    let is_resident = cx.state.index.is_resident(&partition.spans, from, to);
    // Ids are pushed more than once where deduplication is off or its window is over. Each is looked for once.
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

/// What an id means if up to `mentions` items name it. `is_resident`: all of the span is in memory.
fn find_id(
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
    // Without a lease, all mentions mean the oldest message.
    let oldest = IdQuery { newest_first: false, limit: end.map_or(1, |_| mentions), ..newest };
    let mut hits = cx.query_ids(&oldest, is_certain, lookups);
    if hits.is_empty() && lookups.len() == asked_before {
        // If the newest message below the cursor is forgotten, all are.
        let below = IdQuery { offsets: Offset(0)..next, ..IdQuery::newest(partition.id, hash) };
        hits = cx.query_ids(&below, |_| false, lookups);
        hits.retain(|hit| cx.state.knows_id(partition, hit.offset, hit.logged, cx.now));
    }
    locate(&hits)
}

fn cancel_dead_letter(cx: &Staging<'_>, plan: &mut AckPlan<'_>, items: &[&AckItem], why: AckRefusal) {
    if let Some(partition) = cx.state.loaded(plan.key.0) {
        // As when the plan was made: whatever had to be looked up was then.
        let items = resolve_offsets(cx, partition, &plan.span, items, plan.trusts_hints, &mut Vec::new());
        plan.undo_dead_letter(&items, why);
    }
}

/// Stages what becomes possible by a plan that was staged.
pub(in crate::broker) fn follow_ack(cx: &mut Staging<'_>, plan: &AckPlan<'_>) {
    plan.held_up.iter().for_each(|key| close_hole(cx, *key));
    hand_unknown_back(cx, plan.key);
}

/// One verdict per item, or `None` if the group has no tombstone for the partition. Nothing changes.
fn ack_removed(
    cx: &Staging<'_>,
    consumer: &str,
    set: &AckSet,
    items: &[&AckItem],
) -> Result<Option<Vec<AckVerdict>>, Wait> {
    let mut lookups = Vec::new();
    let verdicts = cx.removed_cursor(set.partition, consumer, &mut lookups).and_then(|(queue, digest)| {
        let queue = cx.state.queues.get(&queue).filter(|queue| cx.sees(&queue.name))?;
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
