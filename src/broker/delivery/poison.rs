//! Finds and dead-letters a *poison* message, whose leases keep expiring. `QueueOptions::delivery_limit` is the limit.
//!
//! An expired lease does not say which message of the pop was at fault, so after the second one its messages are
//! *isolated*: they are redelivered one per pop, each with its own count. A message is dead-lettered only if its last
//! delivery contained nothing else. Groups with a contract are exempt, because the contract's terminal policy decides
//! for them. A batch that keeps failing as a whole is isolated in the same way (`rules::retry`).
//!
//! Some deliveries are *excused*, which means that they do not count (ADR 58): those that the worker failed or
//! postponed, those whose transaction Comb rejected, those of a batch whose lease expired, and those held back by a
//! stream's *gate*, which throttles by letting leases expire.

use comb_storage::format::attribute::{FailureHistory, Gate, Isolation, Suspects};
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::meters::Event;
use comb_storage::types::{DeadLetterId, LeaseId, LogTime, Offset};
use hashbrown::HashMap;

use super::Dispatcher;
use super::lease::held_by;
use crate::encryption::stored_text_bytes;
use crate::protocol::pop::{Claim, Suspicion};
use crate::protocol::step::{NoRoom, Wait};
use crate::rules::dead_letter::stage_dead_letter;
use crate::rules::retry::stage_excuse;
use crate::staging::Staging;
use crate::staging::messages::Fetched;
use crate::staging::task::tasks;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::policies::{RETRY_SECONDS, cursor_owner};
use crate::state::{Group, Partition, State};

/// A message is reported after this many expired leases, unless they are limited.
const REPORTED_DELIVERIES: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct PoisonWatch {
    /// When each running `RetirePoison` task started.
    retiring: HashMap<CursorKey, LogTime>,
    /// The earliest time for the next warning. At most one is logged per second.
    next_warning: LogTime,
}

impl PoisonWatch {
    fn warn(&mut self, cx: &Staging<'_>, key @ (partition, group): CursorKey, text: &str) {
        if cx.now < self.next_warning {
            return;
        }
        self.next_warning = cx.now.plus_seconds(1);
        let (group, cursor) = (cx.state.groups().get(&group), cx.state.cursor(key).unwrap_or_default());
        tracing::warn!(
            queue = group.and_then(|group| cx.state.queues().get(&group.queue)).map(|queue| &*queue.name),
            partition = cx.state.loaded(partition).map(|partition| &*partition.name),
            group = group.map(|group| &*group.name),
            offset = cursor.next.0,
            deliveries = cursor.attempts,
            "{text}"
        );
    }
}

impl Dispatcher {
    /// Records whether the claim that was just staged delivers a suspect message on its own. The record fits in the
    /// `DELTA_BYTES` that were checked for the claim.
    pub(super) fn note_delivery(
        &mut self,
        cx: &mut Staging<'_>,
        key: CursorKey,
        cursor: &CursorState,
        isolation: Option<Isolation>,
    ) {
        let owner = cursor_owner(key);
        match isolation {
            None => cx.remove_attribute::<Isolation>(owner),
            Some(isolation) => {
                cx.meters.all.policies.isolated_deliveries.add(1);
                if cx.state.attributes().get(owner) != Some(&isolation) {
                    cx.set_attribute(owner, isolation);
                }
            }
        }
        if cursor.attempts >= REPORTED_DELIVERIES {
            self.report_redelivery(cx, key, cursor);
        }
    }

    fn report_redelivery(&mut self, cx: &Staging<'_>, key: CursorKey, cursor: &CursorState) {
        let state = &*cx.state;
        let is_limited = state.groups().get(&key.1).is_none_or(|group| state.max_deliveries(group).is_some());
        if !is_limited && state.ledger().contract(key.1).is_none() {
            let text = "the leases of a message keep expiring, and it blocks its partition; set maxDeliveries to give it up";
            self.report_repeated(cx, key, Some(state.counted_attempts(key, cursor)), text);
        }
    }

    /// Keeps the deliveries under a live lease from counting against `maxDeliveries`, because Comb rejected the
    /// worker's transaction or stream cycle. `is_temporary` says that the same request can succeed later. After
    /// `NoRoom`, the caller must call this again.
    pub(crate) fn excuse_rejected(
        &mut self,
        cx: &mut Staging<'_>,
        lease: LeaseId,
        is_temporary: bool,
    ) -> Result<(), NoRoom> {
        for (key, cursor, live) in held_by(cx, lease) {
            let queue = cx.state.groups().get(&key.1).and_then(|group| cx.state.queues().get(&group.queue));
            // A stream can lease a partition without any messages, and then there is no delivery to excuse.
            if cursor.next <= live.end
                && queue.is_some_and(|queue| is_temporary || queue.options.sets_delivery_limit())
            {
                cx.room(DELTA_BYTES)?;
                let excused = stage_excuse(cx, key, &cursor, lease, is_temporary);
                let text = "a message blocks its partition because its transactions or cycles are rejected, which \
                            maxDeliveries does not count; see the worker's error for the cause";
                self.report_repeated(cx, key, excused, text);
            }
        }
        Ok(())
    }

    /// Keeps an expired lease from counting against `maxDeliveries` if a stream's gate may have let it expire on
    /// purpose. The record fits in the `DELTA_BYTES` that were checked for the next claim.
    pub(super) fn excuse_held_back(&mut self, cx: &mut Staging<'_>, key: CursorKey, cursor: &CursorState) {
        if let Some(lease) = cursor.lease.filter(|lease| cursor.next <= lease.end)
            && cx.state.gate(key.1) != Gate::Absent
            && cx.state.groups().get(&key.1).is_some_and(|group| cx.state.max_deliveries(group).is_some())
        {
            let excused = stage_excuse(cx, key, cursor, lease.id, false);
            let text = "a stream lets the lease of a message expire repeatedly; Comb cannot tell a gate from a failing \
                        runner, so maxDeliveries does not count this; check the runner if it should not be throttling";
            self.report_repeated(cx, key, excused, text);
        }
    }

    fn report_repeated(&mut self, cx: &Staging<'_>, key: CursorKey, deliveries: Option<u32>, text: &str) {
        let Some(deliveries) = deliveries.filter(|count| *count >= REPORTED_DELIVERIES) else { return };
        cx.meters.all.policies.repeated_deliveries.add(1);
        if deliveries.is_multiple_of(REPORTED_DELIVERIES) {
            self.poison.warn(cx, key, text);
        }
    }

    /// Starts a task that dead-letters the cursor's next message, if that message has reached `maxDeliveries`.
    pub(super) fn watch_poison(&mut self, cx: &mut Staging<'_>, key: CursorKey) {
        let is_running = |started: &LogTime| cx.now < started.plus_seconds(RETRY_SECONDS);
        if poison_at(cx, key).is_some() && !self.poison.retiring.get(&key).is_some_and(is_running) {
            self.poison.retiring.insert(key, cx.now);
            cx.spawn(RetirePoison(key));
        }
    }
}

/// A crash lets all leases of the process expire, and the same messages tend to be delivered together again. All
/// messages of an expired lease are therefore suspects, so that the others lose only that one lease.
pub(super) fn suspicion(
    state: &State,
    partition: &Partition,
    group: &Group,
    cursor: &CursorState,
    isolation: Option<Isolation>,
) -> Suspicion {
    let key = (partition.id, group.id);
    let history = state.attributes().get::<FailureHistory>(cursor_owner(key));
    let is_last = isolation.is_some_and(|isolation| {
        let isolated = state.counted_attempts(key, cursor).saturating_sub(isolation.attempts_before);
        let deliveries = isolation.earlier_deliveries.saturating_add(isolated);
        state.max_deliveries(group).is_some_and(|limit| deliveries >= limit - 1)
    });
    let recorded = history.map_or(0, |history| history.expired_leases);
    let is_strong = match recorded.saturating_add(cursor.lease.is_some().into()) {
        // An expiry is recorded only for the first message of a batch, so the later messages have a count of 0.
        0 => is_last && cursor.retries_used == 0,
        // A message in the review queue has a new cursor, which does not include the expiry before its move there.
        1 => is_last || partition.lane_of().is_some(),
        _ => true,
    };
    let is_marked = || state.attributes().get::<Suspects>(cursor_owner(key)).is_some();
    if is_strong {
        Suspicion::Strong
    } else if cursor.lease.is_some() || history.map_or_else(is_marked, |history| history.last_expired) {
        Suspicion::Expired
    } else {
        Suspicion::None
    }
}

/// Keeps the expired lease of a batch from counting against its first message, which a later pop may take alone. An
/// `Isolation` does that by itself, and without a failure history only the count shows that the batch keeps expiring.
/// The record fits in the `DELTA_BYTES` that were checked for the next claim.
pub(super) fn excuse_batch(cx: &mut Staging<'_>, key: CursorKey, cursor: &CursorState) {
    if let Some(lease) = cursor.lease.filter(|lease| cursor.next < lease.end)
        && cx.state.attributes().get::<FailureHistory>(cursor_owner(key)).is_some()
        && cx.state.groups().get(&key.1).is_some_and(|group| cx.state.max_deliveries(group).is_some())
    {
        stage_excuse(cx, key, cursor, lease.id, false);
    }
}

/// Records the end of an expired lease with several messages, because the failure history covers only the first. The
/// record fits in the `DELTA_BYTES` that were checked for the next claim.
pub(super) fn mark_suspects(cx: &mut Staging<'_>, key: CursorKey, cursor: &CursorState) {
    let known = cx.state.attributes().get::<Suspects>(cursor_owner(key)).map_or(cursor.next, |it| it.end);
    if let Some(lease) = cursor.lease.filter(|lease| lease.end > known)
        && cx.state.allows_format(7)
    {
        cx.set_attribute(cursor_owner(key), Suspects { end: lease.end });
    }
}

/// Marks a first delivery as isolated if it happens to contain only one message and `maxDeliveries` is 1. If its lease
/// expires, the message is then dead-lettered without a second delivery.
pub(super) fn note_single_delivery(
    cx: &mut Staging<'_>,
    lease: Option<LeaseId>,
    claims: &[Claim],
) -> Option<()> {
    let [Claim { pieces, attempt: 1, .. }] = claims else { return None };
    let [piece] = pieces.as_slice() else { return None };
    if piece.first != piece.last || !cx.state.may_deliver_once() {
        return None;
    }
    let key = *cx.state.leased_cursors(lease?)?.first()?;
    let is_isolated = cx.state.attributes().get::<Isolation>(cursor_owner(key)).is_some();
    if cx.state.max_deliveries(cx.state.groups().get(&key.1)?)? == 1 && !is_isolated {
        let head = piece.first;
        cx.set_attribute(
            cursor_owner(key),
            Isolation { head, end: head, earlier_deliveries: 0, attempts_before: 0 },
        );
    }
    Some(())
}

/// If a cursor has no live lease and its next message has reached `maxDeliveries`, returns the cursor, the message's
/// offset and its number of deliveries.
fn poison_at(cx: &Staging<'_>, key: CursorKey) -> Option<(CursorState, Offset, u32)> {
    cx.state.attributes().get::<Isolation>(cursor_owner(key))?;
    let cursor = cx.state.resident_cursor(key).filter(|cursor| live_lease(cursor, cx.now).is_none())?;
    let (offset, deliveries) = cx.state.exhausted_message(key.0, cx.state.groups().get(&key.1)?, &cursor)?;
    Some((cursor, offset, deliveries))
}

/// Dead-letters or drops a message that has reached `maxDeliveries`. The inner error says why that is not possible now.
fn retire_poison(cx: &mut Staging<'_>, key: CursorKey) -> Result<Result<(), String>, Wait> {
    let (Some((cursor, offset, deliveries)), Some(partition)) = (poison_at(cx, key), cx.state.loaded(key.0))
    else {
        return Ok(Ok(()));
    };
    let Some(queue) = cx.state.queues().get(&partition.queue) else { return Ok(Ok(())) };
    let reason = format!("maxDeliveries reached: delivery {deliveries} was not acknowledged");
    let reason = queue.options.dead_letters().then_some(reason.as_str());
    let (queue, partition) = (queue.name.clone(), partition.name.clone());
    Ok(remove_head(cx, key, &cursor, offset, reason)?.map(|letter| {
        tracing::warn!(
            queue = &*queue,
            partition = &*partition,
            group = cx.state.groups().get(&key.1).map(|group| &*group.name),
            offset = offset.0,
            deliveries,
            "a message reached maxDeliveries and was {}; if its worker only put it off, send `retry` with retryAfterMs",
            if letter.is_some() { "dead-lettered" } else { "dropped" }
        );
        cx.meters.all.policies.poison_messages.add(1);
    }))
}

/// Moves a cursor past a message. The message is dead-lettered if `reason` is given, and dropped otherwise. The inner
/// error says why the dead letter cannot be stored now.
pub(super) fn remove_head(
    cx: &mut Staging<'_>,
    key: CursorKey,
    cursor: &CursorState,
    offset: Offset,
    reason: Option<&str>,
) -> Result<Result<Option<DeadLetterId>, String>, Wait> {
    let Some(partition) = cx.state.loaded(key.0) else { return Ok(Ok(None)) };
    let copy = match reason.map(|_| cx.fetch(partition, offset)) {
        Some(Fetched::Copy(copy)) => Some(copy),
        Some(Fetched::Load(block)) => return Err(block),
        Some(Fetched::Unreadable(cause)) => return Ok(Err(cause)),
        Some(Fetched::Expired) | None => None,
    };
    let (queue, reason) = (partition.queue, reason.unwrap_or_default());
    let reason_bytes = stored_text_bytes(reason, cx.encryption.is_active());
    match cx.ack_fits(copy.as_ref().map_or(0, |copy| copy.run_bytes()), 4 * DELTA_BYTES + reason_bytes) {
        Fit::Now | Fit::Full { copies: true, .. } => {}
        Fit::Later => return Err(Wait::Room),
        Fit::Full { .. } => return Ok(Err("the disk is full, or memory.limit is reached".to_owned())),
        Fit::TooLarge { .. } => return Ok(Err("it exceeds limits.atomic_group_bytes".to_owned())),
    }
    let letter = copy.map(|copy| stage_dead_letter(cx, key, offset, &copy, cursor.retries_used, reason));
    let state = CursorState { next: offset.next(), settled: cursor.settled, ..CursorState::default() };
    cx.stage_cursor(key, Cause::Nack, state);
    cx.meters.count(cx.state, queue, &[(Event::Processed, state.next.0 - cursor.next.0)]);
    Ok(Ok(letter))
}

/// A background task that dead-letters or drops a cursor's next message after it has reached `maxDeliveries`.
pub(crate) struct RetirePoison(CursorKey);

tasks! {
    impl Task for RetirePoison => () {
        |task, cx, dispatcher: Dispatcher| {
            let (partition, group) = task.0;
            match retire_poison(cx, task.0)? {
                Ok(()) => drop(dispatcher.poison.retiring.remove(&task.0)),
                // The entry in `retiring` delays the next attempt.
                Err(cause) => tracing::error!(
                    %partition, %group, cause,
                    "a message reached maxDeliveries and cannot be dead-lettered; its partition is blocked until it can"
                ),
            }
            Ok(())
        };
    }
}
