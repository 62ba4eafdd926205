//! Turns `completedRetentionBytes` into a time, so that the sweep can treat it like `completedRetentionSeconds`.
//!
//! A measurement visits the partitions of a queue, and finds the time of the newest run that no longer fits in the size.
//! It reads no index file. A span whose rows are not in memory counts at its first time, so an error always keeps more:
//! up to the queue's messages in one segment.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::types::{LogTime, Offset, QueueId};

use super::{PAUSE_PER_PARTITION_US, RUNS_PER_LOOK, RUNS_PER_UNIT, UNITS_PER_STEP};
use crate::protocol::step::Wait;
use crate::staging::{Staging, View};
use crate::state::store::loads::PartitionWalk;
use crate::state::{Partition, Queue, State};

/// Above this many distinct times, neighbours are merged.
const TIMES_MAX: usize = 2048;

/// Loading a partition from disk counts as this many units of work.
const UNITS_PER_LOAD: usize = 10;

/// A measurement of one queue, which takes several steps.
#[derive(Debug)]
pub(super) struct Measurement {
    size: u64,
    partitions: PartitionWalk,
    /// The messages of the current partition before this offset have been counted.
    counted: Offset,
    /// The bytes that were stored at each time from `cutoff` on, and their sum, which is at most `size`.
    newest: BTreeMap<LogTime, u64>,
    sum: u64,
    cutoff: LogTime,
}

impl Measurement {
    pub(super) fn new(queue: &Queue, size: u64) -> Measurement {
        let partitions = PartitionWalk::descending(queue.partitions.ids().clone());
        Measurement {
            size,
            partitions,
            counted: Offset(0),
            newest: BTreeMap::new(),
            sum: 0,
            cutoff: LogTime(0),
        }
    }

    /// Does one step of work, and adds it to `units`. Returns the time before which messages exceed the size.
    pub(super) fn advance(&mut self, state: &State, units: &mut usize) -> Result<LogTime, Wait> {
        let end = *units + UNITS_PER_STEP;
        while let Some(id) = self.partitions.try_load(state)? {
            if *units >= end {
                return Err(Wait::Yield);
            }
            let (partition, mut runs) = (state.resident(id), 0);
            if partition.is_none_or(|partition| self.count(state, partition, &mut runs)) {
                self.partitions.advance();
                self.counted = Offset(0);
            }
            let is_stored = partition.is_some_and(|partition| partition.is_stored);
            *units += runs / RUNS_PER_UNIT + if is_stored { UNITS_PER_LOAD } else { 1 };
        }
        Ok(self.cutoff)
    }

    /// Returns whether the partition is finished.
    fn count(&mut self, state: &State, partition: &Partition, runs: &mut usize) -> bool {
        for span in partition.spans.from(self.counted.max(partition.start)) {
            *runs += 1;
            let from = self.counted.max(partition.start).max(span.base);
            if span.last_logged < self.cutoff {
                // It is older than the messages that fill the size.
            } else if span.messages() == 1 {
                self.add(span.last_logged, span.stored_bytes().unwrap_or(0));
            } else if state.index().is_resident(&partition.spans, from, Some(Offset(span.end().0 - 1))) {
                for run in
                    state.runs(partition, from).map_while(Result::ok).take_while(|run| run.base < span.end())
                {
                    if *runs >= RUNS_PER_LOOK {
                        return false;
                    }
                    *runs += 1;
                    self.add(run.logged, run.stored_bytes());
                    self.counted = run.end();
                }
            } else if from == span.base {
                // Log time advances no faster than wall time.
                let since_first = partition.last_created.0.saturating_sub(span.first_created.0);
                let first = LogTime(partition.last_logged.0.saturating_sub(since_first));
                self.add(first.min(span.last_logged), span.stored_bytes().unwrap_or(0));
            }
            self.counted = span.end();
            if *runs >= RUNS_PER_LOOK {
                return false;
            }
        }
        true
    }

    fn add(&mut self, time: LogTime, bytes: u64) {
        if time < self.cutoff {
            return;
        }
        *self.newest.entry(time).or_default() += bytes;
        self.sum += bytes;
        while self.sum > self.size
            && let Some((time, bytes)) = self.newest.pop_first()
        {
            (self.sum, self.cutoff) = (self.sum - bytes, time.plus_us(1));
        }
        if self.newest.len() > TIMES_MAX {
            // Each part has the time of its oldest bytes, and about the same size.
            let (part, mut merged) = (self.sum / (TIMES_MAX as u64 / 4), Vec::<(LogTime, u64)>::new());
            for (time, bytes) in std::mem::take(&mut self.newest) {
                match merged.last_mut() {
                    Some((_, sum)) if *sum + bytes <= part => *sum += bytes,
                    _ => merged.push((time, bytes)),
                }
            }
            self.newest = merged.into_iter().collect();
        }
    }
}

/// Measures the queues that have a size limit, one after another, and pauses in proportion to the work.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    queues: BTreeSet<QueueId>,
    current: Option<(QueueId, Measurement)>,
    is_waiting: bool,
    units: usize,
    next_round: LogTime,
}

impl Sizes {
    pub(super) fn of(queues: BTreeSet<QueueId>) -> Sizes {
        Sizes { queues, ..Sizes::default() }
    }

    pub(super) fn due(&self, cx: View<'_>) -> Option<LogTime> {
        match self.current {
            Some(_) if self.is_waiting && cx.state.store.is_loading() => None,
            Some(_) => Some(cx.now),
            None => (!self.queues.is_empty()).then_some(self.next_round),
        }
    }

    pub(super) fn note_limit(&mut self, state: &mut State, id: QueueId) {
        if state.queues().get(&id).is_some_and(|queue| queue.options.completed_retention_bytes > 0) {
            self.queues.insert(id);
        } else {
            self.queues.remove(&id);
            state.age.size_cutoffs.remove(&id);
        }
    }

    pub(super) fn step(&mut self, cx: &mut Staging<'_>) {
        if self.due(cx.view()).is_none_or(|due| due > cx.now) {
            return;
        }
        let mut after = QueueId(0);
        if let Some((id, measurement)) = &mut self.current {
            let result = measurement.advance(cx.state, &mut self.units);
            self.is_waiting = matches!(result, Err(Wait::Tables(_)));
            match result {
                Err(wait) => return cx.state.store.prefetch(wait),
                Ok(_) if !self.queues.contains(id) => {}
                Ok(cutoff) => {
                    // A measurement without index rows is less exact than an earlier one, which still holds.
                    let known =
                        cx.state.age.size_cutoffs.get(id).filter(|(size, _)| *size >= measurement.size);
                    let cutoff = known.map_or(cutoff, |(_, known)| cutoff.max(*known));
                    cx.state.age.size_cutoffs.insert(*id, (measurement.size, cutoff));
                }
            }
            after = QueueId(id.0 + 1);
        }
        let next = self.queues.range(after..).find_map(|id| cx.state.queues().get(id));
        self.current =
            next.map(|queue| (queue.id, Measurement::new(queue, queue.options.completed_retention_bytes)));
        if self.current.is_none() {
            let pause_us = std::mem::take(&mut self.units) as u64 * PAUSE_PER_PARTITION_US;
            self.next_round = cx.now.plus_us(pause_us.max(cx.settings.retention_sweep_us / 2));
        }
    }
}
