//! The part of a survey that adds up the stored bytes of a queue (ADR 51).

use std::ops::Bound::{Excluded, Unbounded};

use comb_storage::types::{GroupId, Offset, PartitionId};
use smol_str::SmolStr;

use crate::protocol::step::Wait;
use crate::state::usage::Tally;
use crate::state::{Queue, State};

/// The count of one queue's bytes.
#[derive(Debug, Default)]
pub(super) struct Weighing {
    pub(super) bytes: u64,
    pub(super) consumed_bytes: u64,
    pub(super) dead_letter_bytes: u64,
    /// The partition in progress, and whether it holds dead-letter copies.
    tally: Option<(Tally, bool)>,
    /// Partitions of dead-letter copies that remain.
    copies: Vec<PartitionId>,
    /// Groups whose review partitions remain, and the last such partition that was counted.
    reviewing: Vec<GroupId>,
    last_lane: Option<(GroupId, SmolStr, PartitionId)>,
}

impl Weighing {
    pub(super) fn new(state: &State, queue: &Queue) -> Weighing {
        let mut weighing = Weighing::default();
        if state.letters_in_queue(queue) > 0 {
            let groups = state.groups_with_letters(Some(queue.id));
            weighing.copies.extend(groups.filter_map(|group| group.dead_letter_partition));
        }
        let groups = queue.groups.values().copied();
        weighing.reviewing.extend(groups.filter(|group| state.ledger().lanes_of(*group).next().is_some()));
        weighing
    }

    /// Begins a partition in which every group has passed the messages before `consumed_end`.
    pub(super) fn begin(&mut self, partition: PartitionId, consumed_end: Offset) {
        self.tally = Some((Tally::new(partition, consumed_end), false));
    }

    /// Begins the next internal partition of the queue. Returns whether there is one.
    pub(super) fn begin_internal(&mut self, state: &State) -> bool {
        if let Some(copies) = self.copies.pop() {
            self.tally = Some((Tally::new(copies, Offset(0)), true));
            return true;
        }
        while let Some(group) = self.reviewing.last().copied() {
            let after = self.last_lane.take().unwrap_or((group, SmolStr::default(), PartitionId(0)));
            let next = state.ledger().lanes.range((Excluded(after), Unbounded)).next();
            self.last_lane = next.filter(|(owner, ..)| *owner == group).cloned();
            if let Some((.., lane)) = self.last_lane {
                self.begin(lane, Offset(0));
                return true;
            }
            self.reviewing.pop();
        }
        false
    }

    /// Finishes the partition in progress. The last of the `upcoming` partitions is next.
    pub(super) fn finish_partition(
        &mut self,
        state: &mut State,
        upcoming: &[PartitionId],
        budget: &mut usize,
    ) -> Result<(), Wait> {
        let Some((tally, is_copies)) = &mut self.tally else { return Ok(()) };
        state.need_next([tally.partition()].into_iter())?;
        let is_complete = tally.advance(state, budget).map_err(|lookup| {
            Wait::look_ahead(
                lookup,
                upcoming.iter().rev().map(|id| state.tally_lookup(*id).map_or(Ok(()), Err)),
            )
        })?;
        if !is_complete {
            return Err(Wait::Yield);
        }
        self.bytes += tally.bytes();
        self.consumed_bytes += tally.consumed_bytes();
        self.dead_letter_bytes += if *is_copies { tally.bytes() } else { 0 };
        self.tally = None;
        Ok(())
    }
}
