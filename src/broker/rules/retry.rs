//! What follows a nack: the failure count of its message and the delay before the next delivery.
//!
//! Each message has its own budget of `retryLimit` retries. If a request fails several messages, the one at fault is
//! unknown, so the failure is charged to their batch. A batch without a retry left is *isolated*: its messages are
//! delivered one at a time, and none has used its own budget yet.
//!
//! A delay withholds the whole partition from the consumer group, which preserves order.

use comb_storage::format::attribute::{Excused, Isolation, Postponed, Retries};
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::types::{LeaseId, LogTime, Offset, PartitionId, QueueOptions, UNLIMITED};

use super::decide::{Decision, Fate, Found, Item};
use super::long_retries;
use crate::protocol::AckStatus;
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::state::State;
use crate::state::age::{Cutoffs, is_swept};
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::policies::{attempts, cursor_owner};

/// The retries of a batch if those of its messages are unlimited. Otherwise a bad message would block its whole pop.
const BATCH_RETRIES: u32 = 3;

/// Deliveries of one message that end in undelayed `retry` acks are reported from this number on.
const REPORTED_RETRIES: u32 = 5;

fn nacked_offset(item: &Item<'_>) -> Option<Offset> {
    match item.found {
        Found::In(offset) if item.status != AckStatus::Completed => Some(offset),
        _ => None,
    }
}

/// The budget from which a failure takes its retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Budget {
    Message,
    /// It is counted in the cursor.
    Batch,
}

impl Budget {
    /// The retries that were used before these items.
    pub(crate) fn used(
        self,
        state: &State,
        (key, cursor): (CursorKey, &CursorState),
        items: &[Item<'_>],
    ) -> u32 {
        let Some(retries) = state.attributes().get::<Retries>(cursor_owner(key)) else { return 0 };
        match (self, items.iter().filter_map(nacked_offset).min()) {
            (Budget::Message, Some(offset)) => retries.failures_of(offset),
            (Budget::Batch, Some(offset)) if offset == retries.offset => cursor.retries_used,
            _ => 0,
        }
    }
}

/// The accepted nack of a message that will be delivered again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Nack {
    offset: Offset,
    /// The budget that it uses, if it is a failure.
    charged: Option<Budget>,
    retry_after_ms: Option<u32>,
    /// The lease that it ends, unless that delivery counts towards `maxDeliveries`.
    excused: Option<LeaseId>,
    /// The last of the messages that are delivered alone from now on.
    suspects_end: Option<Offset>,
    /// Whether `long_retries` chooses the delay of a failure.
    is_long: bool,
    /// Set if this is the message's first postponement.
    postponed: Option<Postponed>,
}

impl Nack {
    /// The maximum size of its records.
    pub(crate) fn bytes(self) -> u64 {
        DELTA_BYTES * (1 + u64::from(self.excused.is_some() || self.postponed.is_some()))
    }

    /// A delay that is not a failure.
    pub(crate) fn delay(offset: Offset, ms: u32) -> Nack {
        Nack {
            offset,
            charged: None,
            retry_after_ms: Some(ms),
            excused: None,
            suspects_end: None,
            is_long: false,
            postponed: None,
        }
    }

    /// Lets `long_retries` choose the delay of a failure whose ack has none.
    pub(crate) fn with_long_retries(self, is_long: bool) -> Nack {
        Nack { is_long, ..self }
    }

    /// Adds the record of a first postponement, if it is about this message.
    pub(crate) fn with_postponement(self, postponed: Option<Postponed>) -> Nack {
        Nack { postponed: postponed.filter(|postponed| postponed.offset == self.offset), ..self }
    }

    /// The lowest such nack in a decision, if it has to be recorded. `retry_after_ms` gives the delay that an item
    /// requested; the longest one applies.
    pub(crate) fn find(
        (options, budget): (&QueueOptions, Budget),
        before: &CursorState,
        items: &[Item<'_>],
        decision: &Decision<'_>,
        retry_after_ms: impl Fn(usize) -> Option<u32>,
    ) -> Option<Nack> {
        let nacks =
            items.iter().zip(&decision.verdicts).enumerate().filter_map(|(index, (item, verdict))| {
                let offset = nacked_offset(item)
                    .filter(|offset| verdict.success() && *offset >= decision.state.next)?;
                Some((offset, item.status, index))
            });
        let offset = nacks.clone().map(|(offset, ..)| offset).min()?;
        let retry_after_ms = nacks.clone().filter_map(|(.., index)| retry_after_ms(index)).max();
        let is_returned = (decision.cause, decision.fate) == (Cause::Nack, Fate::Kept);
        let failed = nacks.filter(|(_, status, _)| *status == AckStatus::Failed).map(|(at, ..)| at);
        let is_failure = is_returned && failed.clone().any(|at| at == offset);
        let is_excused = is_failure || retry_after_ms.is_some() || !options.sets_delivery_limit();
        let batch_limit = if options.retry_limit == UNLIMITED { BATCH_RETRIES } else { options.retry_limit };
        let is_spent = is_failure && budget == Budget::Batch && decision.state.retries_used > batch_limit;
        (is_returned || retry_after_ms.is_some()).then(|| Nack {
            offset,
            charged: is_failure.then_some(budget),
            retry_after_ms,
            excused: before.lease.map(|lease| lease.id).filter(|_| is_returned && is_excused),
            suspects_end: failed.max().filter(|_| is_spent),
            is_long: false,
            postponed: None,
        })
    }
}

/// Records a nack after its cursor record was staged. Takes `Nack::bytes`.
pub(crate) fn stage_nack(cx: &mut Staging<'_>, key: CursorKey, nack: Nack) {
    let Some((cursor, group)) = cx.state.cursor(key).zip(cx.state.groups().get(&key.1)) else {
        return;
    };
    let mut retries: Retries = cx.state.attributes().get(cursor_owner(key)).cloned().unwrap_or_default();
    // A conflating group is never offered an older message again.
    let lowest = if group.conflating { nack.offset } else { cursor.next };
    retries.failures.retain(|(offset, _)| *offset >= lowest);
    let mut delay_us = 0;
    if let Some((budget, queue)) = nack.charged.zip(cx.state.queues().get(&group.queue)) {
        let failures = match budget {
            Budget::Message => retries.count_failure(nack.offset),
            Budget::Batch => cursor.retries_used,
        };
        delay_us = if nack.is_long {
            // The messages of a batch that is being isolated begin their own retries.
            let failures = if nack.suspects_end.is_some() { 1 } else { failures };
            u64::from(long_retries::delay_ms(failures, queue.options.retry_limit)) * 1000
        } else {
            queue.options.retry_delay_us(failures, || cx.ids.random_u64() as u32)
        };
    }
    let mut delay_us = nack.retry_after_ms.map_or(delay_us, |ms| u64::from(ms) * 1000);
    // Otherwise an expired message would withhold newer ones until the next sweep. A contract keeps its messages.
    if delay_us > 0
        && cx.state.ledger().contract(key.1).is_none()
        && let Some(expired) = expired_by(cx, key.0, nack.offset)
    {
        delay_us = delay_us.min(expired.0.saturating_sub(cx.now.0));
    }
    let (epoch, logged, wall) = (cx.epoch(), cx.now, cx.wall_of(cx.now));
    cx.meters.all.policies.delayed_retries.add((delay_us > 0).into());
    cx.set_attribute(
        cursor_owner(key),
        Retries { offset: nack.offset, epoch, logged, wall, delay_us, ..retries },
    );
    if let Some(lease) = nack.excused.filter(|_| attempts(&cursor) > 0) {
        let is_unlimited = nack.charged.is_none() && nack.retry_after_ms.is_none();
        let excused = stage_excuse(cx, key, &cursor, lease, false).filter(|_| is_unlimited);
        let plain = excused.unwrap_or(0).saturating_sub(cursor.retries_used);
        cx.meters.all.policies.repeated_deliveries.add((plain >= REPORTED_RETRIES).into());
    }
    if let Some(postponed) = nack.postponed {
        cx.set_attribute(cursor_owner(key), postponed);
    }
    if let Some(end) = nack.suspects_end {
        let attempts_before = cx.state.counted_attempts(key, &cursor);
        cx.set_attribute(
            cursor_owner(key),
            Isolation { head: lowest, end, earlier_deliveries: 0, attempts_before },
        );
    }
}

/// Returns whether there was a delay. The failure counts stay.
pub(crate) fn end_backoff(cx: &mut Staging<'_>, key: CursorKey) -> Result<bool, Interrupt> {
    let retries =
        cx.state.attributes().get::<Retries>(cursor_owner(key)).filter(|retries| retries.delay_us > 0);
    let Some(retries) = retries.cloned() else { return Ok(false) };
    cx.room(DELTA_BYTES)?;
    cx.set_attribute(cursor_owner(key), Retries { delay_us: 0, ..retries });
    Ok(true)
}

/// Keeps the cursor's latest delivery, which had this lease, from counting towards `maxDeliveries`. Returns the number
/// of excused deliveries if it grew. The record is smaller than 64 bytes.
pub(crate) fn stage_excuse(
    cx: &mut Staging<'_>,
    key: CursorKey,
    cursor: &CursorState,
    lease: LeaseId,
    covers_failure: bool,
) -> Option<u32> {
    if cx.state.ledger().contract(key.1).is_some() {
        return None;
    }
    let earlier = cx.state.excused(key, cursor).copied();
    let same = earlier.filter(|earlier| earlier.lease == lease);
    let is_new = same.is_none() && attempts(cursor) > 0;
    let excused = Excused {
        next: cursor.next,
        deliveries: earlier.map_or(0, |earlier| earlier.deliveries).saturating_add(is_new.into()),
        lease,
        covers_failure: covers_failure || same.is_some_and(|same| same.covers_failure),
    };
    if earlier != Some(excused) {
        cx.set_attribute(cursor_owner(key), excused);
    }
    is_new.then_some(excused.deliveries)
}

/// A time by which a message will have expired, if its queue limits the age of messages.
fn expired_by(cx: &Staging<'_>, id: PartitionId, offset: Offset) -> Option<LogTime> {
    let partition = cx.state.loaded(id).filter(|partition| is_swept(partition))?;
    let max_age = Cutoffs::of(cx.state, cx.state.queues().get(&partition.queue)?, cx.now).max_age?;
    let run = cx.state.runs(partition, offset.max(partition.start)).next().and_then(Result::ok);
    Some(run.map_or(partition.last_logged, |run| run.logged).plus_seconds(max_age.into()).plus_us(1))
}

#[cfg(test)]
mod tests {
    use comb_storage::types::Backoff;

    use super::*;

    #[test]
    fn delays_grow_to_the_maximum_and_jitter_only_shortens_them() {
        let backoff =
            Backoff { initial_ms: 100, max_ms: 300, multiplier_permille: 1500, jitter_permille: 500 };
        let delays = |random| [1, 2, 3, 4, u32::MAX].map(|failures| backoff.delay_us(failures, random));
        assert_eq!(delays(0), [100_000, 150_000, 225_000, 300_000, 300_000]);
        assert_eq!(delays(u32::MAX), [50_000, 75_000, 112_500, 150_000, 150_000]);
    }

    #[test]
    fn failure_counts_are_bounded_and_keep_the_lowest_offsets() {
        let mut retries = Retries::default();
        for offset in (0..100).chain(0..100) {
            retries.count_failure(Offset(offset));
        }
        assert_eq!(
            (retries.failures.len(), retries.failures_of(Offset(0))),
            (comb_storage::format::attribute::COUNTED_MESSAGES, 2)
        );
    }
}
