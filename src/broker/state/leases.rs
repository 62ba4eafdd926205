//! The cursors that each lease covers.
//!
//! The public `State::leases` rehashes all entries when it grows. A daemon therefore limits it, and keeps further leases
//! in a sharded table. A lease stays in the table that it was added to.

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::State;
use super::cursors::CursorKey;
use crate::sharded::ShardedTable;
use crate::types::{GroupId, LeaseId};

type LeasedCursors = SmallVec<[CursorKey; 1]>;

/// The leases for which the public table had no capacity.
pub(super) type OverflowLeases = ShardedTable<(LeaseId, LeasedCursors)>;

fn hash(lease: LeaseId) -> u64 {
    xxh3_64(&lease.0.to_le_bytes())
}

fn has_group(cursors: &[CursorKey], group: GroupId) -> bool {
    cursors.iter().any(|(_, other)| *other == group)
}

impl State {
    /// The cursors of a lease, which can have expired. `None` if no cursor has it.
    pub(in crate::broker) fn leased_cursors(&self, lease: LeaseId) -> Option<&[CursorKey]> {
        let overflow = || Some(&self.overflow_leases.find(hash(lease), |(id, _)| *id == lease)?.1);
        self.leases.get(&lease).or_else(overflow).map(SmallVec::as_slice)
    }

    pub(in crate::broker) fn all_leased_cursors(&self) -> impl Iterator<Item = &CursorKey> {
        self.leases.values().chain(self.overflow_leases.iter().map(|(_, cursors)| cursors)).flatten()
    }

    pub(super) fn lease_count(&self) -> usize {
        self.leases.len() + self.overflow_leases.len()
    }

    fn leased_cursors_mut(&mut self, lease: LeaseId) -> Option<&mut LeasedCursors> {
        match self.leases.get_mut(&lease) {
            Some(cursors) => Some(cursors),
            None => Some(&mut self.overflow_leases.find_mut(hash(lease), |(id, _)| *id == lease)?.1),
        }
    }

    /// Returns whether this is the lease's first cursor of its group.
    pub(super) fn add_to_lease(&mut self, lease: LeaseId, key: CursorKey) -> bool {
        if let Some(cursors) = self.leased_cursors_mut(lease) {
            let is_first = !has_group(cursors, key.1);
            cursors.push(key);
            return is_first;
        }
        let cursors = LeasedCursors::from_buf([key]);
        if self.is_plain_table_full(self.leases.len()) {
            self.overflow_leases.insert_unique(hash(lease), (lease, cursors), |(id, _)| hash(*id));
        } else {
            self.leases.insert(lease, cursors);
        }
        true
    }

    /// Returns whether this was the lease's last cursor of its group.
    pub(super) fn remove_from_lease(&mut self, lease: LeaseId, key: CursorKey) -> bool {
        let Some(cursors) = self.leased_cursors_mut(lease) else { return false };
        cursors.retain(|cursor| *cursor != key);
        let was_last = !has_group(cursors, key.1);
        if cursors.is_empty() {
            if self.leases.remove(&lease).is_none() {
                self.overflow_leases.remove(hash(lease), |(id, _)| *id == lease, |(id, _)| hash(*id));
            }
            self.ledger.uses.remove(&lease);
        }
        was_last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::bench::Bench;
    use crate::types::PartitionId;

    #[test]
    fn leases_beyond_the_public_table_are_found_extended_and_removed() {
        let mut bench = Bench::new();
        let state = &mut bench.core.state;
        state.allow_sharding(true);
        state.store.limits.resident = 3;
        let key = |partition: u128| (PartitionId(partition as u64), GroupId(1));
        assert!((0..10).all(|number| state.add_to_lease(LeaseId(number), key(number))));
        assert_eq!(
            (state.leases.len(), state.lease_count(), state.all_leased_cursors().count()),
            (3, 10, 10)
        );

        // The public table has capacity again, but the lease must not get a second entry.
        assert!(state.remove_from_lease(LeaseId(0), key(0)));
        assert!(!state.add_to_lease(LeaseId(9), key(99)));
        assert_eq!(state.leased_cursors(LeaseId(9)), Some(&[key(9), key(99)][..]));
        assert!(!state.remove_from_lease(LeaseId(9), key(99)));
        assert!((1..10).all(|number| state.remove_from_lease(LeaseId(number), key(number))));
        assert_eq!((state.lease_count(), state.leased_cursors(LeaseId(9))), (0, None));
    }
}
