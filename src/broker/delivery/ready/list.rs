//! The ready list of one consumer group: its claimable partitions, its timers and its pending index lookups.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::index::Lookup;
use comb_storage::sharded::{NeighbourHash, ShardedTable};
use comb_storage::types::{LogTime, PartitionId};

use super::Visibility;
use super::cold::ColdList;

/// Says which collection of a [`ReadyList`] holds a partition, and under which key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListSlot {
    /// The partition is claimable, and has this position in the list.
    Listed(u64),
    /// The partition has a timer for this time.
    Timed(LogTime),
    /// The partition waits for an index lookup.
    Unknown,
}

impl ListSlot {
    /// The bit that marks a packed slot as a timer. Positions and log times are always far smaller.
    const TIMED: u64 = 1 << 63;

    fn pack(self) -> u64 {
        match self {
            ListSlot::Unknown => 0,
            ListSlot::Listed(position) => position,
            ListSlot::Timed(time) => ListSlot::TIMED | time.0,
        }
    }

    fn unpack(bits: u64) -> ListSlot {
        match bits {
            0 => ListSlot::Unknown,
            1..ListSlot::TIMED => ListSlot::Listed(bits),
            _ => ListSlot::Timed(LogTime(bits - ListSlot::TIMED)),
        }
    }
}

fn hash(partition: PartitionId) -> u64 {
    NeighbourHash::of(partition.0, 0).wide()
}

/// The ready list of one consumer group. A partition is in at most one of `order`, `timers` and `unknown`, and `slots`
/// records which.
#[derive(Debug, Default)]
pub(super) struct ReadyList {
    order: BTreeSet<(u64, PartitionId)>,
    timers: BTreeSet<(LogTime, PartitionId)>,
    unknown: BTreeMap<PartitionId, Lookup>,
    slots: ShardedTable<(PartitionId, u64)>,
    /// Set while the consumer group is paused or has reached a limit. `order()` then returns an empty set.
    pub(super) is_closed: bool,
    pub(super) cold: Option<Box<ColdList>>,
}

impl ReadyList {
    pub(super) fn slot(&self, partition: PartitionId) -> Option<ListSlot> {
        let (_, bits) = self.slots.find(hash(partition), |(id, _)| *id == partition)?;
        Some(ListSlot::unpack(*bits))
    }

    /// Moves a partition to the collection for its visibility, and returns whether it moved. `position`, which must be
    /// above 0, is used if the partition becomes claimable.
    pub(super) fn set(&mut self, partition: PartitionId, visibility: Visibility, position: u64) -> bool {
        let position =
            self.cold.as_mut().and_then(|cold| cold.take(partition, visibility)).unwrap_or(position);
        let (hashed, is_same) = (hash(partition), |(id, _): &(PartitionId, u64)| *id == partition);
        let entry = self.slots.find_mut(hashed, is_same);
        match (entry.as_ref().map(|(_, bits)| ListSlot::unpack(*bits)), visibility) {
            (Some(ListSlot::Listed(_)), Visibility::Now) | (None, Visibility::Never) => return false,
            (Some(ListSlot::Timed(set)), Visibility::At(time)) if set <= time => return false,
            (Some(ListSlot::Listed(position)), _) => _ = self.order.remove(&(position, partition)),
            (Some(ListSlot::Timed(time)), _) => _ = self.timers.remove(&(time, partition)),
            (Some(ListSlot::Unknown), _) => {
                self.unknown.remove(&partition);
                if let (Some(cold), Visibility::Now) = (&mut self.cold, visibility) {
                    cold.keep_looked_up(partition);
                }
            }
            (None, _) => {}
        }
        let slot = match visibility {
            Visibility::Now => {
                self.order.insert((position, partition));
                ListSlot::Listed(position)
            }
            Visibility::At(time) => {
                let time = time.min(LogTime(ListSlot::TIMED - 1));
                self.timers.insert((time, partition));
                ListSlot::Timed(time)
            }
            Visibility::Unknown(lookup) => {
                self.unknown.insert(partition, lookup);
                ListSlot::Unknown
            }
            Visibility::Never => {
                self.slots.remove(hashed, is_same, |(id, _)| hash(*id));
                return true;
            }
        };
        match entry {
            Some((_, bits)) => *bits = slot.pack(),
            None => self.slots.insert_unique(hashed, (partition, slot.pack()), |(id, _)| hash(*id)),
        }
        true
    }

    /// The claimable partitions, ordered by position.
    pub(super) fn order(&self) -> &BTreeSet<(u64, PartitionId)> {
        static NONE: BTreeSet<(u64, PartitionId)> = BTreeSet::new();
        if self.is_closed { &NONE } else { &self.order }
    }

    pub(super) fn unknown(&self) -> &BTreeMap<PartitionId, Lookup> {
        &self.unknown
    }

    pub(super) fn is_listed(&self, partition: PartitionId) -> bool {
        matches!(self.slot(partition), Some(ListSlot::Listed(_)))
    }

    pub(super) fn first_timer(&self) -> Option<(LogTime, PartitionId)> {
        let own = self.timers.first().copied();
        match &self.cold {
            None => own,
            Some(cold) => own.into_iter().chain(cold.first_timer()).min(),
        }
    }

    /// Number of partitions in any of the collections.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Removes any one partition; returns `false` if the list is empty.
    pub(super) fn remove_one(&mut self) -> bool {
        let listed = self.order.iter().map(|(_, id)| id).chain(self.unknown.keys()).next().copied();
        let partition = listed.or_else(|| Some(self.timers.first()?.1));
        partition.is_some_and(|partition| self.set(partition, Visibility::Never, 0))
    }
}
