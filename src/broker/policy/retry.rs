//! What follows a nack: the failure count of its message and the delay before the next delivery.
//!
//! A delay withholds the whole partition from the consumer group, which preserves order.

use super::{Backoff, QueuePolicy, RetryScope, cursor_owner};
use crate::broker::ack::{CursorKey, Decision, Fate, Found, Item};
use crate::broker::command::AckStatus;
use crate::broker::core::Core;
use crate::broker::journal::Journal;
use crate::broker::state::State;
use crate::format::attribute::policy::Retries;
use crate::format::delta::Cause;
use crate::types::Offset;

/// Maximum messages with a failure count per cursor. There is more than one only if a worker nacks a message without
/// acknowledging those before it. This keeps the record within `DELTA_BYTES`.
const COUNTED_MESSAGES: usize = 8;

impl Backoff {
    /// The delay in microseconds after a message's n-th failure, for a uniformly distributed `random`.
    pub(crate) fn delay_us(&self, failures: u32, random: u32) -> u64 {
        let exponent = i32::try_from(failures.saturating_sub(1)).unwrap_or(i32::MAX);
        let growth = (f64::from(self.multiplier_permille) / 1000.0).powi(exponent);
        let delay_ms = (f64::from(self.initial_ms) * growth).min(f64::from(self.max_ms));
        let reduction = f64::from(self.jitter_permille) / 1000.0 * f64::from(random) / f64::from(u32::MAX);
        (delay_ms * 1000.0 * (1.0 - reduction)) as u64
    }
}

impl Retries {
    pub(super) fn last_offset(&self) -> Offset {
        self.failures.last().map_or(self.offset, |(last, _)| self.offset.max(*last))
    }

    fn failures_of(&self, offset: Offset) -> u32 {
        self.failures.iter().find(|(failed, _)| *failed == offset).map_or(0, |(_, count)| *count)
    }

    /// Counts a failure and returns the message's total. The lowest offsets keep their counts, so retries always end.
    fn count_failure(&mut self, offset: Offset) -> u32 {
        let count = self.failures_of(offset).saturating_add(1);
        self.failures.retain(|(failed, _)| *failed != offset);
        self.failures.truncate(COUNTED_MESSAGES - 1);
        self.failures.push((offset, count));
        self.failures.sort_unstable();
        count
    }
}

fn nacked_offset(item: &Item<'_>) -> Option<Offset> {
    match item.found {
        Found::In(offset) if item.status != AckStatus::Completed => Some(offset),
        _ => None,
    }
}

/// The accepted nack of a message that will be delivered again.
#[derive(Clone, Copy, Debug)]
pub(in crate::broker) struct Nack {
    offset: Offset,
    /// Whether it counts as a failure of the message.
    failed: bool,
    retry_after_ms: Option<u32>,
}

impl Nack {
    /// A delay that is not a failure.
    pub(in crate::broker) fn delay(offset: Offset, ms: u32) -> Nack {
        Nack { offset, failed: false, retry_after_ms: Some(ms) }
    }

    /// The lowest such nack in a decision, if it has to be recorded. `retry_after_ms` gives the delay that an item
    /// requested; the longest one applies.
    pub(in crate::broker) fn find(
        policy: &QueuePolicy,
        items: &[Item<'_>],
        decision: &Decision<'_>,
        retry_after_ms: impl Fn(usize) -> Option<u32>,
    ) -> Option<Nack> {
        let mut nacks =
            items.iter().zip(&decision.verdicts).enumerate().filter_map(|(index, (item, verdict))| {
                let offset = nacked_offset(item)
                    .filter(|offset| verdict.success() && *offset >= decision.state.next)?;
                Some((offset, item.status, index))
            });
        let offset = nacks.clone().map(|(offset, ..)| offset).min()?;
        let retry_after_ms = nacks.clone().filter_map(|(.., index)| retry_after_ms(index)).max();
        let failed = (policy.backoff.is_some() || policy.retry_scope == RetryScope::Message)
            && (decision.cause, decision.fate) == (Cause::Nack, Fate::Kept)
            && nacks.any(|(nacked, status, _)| (nacked, status) == (offset, AckStatus::Failed));
        (failed || retry_after_ms.is_some() || policy.max_deliveries > 0).then_some(Nack {
            offset,
            failed,
            retry_after_ms,
        })
    }
}

impl State {
    /// How often the lowest message that these items nack has failed before.
    pub(in crate::broker) fn earlier_failures(&self, key: CursorKey, items: &[Item<'_>]) -> u32 {
        let Some(retries) = self.attributes.get::<Retries>(cursor_owner(key)) else { return 0 };
        items.iter().filter_map(nacked_offset).min().map_or(0, |offset| retries.failures_of(offset))
    }
}

impl<J: Journal> Core<J> {
    /// Records a nack after its cursor record was staged. Takes `DELTA_BYTES`.
    pub(in crate::broker) fn stage_nack(&mut self, key: CursorKey, nack: Nack) {
        let Some((cursor, group)) = self.state.cursors.get(&key).zip(self.state.groups.get(&key.1)) else {
            return;
        };
        let mut retries: Retries = self.state.attributes.get(cursor_owner(key)).cloned().unwrap_or_default();
        // A conflating group is never offered an older message again.
        let lowest = if group.conflating { nack.offset } else { cursor.next };
        retries.failures.retain(|(offset, _)| *offset >= lowest);
        let mut delay_us = 0;
        if nack.failed {
            // Its backoff keeps growing when a newer message replaces the one that failed.
            let at_least = if group.conflating { cursor.retries_used } else { 0 };
            let failures = retries.count_failure(nack.offset).max(at_least);
            if let Some(backoff) = self.state.policy(group.queue).backoff {
                delay_us = backoff.delay_us(failures, self.ids.random_u64() as u32);
            }
        }
        let mut delay_us = nack.retry_after_ms.map_or(delay_us, |ms| u64::from(ms) * 1000);
        // Otherwise an expired message would withhold newer ones until the next sweep. A contract keeps its messages.
        if self.state.ledger.contract(key.1).is_none()
            && let Some(expired) = self.expired_by(key.0, nack.offset)
        {
            delay_us = delay_us.min(expired.0.saturating_sub(self.now.0));
        }
        let (epoch, logged, wall) = (self.epoch, self.now, self.wall_of(self.now));
        self.meters.all.policies.delayed_retries.add((delay_us > 0).into());
        self.set_attribute(
            cursor_owner(key),
            Retries { offset: nack.offset, epoch, logged, wall, delay_us, ..retries },
        );
    }
}

#[cfg(test)]
mod tests {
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
        assert_eq!((retries.failures.len(), retries.failures_of(Offset(0))), (COUNTED_MESSAGES, 2));
    }
}
