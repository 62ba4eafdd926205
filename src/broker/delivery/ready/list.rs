//! The ready list of one consumer group: its claimable partitions, its timers and its pending index lookups.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64;

use super::Visibility;
use super::cold::ColdList;
use crate::broker::state::cursors::sharded::ShardedTable;
use crate::index::Lookup;
use crate::types::{LogTime, PartitionId};

/// Which collection holds a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// Claimable, at this position.
    Listed(u64),
    /// Waiting for this time.
    Timed(LogTime),
    /// Waiting for an index lookup.
    Unknown,
}

impl Slot {
    /// Positions and log times stay far below this bit.
    const TIMED: u64 = 1 << 63;

    fn pack(self) -> u64 {
        match self {
            Slot::Unknown => 0,
            Slot::Listed(position) => position,
            Slot::Timed(time) => Slot::TIMED | time.0,
        }
    }

    fn unpack(bits: u64) -> Slot {
        match bits {
            0 => Slot::Unknown,
            1..Slot::TIMED => Slot::Listed(bits),
            _ => Slot::Timed(LogTime(bits - Slot::TIMED)),
        }
    }
}

fn hash(partition: PartitionId) -> u64 {
    xxh3_64(&partition.0.to_le_bytes())
}

/// A partition is in at most one of `order`, `timers` and `unknown`; `slots` says which.
#[derive(Debug, Default)]
pub(super) struct List {
    order: BTreeSet<(u64, PartitionId)>,
    timers: BTreeSet<(LogTime, PartitionId)>,
    unknown: BTreeMap<PartitionId, Lookup>,
    slots: ShardedTable<(PartitionId, u64)>,
    /// While the group is paused or at a limit, `order()` is empty.
    pub(super) is_closed: bool,
    pub(super) cold: Option<Box<ColdList>>,
}

impl List {
    pub(super) fn slot(&self, partition: PartitionId) -> Option<Slot> {
        let (_, bits) = self.slots.find(hash(partition), |(id, _)| *id == partition)?;
        Some(Slot::unpack(*bits))
    }

    /// Files a partition by its visibility and returns whether it moved. `position`, which is above 0, is used if the
    /// partition becomes claimable.
    pub(super) fn set(&mut self, partition: PartitionId, visibility: Visibility, position: u64) -> bool {
        let position =
            self.cold.as_mut().and_then(|cold| cold.take(partition, visibility)).unwrap_or(position);
        let (hashed, is_same) = (hash(partition), |(id, _): &(PartitionId, u64)| *id == partition);
        let entry = self.slots.find_mut(hashed, is_same);
        match (entry.as_ref().map(|(_, bits)| Slot::unpack(*bits)), visibility) {
            (Some(Slot::Listed(_)), Visibility::Now) | (None, Visibility::Never) => return false,
            (Some(Slot::Timed(set)), Visibility::At(time)) if set <= time => return false,
            (Some(Slot::Listed(position)), _) => _ = self.order.remove(&(position, partition)),
            (Some(Slot::Timed(time)), _) => _ = self.timers.remove(&(time, partition)),
            (Some(Slot::Unknown), _) => {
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
                Slot::Listed(position)
            }
            Visibility::At(time) => {
                let time = time.min(LogTime(Slot::TIMED - 1));
                self.timers.insert((time, partition));
                Slot::Timed(time)
            }
            Visibility::Unknown(lookup) => {
                self.unknown.insert(partition, lookup);
                Slot::Unknown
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

    /// Claimable partitions by position.
    pub(super) fn order(&self) -> &BTreeSet<(u64, PartitionId)> {
        static NONE: BTreeSet<(u64, PartitionId)> = BTreeSet::new();
        if self.is_closed { &NONE } else { &self.order }
    }

    pub(super) fn unknown(&self) -> &BTreeMap<PartitionId, Lookup> {
        &self.unknown
    }

    pub(super) fn is_listed(&self, partition: PartitionId) -> bool {
        matches!(self.slot(partition), Some(Slot::Listed(_)))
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
