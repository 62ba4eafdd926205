//! Reads pending timers.

use std::sync::Arc;

use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, row_key};
use comb_storage::types::IdHash;

use super::collisions::id_of;
use super::{Timers, timer_of};
use crate::protocol::step::{Interrupt, Wait};
use crate::query::browse::BrowseQuery;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::rows::Row;

/// Rows or queues that one step visits.
const STEP_ROWS: usize = 4096;

/// Why the due timers of a queue are waiting.
#[derive(Clone, Debug)]
pub struct Failure {
    pub attempts: u32,
    pub error: Arc<str>,
}

pub struct Pending {
    pub row: Row,
    pub failure: Option<Failure>,
}

/// Lists the timers of a queue in key order.
pub struct ListTimers {
    pub queue: String,
    pub prefix: String,
    pub after: Option<String>,
    pub limit: usize,
}

impl Task for ListTimers {
    type Output = Vec<Pending>;
    type Uses<'a> = &'a mut Timers;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, timers: Self::Uses<'_>) -> Result<Vec<Pending>, Interrupt> {
        let prefix = row_key(&self.queue, &self.prefix);
        let after = self.after.as_ref().map(|after| row_key(&self.queue, after));
        let rows = cx.state.rows(Space::Timers).scan(&prefix, after.as_deref()).take(self.limit);
        Ok(rows.map(|row| timers.pending(cx, row)).collect())
    }
}

/// Finds the pending timers and delayed pushes whose message has a transaction id. The index of ids needs the partition,
/// so this visits the rows instead.
pub struct FindTimers {
    query: BrowseQuery,
    hash: IdHash,
    last: Option<Row>,
    found: Vec<Pending>,
}

impl FindTimers {
    /// Of the query, the names, the times and the limit apply.
    pub fn new(query: BrowseQuery, hash: IdHash) -> FindTimers {
        FindTimers { query, hash, last: None, found: Vec::new() }
    }

    fn matches(&self, cx: &Staging<'_>, timer: &Timer<'_>) -> bool {
        let BrowseQuery { partition, namespace, task, from, to, .. } = &self.query;
        let fits = |asked: &Option<String>, known: &str| asked.as_ref().is_none_or(|asked| asked == known);
        let has_labels = || match cx.state.queue_named(timer.queue) {
            Some(queue) => fits(namespace, &queue.namespace) && fits(task, &queue.task),
            None => namespace.is_none() && task.is_none(),
        };
        timer.recurrence.is_none()
            && id_of(timer) == self.hash
            && cx.sees(timer.queue)
            && fits(partition, timer.partition)
            && has_labels()
            && from.is_none_or(|from| from <= timer.created)
            && to.is_none_or(|to| timer.created <= to)
    }
}

impl Task for FindTimers {
    type Output = Vec<Pending>;
    type Uses<'a> = &'a mut Timers;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, timers: Self::Uses<'_>) -> Result<Vec<Pending>, Interrupt> {
        let prefix = self.query.queue.as_ref().map_or_else(Vec::new, |queue| row_key(queue, ""));
        let after = self.last.take();
        let rows = cx.state.rows(Space::Timers).scan(&prefix, after.as_ref().map(Row::key));
        for (visited, row) in rows.enumerate() {
            if timer_of(row).is_some_and(|timer| self.matches(cx, &timer)) {
                self.found.push(timers.pending(cx, row));
            }
            if self.found.len() >= self.query.limit as usize {
                break;
            }
            // Decoding a row takes longer than counting it.
            if visited == STEP_ROWS / 4 {
                self.last = Some(row.clone());
                return Err(Wait::Yield.into());
            }
        }
        Ok(std::mem::take(&mut self.found))
    }
}

/// Counts the timers of a queue whose keys have a prefix.
pub struct CountTimers {
    prefix: Vec<u8>,
    last: Option<Row>,
    count: usize,
}

impl CountTimers {
    pub fn new(queue: &str, prefix: &str) -> CountTimers {
        CountTimers { prefix: row_key(queue, prefix), last: None, count: 0 }
    }
}

impl Task for CountTimers {
    type Output = usize;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<usize, Interrupt> {
        let rows = cx.state.rows(Space::Timers).scan(&self.prefix, self.last.as_ref().map(Row::key));
        let last = rows.inspect(|_| self.count += 1).nth(STEP_ROWS).cloned();
        self.last = last;
        if self.last.is_some() { Err(Wait::Yield.into()) } else { Ok(self.count) }
    }
}

/// Lists the queues that have timers, with their counts, in name order.
pub struct ListTimerQueues {
    after: Arc<str>,
    limit: usize,
    found: Vec<(Arc<str>, usize)>,
}

impl ListTimerQueues {
    pub fn new(after: &str, limit: usize) -> ListTimerQueues {
        ListTimerQueues { after: after.into(), limit, found: Vec::new() }
    }
}

impl Task for ListTimerQueues {
    type Output = Vec<(Arc<str>, usize)>;
    type Uses<'a> = &'a mut Timers;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, timers: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        for (visited, (name, queue)) in timers.agenda.queues_after(&self.after).enumerate() {
            if self.found.len() == self.limit {
                break;
            }
            if queue.len() > 0 && cx.sees(name) {
                self.found.push((Arc::clone(name), queue.len()));
            }
            if visited == STEP_ROWS {
                self.after = Arc::clone(name);
                return Err(Wait::Yield.into());
            }
        }
        Ok(std::mem::take(&mut self.found))
    }
}
