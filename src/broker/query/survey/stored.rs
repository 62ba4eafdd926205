//! The part of a survey that comes from the summary of a queue's stored partitions.

use comb_storage::types::WallTime;

use super::{Open, SurveyQuery};
use crate::staging::Staging;
use crate::state::age::Cutoffs;
use crate::state::store::counts::{Detail, Position};
use crate::state::store::loads::PartitionWalk;

/// Adds the sums of the summary, and starts the walk over the partitions that they leave out.
pub(super) fn begin(cx: &mut Staging<'_>, query: &SurveyQuery, open: &mut Open) {
    let (id, consumers) = (open.row.id, open.groups.keys().copied());
    let Some(queue) = cx.state.queues().get(&id).filter(|_| cx.state.store.is_used()) else {
        return open.partitions = PartitionWalk::descending(cx.state.uncounted(id));
    };
    let position = match query.group {
        Some(_) => consumers.clone().next().map_or(Position::Start, Position::Of),
        None if queue.groups.is_empty() => Position::Start,
        None => Position::Slowest,
    };
    let detail = Detail {
        // Contracts hold expired messages, which would be loaded by every count.
        expired: Cutoffs::of(cx.state, queue, cx.now).all.filter(|_| {
            queue.groups.is_empty()
                || queue.groups.values().any(|group| cx.state.ledger().contract(*group).is_none())
        }),
        oldest: consumers.clone().filter(|_| query.groups).collect(),
        largest: (query.partitions > 0).then_some((position, query.partitions)),
        lagging: consumers.filter(|_| query.pairs > 0).map(|consumer| (consumer, query.pairs)).collect(),
        // The lag of a postponed message begins in the future, and an age of 0 includes it.
        unread_since: query
            .unread_us
            .map(|age| WallTime(if age == 0 { u64::MAX } else { cx.moment().0.saturating_sub(age) })),
    };
    open.partitions = PartitionWalk::descending(cx.state.begin_count(id, &detail));
    let (retained, pending) = (cx.state.stored_sum(id, Position::Start), cx.state.stored_sum(id, position));
    (open.row.counts.total, open.row.counts.pending) = (retained.messages, pending.messages);
    (open.row.partitions_pending, open.row.spans) = (pending.partitions, cx.state.stored_spans(id));
    (open.weighing.bytes, open.weighing.consumed_bytes) = (retained.bytes, retained.bytes - pending.bytes);
    for (consumer, row) in &mut open.groups {
        let unread = cx.state.stored_sum(id, Position::Of(*consumer));
        (row.cursors, row.consumed) = (unread.cursors, unread.advanced > 0);
        (row.lag, row.lagging) = (unread.messages, unread.partitions);
        row.unread_since = unread.oldest.filter(|since| query.groups && *since <= cx.moment());
    }
}
