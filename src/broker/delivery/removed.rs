//! Responds to acks for a removed partition as its cursor would have.

use super::ack::AckGroup;
use crate::broker::protocol::step::Wait;
use crate::broker::protocol::{AckItem, AckVerdict, Reference};
use crate::broker::rules::decide::{Found, Item, Rules, decide};
use crate::broker::staging::Staging;
use crate::format::attribute::partitions::Tombstone;
use crate::format::delta::CursorState;

/// One verdict per item, or `None` if the group has no tombstone for the partition. Nothing changes.
pub(super) fn ack_removed(
    cx: &Staging<'_>,
    consumer: &str,
    group: &AckGroup,
    items: &[&AckItem],
) -> Result<Option<Vec<AckVerdict>>, Wait> {
    let mut asked = Vec::new();
    let verdicts = cx.removed_cursor(group.partition, consumer, &mut asked).and_then(|(queue, digest)| {
        let queue = cx.state.queues.get(&queue).filter(|queue| cx.sees(&queue.name))?;
        let since = cx.now.minus_seconds(queue.options.id_horizon_seconds());
        let items = items.iter().map(|item| {
            let partition = [group.partition].into_iter();
            let hit = item.hash.and_then(|hash| cx.find_in_any(partition, hash, since, &mut asked));
            Item { status: item.status, found: hit.map_or(Found::Nowhere, |_| Found::Below), error: None }
        });
        let items: Vec<Item<'_>> = items.collect();
        let settled = match group.lease {
            Reference::Id(lease) if Tombstone::lease_digest(Some(lease)) == digest => Some(lease),
            _ => None,
        };
        let cursor = CursorState { settled, ..CursorState::default() };
        let rules = Rules { retry_limit: 0, dead_letters: false, conflating: false, repeats: true };
        Some(decide(&cursor, group.lease, &items, rules, cx.now).verdicts)
    });
    if asked.is_empty() { Ok(verdicts) } else { Err(Wait::Index(asked)) }
}
