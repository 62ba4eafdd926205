//! Where a consumer group begins in a partition in which it has no cursor yet.
//!
//! Invariant: an entry of `State::seeds` equals the result of its index lookup, so dropping it changes no response.

use super::{Audience, Group, Partition, State};
use crate::format::delta::{CursorState, StartPolicy};
use crate::format::run::RunHeader;
use crate::index::Lookup;
use crate::types::{Offset, PartitionId, WallTime};

impl State {
    /// The cursor of a group in a partition: the stored one, or where the group's policy makes it begin.
    ///
    /// # Errors
    /// What has to be looked up first; the answer goes to `seeds`.
    pub fn cursor_or_seed(&self, partition: &Partition, group: &Group) -> Result<CursorState, Lookup> {
        let key = (partition.id, group.id);
        if let Some(cursor) = self.cursors.get(&key) {
            let mut cursor = cursor;
            cursor.next = cursor.next.max(partition.start);
            return Ok(cursor);
        }
        let next = match group.start {
            StartPolicy::All => partition.start,
            // The usual case: a group that begins at new messages, and none came.
            StartPolicy::From(time) if time > partition.last_created => partition.next,
            StartPolicy::From(time) => match self.seeds.get(&key) {
                Some(seed) => *seed,
                None => {
                    self.index.first_created_from(partition.id, &partition.spans, time, partition.next)?
                }
            },
        };
        Ok(CursorState { next: next.max(partition.start), ..CursorState::default() })
    }

    /// Takes in where groups of a partition that begin at this time begin.
    pub fn seed(&mut self, partition: PartitionId, time: WallTime, offset: Offset) {
        let queue = self.resident(partition).and_then(|partition| self.queues.get(&partition.queue));
        for group in queue.into_iter().flat_map(|queue| queue.groups.values()) {
            let begins = self.groups.get(group).is_some_and(|group| group.start == StartPolicy::From(time));
            if begins && !self.cursors.contains_key(&(partition, *group)) {
                self.seeds.insert((partition, *group), offset);
            }
        }
    }

    /// Remembers the groups for which a pushed run is the partition's first message. Afterwards only an index file
    /// could tell that the earlier messages precede their start. `previous` is the partition's last timestamp before it.
    pub(super) fn seed_at_push(&mut self, run: &RunHeader, previous: WallTime) {
        let partition =
            self.sharded.get(&self.partitions, run.partition).filter(|it| it.audience == Audience::default());
        let Some((partition, queue)) = partition.and_then(|it| Some((it, self.queues.get(&it.queue)?)))
        else {
            return;
        };
        for group in queue.groups.values().filter_map(|group| self.groups.get(group)) {
            let key = (run.partition, group.id);
            if let StartPolicy::From(time) = group.start
                && (previous < time && time <= run.created)
                && !self.cursors.contains_key(&key)
                && !self.index.is_resident(&partition.spans, Offset(run.base.0 - 1), None)
            {
                self.seeds.insert(key, run.base);
            }
        }
    }
}
