//! Finds and cancels the timers and schedules of a partition or a queue that is deleted, in bounded steps.

use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, is_schedule, row_key, schedule_key};
use comb_storage::types::DEFAULT_PARTITION;

use super::{Timers, timer_of};
use crate::protocol::step::{Interrupt, Wait};
use crate::queue::push::routing::auto_partitions;
use crate::queue::queues::delete_queue;
use crate::queue::tasks::DeleteQueue;
use crate::rules::auto_partitions::destination;
use crate::staging::Staging;
use crate::staging::task::tasks;
use crate::state::rows::{Row, record_bytes};

const ROWS_PER_STEP: usize = 512;

tasks! {
    impl Task for DeleteQueue => bool {
        |DeleteQueue { queue, force }, cx, timers: Timers| delete_queue(cx, queue, *force, |cx| timers.remove_all(cx, queue));
    }
}

impl Timers {
    /// Removes the schedules and timers of a queue. The queue itself goes in the step that removes the last of them, so
    /// none is left to create it again.
    fn remove_all(&mut self, cx: &mut Staging<'_>, queue: &str) -> Result<(), Interrupt> {
        let prefixes = [schedule_key(queue, ""), row_key(queue, "")];
        for _ in 0..ROWS_PER_STEP {
            let first = |prefix: &Vec<u8>| cx.state.rows(Space::Timers).scan(prefix, None).next().cloned();
            let Some(row) = prefixes.iter().find_map(first) else {
                self.update_reservation(cx, queue);
                return Ok(());
            };
            cx.room(record_bytes(row.key().len(), 0))?;
            self.agenda.remove(&row);
            cx.remove_row(Space::Timers, row.key());
        }
        Err(Wait::Yield.into())
    }
}

#[derive(Default)]
pub(crate) struct PartitionTimers {
    /// The last row that the search has visited.
    last: Option<Row>,
    is_searched: bool,
    found: Vec<Row>,
    cancelled: u64,
    pub(crate) has_schedules: bool,
}

impl PartitionTimers {
    /// Returns how many there are. Call it again after a wait.
    pub(crate) fn find(&mut self, cx: &Staging<'_>, queue: &str, partition: &str) -> Result<u64, Wait> {
        if !self.is_searched {
            let after = self.last.take().map_or_else(|| schedule_key(queue, ""), |row| row.key().to_vec());
            let count = auto_partitions(cx, queue);
            // A schedule belongs to a partition only if it names it.
            let is_inside = |timer: Timer<'_>| match timer.recurrence {
                Some(_) => timer.partition == partition && partition != DEFAULT_PARTITION,
                None => destination(timer.partition, timer.entry, count) == partition,
            };
            let mut rows = cx.state.rows(Space::Timers).scan(queue.as_bytes(), Some(&after)).inspect(|row| {
                if timer_of(row).is_some_and(is_inside) {
                    self.has_schedules |= is_schedule(row.key());
                    self.found.push(Row::clone(row));
                }
            });
            self.last = rows.nth(ROWS_PER_STEP).cloned();
            self.is_searched = self.last.is_none();
        }
        if self.is_searched { Ok(self.found.len() as u64) } else { Err(Wait::Yield) }
    }

    /// Cancels those that have neither fired nor been replaced since, and returns their number.
    pub(crate) fn cancel(
        &mut self,
        cx: &mut Staging<'_>,
        timers: &mut Timers,
        queue: &str,
    ) -> Result<u64, Interrupt> {
        for _ in 0..ROWS_PER_STEP {
            let Some(row) = self.found.last() else {
                timers.update_reservation(cx, queue);
                return Ok(self.cancelled);
            };
            cx.room(record_bytes(row.key().len(), 0))?;
            // Each occurrence of a schedule gives its row a new version.
            let is_same = |it: &&Row| it.version() == row.version() || is_schedule(row.key());
            if let Some(current) = cx.state.rows(Space::Timers).get(row.key()).filter(is_same) {
                timers.agenda.remove(current);
                cx.remove_row(Space::Timers, row.key());
                self.cancelled += 1;
            }
            self.found.pop();
        }
        Err(Wait::Yield.into())
    }
}
