//! Claims: what a pop takes of the partitions that are ready for its groups.
//!
//! Invariants:
//! - One live lease per partition and group. All claims of one pop share one lease id.
//! - A claim is one contiguous span from the cursor on. Committed at delivery, the cursor passes exactly the span.
//! - A conflating group gets the last message of a span alone, and the span is everything up to it that it can see.
//!   It is never committed at delivery: nothing would be left of the newest message if its client is.
//! - Nothing is staged that does not fit the open group.
//!
//! Must not: look for claimable partitions anywhere but in the ready lists.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use smallvec::SmallVec;

use super::Dispatcher;
use super::audience::skip_foreign;
use super::poison::{is_suspect, note_single_delivery};
use super::pop::PopGroups;
use super::read_ahead::ReadAheadPass;
use super::ready::deferred::SLICE;
use super::ready::{Visibility, evaluate};
use super::remote::{self, MissingRuns, PassedOver};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::follow::{most_under_contract, pass_aside};
use crate::broker::protocol::evidence::Contracted;
use crate::broker::protocol::pop::{Claim, Conflation, Pop, PopReply, PopTarget};
use crate::broker::protocol::step::{NoRoom, Wait};
use crate::broker::protocol::{BrokerError, RequestError};
use crate::broker::reclaim::retention::Retention;
use crate::broker::rules::failures::{HISTORY_BYTES, stage_expiry};
use crate::broker::staging::Staging;
use crate::broker::staging::span::Span;
use crate::broker::state::journal::DELTA_BYTES;
use crate::broker::state::{Group, Partition, State};
use crate::encryption::{EncryptionError, KeyId};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta, Lease};
use crate::index::Lookup;
use crate::index::runs::Run;
use crate::types::{GroupId, LeaseId, LogTime, Offset, PartitionId, QueueId, WallTime};

/// Length of a lease where neither the pop nor the queue says one, in seconds.
const LEASE_SECONDS: u32 = 60;

/// A pop's claims so far, and what it may still take.
struct ClaimBuilder<'a> {
    pop: &'a Pop,
    lease: Option<LeaseId>,
    claims: Vec<Claim>,
    /// Messages that may still be taken.
    batch: u32,
    /// Bytes that may still be taken.
    bytes: u64,
    /// Partitions that may still be taken.
    partitions: u32,
    /// What has to be looked up before more can be taken.
    lookups: Vec<Lookup>,
    /// The first partition that was passed over because an encryption key is missing.
    missing_key: Option<(PartitionId, KeyId)>,
    /// The partitions that were passed over because their messages are only in the archive.
    passed: PassedOver,
}

/// Why nothing is claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PopStop {
    /// The open group has no room for a record.
    NoRoom,
    /// The pop has done one slice of work, or needs partitions from disk, and continues in a later step.
    Later(Wait),
    /// The pop asks for what its group must not have.
    Rejected(RequestError),
}

impl From<NoRoom> for PopStop {
    fn from(_: NoRoom) -> PopStop {
        PopStop::NoRoom
    }
}

/// Units of work charged for expiring messages, in addition to one per group of the queue.
const EXPIRY_UNITS: usize = 4;

/// Partitions about which a pop asks at once when it knows of none to claim.
const UNKNOWN_MAX: usize = 256;

/// How often a pop waits for rows before it takes what is at hand: others may push out of memory what it waits for. The largest
/// batch of messages that were pushed one by one needs so many.
pub(super) const ROW_WAITS_MAX: u32 = 64;

/// Whether a partition was claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TakeOutcome {
    Claimed,
    /// The answer is as large as it may be.
    Done,
    /// Stale list entries or expired messages were skipped, and there may be more to claim.
    Yield,
    /// Its next message lacks its key or is not cached. It was moved to the end of the list.
    Requeued,
    /// The group is paused or at a limit, and its list was closed.
    Denied,
    NoRoom,
}

impl Dispatcher {
    /// Claims for a pop, of `limit` partitions at most. Nothing to be had is an empty answer. Also gives what has to be
    /// looked up before more could be claimed. `groups` is the result of `groups_of`, if the caller has it.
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
            return Err(PopStop::Rejected(refusal.into()));
        }
        let mut size = self.size(cx, pop, &groups, conflation.applied);
        let bytes;
        (size.batch, bytes) = pop.presence.clamp(size.batch, cx.settings.pop_bytes);
        let mut reply = PopReply { conflation, autopilot: size.autopilot, ..PopReply::default() };
        let partitions = size.partitions.min(limit).max(1);
        if let (Some(hints), Some(&(_, group))) = (&pop.presence.hints, groups.first())
            && self.ready.claimable(group) > 0
            && let percent @ 1.. = hints.probe.swap(0, Relaxed)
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
            // An empty answer must be true: nothing is there, not nothing is known.
            let unknown = groups.iter().flat_map(|(_, group)| self.ready.unknown(*group));
            builder.lookups.extend(unknown.take(UNKNOWN_MAX));
        }
        note_single_delivery(cx, builder.lease, &builder.claims);
        (reply.lease, reply.claims) = (builder.lease, builder.claims);
        Ok((reply, builder.lookups))
    }

    /// What has to be looked up before a pop can be served in turn: rows of the messages that it would get, and no others, because
    /// what is looked up pushes older rows out of memory.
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
            let queue = cx.state.queues.get(queue);
            if let Some(partition) = queue.and_then(|queue| cx.state.loaded_named(queue, partition))
                && self.ready.is_listed(partition, *group)
            {
                look(partition, *group);
            }
        } else {
            let turns = self.ready.in_order(groups.iter().map(|(_, group)| *group));
            for (partition, group) in turns.take(partitions as usize) {
                if !look(partition, group) {
                    break;
                }
            }
        }
        lookups
    }

    /// Requests the runs that the next pops of this size will need, when a pass is due.
    fn prefetch_runs(
        &mut self,
        cx: &mut Staging<'_>,
        groups: &PopGroups,
        size @ (_, batch): (u32, u32),
        missed: bool,
    ) {
        let Some(&(_, first)) = groups.first() else { return };
        if self.read_ahead.is_due(first, missed, cx.wanted.len()) {
            let ready = self.ready.in_order(groups.iter().map(|(_, group)| *group));
            let mut pass =
                ReadAheadPass::over(ready, size, |pair, lookups| add_lookups(cx, pair, batch, lookups));
            self.read_ahead.finish(first, &pass);
            cx.wanted.append(&mut pass.lookups);
        }
    }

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
            // The list says so too, unless something changed in this very step.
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

    /// Takes from the lists of the groups whatever has been ready for longest, until nothing is left or allowed.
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
                return TakeOutcome::Done; // every listed partition had its turn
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
        // A view supplies only some of its groups, so others may still have claimable partitions.
        let view_has_more =
            || self.ready.views.load(builder.pop, cx.now).is_some_and(|load| load.claimable > 0);
        if skipped >= SLICE || (skipped > 0 && view_has_more()) {
            TakeOutcome::Yield
        } else {
            TakeOutcome::Done
        }
    }

    /// Prefers other partitions to one whose messages have to be fetched first.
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

    /// Claims a partition that is visible to the group.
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
        let (Some(known), Some(consumer)) = (cx.state.loaded(partition), cx.state.groups.get(&group)) else {
            unreachable!("partition {partition} is visible to group {group}, so both exist");
        };
        let Some(queue) = cx.state.queues.get(&known.queue) else {
            unreachable!("queue {} of partition {partition} exists", known.queue);
        };
        let Ok(cursor) = cx.state.cursor_or_seed(known, consumer) else {
            unreachable!("partition {partition} is visible to group {group}, so its cursor is known");
        };
        if (cursor.lease.is_some() || allowed < u32::MAX) && cx.room(2 * DELTA_BYTES + HISTORY_BYTES).is_err()
        {
            return TakeOutcome::NoRoom;
        }
        let visible = |run: &Run| is_past_delay(cx, known, run.logged, run.created);
        let is_first = builder.claims.is_empty();
        let wanted = wanted_range(cx, known, consumer, cursor.next, builder.batch.min(allowed));
        let contract = cx.state.ledger.contract(group).and_then(|bound| bound.current());
        let contract = contract.map(|def| Contracted {
            queue: queue.id,
            contract: Arc::clone(&def.contract),
            changed: def.changed,
        });
        let limit =
            contract.as_ref().map_or(u32::MAX, |_| most_under_contract(cx.state, known, group, cursor.next));
        let head = wanted.ok().filter(|_| !builder.pop.auto_ack);
        let isolation = head.and_then(|(head, _)| cx.state.isolation(partition, consumer, &cursor, head));
        let hints = builder.pop.presence.hints.as_deref();
        let runs_alone = hints.is_some() && is_suspect(cx.state, known, consumer, &cursor, isolation);
        let is_only_claim = runs_alone || isolation.is_some();
        if is_only_claim && !builder.claims.is_empty() {
            return TakeOutcome::Done; // it stays at the front of the list for the next pop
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
            Err(lookup) if cx.tier.is_remote(lookup.segment()) => {
                return self.pass_over(cx, builder, (partition, group), lookup.into());
            }
            Err(lookup) => {
                // What was at hand a moment ago was pushed out of memory: the next try asks again.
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
        // Out of the list: where more is visible it comes back at the end.
        self.ready.set(partition, group, Visibility::Never);
        self.excuse_held_back(cx, (partition, group), &cursor);
        stage_expiry(cx, (partition, group), &cursor);
        cx.stage(&Delta::Cursor(CursorDelta { partition, group, cause, state }));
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
        if let Some(hints) = hints {
            hints.alone.store(runs_alone, Relaxed);
            hints.limited.store(allowed < u32::MAX, Relaxed);
        }
        builder.partitions = if is_only_claim { 0 } else { builder.partitions - 1 };
        builder.claims.push(Claim { partition, partition_name, attempt, pieces, contract });
        TakeOutcome::Claimed
    }
}

/// What the stored policies of these groups make of a pop. Where there is none, the pop would have its way.
fn conflation_of(state: &State, pop: &Pop, groups: &PopGroups) -> Conflation {
    let mut stored = groups.iter().filter_map(|(_, group)| Some(state.groups.get(group)?.conflating));
    let Some(first) = stored.next() else {
        return Conflation { applied: pop.conflation, conflict: false };
    };
    let all_alike = stored.all(|other| other == first);
    Conflation { applied: first && all_alike, conflict: !all_alike || first != pop.conflation }
}

fn reject_auto_ack(state: &State, groups: &PopGroups) -> Option<BrokerError> {
    groups.iter().find_map(|(queue, id)| {
        let group = state.groups.get(id)?;
        let names = || Some((state.queues.get(queue)?.name.to_string(), group.name.to_string()));
        if group.conflating {
            return names().map(|(queue, group)| BrokerError::ConflatingCommit { queue, group });
        }
        state.ledger.contract(*id)?;
        names().map(|(queue, group)| BrokerError::ContractedCommit { queue, group })
    })
}

/// Appends the lookups for up to `batch` messages of a partition. Returns the number of these messages.
fn add_lookups(
    cx: &Staging<'_>,
    (partition, group): (PartitionId, GroupId),
    batch: u32,
    lookups: &mut Vec<Lookup>,
) -> u32 {
    let known = cx.state.loaded(partition).zip(cx.state.groups.get(&group));
    let Some((partition, group)) = known else { return 0 };
    let Ok(cursor) = cx.state.cursor_or_seed(partition, group) else { return 0 };
    match wanted_range(cx, partition, group, cursor.next, batch) {
        Ok((from, messages)) => {
            let there = u32::try_from(partition.next.0.saturating_sub(from.0)).unwrap_or(u32::MAX);
            let messages = messages.min(there).min(batch);
            cx.state.index.missing(partition.id, &partition.spans, from, u64::from(messages), lookups);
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
    cx.tier.is_remote(lookup.segment()) && cx.tier.fetcher.is_failing(lookup.segment())
}

/// Whether messages of a partition that were stored then are old enough to be delivered.
fn is_past_delay(cx: &Staging<'_>, partition: &Partition, logged: LogTime, created: WallTime) -> bool {
    let queue = cx.state.queues.get(&partition.queue);
    let delay = queue.map_or(0, |queue| u64::from(queue.options.delayed_processing_seconds));
    delay == 0 || cx.state.age.deadline(logged, created, delay * 1_000_000) <= cx.now
}

/// Where the messages begin that a group whose cursor is at `next` gets, and how many they are at most: a conflating
/// group gets the newest alone.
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

/// The newest message from `from` on that is old enough to be delivered. Looks at a number of runs that grows with
/// the logarithm of what is there.
fn newest_visible(cx: &Staging<'_>, partition: &Partition, from: Offset) -> Result<Option<Offset>, Lookup> {
    // What is below `low` is old enough, what is at `high` or behind it is not.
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

/// The partitions that a pop of one partition name addresses.
pub(super) fn partitions_named(
    state: &State,
    queue: QueueId,
    name: &str,
    group: GroupId,
) -> SmallVec<[PartitionId; 4]> {
    let queue = state.queues.get(&queue);
    let own = queue.and_then(|queue| state.loaded_named(queue, name));
    // What came back out of the lane is older than whatever is there.
    let ledger = &state.ledger;
    let lanes = (!ledger.lanes.is_empty()).then(|| ledger.lanes_named(group, name));
    lanes.into_iter().flatten().chain(own).collect()
}

/// Moves a cursor past messages that were set aside or are for another group. The two kinds can alternate.
fn pass_undeliverable(cx: &mut Staging<'_>, key: (PartitionId, GroupId)) -> Result<(), NoRoom> {
    pass_aside(cx, key)?;
    while skip_foreign(cx, key)? {
        pass_aside(cx, key)?;
    }
    Ok(())
}

fn groups_in_queue(state: &State, group: GroupId) -> usize {
    let queue = state.groups.get(&group).and_then(|group| state.queues.get(&group.queue));
    queue.map_or(0, |queue| queue.groups.len())
}
