//! A pending timer reserves the transaction id of its message, if its queue deduplicates.
//!
//! A push with that id is a duplicate, and another timer with it is rejected. The collision is thus decided while a
//! client waits for the response, and the timer needs no deduplication when it fires.

use comb_storage::format::entry;
use comb_storage::format::timer::Timer;
use comb_storage::types::{IdHash, Offset};

use crate::protocol::{Original, PushGroup, PushVerdict};
use crate::queue::push::routing::auto_partitions;
use crate::rules::auto_partitions::destination;
use crate::rules::repeated_ids::window_seconds;
use crate::staging::Staging;
use crate::state::rows::Row;
use crate::state::rows::timer_ids::identity;

/// False if no id of the queue is reserved.
#[inline]
pub(crate) fn has_reservations(cx: &Staging<'_>, queue: &str) -> bool {
    cx.state.timer_ids().may_have(queue) && window_seconds(cx, queue) > 0
}

/// The timers that will store this id in the partition of a batch. There are several only if they were scheduled while
/// the queue had no deduplication window, or by an older release.
pub(crate) fn holders<'a>(
    cx: &'a Staging<'_>,
    batch: &'a PushGroup,
    hash: IdHash,
) -> impl Iterator<Item = &'a Row> {
    cx.state.timer_ids().get(identity(&batch.queue, &batch.partition, hash)).filter(move |row| {
        Timer::decode(row.key(), row.value()).is_ok_and(|timer| {
            let count = auto_partitions(cx, &batch.queue);
            timer.queue == batch.queue
                && entry::peek(timer.entry).is_ok_and(|(own, ..)| own == hash)
                && destination(timer.partition, timer.entry, count)
                    == destination(&batch.partition, timer.entry, count)
        })
    })
}

/// Whether a timer has reserved one of the ids of a batch.
#[inline]
pub(super) fn has_reserved_id(cx: &Staging<'_>, batch: &PushGroup) -> bool {
    has_reservations(cx, &batch.queue)
        && batch.items.iter().any(|item| !item.minted && holders(cx, batch, item.hash).next().is_some())
}

/// The verdict of a message whose id this timer has reserved.
pub(crate) fn verdict(row: &Row) -> Option<PushVerdict> {
    let timer = Timer::decode(row.key(), row.value()).ok()?;
    let (hash, id, _) = entry::peek(timer.entry).ok()?;
    let original = Original::Timer(identity(timer.queue, timer.partition, hash));
    Some(PushVerdict { id, offset: Offset(u64::MAX), duplicate: true, original })
}
