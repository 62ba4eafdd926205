//! The consumer groups, including deleted ones that still have dead letters.

use std::ops::Deref;
use std::sync::Arc;

use comb_storage::format::delta::{GroupDef, StartPolicy};
use comb_storage::types::{GroupId, PartitionId, QueueId, WallTime};

use super::Table;
use super::slack::Slack;

/// A consumer group of a queue.
#[derive(Clone, Debug)]
pub struct Group {
    /// Identity.
    pub id: GroupId,
    /// Its queue.
    pub queue: QueueId,
    /// Name.
    pub name: Arc<str>,
    /// Where it begins in a partition that it has not met.
    pub start: StartPolicy,
    /// Whether a pop gets the newest message of a partition only.
    pub conflating: bool,
    /// When it was registered.
    pub created: WallTime,
    /// The internal partition of its dead-letter copies, once there is one.
    pub dead_letter_partition: Option<PartitionId>,
    /// Its dead letters.
    pub letters: u32,
    /// Leases over its cursors, live or expired: about as many consumers are busy.
    pub holders: u32,
}

impl Group {
    pub(crate) const STARTING: WallTime = WallTime(0);
    /// The format version from which a record can have that time.
    pub(crate) const STARTING_VERSION: u16 = 7;

    pub(super) fn new(def: &GroupDef<'_>) -> Group {
        Group {
            id: def.group,
            queue: def.queue,
            name: def.name.into(),
            start: def.start,
            conflating: def.conflating,
            created: def.created,
            dead_letter_partition: None,
            letters: 0,
            holders: 0,
        }
    }

    /// Whether its first positions are still being decided (`delivery::starts`). `created` is set when that is done.
    pub(crate) fn is_starting(&self) -> bool {
        self.created == Group::STARTING
    }
}

/// All consumer groups. It dereferences to a read-only table of those that are not deleted.
///
/// A deleted group that still has dead letters is *retired*. It has no cursors, and another group can have its name.
#[derive(Debug, Default)]
pub struct Groups {
    live: Table<GroupId, Group>,
    retired: Table<GroupId, Group>,
}

impl Groups {
    /// The retired groups.
    #[must_use]
    pub fn retired(&self) -> &Table<GroupId, Group> {
        &self.retired
    }

    /// A live or retired group.
    pub(super) fn any(&self, id: GroupId) -> Option<&Group> {
        self.live.get(&id).or_else(|| self.retired.get(&id))
    }

    #[inline]
    pub(super) fn any_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        self.live.get_mut(&id).or_else(|| self.retired.get_mut(&id))
    }

    pub(super) fn insert(&mut self, group: Group) {
        self.live.insert(group.id, group);
    }

    pub(super) fn insert_retired(&mut self, group: Group) {
        self.retired.insert(group.id, group);
    }

    pub(super) fn remove(&mut self, id: GroupId) -> Option<Group> {
        self.live.swap_remove(&id)
    }

    pub(super) fn remove_retired(&mut self, id: GroupId) -> Option<Group> {
        self.retired.swap_remove(&id)
    }

    /// Removes the retired groups of a deleted queue, and returns the partitions with the copies of their dead letters.
    pub(super) fn remove_retired_of(&mut self, queue: QueueId) -> Vec<PartitionId> {
        let removed = self.retired.extract_if(.., |_, group| group.queue == queue);
        removed.filter_map(|(_, group)| group.dead_letter_partition).collect()
    }
}

impl Deref for Groups {
    type Target = Table<GroupId, Group>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.live
    }
}

impl Slack for Groups {
    fn give_back(&mut self) -> bool {
        self.live.give_back() || self.retired.give_back()
    }
}
