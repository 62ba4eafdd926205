//! Counts the messages and timers of a group that will be held when they are delivered.
//!
//! The result is an upper bound: the lower of the number that is stored with the group's mark and of its present backlog.
//! Messages also leave without a delivery, as by a seek, retention or a cancellation, and only the backlog shows that.

use super::waiting::{backlog, lost_since, pending_timers, unread};
use crate::broker::protocol::step::Wait;
use crate::broker::state::store::loads::PartitionWalk;
use crate::broker::state::{Group, State};
use crate::format::attribute::Owner;
use crate::format::attribute::lost_interval::Undelivered;
use crate::format::table::ids::IdSet;
use crate::types::{GroupId, Offset, PartitionId, WallTime};

/// A count that may have to load the partitions which the summary of their queue does not include.
#[derive(Default)]
pub(in crate::broker) struct UndeliveredCount {
    group: GroupId,
    limit: u64,
    /// The unread messages that have been found, and how many messages of the group have an operation.
    backlog: u64,
    delivered: u64,
    timers: u64,
    cold: PartitionWalk,
}

impl UndeliveredCount {
    /// Counts the waiting messages that have no operation, and the timers that were set up to `since`.
    pub(super) fn new(state: &mut State, group: &Group, since: WallTime, limit: u64) -> UndeliveredCount {
        let all = (group.id, PartitionId(0), Offset(0))..=(group.id, PartitionId(u64::MAX), Offset(u64::MAX));
        let (backlog, mut cold) = (backlog(state, group), IdSet::default());
        state
            .uncounted(group.queue)
            .iter()
            .filter(|id| state.is_cold(*id))
            .for_each(|id| _ = cold.insert(id));
        UndeliveredCount {
            group: group.id,
            limit,
            backlog,
            delivered: state.ledger.places().range(all).count() as u64,
            timers: state.queues.get(&group.queue).map_or(0, |it| pending_timers(state, &it.name, since)),
            cold: PartitionWalk::ascending(cold),
        }
    }

    /// Begins the count of a group. It is 0 unless the group is marked.
    pub(in crate::broker) fn of(state: &mut State, id: GroupId) -> UndeliveredCount {
        let stored =
            lost_since(state, id).zip(state.attributes.get::<Undelivered>(Owner::Group(id)).copied());
        match stored.zip(state.groups.get(&id).cloned()) {
            Some(((since, stored), group)) => UndeliveredCount::new(state, &group, since, stored.messages),
            None => UndeliveredCount::default(),
        }
    }

    fn found(&self) -> u64 {
        self.backlog.saturating_sub(self.delivered) + self.timers
    }

    /// The result without loading anything. While partitions remain to be loaded, that is the limit.
    pub(in crate::broker) fn at_most(&self) -> u64 {
        if self.cold.len() > 0 { self.limit } else { self.limit.min(self.found()) }
    }

    /// Loads the remaining partitions, and returns the result. One that is unreadable counts as one message.
    pub(in crate::broker) fn finish(&mut self, state: &State) -> Result<u64, Wait> {
        while self.found() < self.limit
            && let Some(group) = state.groups.get(&self.group)
            && let Some(id) = self.cold.try_load(state)?
        {
            let offsets = unread(state, group, id);
            self.backlog += offsets.end.saturating_sub(offsets.start) + u64::from(state.is_cold(id));
            self.cold.advance();
        }
        Ok(self.limit.min(self.found()))
    }
}
