//! `maxDeliveries`: finds and dead-letters a message that no worker can process.
//!
//! An expired lease does not say which message of the pop was at fault, so its messages are redelivered one per pop. A
//! message is dead-lettered only if its last delivery contained nothing else. Groups with a contract are exempt, because
//! the contract's terminal policy decides for them.

use hashbrown::HashMap;

use super::cursor_owner;
use crate::broker::ack::{CursorKey, Fetched, live_lease};
use crate::broker::command::Claim;
use crate::broker::core::{Block, Core};
use crate::broker::journal::{DELTA_BYTES, Fit, Journal};
use crate::broker::state::{Group, State};
use crate::broker::task::{Interrupt, Task};
use crate::format::attribute::Owner;
use crate::format::attribute::policy::{Isolation, Retries};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta};
use crate::meters::Event;
use crate::types::{LeaseId, LogTime, Offset, PartitionId};

/// Time between attempts to dead-letter a message, for example while the disk is full.
pub(super) const RETRY_SECONDS: u64 = 5;

/// Without `maxDeliveries`, this many deliveries with neither an ack nor a failure are reported.
const REPORTED_DELIVERIES: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// When each running `RetirePoison` task started.
    retiring: HashMap<CursorKey, LogTime>,
    /// Limits warnings to one per second.
    next_warning: LogTime,
}

/// Deliveries that began at the cursor's current position.
fn attempts(cursor: &CursorState) -> u32 {
    if cursor.attempt_first == cursor.next { cursor.attempts } else { 0 }
}

impl State {
    fn max_deliveries(&self, group: &Group) -> Option<u32> {
        let limit = self.policy(group.queue).max_deliveries;
        (limit > 0 && self.ledger.contract(group.id).is_none()).then_some(limit)
    }

    /// The message whose last permitted delivery has been made, and its number of deliveries.
    pub(in crate::broker) fn exhausted_message(
        &self,
        partition: PartitionId,
        group: &Group,
        cursor: &CursorState,
    ) -> Option<(Offset, u32)> {
        let isolation = self.attributes.get::<Isolation>(Owner::Cursor(partition, group.id))?;
        let alone = attempts(cursor).saturating_sub(isolation.attempts_before);
        let deliveries = isolation.earlier_deliveries.saturating_add(alone);
        (cursor.next <= isolation.head && alone > 0 && deliveries >= self.max_deliveries(group)?)
            .then_some((isolation.head, deliveries))
    }

    /// The isolation state to record if `head`, the next message to deliver, must be the only message of its pop.
    pub(in crate::broker) fn isolation(
        &self,
        partition: PartitionId,
        group: &Group,
        cursor: &CursorState,
        head: Offset,
    ) -> Option<Isolation> {
        let limit = self.max_deliveries(group)?;
        let current = self.attributes.get::<Isolation>(Owner::Cursor(partition, group.id)).copied();
        if current.is_some_and(|current| current.head == head) {
            return current;
        }
        // The cursor of a conflating group does not say which value was delivered, so counting starts at its first nack.
        let nacked =
            self.attributes.get::<Retries>(Owner::Cursor(partition, group.id)).filter(|_| group.conflating);
        let unfinished_end = cursor.lease.map(|lease| lease.end).max(nacked.map(|retries| retries.offset));
        let suspects_end = unfinished_end.max(current.map(|current| current.end)).filter(|end| *end >= head);
        let attempts_before = attempts(cursor);
        // The earlier attempts of a conflating group may have delivered other messages.
        let own_attempts = if group.conflating && head != cursor.next { 0 } else { attempts_before };
        let is_last_delivery = attempts_before > 0 && attempts_before >= limit - 1;
        (suspects_end.is_some() || is_last_delivery).then(|| Isolation {
            head,
            end: suspects_end.unwrap_or(head),
            earlier_deliveries: own_attempts.max(suspects_end.is_some().into()),
            attempts_before,
        })
    }
}

impl<J: Journal> Core<J> {
    /// Records whether the claim that was just staged is isolated. This fits the `DELTA_BYTES` of the claim.
    pub(in crate::broker) fn note_delivery(
        &mut self,
        key: CursorKey,
        cursor: &CursorState,
        isolation: Option<Isolation>,
    ) {
        let owner = cursor_owner(key);
        let Some(isolation) = isolation else {
            self.remove_attribute::<Isolation>(owner);
            return self.report_redelivery(key, cursor);
        };
        self.meters.all.policies.isolated_deliveries.add(1);
        if self.state.attributes.get(owner) != Some(&isolation) {
            self.set_attribute(owner, isolation);
        }
    }

    /// With `maxDeliveries: 1`, a first delivery that happens to be alone is also the last one.
    pub(in crate::broker) fn note_single_delivery(
        &mut self,
        lease: Option<LeaseId>,
        claims: &[Claim],
    ) -> Option<()> {
        let [Claim { pieces, attempt: 1, .. }] = claims else { return None };
        let [piece] = pieces.as_slice() else { return None };
        if piece.first != piece.last || self.meters.all.policies.any_policy.get() == 0 {
            return None;
        }
        let key = *self.state.leases.get(&lease?)?.first()?;
        let is_isolated = self.state.attributes.get::<Isolation>(cursor_owner(key)).is_some();
        if self.state.max_deliveries(self.state.groups.get(&key.1)?)? == 1 && !is_isolated {
            let head = piece.first;
            self.set_attribute(
                cursor_owner(key),
                Isolation { head, end: head, earlier_deliveries: 0, attempts_before: 0 },
            );
        }
        Some(())
    }

    fn report_redelivery(&mut self, (partition, group): CursorKey, cursor: &CursorState) {
        let unanswered = cursor.attempts.saturating_sub(cursor.retries_used);
        if unanswered < REPORTED_DELIVERIES {
            return;
        }
        let state = &self.state;
        let Some((partition, group)) = state.partitions.get(&partition).zip(state.groups.get(&group)) else {
            return;
        };
        if state.max_deliveries(group).is_some() || state.ledger.contract(group.id).is_some() {
            return;
        }
        self.meters.all.policies.repeated_deliveries.add(1);
        if unanswered.is_multiple_of(REPORTED_DELIVERIES) && self.now >= self.policies.poison.next_warning {
            self.policies.poison.next_warning = self.now.plus_seconds(1);
            tracing::warn!(
                queue = state.queues.get(&group.queue).map(|queue| &*queue.name),
                partition = &*partition.name,
                group = &*group.name,
                offset = cursor.next.0,
                deliveries = cursor.attempts,
                "a message is redelivered repeatedly and blocks its partition; set maxDeliveries to dead-letter it"
            );
        }
    }

    /// The exhausted message of a cursor whose lease is over.
    fn poison_at(&self, key: CursorKey) -> Option<(CursorState, Offset, u32)> {
        self.state.attributes.get::<Isolation>(cursor_owner(key))?;
        let cursor = self.state.cursors.get(&key).filter(|cursor| live_lease(cursor, self.now).is_none())?;
        let (offset, deliveries) =
            self.state.exhausted_message(key.0, self.state.groups.get(&key.1)?, &cursor)?;
        Some((cursor, offset, deliveries))
    }

    /// Starts to dead-letter the cursor's next message if its deliveries are exhausted.
    pub(in crate::broker) fn watch_poison(&mut self, key: CursorKey) {
        let is_running = |started: &LogTime| self.now < started.plus_seconds(RETRY_SECONDS);
        if self.poison_at(key).is_some() && !self.policies.poison.retiring.get(&key).is_some_and(is_running) {
            self.policies.poison.retiring.insert(key, self.now);
            self.spawn(RetirePoison(key));
        }
    }

    /// Dead-letters or drops an exhausted message. The inner error says why that is not possible now.
    fn retire_poison(&mut self, key: CursorKey) -> Result<Result<(), String>, Block> {
        let (Some((cursor, offset, deliveries)), Some(partition)) =
            (self.poison_at(key), self.state.partitions.get(&key.0))
        else {
            return Ok(Ok(()));
        };
        let Some(queue) = self.state.queues.get(&partition.queue) else { return Ok(Ok(())) };
        let copy = match queue.options.dead_letters().then(|| self.fetch(partition, offset)) {
            Some(Fetched::Copy(copy)) => Some(copy),
            Some(Fetched::Load(block)) => return Err(block),
            Some(Fetched::Unreadable(cause)) => return Ok(Err(cause)),
            Some(Fetched::Expired) | None => None,
        };
        match self.journal.fits(copy.as_ref().map_or(0, |copy| copy.run_bytes()), 4 * DELTA_BYTES) {
            Fit::Now | Fit::Full { copies: true, .. } => {}
            Fit::Later => return Err(Block::Room),
            Fit::Full { .. } => return Ok(Err("the disk is full".to_owned())),
            Fit::TooLarge { .. } => return Ok(Err("it exceeds limits.atomic_group_bytes".to_owned())),
        }
        tracing::warn!(
            queue = &*queue.name,
            partition = &*partition.name,
            group = self.state.groups.get(&key.1).map(|group| &*group.name),
            offset = offset.0,
            deliveries,
            "a message reached maxDeliveries and was {}",
            if copy.is_some() { "dead-lettered" } else { "dropped" }
        );
        let queue = queue.id;
        if let Some(copy) = copy {
            let reason = format!("maxDeliveries reached: delivery {deliveries} was not acknowledged");
            self.stage_dead_letter(key, offset, &copy, cursor.retries_used, &reason);
        }
        let state = CursorState { next: offset.next(), settled: cursor.settled, ..CursorState::default() };
        self.stage(&Delta::Cursor(CursorDelta { partition: key.0, group: key.1, cause: Cause::Nack, state }));
        self.meters.count(&self.state, queue, &[(Event::Processed, state.next.0 - cursor.next.0)]);
        self.meters.all.policies.poison_messages.add(1);
        Ok(Ok(()))
    }
}

/// Takes an exhausted message out of its cursor's way.
pub(crate) struct RetirePoison(CursorKey);

impl Task for RetirePoison {
    type Output = ();

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<(), Interrupt> {
        let (partition, group) = self.0;
        match core.retire_poison(self.0)? {
            Ok(()) => drop(core.policies.poison.retiring.remove(&self.0)),
            // The entry in `retiring` delays the next attempt.
            Err(cause) => tracing::error!(
                %partition, %group, cause,
                "a message reached maxDeliveries and cannot be dead-lettered; its partition is blocked until it can"
            ),
        }
        Ok(())
    }
}
