//! Counts the messages and timers of a group that will be held when they are delivered.
//!
//! The result is an upper bound: the lower of the number that is stored with the group's mark and of its present backlog.
//! Messages also leave without a delivery, as by a seek, retention or a cancellation, and only the backlog shows that.

use comb_storage::format::attribute::{CopyProgress, Owner, Undelivered};
use comb_storage::types::{GroupId, Offset, PartitionId, WallTime};

use super::waiting::{lost_since, pending_timers, unread};
use crate::protocol::step::Wait;
use crate::state::consumers::Consumer;
use crate::state::store::counts::Position;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Group, State};

/// Maximum partitions that one step counts.
const PARTITIONS_PER_STEP: usize = 4096;

/// A count that walks the partitions which the summary of their queue does not include, and may have to load them.
#[derive(Default)]
pub(crate) struct UndeliveredCount {
    group: GroupId,
    limit: u64,
    /// The unread messages that have been found, and how many messages of the group have an operation.
    backlog: u64,
    delivered: u64,
    timers: u64,
    rest: PartitionWalk,
}

impl UndeliveredCount {
    /// Counts the waiting messages that have no operation, and the timers that were set up to `since`.
    pub(super) fn new(state: &mut State, group: &Group, since: WallTime, limit: u64) -> UndeliveredCount {
        let all = (group.id, PartitionId(0), Offset(0))..=(group.id, PartitionId(u64::MAX), Offset(u64::MAX));
        let backlog = state.stored_sum(group.queue, Position::Of(Consumer::Registered(group.id))).messages;
        let mut rest = state.uncounted(group.queue);
        state.ledger().lanes_of(group.id).for_each(|id| _ = rest.insert(id));
        UndeliveredCount {
            group: group.id,
            limit,
            backlog,
            delivered: state.ledger().places().range(all).count() as u64,
            timers: state.queues().get(&group.queue).map_or(0, |it| pending_timers(state, &it.name, since)),
            rest: PartitionWalk::ascending(rest),
        }
    }

    /// Begins the count of a group. It is 0 unless the group is marked.
    pub(crate) fn of(state: &mut State, id: GroupId) -> UndeliveredCount {
        let Some((since, group)) = lost_since(state, id).zip(state.groups().get(&id).cloned()) else {
            return UndeliveredCount::default();
        };
        let stored = state.attributes().get::<Undelivered>(Owner::Group(id)).copied();
        // A later copy has stored messages in doubt that the number lacks, so only the backlog limits them.
        let has_copies = (state.attributes().of::<CopyProgress>(Owner::Queue(group.queue)))
            .any(|(_, copy)| copy.updated > stored.map_or(since, |stored| stored.counted_at));
        match has_copies.then_some(u64::MAX).or(stored.map(|stored| stored.messages)) {
            Some(limit) => UndeliveredCount::new(state, &group, since, limit),
            None => UndeliveredCount::default(),
        }
    }

    fn found(&self) -> u64 {
        self.backlog.saturating_sub(self.delivered) + self.timers
    }

    fn add(&mut self, state: &State, id: PartitionId) {
        let offsets = state.groups().get(&self.group).map_or(0..0, |group| unread(state, group, id));
        self.backlog += offsets.end.saturating_sub(offsets.start) + u64::from(state.is_cold(id));
    }

    /// The result in one step, without loading anything. If a partition would have to be loaded, that is the limit.
    pub(crate) fn at_most(mut self, state: &State) -> u64 {
        while self.found() < self.limit
            && let Some(id) = self.rest.advance()
        {
            if state.is_cold(id) {
                return self.limit;
            }
            self.add(state, id);
        }
        self.limit.min(self.found())
    }

    /// Counts a slice of the remaining partitions, and returns the result after the last. One that is unreadable counts as
    /// one message.
    pub(crate) fn finish(&mut self, state: &State) -> Result<u64, Wait> {
        for _ in 0..PARTITIONS_PER_STEP {
            let is_open = self.found() < self.limit && state.groups().contains_key(&self.group);
            let next = if is_open { self.rest.try_load(state)? } else { None };
            let Some(id) = next else { return Ok(self.limit.min(self.found())) };
            self.add(state, id);
            self.rest.advance();
        }
        Err(Wait::Yield)
    }
}
