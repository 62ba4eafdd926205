//! Moves cursors past lost messages (`docs/adr/0114`).
//!
//! A lost message is never delivered. A group without a contract gets a dead letter for it, whatever the queue's options
//! say. A group with a contract waits for an operator, because only the message could show whether its effect is due.

use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::format::lost::marker;
use comb_storage::meters::Event;
use comb_storage::problems::Code;
use comb_storage::types::Offset;

use crate::encryption::stored_text_bytes;
use crate::protocol::step::NoRoom;
use crate::rules::dead_letter::stage_dead_letter;
use crate::staging::Staging;
use crate::staging::messages::Copy;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::{DELTA_BYTES, Fit};

const REASON: &str = "the message was lost to disk corruption, and cannot be replayed";

/// A cursor without a live lease whose next message is lost, and the offset after the lost ones.
fn at_loss(cx: &Staging<'_>, (partition, group): CursorKey) -> Option<(CursorState, Offset)> {
    cx.state.has_marks(partition).then_some(())?;
    let cursor = cx.state.cursor_or_seed(cx.state.loaded(partition)?, cx.state.groups().get(&group)?).ok()?;
    let lost = cx.state.lost_at(partition, cursor.next)?;
    live_lease(&cursor, cx.now).is_none().then_some((cursor, lost.end))
}

/// Whether `pass_lost` has work. It reports a group that waits for an operator instead.
pub(super) fn is_lost_due(cx: &Staging<'_>, key @ (partition, group): CursorKey) -> bool {
    let Some((cursor, end)) = at_loss(cx, key) else { return false };
    if cx.state.ledger().contract(group).is_none() {
        return true;
    }
    if let Some((partition, group)) = cx.state.loaded(partition).zip(cx.state.groups().get(&group))
        && let Some(queue) = cx.state.queues().get(&group.queue)
    {
        let (name, first) = (partition.name.as_str(), cursor.next);
        let cause = format!(
            "the group {:?} has a contract, and waits at lost messages: offsets {first} to {} of partition {name:?} in {:?}",
            group.name,
            end.0 - 1,
            queue.name
        );
        let remedy = format!(
            "check with the producer and the provider what they asked for, and then run `combctl groups seek` with \
             --partition, --to-offset {end} and --skip"
        );
        let problem = Code::UnreadableMessage.because(cause).remedy(&remedy);
        cx.meters.all.problems.note(problem.queue(&queue.name).group(&group.name).partition(name));
    }
    false
}

/// Dead-letters the cursor's next message if it is lost, and returns whether it did. On a full disk the cursor waits.
pub(super) fn pass_lost(cx: &mut Staging<'_>, key @ (partition, group): CursorKey) -> Result<bool, NoRoom> {
    let due = at_loss(cx, key).filter(|_| cx.state.ledger().contract(group).is_none());
    let Some(((cursor, _), known)) = due.zip(cx.state.loaded(partition)) else { return Ok(false) };
    let (queue, offset) = (known.queue, cursor.next);
    let created = known.spans.holding(offset).map_or(known.last_created, |span| span.first_created);
    let (entry, mut bytes) = (marker(cx.state.log(), partition, offset, created), Vec::new());
    entry.encode(&mut bytes);
    let copy = Copy { entry: bytes.into(), id: entry.id, hash: entry.hash, created };
    let records = 4 * DELTA_BYTES + stored_text_bytes(REASON, cx.encryption.is_active());
    match cx.ack_fits(copy.run_bytes(), records) {
        Fit::Now | Fit::Full { copies: true, .. } => {}
        Fit::Later => return Err(NoRoom),
        Fit::Full { .. } | Fit::TooLarge { .. } => return Ok(false),
    }
    stage_dead_letter(cx, key, offset, &copy, cursor.retries_used, REASON);
    let state = CursorState { next: offset.next(), settled: cursor.settled, ..CursorState::default() };
    cx.stage_cursor(key, Cause::Nack, state);
    cx.meters.count(cx.state, queue, &[(Event::Processed, 1)]);
    Ok(true)
}
