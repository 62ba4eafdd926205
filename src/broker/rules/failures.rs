//! Records the failed acks and expired leases of the message that blocks a partition, for diagnosis.

use comb_storage::format::attribute::{FailureHistory, Gate};
use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::types::{Offset, PartitionId};
use smol_str::SmolStr;

use super::decide::{Decision, Found, Item};
use crate::operation::history::prefix;
use crate::protocol::AckStatus;
use crate::staging::Staging;
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::policies::cursor_owner;

/// Longer errors are truncated.
const ERROR_BYTES: usize = 256;

/// The maximum size of a record.
pub(crate) const HISTORY_BYTES: u64 = DELTA_BYTES / 2 + ERROR_BYTES as u64;

/// Maximum number of cursors with a history. Further ones report only the counts in the cursor.
const HISTORIES_MAX: usize = 100_000;

/// A `failed` ack, or a `retry` with an error, of a message that will be delivered again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure<'a> {
    offset: Offset,
    is_counted: bool,
    pub error: &'a str,
}

impl<'a> Failure<'a> {
    /// The lowest such ack in a decision.
    pub(crate) fn find(items: &[Item<'a>], decision: &Decision<'_>) -> Option<Failure<'a>> {
        if decision.cause != Cause::Nack {
            return None;
        }
        let nacks = items.iter().zip(&decision.verdicts).filter_map(|(item, verdict)| match item.found {
            Found::In(offset) if item.status != AckStatus::Completed && verdict.success() => Some(Failure {
                offset,
                is_counted: item.status == AckStatus::Failed,
                error: item.error.unwrap_or_default(),
            }),
            _ => None,
        });
        let lowest = nacks.min_by_key(|failure| failure.offset)?;
        (lowest.offset >= decision.state.next && (lowest.is_counted || !lowest.error.is_empty()))
            .then_some(lowest)
    }

    /// Takes `HISTORY_BYTES`.
    pub(crate) fn stage(self, cx: &mut Staging<'_>, key: CursorKey) {
        let (message_key, id) = (cx.state.key_at(key.0, self.offset), error_id(key.0, self.offset));
        let error = cx.stored_error(key.1, message_key, id, prefix(self.error, ERROR_BYTES));
        update(cx, key, self.offset, |history| {
            history.failures = history.failures.saturating_add(self.is_counted.into());
            (history.last_expired, history.error) = (false, prefix(&error, ERROR_BYTES).into());
        });
    }
}

/// Binds an encrypted error to its message.
fn error_id(partition: PartitionId, offset: Offset) -> u128 {
    u128::from(partition.0) << 64 | u128::from(offset.0)
}

/// The error of a partition's history in plaintext.
pub(crate) fn last_error(cx: &Staging<'_>, partition: PartitionId, history: &FailureHistory) -> SmolStr {
    let decrypted = cx.encryption.keys().decrypt_text(error_id(partition, history.offset), &history.error);
    decrypted.map_or_else(|| history.error.clone(), SmolStr::from)
}

/// Records that the lease of this cursor has expired, unless a stream's gate intended that. Takes `HISTORY_BYTES`.
pub(crate) fn stage_expiry(cx: &mut Staging<'_>, key: CursorKey, cursor: &CursorState) {
    if cursor.lease.is_some_and(|lease| cursor.next <= lease.end) && cx.state.gate(key.1) != Gate::Present {
        let failing = cx.state.attributes().get::<FailureHistory>(cursor_owner(key));
        let offset = failing.map_or(cursor.next, |history| history.offset.max(cursor.next));
        update(cx, key, offset, |history| {
            (history.last_expired, history.expired_leases) = (true, history.expired_leases.saturating_add(1));
        });
    }
}

fn update(cx: &mut Staging<'_>, key: CursorKey, offset: Offset, change: impl FnOnce(&mut FailureHistory)) {
    let known = cx.state.attributes().get::<FailureHistory>(cursor_owner(key));
    if known.is_none()
        && (cx.state.attributes().count::<FailureHistory>() >= HISTORIES_MAX || cx.memory_pressure())
    {
        return;
    }
    let now = cx.moment();
    let mut history = match known.filter(|known| known.offset == offset) {
        Some(known) => FailureHistory { last: now, ..known.clone() },
        None => FailureHistory { offset, first: now, last: now, ..FailureHistory::default() },
    };
    change(&mut history);
    cx.set_attribute(cursor_owner(key), history);
}
