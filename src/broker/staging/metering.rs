//! What the storage thread counts of queues, where it happens.
//!
//! Purpose: a few additions per command, for the queue and for the process alike.
//!
//! Invariants:
//! - A command is counted when it is decided, in one step: whatever it waited for, it counts once for each of its queues.
//! - A queue has meters from the first thing that happens to it until it is deleted.
//!
//! Must not: decide anything, be read here.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::group_meters::GroupMeters;
use crate::broker::protocol::pop::{Piece, Source};
use crate::broker::state::State;
use crate::broker::state::slack::Slack;
use crate::meters::{Event, Meters, QueueMeter};
use crate::types::{QueueId, WallTime};

/// The meters of a queue.
#[derive(Debug)]
struct Known {
    meter: Arc<QueueMeter>,
    /// The last command that was counted for it.
    command: u64,
}

/// The storage thread's side of the meters.
#[derive(Debug, Default)]
pub(in crate::broker) struct Metering {
    /// Those of the process.
    pub(in crate::broker) all: Arc<Meters>,
    pub(in crate::broker) groups: GroupMeters,
    queues: HashMap<QueueId, Known>,
    /// Number of the command that is being counted.
    command: u64,
}

/// The meters of a queue; none if it does not exist.
fn known<'a>(
    queues: &'a mut HashMap<QueueId, Known>,
    all: &Meters,
    state: &State,
    queue: QueueId,
) -> Option<&'a mut Known> {
    match queues.entry(queue) {
        Entry::Occupied(known) => Some(known.into_mut()),
        Entry::Vacant(free) => {
            let queue = state.queues.get(&queue)?;
            let meter = all.queue(&queue.name, queue.partitions.len() as u64);
            Some(free.insert(Known { meter, command: 0 }))
        }
    }
}

impl Slack for Metering {
    fn give_back(&mut self) -> bool {
        self.queues.give_back()
    }
}

impl Metering {
    pub(in crate::broker) fn new(all: Arc<Meters>) -> Metering {
        Metering { all, ..Metering::default() }
    }

    /// The meters of a queue; none if it does not exist.
    pub(in crate::broker) fn queue(&mut self, state: &State, queue: QueueId) -> Option<Arc<QueueMeter>> {
        known(&mut self.queues, &self.all, state, queue).map(|known| Arc::clone(&known.meter))
    }

    /// Counts events of a queue, or of none that is there.
    pub(in crate::broker) fn count(
        &mut self,
        state: &State,
        queue: impl Into<Option<QueueId>>,
        events: &[(Event, u64)],
    ) {
        self.count_part(state, queue.into(), None, events);
    }

    /// The next command is counted.
    pub(in crate::broker) fn begin(&mut self, command: Event) {
        self.command += 1;
        self.all.flow.add(command, 1);
    }

    /// Counts events, and for the queue the command that they are part of, unless it was.
    pub(in crate::broker) fn count_part(
        &mut self,
        state: &State,
        queue: Option<QueueId>,
        command: Option<Event>,
        events: &[(Event, u64)],
    ) {
        for (event, more) in events {
            self.all.flow.add(*event, *more);
        }
        let Some(known) = queue.and_then(|queue| known(&mut self.queues, &self.all, state, queue)) else {
            return;
        };
        for (event, more) in events {
            known.meter.flow.add(*event, *more);
        }
        if let Some(command) = command
            && known.command != self.command
        {
            known.command = self.command;
            known.meter.flow.add(command, 1);
        }
    }

    /// Messages of a queue are handed out, at this time. `processed`: and the group is through with them.
    pub(in crate::broker) fn count_claim(
        &mut self,
        state: &State,
        queue: QueueId,
        pieces: &[Piece],
        age_us: impl Fn(WallTime) -> u64,
        processed: bool,
    ) {
        let Some(known) = known(&mut self.queues, &self.all, state, queue) else { return };
        let mut messages = 0;
        for piece in pieces {
            let count = piece.last.0 - piece.first.0 + 1;
            let lag_us = age_us(piece.run.created);
            messages += count;
            known.meter.flow.lagged(count, lag_us);
            self.all.flow.lagged(count, lag_us);
        }
        let cold = pieces.iter().any(|piece| matches!(piece.source, Source::File { .. }));
        let events = [
            (Event::PopMessages, messages),
            (Event::Processed, if processed { messages } else { 0 }),
            (Event::PopCold, u64::from(cold)),
        ];
        self.count(state, queue, &events);
    }

    /// How often something happened to a queue.
    #[cfg(test)]
    pub(in crate::broker) fn counted(&self, queue: QueueId, event: Event) -> u64 {
        self.queues.get(&queue).map_or(0, |known| known.meter.flow.get(event))
    }

    /// A queue has other partitions than before, or is gone.
    pub(in crate::broker) fn follow_queue(&mut self, state: &State, queue: QueueId) {
        match state.queues.get(&queue) {
            Some(known) => {
                if let Some(counted) = self.queues.get(&queue) {
                    counted.meter.partitions.set(known.partitions.len() as u64);
                }
            }
            None => {
                if let Some(known) = self.queues.remove(&queue) {
                    known.meter.gone.store(true, Ordering::Release);
                }
            }
        }
    }
}
