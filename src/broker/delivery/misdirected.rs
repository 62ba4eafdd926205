//! Recognizes an ack that lacks both its group and its lease, and would act on the default group in place of another.

use super::ack::find_id;
use crate::broker::protocol::AckItem;
use crate::broker::rules::decide::{Found, Span};
use crate::broker::staging::Staging;
use crate::broker::state::{Group, Partition, Queue};
use crate::format::delta::CursorState;
use crate::index::Lookup;
use crate::types::{LogTime, QUEUE_MODE_GROUP};

/// Maximum number of a queue's groups that are examined.
const GROUPS_MAX: usize = 64;

/// The named group that holds the message of a leaseless ack for the default group, unless the default group may have
/// received it too. `cursor` is that of the default group. If this appends to `lookups`, the result is incomplete.
#[cold]
pub(super) fn other_holder<'a>(
    cx: &'a Staging<'_>,
    (queue, partition): (&Queue, &Partition),
    cursor: &CursorState,
    (item, found): (&AckItem, Found),
    lookups: &mut Vec<Lookup>,
) -> Option<&'a Group> {
    let may_have_it = match (found, cursor.lease) {
        (Found::In(offset), Some(lease)) => offset <= lease.end,
        (Found::In(_), None) => cursor.attempts > 0,
        (Found::Below | Found::Nowhere, _) => false,
    };
    let hash = item.hash.filter(|_| !may_have_it)?;
    let groups = queue.groups.values().take(GROUPS_MAX).filter_map(|id| cx.state.groups.get(id));
    groups.filter(|group| *group.name != *QUEUE_MODE_GROUP).find(|group| {
        let held = cx.state.cursor((partition.id, group.id)).filter(|it| it.lease.is_some());
        // At the earliest time, an expired lease counts too.
        held.map(|held| Span::of(&held, LogTime(0))).is_some_and(|span| {
            matches!(find_id(cx, partition, &span, (hash, 1), false, lookups).next(), Found::In(_))
        })
    })
}
