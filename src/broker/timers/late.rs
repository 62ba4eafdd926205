//! Deduplicates late timers as at their due time, so that waiting does not make a message arrive twice.
//!
//! The timers of a batch are checked just before they fire. While a queue takes no messages, its other due timers are checked
//! too, once each, because retention may have removed the ids that they repeat by the time they can fire.

use super::duplicates::id_of;
use super::starts::Starts;
use super::{Timers, timer_of};
use crate::broker::protocol::step::{Interrupt, NoRoom, Wait};
use crate::broker::rules::auto_partitions::destination;
use crate::broker::staging::Staging;
use crate::broker::state::rows::{Row, record_bytes};
use crate::format::entry::peek_transaction_text;
use crate::format::row::Space;
use crate::format::timer::{DELAYED_PREFIX, Timer};
use crate::index::Lookup;
use crate::types::LogTime;

/// This many dropped timers are named in the log after a start, and then one per second.
const NAMED_MAX: u32 = 1000;

/// Whether a timer and a stored message would have been duplicates if the timer had fired at `due`. `partition` is its
/// destination, and must be loaded. If this adds lookups to `asked`, the result is incomplete.
fn was_duplicate(
    cx: &Staging<'_>,
    (timer, partition): (&Timer<'_>, &str),
    due: LogTime,
    asked: &mut Vec<Lookup>,
) -> bool {
    let Some(queue) = cx.state.queue_named(timer.queue) else { return false };
    let (window, id) = (u64::from(queue.options.dedup_window_seconds), id_of(timer));
    let mut is_stored = |since| cx.find_named((queue, partition), id, since, asked).is_some();
    window > 0 && is_stored(due.minus_seconds(window)) && !is_stored(due.plus_seconds(window))
}

/// Returns those of a queue's due timers that are at least `late_us` late in log time, and were duplicates at their due time.
pub(super) fn earlier_duplicates(
    cx: &Staging<'_>,
    starts: &Starts,
    (rows, auto_partitions): (&[&Row], u32),
    late_us: u64,
) -> Result<Vec<Row>, Interrupt> {
    // A push removes a delayed push with its id at once.
    let is_keyed = |it: &Timer<'_>| it.recurrence.is_none() && !it.key.starts_with(DELAYED_PREFIX);
    let late = rows.iter().filter_map(|&row| {
        let timer = timer_of(row).filter(|it| is_keyed(it) && !it.repeats_id)?;
        let due =
            Some(starts.due_time(cx.view(), row, &timer)).filter(|due| due.plus_us(late_us) <= cx.now)?;
        Some((row, timer, destination(timer.partition, timer.entry, auto_partitions), due))
    });
    let (mut late, mut asked) = (late.collect::<Vec<_>>(), Vec::new());
    cx.state.need_named(late.iter().map(|(_, timer, partition, _)| (timer.queue, partition.as_str())))?;
    late.retain(|(_, timer, partition, due)| was_duplicate(cx, (timer, partition), *due, &mut asked));
    if !asked.is_empty() {
        return Err(Wait::Index(asked).into());
    }
    Ok(late.into_iter().map(|(row, ..)| row.clone()).collect())
}

impl Timers {
    /// Removes timers as if they had fired and stored nothing.
    pub(super) fn remove_duplicates(&mut self, cx: &mut Staging<'_>, rows: &[Row]) -> Result<(), NoRoom> {
        for row in rows {
            cx.room(record_bytes(row.key().len(), 0))?;
            self.agenda.remove(row);
            cx.remove_row(Space::Timers, row.key());
            cx.meters.all.timers.fired.add(1);
            cx.meters.all.timers.duplicates.add(1);
            if let Some(timer) = timer_of(row) {
                self.duplicate_log.add(cx.now, timer.queue, timer.partition, timer.entry);
                self.update_reservation(cx, timer.queue);
            }
        }
        Ok(())
    }
}

/// Names the timers that stored nothing.
#[derive(Default)]
pub(super) struct DuplicateLog {
    named: u32,
    next: LogTime,
}

impl DuplicateLog {
    pub(super) fn add(&mut self, now: LogTime, queue: &str, partition: &str, entry: &[u8]) {
        if self.named >= NAMED_MAX && now < self.next {
            return;
        }
        (self.named, self.next) = (self.named.saturating_add(1), now.plus_seconds(1));
        tracing::warn!(
            queue,
            partition,
            txn = peek_transaction_text(entry).as_deref(),
            "a timer stored nothing, because its txn is in the partition's deduplication window; give each timer a new txn"
        );
    }
}
