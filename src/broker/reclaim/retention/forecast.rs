//! Counts the messages that other retention options would expire at once.
//!
//! Retention removes a prefix of each partition. The count extends that prefix four times: by the two limits that the
//! queue has now, and then by the two new ones. Only the last two extensions are the effect of the change. The position
//! is saved across index lookups, so no run is read twice.

use std::collections::BTreeMap;

use comb_storage::types::{LogTime, Offset, QueueId, QueueOptions};

use super::sizes::Measurement;
use super::{RUNS_PER_LOOK, RUNS_PER_UNIT, Stop, UNITS_PER_STEP, walk};
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::age::{Cutoffs, is_swept};
use crate::state::store::loads::PartitionWalk;

/// After this time, the count ends with what it has found.
const SECONDS_MAX: u64 = 5;

#[derive(Debug, Default)]
pub struct Forecast {
    /// The queues that lose messages.
    pub messages: BTreeMap<QueueId, u64>,
    /// Those among their messages that some group has not finished.
    pub unread: BTreeMap<QueueId, u64>,
    pub is_complete: bool,
}

#[derive(Default)]
pub struct CountExpiring {
    /// The remaining queues with their new options. The last one is being counted.
    queues: Vec<(QueueId, QueueOptions)>,
    partitions: Option<PartitionWalk>,
    /// The current limit, and the end of the prefix in the current partition.
    position: (usize, Offset),
    /// The measurement for the current queue's new size limit. It keeps its result.
    size: Option<Measurement>,
    deadline: Option<LogTime>,
    found: Forecast,
}

impl CountExpiring {
    pub fn new(queues: Vec<(QueueId, QueueOptions)>) -> CountExpiring {
        CountExpiring { queues, ..CountExpiring::default() }
    }

    /// Counts the next partition of the current queue. Returns its cost, or `None` at the end of the queue.
    fn count_next(&mut self, cx: &Staging<'_>, keeper: &EvidenceKeeper) -> Result<Option<usize>, Interrupt> {
        let state = &*cx.state;
        let current = self.queues.last().and_then(|(id, options)| Some((state.queues().get(id)?, options)));
        let Some((queue, options)) = current else { return Ok(None) };
        let [old, mut new] =
            [&queue.options, options].map(|options| Cutoffs::under(options, state, queue, cx.now));
        if let size @ 1.. = options.completed_retention_bytes
            && size != queue.options.completed_retention_bytes
        {
            let cutoff =
                self.size.get_or_insert_with(|| Measurement::new(queue, size)).advance(state, &mut 0)?;
            new.completed = new.completed.max(Some(Cutoffs::by_size(options, state, cutoff, cx.now)));
        }
        if new.all <= old.all && new.completed <= old.latest() {
            return Ok(None);
        }
        let rest =
            self.partitions.get_or_insert_with(|| PartitionWalk::ascending(queue.partitions.ids().clone()));
        let Some(id) = rest.load(state)? else { return Ok(None) };
        let mut runs = RUNS_PER_LOOK;
        if let Some(partition) = state.loaded(id).filter(|partition| is_swept(partition)) {
            let unheld = keeper.expiry_limit(cx, partition, queue, partition.next).0;
            let limits = [(old.all, false), (old.completed, true), (new.all, false), (new.completed, true)];
            for (index, (cutoff, only_consumed)) in limits.into_iter().enumerate().skip(self.position.0) {
                let Some(cutoff) = cutoff else { continue };
                let needed = state.first_needed(queue, partition)?;
                let bound = if only_consumed { needed } else { partition.next };
                let from = self.position.1.max(partition.start);
                let (end, stop) = walk(state, partition, from, cutoff, bound, &mut runs);
                self.position = (index, end);
                if index >= 2 && end.min(unheld) > from {
                    *self.found.messages.entry(queue.id).or_default() += end.min(unheld).0 - from.0;
                    *self.found.unread.entry(queue.id).or_default() +=
                        end.min(unheld).0.saturating_sub(from.max(needed).0);
                }
                match stop {
                    Stop::Ask(lookup) => return Err(lookup.into()),
                    Stop::More => return Err(Wait::Yield.into()),
                    Stop::Kept(_) | Stop::Bound => {}
                }
            }
        }
        rest.advance();
        Ok(Some(queue.groups.len() + (RUNS_PER_LOOK - runs) / RUNS_PER_UNIT))
    }
}

impl Task for CountExpiring {
    type Output = Forecast;
    type Uses<'a> = &'a mut EvidenceKeeper;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Forecast, Interrupt> {
        let deadline = *self.deadline.get_or_insert(cx.now.plus_seconds(SECONDS_MAX));
        let mut units = 0;
        while !self.queues.is_empty() && cx.now < deadline {
            if units >= UNITS_PER_STEP {
                return Err(Wait::Yield.into());
            }
            let cost = self.count_next(cx, keeper)?;
            if cost.is_none() {
                self.queues.pop();
                (self.partitions, self.size) = (None, None);
            }
            self.position = Default::default();
            units += 1 + cost.unwrap_or(0);
        }
        self.found.is_complete = self.queues.is_empty();
        Ok(std::mem::take(&mut self.found))
    }
}
