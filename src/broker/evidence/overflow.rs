//! Limits the waiting messages of one operation, whose record lists them all and must fit one group commit.
//!
//! A batch ends before a message that its operation cannot list. That message stays in its partition and is delivered after
//! others of the operation have been passed.

use comb_storage::format::delta::{Cause, Lease};
use comb_storage::format::ledger::Operation;
use comb_storage::types::Offset;

use super::holes::PASSING_BYTES;
use super::stage::ledger_room;
use super::view::record_bytes;
use crate::protocol::step::Wait;
use crate::rules::retry::{Nack, stage_nack};
use crate::staging::Staging;
use crate::state::cursors::CursorKey;
use crate::state::journal::{DELTA_BYTES, Fit};

/// What one more message of an operation takes in its record at most.
pub(super) const DELIVERY_BYTES: u64 = 48;

/// How long a partition is withheld if its first message cannot be listed, so that pops reach other partitions.
const RETRY_MS: u32 = 1000;

/// Whether the list of an operation may grow by this message.
pub(super) fn can_list(cx: &Staging<'_>, operation: &Operation, key: CursorKey, offset: Offset) -> bool {
    let fits = |bytes| !matches!(cx.journal.fits(0, bytes), Fit::TooLarge { .. });
    let (record, messages) = (record_bytes(operation), operation.deliveries.len() as u64 + 1);
    // The first message of a batch has a higher limit: after a seek, all listed messages may be waiting for it.
    let is_first = || cx.state.cursor(key).is_some_and(|cursor| cursor.next == offset);
    fits(record + messages * (DELIVERY_BYTES + PASSING_BYTES)) || (is_first() && fits(8 * record))
}

/// Removes the messages from `offset` on from a cursor's lease. They count as not delivered.
pub(super) fn end_batch_before(cx: &mut Staging<'_>, key: CursorKey, offset: Offset) -> Result<(), Wait> {
    ledger_room(cx, 2 * DELTA_BYTES)?;
    let Some(mut state) = cx.state.cursor(key) else { return Ok(()) };
    if offset > state.next {
        state.lease = state.lease.map(|lease| Lease { end: Offset(offset.0 - 1), ..lease });
        cx.stage_cursor(key, Cause::Extend, state);
    } else {
        (state.lease, state.attempts) = (None, state.attempts.saturating_sub(1));
        cx.stage_cursor(key, Cause::Return, state);
        stage_nack(cx, key, Nack::delay(offset, RETRY_MS));
    }
    Ok(())
}
