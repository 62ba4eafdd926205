//! Recognizes an ack without a lease that would act on something else than its worker has received.

use comb_storage::format::attribute::Retries;
use comb_storage::format::delta::CursorState;
use comb_storage::index::Lookup;
use comb_storage::types::{LogTime, Offset, QUEUE_MODE_GROUP};

use super::ack::find_id;
use crate::protocol::AckItem;
use crate::rules::decide::{Found, Item, Span};
use crate::staging::Staging;
use crate::state::cursors::CursorKey;
use crate::state::policies::cursor_owner;
use crate::state::{Partition, Queue};

/// Maximum number of a queue's groups that a check for a mistake examines.
pub(crate) const GROUPS_MAX: usize = 64;

/// Whether acks that move a cursor to `next` pass a message that they do not name, and that was nacked and has not been
/// delivered since. A conflating group passes older messages by design.
#[cold]
pub(super) fn passes_failure(
    cx: &Staging<'_>,
    (key, before): (CursorKey, &CursorState),
    next: Offset,
    items: &[Item<'_>],
) -> bool {
    let nacked = cx.state.attributes().get::<Retries>(cursor_owner(key)).map(|retries| retries.offset);
    nacked.is_some_and(|offset| {
        (before.next..next).contains(&offset)
            && before.lease.is_none_or(|lease| lease.end < offset)
            && !items.iter().any(|item| item.found == Found::In(offset))
            && cx.state.groups().get(&key.1).is_some_and(|group| !group.conflating)
    })
}

/// Whether an ack without a group and a lease names a message that a named group holds, and that the default group, whose
/// cursor is `cursor`, has not received. If this appends to `lookups`, the result is incomplete.
#[cold]
pub(super) fn is_for_named_group(
    cx: &Staging<'_>,
    (queue, partition): (&Queue, &Partition),
    cursor: &CursorState,
    (item, found): (&AckItem, Found),
    lookups: &mut Vec<Lookup>,
) -> bool {
    let (Some(hash), Found::In(offset)) = (item.hash, found) else { return false };
    if cursor.lease.map_or(cursor.attempts > 0, |lease| offset <= lease.end) {
        return false;
    }
    let groups = queue.groups.values().take(GROUPS_MAX).filter_map(|id| cx.state.groups().get(id));
    let named = groups.filter(|group| *group.name != *QUEUE_MODE_GROUP);
    let cursors = named.filter_map(|group| cx.state.cursor((partition.id, group.id)));
    cursors.filter(|held| held.lease.is_some()).any(|held| {
        // At the earliest time, an expired lease counts too.
        let span = Span::of(&held, LogTime(0));
        matches!(find_id(cx, partition, &span, (hash, 1), false, lookups).next(), Found::In(_))
    })
}
