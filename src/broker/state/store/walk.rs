//! Visits a set of partitions over several steps, and loads the cold ones in batches.

use super::BATCH;
use crate::broker::protocol::step::Wait;
use crate::broker::state::State;
use crate::format::table::ids::IdSet;
use crate::types::PartitionId;

/// The partitions that remain. Some may have been deleted since the walk began.
#[derive(Debug, Default)]
pub(in crate::broker) struct PartitionWalk {
    rest: IdSet,
    /// The next one is last.
    upcoming: Vec<PartitionId>,
    is_ascending: bool,
}

impl PartitionWalk {
    pub(in crate::broker) fn ascending(rest: IdSet) -> PartitionWalk {
        PartitionWalk { rest, upcoming: Vec::new(), is_ascending: true }
    }

    pub(in crate::broker) fn descending(rest: IdSet) -> PartitionWalk {
        PartitionWalk { rest, upcoming: Vec::new(), is_ascending: false }
    }

    pub(in crate::broker) fn len(&self) -> u64 {
        self.rest.len() + self.upcoming.len() as u64
    }

    /// Some of the next partitions; the very next is last.
    pub(in crate::broker) fn upcoming(&self) -> &[PartitionId] {
        &self.upcoming
    }

    /// The next partition, which may be cold.
    pub(in crate::broker) fn peek(&mut self) -> Option<PartitionId> {
        if self.upcoming.is_empty() {
            match self.is_ascending {
                true => self.upcoming.extend(self.rest.iter().take(BATCH)),
                false => self.upcoming.extend(self.rest.iter().rev().take(BATCH)),
            }
            let (one, other) = (*self.upcoming.first()?, *self.upcoming.last()?);
            self.rest.remove_range(one.min(other)..=one.max(other));
            self.upcoming.reverse();
        }
        self.upcoming.last().copied()
    }

    /// The next partition, once it is in memory or deleted.
    pub(in crate::broker) fn load(&mut self, state: &State) -> Result<Option<PartitionId>, Wait> {
        let next = self.peek();
        state.need_next(self.upcoming.iter().rev().copied()).map(|()| next)
    }

    /// Like `load`, for background work: a partition that cannot be read is returned although it is cold, so
    /// read it with `State::resident`.
    pub(in crate::broker) fn try_load(&mut self, state: &State) -> Result<Option<PartitionId>, Wait> {
        match self.peek() {
            Some(id) if state.store.is_unreadable(id) => Ok(Some(id)),
            _ => self.load(state),
        }
    }

    /// Moves past the next partition and returns it.
    pub(in crate::broker) fn advance(&mut self) -> Option<PartitionId> {
        self.peek().and_then(|_| self.upcoming.pop())
    }
}
