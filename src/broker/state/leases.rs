//! The cursors that each lease covers.

use comb_storage::sharded::{ShardedTable, mix};
use comb_storage::types::{GroupId, LeaseId};
use smallvec::SmallVec;

use super::cursors::CursorKey;

type LeasedCursors = SmallVec<[CursorKey; 1]>;

/// The leases that some cursor carries, live or expired.
#[derive(Debug, Default)]
pub(crate) struct Leases(ShardedTable<(LeaseId, LeasedCursors)>);

/// The daemon assigns lease ids, so a client cannot choose ones that collide.
fn hash(lease: LeaseId) -> u64 {
    mix(lease.0 as u64, (lease.0 >> 64) as u64)
}

fn has_group(cursors: &[CursorKey], group: GroupId) -> bool {
    cursors.iter().any(|(_, other)| *other == group)
}

impl Leases {
    /// The cursors of a lease. `None` if no cursor has it.
    #[inline]
    pub(crate) fn get(&self, lease: &LeaseId) -> Option<&[CursorKey]> {
        Some(&self.0.find(hash(*lease), |(id, _)| id == lease)?.1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (LeaseId, &[CursorKey])> {
        self.0.iter().map(|(id, cursors)| (*id, cursors.as_slice()))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds a cursor to a lease, and returns whether it is the lease's first one of its group.
    pub(super) fn add(&mut self, lease: LeaseId, key: CursorKey) -> bool {
        if let Some((_, cursors)) = self.0.find_mut(hash(lease), |(id, _)| *id == lease) {
            let is_first = !has_group(cursors, key.1);
            cursors.push(key);
            return is_first;
        }
        self.0.insert_unique(hash(lease), (lease, LeasedCursors::from_buf([key])), |(id, _)| hash(*id));
        true
    }

    /// Removes a cursor from a lease.
    pub(super) fn remove(&mut self, lease: LeaseId, key: CursorKey) -> Removal {
        let Some((_, cursors)) = self.0.find_mut(hash(lease), |(id, _)| *id == lease) else {
            return Removal::default();
        };
        cursors.iter().position(|cursor| *cursor == key).map(|at| cursors.remove(at));
        let removal = Removal { was_last_of_group: !has_group(cursors, key.1), was_last: cursors.is_empty() };
        if removal.was_last {
            self.0.remove(hash(lease), |(id, _)| *id == lease, |(id, _)| hash(*id));
        }
        removal
    }
}

/// What the removal of a cursor meant for its lease.
#[derive(Debug, Default)]
pub(super) struct Removal {
    pub(super) was_last_of_group: bool,
    pub(super) was_last: bool,
}

#[cfg(test)]
impl Leases {
    pub(crate) fn contains_key(&self, lease: &LeaseId) -> bool {
        self.get(lease).is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::types::PartitionId;

    use super::*;

    #[test]
    fn a_lease_exists_until_its_last_cursor_is_removed() {
        let mut leases = Leases::default();
        let key = |partition: u128| (PartitionId(partition as u64), GroupId(1));
        assert!((0..5000).all(|number| leases.add(LeaseId(number), key(number))));
        assert!(!leases.add(LeaseId(9), key(99)));
        assert_eq!(leases.get(&LeaseId(9)), Some(&[key(9), key(99)][..]));
        assert!(!leases.remove(LeaseId(9), key(99)).was_last_of_group);
        assert!((0..5000).all(|number| leases.remove(LeaseId(number), key(number)).was_last));
        assert_eq!((leases.len(), leases.get(&LeaseId(9))), (0, None));
    }
}
