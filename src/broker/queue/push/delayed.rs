//! Removes a pending delayed push when a push without a delay stores the same transaction id.
//!
//! Deduplication cannot do this when the timer fires, because the stored message may have left the window by then.

use super::routing::auto_partitions;
use crate::broker::protocol::{PushGroup, PushVerdict};
use crate::broker::rules::auto_partitions::destination;
use crate::broker::rules::repeated_ids::{data_differs, has_contract};
use crate::broker::staging::Staging;
use crate::broker::state::rows::{Row, record_bytes};
use crate::format::entry::peek_transaction_text;
use crate::format::row::Space;
use crate::format::timer::{DELAYED_PREFIX, Timer, delayed_key, row_key};
use crate::types::DEFAULT_PARTITION;

/// The delayed pushes that have the id and the partition of a new message of this batch.
#[inline]
pub(in crate::broker::queue) fn overtaken(
    cx: &Staging<'_>,
    batch: &PushGroup,
    verdicts: &[PushVerdict],
) -> Vec<Row> {
    if cx.state.rows(Space::Timers).is_empty() { Vec::new() } else { search(cx, batch, verdicts) }
}

fn search(cx: &Staging<'_>, batch: &PushGroup, verdicts: &[PushVerdict]) -> Vec<Row> {
    let (table, mut found) = (cx.state.rows(Space::Timers), Vec::new());
    if table.scan(&row_key(&batch.queue, DELAYED_PREFIX), None).next().is_none() {
        return found;
    }
    let count = auto_partitions(cx, &batch.queue);
    for ((item, entry), verdict) in batch.messages().zip(verdicts) {
        let Some(id) = peek_transaction_text(entry).filter(|_| !item.minted && !verdict.duplicate) else {
            continue;
        };
        // A timer that repeats its id on purpose, to deliver a message again, is exempt from deduplication. Under a
        // contract, the same id with other data is a conflict, not a duplicate.
        let is_same = |timer: Timer<'_>| {
            !timer.repeats_id
                && peek_transaction_text(timer.entry).is_some_and(|pending| *pending == *id)
                && destination(timer.partition, timer.entry, count) == batch.partition
                && !(has_contract(cx, &batch.queue) && data_differs(cx, timer.entry, entry))
        };
        // A timer for this partition either names it, or names `Default` and is routed here.
        let own = Some(batch.partition.as_str());
        let routed = Some(DEFAULT_PARTITION).filter(|name| count > 0 && *name != batch.partition);
        for partition in [own, routed].into_iter().flatten() {
            let row = table.get(&row_key(&batch.queue, &delayed_key(&id, Some(partition))));
            found.extend(row.filter(|row| Timer::decode(row.key(), row.value()).is_ok_and(is_same)).cloned());
        }
    }
    found
}

/// The size of the records that remove these rows.
pub(in crate::broker::queue) fn removal_bytes(rows: &[Row]) -> u64 {
    rows.iter().map(|row| record_bytes(row.key().len(), 0)).sum()
}

/// Removes the rows that `overtaken` found, if the queue deduplicates. Call it after the batch has been staged, because
/// that may create the queue.
#[inline]
pub(in crate::broker::queue) fn remove(cx: &mut Staging<'_>, queue: &str, rows: Vec<Row>) {
    if rows.is_empty()
        || cx.state.queue_named(queue).is_none_or(|queue| queue.options.dedup_window_seconds == 0)
    {
        return;
    }
    for row in rows {
        cx.remove_row(Space::Timers, row.key());
        cx.overtaken_timers.push(row);
    }
}
