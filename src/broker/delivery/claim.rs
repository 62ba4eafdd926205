//! Chooses the partitions and messages of a pop, and leases them.
//!
//! # Choosing partitions
//!
//! Each consumer group has a ready list of its claimable partitions, oldest first (see `ready`). `take_ready` takes
//! partitions from the front of that list until the pop reaches its limit of messages, bytes or partitions. It never
//! scans a queue. Positions are comparable between lists, so a pop over several queues merges their lists with a heap.
//! A pop that names its partition uses `take_named` instead. Either way the partition is evaluated again just before it
//! is claimed, so a stale list entry cannot cause a second lease.
//!
//! Before anything is claimed, `missing_lookups` checks that the index rows of the wanted messages are in memory. If
//! they are not, the pop waits for them and starts again. A partition whose encryption key is missing, or whose
//! messages must first be fetched from the archive, can be moved to the end of the list so that it does not block the
//! others.
//!
//! # Taking a lease
//!
//! `take` claims one partition. It checks the group's pause and limits, gathers consecutive messages from the cursor
//! on, and stages one cursor record. That record leaves the cursor's offset unchanged and adds a lease: an id, the last
//! offset of the claim and an expiry time. All claims of one pop share one lease id. The partition leaves the ready
//! list, and re-enters it at the end when the lease is over and messages remain. A partition thus has at most one live
//! lease per group, and partitions take turns. Space in the open group commit is checked before a claim is staged.
//!
//! There are two special cases:
//!
//! - An auto-ack pop takes no lease. Its record moves the cursor directly past the claimed messages.
//! - A conflating group receives only the newest deliverable message, and its lease covers all earlier ones too. It
//!   cannot use auto-ack, because the newest message would be lost if the response did not reach the client.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use comb_storage::format::delta::{Cause, CursorState, Lease};
use comb_storage::index::{Lookup, Run};
use comb_storage::types::{GroupId, LeaseId, LogTime, Offset, PartitionId, QueueId, WallTime};
use smallvec::SmallVec;

use super::Dispatcher;
use super::audience::skip_foreign;
use super::poison::{excuse_batch, mark_suspects, note_single_delivery, suspicion};
use super::pop::PopGroups;
use super::read_ahead::ReadAheadPass;
use super::ready::deferred::SLICE;
use super::ready::{Visibility, evaluate};
use super::remote::{self, MissingRuns, PassedOver};
use crate::encryption::{EncryptionError, KeyId};
use crate::evidence::EvidenceKeeper;
use crate::evidence::follow::{most_under_contract, pass_aside};
use crate::protocol::BrokerError;
use crate::protocol::evidence::Contracted;
use crate::protocol::pop::{Claim, Conflation, Pop, PopReply, PopTarget, Suspicion};
use crate::protocol::step::{NoRoom, Wait};
use crate::reclaim::retention::Retention;
use crate::rules::failures::{HISTORY_BYTES, stage_expiry};
use crate::staging::Staging;
use crate::staging::messages::Span;
use crate::state::journal::DELTA_BYTES;
use crate::state::policies::RETRY_SECONDS;
use crate::state::{Group, Partition, State};

/// The lease duration, in seconds, if neither the pop nor the queue sets one.
const LEASE_SECONDS: u32 = 60;

/// Collects the claims of one pop, and tracks how much of its limits remains.
struct ClaimBuilder<'a> {
    pop: &'a Pop,
    lease: Option<LeaseId>,
    claims: Vec<Claim>,
    /// The number of messages that the pop may still claim.
    batch: u32,
    /// The number of message bytes that the pop may still claim.
    bytes: u64,
    /// The number of partitions that the pop may still claim.
    partitions: u32,
    /// The index lookups that must finish before the pop can claim more.
    lookups: Vec<Lookup>,
    /// The first partition that was passed over because an encryption key is missing.
    missing_key: Option<(PartitionId, KeyId)>,
    /// The partitions that were passed over because their messages are only in the archive.
    passed: PassedOver,
    /// `PopReply::suspicion` and `PopReply::limited`, as of the last claim.
    suspicion: Suspicion,
    limited: bool,
}

/// The reason why a pop stopped without claiming anything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PopStop {
    /// The open group commit is too full for the pop's next record.
    NoRoom,
    /// The pop has done one slice of work, or needs partitions from disk, and continues in a later step.
    Later(Wait),
    /// The pop is rejected with this error.
    Rejected(BrokerError),
}

impl From<NoRoom> for PopStop {
    fn from(_: NoRoom) -> PopStop {
        PopStop::NoRoom
    }
}

/// The units of work that a pop is charged for removing a partition's expired messages, in addition to one unit for
/// each consumer group of the queue.
const EXPIRY_UNITS: usize = 4;

/// Maximum number of index lookups that a pop without claims requests in order to learn whether more partitions are
/// claimable.
const UNKNOWN_MAX: usize = 256;

/// Maximum number of times that a pop waits for index rows before it claims only what is in memory. A limit is needed
/// because other requests may evict the rows again. The largest batch needs this many waits if its messages were pushed
/// one by one.
pub(super) const ROW_WAITS_MAX: u32 = 64;

/// The result of an attempt to claim partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TakeOutcome {
    Claimed,
    /// The pop claims nothing more in this step: it has reached a limit, found nothing, or needs a lookup.
    Done,
    /// Stale list entries or expired messages were skipped, and there may be more to claim.
    Yield,
    /// The partition was moved to the end of the ready list, because its next message lacks its encryption key or has
    /// not been fetched from the archive.
    Requeued,
    /// The consumer group is paused or has reached a limit, and its ready list was closed to pops.
    Denied,
    NoRoom,
}

impl Dispatcher {
    /// Claims at most `limit` partitions for a pop. Returns the reply, which is empty if nothing was claimable, and the
    /// index lookups that would allow further claims. `groups` is the result of `groups_of`, if the caller has it.
    pub(super) fn claim(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        pop: &Pop,
        groups: Option<PopGroups>,
        limit: u32,
    ) -> Result<(PopReply, Vec<Lookup>), PopStop> {
        let groups = groups.map_or_else(|| self.groups_of(cx, keeper, pop), Ok)?;
        self.controls.note_pop(cx, pop, &groups);
        groups.iter().for_each(|(_, group)| keeper.note_pop(cx.state, *group));
        let conflation = conflation_of(cx.state, pop, &groups);
        if pop.auto_ack
            && let Some(refusal) = reject_auto_ack(cx.state, &groups)
        {
            return Err(PopStop::Rejected(refusal));
        }
        let mut size = self.size(cx, pop, &groups, conflation.applied);
        let bytes;
        (size.batch, bytes) = pop.clamp(size.batch, cx.settings.pop_bytes);
        let mut reply = PopReply { conflation, autopilot: size.autopilot, ..PopReply::default() };
        let partitions = size.partitions.min(limit).max(1);
        if let (Some(_), Some(&(_, group))) = (pop.hints, groups.first())
            && self.ready.claimable(group) > 0
            && let Some(percent) = pop.take_probe()
        {
            self.ready.promote_probe(cx.state, group, percent);
        }
        let mut lookups = self.missing_lookups(cx, pop, &groups, partitions, size.batch);
        lookups.retain(|it| !is_failing(cx, *it));
        if !matches!(pop.target, PopTarget::Partition { .. }) {
            self.prefetch_runs(cx, &groups, (partitions, size.batch), !lookups.is_empty());
        }
        if !lookups.is_empty() && pop.looks < ROW_WAITS_MAX {
            return Ok((reply, lookups));
        }
        let mut builder = ClaimBuilder {
            pop,
            lease: None,
            claims: Vec::new(),
            batch: size.batch,
            bytes,
            partitions,
            lookups,
            missing_key: None,
            passed: PassedOver::default(),
            suspicion: Suspicion::None,
            limited: false,
        };
        let taken = match (&pop.target, groups.first()) {
            (_, None) => TakeOutcome::Done,
            (PopTarget::Partition { partition, .. }, Some((queue, group))) => {
                self.take_named(cx, keeper, retention, &mut builder, (*queue, partition), *group)
            }
            _ => self.take_ready(cx, keeper, retention, &mut builder, &groups),
        };
        let awaited = builder.passed.fetch(cx.tier);
        builder.lookups.extend(awaited);
        if taken == TakeOutcome::NoRoom && builder.claims.is_empty() {
            return Err(PopStop::NoRoom);
        }
        if let Some((_, key)) = builder.missing_key.filter(|_| builder.claims.is_empty()) {
            return Err(PopStop::Rejected(EncryptionError::MissingKey(key).into()));
        }
        self.ready.views.count_delivered(pop, size.batch - builder.batch, cx.now);
        if taken == TakeOutcome::Yield && builder.claims.is_empty() && awaited.is_none() {
            return Err(PopStop::Later(Wait::Yield));
        }
        if builder.claims.is_empty() && !matches!(pop.target, PopTarget::Partition { .. }) {
            // An empty response must mean that nothing is claimable, so the pop first waits for the lookups of
            // partitions that could not be evaluated yet.
            let unknown = groups.iter().flat_map(|(_, group)| self.ready.unknown(*group));
            builder.lookups.extend(unknown.take(UNKNOWN_MAX));
        }
        note_single_delivery(cx, builder.lease, &builder.claims);
        (reply.lease, reply.claims) = (builder.lease, builder.claims);
        (reply.suspicion, reply.limited) = (builder.suspicion, builder.limited);
        Ok((reply, builder.lookups))
    }

    /// Returns the index lookups for the messages that the pop would claim from the front of its ready lists. No other
    /// rows are requested, because each lookup evicts older rows from memory.
    fn missing_lookups(
        &self,
        cx: &Staging<'_>,
        pop: &Pop,
        groups: &PopGroups,
        partitions: u32,
        mut batch: u32,
    ) -> Vec<Lookup> {
        let mut lookups = Vec::new();
        let mut look = |partition: PartitionId, group: GroupId| {
            batch -= add_lookups(cx, (partition, group), batch, &mut lookups);
            batch > 0
        };
        if let (PopTarget::Partition { partition, .. }, Some((queue, group))) = (&pop.target, groups.first())
        {
            let queue = cx.state.queues().get(queue);
            if let Some(partition) = queue.and_then(|queue| cx.state.loaded_named(queue, partition))
                && self.ready.is_listed(partition, *group)
            {
                look(partition, *group);
            }
        } else {
            let turns = self.ready.in_order(groups);
            for (partition, group) in turns.take(partitions as usize) {
                if !look(partition, group) {
                    break;
                }
            }
        }
        lookups
    }

    /// Requests in the background the index rows that the next pops of this size will need, if a read-ahead is due.
    /// `missed` says that the current pop lacks rows.
    fn prefetch_runs(
        &mut self,
        cx: &mut Staging<'_>,
        groups: &PopGroups,
        size @ (_, batch): (u32, u32),
        missed: bool,
    ) {
        let Some(&(_, first)) = groups.first() else { return };
        if self.read_ahead.is_due(first, missed, cx.wanted.len()) {
            let ready = self.ready.in_order(groups);
            let mut pass =
                ReadAheadPass::over(ready, size, |pair, lookups| add_lookups(cx, pair, batch, lookups));
            self.read_ahead.finish(first, &pass);
            cx.wanted.append(&mut pass.lookups);
        }
    }

    /// Claims the partition that a pop names, if it is claimable.
    fn take_named(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        builder: &mut ClaimBuilder<'_>,
        (queue, name): (QueueId, &str),
        group: GroupId,
    ) -> TakeOutcome {
        for partition in partitions_named(cx.state, queue, name, group) {
            // The partition is evaluated directly, because the ready list does not yet reflect the changes of this
            // step.
            if pass_undeliverable(cx, (partition, group)).is_err() {
                return TakeOutcome::NoRoom;
            }
            match evaluate(cx.state, cx.now, partition, group) {
                Visibility::Now => return self.take(cx, keeper, retention, builder, partition, group),
                other => {
                    if let Visibility::Unknown(lookup) = other {
                        builder.lookups.push(lookup);
                    }
                    self.ready.set(partition, group, other);
                }
            }
        }
        TakeOutcome::Done
    }

    /// Claims partitions from the groups' ready lists, oldest first, until the lists are empty or the pop reaches a
    /// limit.
    fn take_ready(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        builder: &mut ClaimBuilder<'_>,
        groups: &PopGroups,
    ) -> TakeOutcome {
        let fronts =
            groups.iter().filter_map(|(_, group)| Some(Reverse((self.ready.front(*group)?.0, *group))));
        let mut fronts: BinaryHeap<Reverse<(u64, GroupId)>> = fronts.collect();
        let mut skipped = 0;
        while let Some(Reverse((_, group))) = fronts.pop() {
            if skipped >= SLICE {
                break;
            }
            if builder.partitions == 0 || builder.batch == 0 {
                return TakeOutcome::Done;
            }
            let Some((_, partition)) = self.ready.front(group) else { continue };
            if builder.missing_key.is_some_and(|(first, _)| first == partition) {
                return TakeOutcome::Done; // the whole list has been tried
            }
            if pass_undeliverable(cx, (partition, group)).is_err() {
                return TakeOutcome::NoRoom;
            }
            match evaluate(cx.state, cx.now, partition, group) {
                Visibility::Now => match self.take(cx, keeper, retention, builder, partition, group) {
                    TakeOutcome::Claimed => {}
                    TakeOutcome::Requeued | TakeOutcome::Denied => skipped += 1,
                    TakeOutcome::Yield => skipped += EXPIRY_UNITS + groups_in_queue(cx.state, group),
                    end => return end,
                },
                other => {
                    skipped += 1;
                    self.ready.set(partition, group, other);
                }
            }
            if let Some((place, _)) = self.ready.front(group) {
                fronts.push(Reverse((place, group)));
            }
        }
        // For a discovery pop over many queues, `groups` is only a selection, so other groups may still have claimable
        // partitions.
        let view_has_more =
            || self.ready.views.load(builder.pop, cx.now).is_some_and(|load| load.claimable > 0);
        if skipped >= SLICE || (skipped > 0 && view_has_more()) {
            TakeOutcome::Yield
        } else {
            TakeOutcome::Done
        }
    }

    /// Handles a partition whose messages must first be fetched from the archive. Either the partition moves to the end
    /// of the ready list so that the pop can try others, or the pop stops claiming.
    fn pass_over(
        &mut self,
        cx: &Staging<'_>,
        builder: &mut ClaimBuilder<'_>,
        (partition, group): (PartitionId, GroupId),
        missing: MissingRuns,
    ) -> TakeOutcome {
        if !builder.passed.add(cx.tier, missing, &builder.claims) {
            return TakeOutcome::Done;
        }
        self.ready.set(partition, group, Visibility::Never);
        self.ready.set(partition, group, Visibility::Now);
        TakeOutcome::Requeued
    }

    /// Claims messages of one claimable partition, and stages the cursor record that leases or auto-acks them.
    fn take(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
        builder: &mut ClaimBuilder<'_>,
        partition: PartitionId,
        group: GroupId,
    ) -> TakeOutcome {
        let Some(allowed) = self.allowance(cx, group) else { return TakeOutcome::Denied };
        match retention.expire_before_claim(cx, keeper, partition, group) {
            Ok(false) => {}
            Ok(true) => return TakeOutcome::Yield,
            Err(Wait::Index(lookups)) => {
                builder.lookups.extend(lookups);
                return TakeOutcome::Done;
            }
            Err(_) => return TakeOutcome::NoRoom,
        }
        if cx.room(DELTA_BYTES).is_err() {
            return TakeOutcome::NoRoom;
        }
        let (Some(known), Some(consumer)) = (cx.state.loaded(partition), cx.state.groups().get(&group))
        else {
            unreachable!("partition {partition} is visible to group {group}, so both exist");
        };
        let Some(queue) = cx.state.queues().get(&known.queue) else {
            unreachable!("queue {} of partition {partition} exists", known.queue);
        };
        let Ok(cursor) = cx.state.cursor_or_seed(known, consumer) else {
            unreachable!("partition {partition} is visible to group {group}, so its cursor is known");
        };
        // A pop has passed the lost messages, unless the disk has no space for their dead letters.
        if cx.state.lost_at(partition, cursor.next).is_some() {
            self.ready.set(partition, group, Visibility::At(cx.now.plus_seconds(RETRY_SECONDS)));
            return TakeOutcome::Requeued;
        }
        if (cursor.lease.is_some() || allowed < u32::MAX) && cx.room(2 * DELTA_BYTES + HISTORY_BYTES).is_err()
        {
            return TakeOutcome::NoRoom;
        }
        let visible = |run: &Run| is_past_delay(cx, known, run.logged, run.created);
        let is_first = builder.claims.is_empty();
        let wanted = wanted_range(cx, known, consumer, cursor.next, builder.batch.min(allowed));
        let contract = cx.state.ledger().current(group);
        let contract = contract.map(|def| Contracted {
            queue: queue.id,
            contract: Arc::clone(&def.contract),
            changed: def.changed,
        });
        let limit =
            contract.as_ref().map_or(u32::MAX, |_| most_under_contract(cx.state, known, group, cursor.next));
        let head = wanted.ok().filter(|_| !builder.pop.auto_ack);
        let isolation = head.and_then(|(head, _)| cx.state.isolation(partition, consumer, &cursor, head));
        let has_hints = builder.pop.hints.is_some();
        let suspicion = if has_hints {
            suspicion(cx.state, known, consumer, &cursor, isolation)
        } else {
            Suspicion::None
        };
        let runs_alone = suspicion != Suspicion::None;
        let is_only_claim = runs_alone || isolation.is_some();
        if is_only_claim && !builder.claims.is_empty() {
            return TakeOutcome::Done; // the partition stays first in the list for the next pop
        }
        let limit = if isolation.is_some() { 1 } else { limit };
        let limit = match wanted
            .map_or(Ok(limit), |(from, batch)| cx.decryptable(partition, from, batch.min(limit)))
        {
            Ok(limit) => limit,
            Err(key) => {
                builder.missing_key.get_or_insert((partition, key));
                self.ready.set(partition, group, Visibility::Never);
                self.ready.set(partition, group, Visibility::Now);
                return TakeOutcome::Requeued;
            }
        };
        let span = wanted.and_then(|(from, batch)| {
            let batch = batch.min(limit);
            let span =
                Span::gather(cx.state.runs(known, from), from, visible, (batch, builder.bytes), is_first)?;
            // `missing_lookups` covers only the first partitions in the list, and the pop may have passed over those.
            // If the rest of the batch would be delayed again by `windowBuffer`, the pop waits for its rows.
            let rest = span.last().map_or(from, Offset::next);
            if rest < known.next
                && span.messages < batch
                && builder.pop.looks < ROW_WAITS_MAX
                && remote::would_wait_again(cx, known, rest)
                && let Some(Err(lookup)) = cx.state.runs(known, rest).next()
                && !is_failing(cx, lookup)
            {
                return Err(lookup);
            }
            Ok(span)
        });
        let mut span = match span {
            Ok(span) => span,
            Err(lookup) if lookup.segment().is_some_and(|segment| cx.tier.is_remote(segment)) => {
                return self.pass_over(cx, builder, (partition, group), lookup.into());
            }
            Err(lookup) => {
                // The index rows are not in memory, for example because they were just evicted. The pop requests them
                // again.
                builder.lookups.push(lookup);
                return TakeOutcome::Done;
            }
        };
        let held = match remote::hold(cx.tier, partition, &mut span, builder.pop.looks) {
            Ok(held) => held,
            Err(missing) => return self.pass_over(cx, builder, (partition, group), missing),
        };
        let Some(last) = span.last() else { return TakeOutcome::Done };
        let first = cursor.next;
        let mut pieces = cx.pieces(partition, &span);
        if !held.is_empty() {
            builder.passed.has_alternative = true;
            let has_more = last.next() < known.next && remote::within_window(cx, known, last, 2) == 2;
            self.ready.keep_position((partition, group), has_more);
        }
        remote::attach(held, &mut pieces);
        let partition_name = known.name.clone();
        let own = builder.pop.lease_seconds.unwrap_or(queue.options.lease_seconds);
        let seconds = u64::from(if own == 0 { LEASE_SECONDS } else { own });
        let queue = queue.id;

        let (attempt, cause, state) = if builder.pop.auto_ack {
            self.rates.note(group, u64::from(span.messages), cx.now);
            let state =
                CursorState { next: last.next(), retries_used: 0, attempts: 0, lease: None, ..cursor };
            (1, Cause::AutoAck, state)
        } else {
            let again = cursor.attempts > 0 && cursor.attempt_first == first;
            let attempt = if again { cursor.attempts.saturating_add(1) } else { 1 };
            let id = match builder.lease {
                Some(id) => id,
                None => cx.mint_lease(),
            };
            builder.lease = Some(id);
            let lease = Some(Lease { id, end: last, expires: cx.now.plus_seconds(seconds) });
            let state = CursorState { next: first, attempt_first: first, attempts: attempt, lease, ..cursor };
            (attempt, Cause::Claim, state)
        };
        // The partition leaves the ready list. If it is still claimable, `settle` adds it again at the end.
        self.ready.set(partition, group, Visibility::Never);
        self.excuse_held_back(cx, (partition, group), &cursor);
        stage_expiry(cx, (partition, group), &cursor);
        if isolation.is_none() {
            excuse_batch(cx, (partition, group), &cursor);
        }
        if runs_alone {
            mark_suspects(cx, (partition, group), &cursor);
        }
        cx.stage_cursor((partition, group), cause, state);
        self.controls.spend(cx, (partition, group), span.messages);
        self.note_delivery(cx, (partition, group), &state, isolation);
        let (now, steady) = (cx.wall_of(cx.now), &cx.stamps.steady);
        let age_us = |created| now.0.saturating_sub(steady.corrected(created).0);
        cx.meters.count_claim(cx.state, queue, &pieces, age_us, builder.pop.auto_ack);
        if let Some(expired) = cursor.lease {
            cx.count_redeliveries(group, first, expired.end);
        }
        builder.batch -= span.messages;
        builder.bytes = builder.bytes.saturating_sub(span.bytes);
        (builder.suspicion, builder.limited) = (suspicion, has_hints && allowed < u32::MAX);
        builder.partitions = if is_only_claim { 0 } else { builder.partitions - 1 };
        builder.claims.push(Claim { partition, partition_name, attempt, pieces, contract });
        TakeOutcome::Claimed
    }
}

/// Compares the stored conflation setting of these groups with what the pop asks for. The stored setting wins; the
/// pop's own applies only if there is no group.
fn conflation_of(state: &State, pop: &Pop, groups: &PopGroups) -> Conflation {
    let mut stored = groups.iter().filter_map(|(_, group)| Some(state.groups().get(group)?.conflating));
    let Some(first) = stored.next() else {
        return Conflation { applied: pop.conflation, conflict: false };
    };
    let all_alike = stored.all(|other| other == first);
    Conflation { applied: first && all_alike, conflict: !all_alike || first != pop.conflation }
}

/// Returns an error if one of the groups is conflating or has a contract, because such groups cannot use auto-ack.
fn reject_auto_ack(state: &State, groups: &PopGroups) -> Option<BrokerError> {
    groups.iter().find_map(|(queue, id)| {
        let group = state.groups().get(id)?;
        let names = || Some((state.queues().get(queue)?.name.to_string(), group.name.to_string()));
        if group.conflating {
            return names().map(|(queue, group)| BrokerError::ConflatingCommit { queue, group });
        }
        state.ledger().contract(*id)?;
        names().map(|(queue, group)| BrokerError::ContractedCommit { queue, group })
    })
}

/// Appends the index lookups that are needed to claim up to `batch` messages of a partition. Returns the number of
/// messages that the claim would have.
fn add_lookups(
    cx: &Staging<'_>,
    (partition, group): (PartitionId, GroupId),
    batch: u32,
    lookups: &mut Vec<Lookup>,
) -> u32 {
    let known = cx.state.loaded(partition).zip(cx.state.groups().get(&group));
    let Some((partition, group)) = known else { return 0 };
    let Ok(cursor) = cx.state.cursor_or_seed(partition, group) else { return 0 };
    match wanted_range(cx, partition, group, cursor.next, batch) {
        Ok((from, messages)) => {
            let there = u32::try_from(partition.next.0.saturating_sub(from.0)).unwrap_or(u32::MAX);
            let messages = messages.min(there).min(batch);
            cx.state.index().missing(partition.id, &partition.spans, from, u64::from(messages), lookups);
            messages
        }
        Err(lookup) => {
            lookups.push(lookup);
            0
        }
    }
}

/// Whether a lookup needs a segment that cannot be fetched from the archive at present.
fn is_failing(cx: &Staging<'_>, lookup: Lookup) -> bool {
    lookup.segment().is_some_and(|segment| cx.tier.is_remote(segment) && cx.tier.fetcher.is_failing(segment))
}

/// Whether the queue's delivery delay has passed for messages that were stored at this log time and wall-clock time.
fn is_past_delay(cx: &Staging<'_>, partition: &Partition, logged: LogTime, created: WallTime) -> bool {
    let queue = cx.state.queues().get(&partition.queue);
    let delay = queue.map_or(0, |queue| u64::from(queue.options.delayed_processing_seconds));
    delay == 0 || cx.state.age.deadline(logged, created, delay * 1_000_000) <= cx.now
}

/// Returns the first offset and the maximum number of messages for a claim from a cursor at `next`. A conflating group
/// gets only the newest deliverable message.
fn wanted_range(
    cx: &Staging<'_>,
    partition: &Partition,
    group: &Group,
    next: Offset,
    batch: u32,
) -> Result<(Offset, u32), Lookup> {
    if !group.conflating {
        let batch = remote::within_window(cx, partition, next, batch);
        return Ok((next, cx.state.addressed_to(partition.id, group, next, batch)));
    }
    let newest = newest_visible(cx, partition, next)?.unwrap_or(next);
    Ok((cx.state.newest_unmarked(partition.id, next, newest), 1))
}

/// Finds the newest message at or after `from` whose delivery delay has passed, by binary search over the runs.
fn newest_visible(cx: &Staging<'_>, partition: &Partition, from: Offset) -> Result<Option<Offset>, Lookup> {
    // Messages before `low` are old enough to be delivered, and messages from `high` on are not.
    let (mut low, mut high) = (from, partition.next);
    if is_past_delay(cx, partition, partition.last_logged, partition.last_created) {
        low = high;
    }
    while low < high {
        let middle = Offset(low.0.midpoint(high.0));
        match cx.state.runs(partition, middle).next().transpose()? {
            Some(run) if is_past_delay(cx, partition, run.logged, run.created) => low = run.end(),
            run => high = run.map_or(middle, |run| run.base.min(middle)),
        }
    }
    Ok((low > from).then(|| Offset(low.0 - 1)))
}

/// The partitions that a pop of one partition name reads: the group's review-queue partitions for that name, and then
/// the named partition itself.
pub(super) fn partitions_named(
    state: &State,
    queue: QueueId,
    name: &str,
    group: GroupId,
) -> SmallVec<[PartitionId; 4]> {
    let queue = state.queues().get(&queue);
    let own = queue.and_then(|queue| state.loaded_named(queue, name));
    // A message that returns from the review queue is older than those in the partition, so it comes first.
    let ledger = state.ledger();
    let lanes = (!ledger.lanes.is_empty()).then(|| ledger.lanes_named(group, name));
    lanes.into_iter().flatten().chain(own).collect()
}

/// Moves a cursor past messages that a contract has set aside, for example in the review queue, or that are addressed
/// to another consumer group. The two kinds can alternate.
fn pass_undeliverable(cx: &mut Staging<'_>, key: (PartitionId, GroupId)) -> Result<(), NoRoom> {
    pass_aside(cx, key)?;
    while skip_foreign(cx, key)? {
        pass_aside(cx, key)?;
    }
    Ok(())
}

fn groups_in_queue(state: &State, group: GroupId) -> usize {
    let queue = state.groups().get(&group).and_then(|group| state.queues().get(&group.queue));
    queue.map_or(0, |queue| queue.groups.len())
}
