//! The partitions of a queue: all their ids, and those in memory by name.
//!
//! An entry holds a hash of the name and the id, 12 bytes. The name itself is in the partition.

use comb_storage::format::table::IdSet;
use comb_storage::sharded::ShardedTable;
use comb_storage::types::PartitionId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Partition, State};

/// The hash of the name, and the halves of the id.
type Entry = [u32; 3];

/// Maximum names for `Names::candidates`: their table entries must stay in the cache until they are used.
pub(crate) const NAMES_TOGETHER: usize = 128;

/// The table.
#[derive(Debug, Default)]
pub struct Names {
    ids: IdSet,
    resident: ShardedTable<Entry>,
    /// Unknown to clients, so that they cannot choose names that collide.
    seed: u64,
}

fn id_of(&[_, low, high]: &Entry) -> PartitionId {
    PartitionId(u64::from(high) << 32 | u64::from(low))
}

/// The table also uses the high bits of a hash.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

impl Names {
    /// A table whose partitions, `ids`, are all on disk.
    pub(super) fn new(seed: u64, ids: IdSet) -> Names {
        Names { ids, resident: ShardedTable::default(), seed }
    }

    fn hash(&self, name: &str) -> u32 {
        (xxh3_64_with_seed(name.as_bytes(), self.seed) >> 32) as u32
    }

    pub(super) fn find<'p>(
        &self,
        name: &str,
        resident: impl Fn(PartitionId) -> Option<&'p Partition>,
    ) -> Option<PartitionId> {
        let hash = self.hash(name);
        let is_same =
            |entry: &Entry| entry[0] == hash && resident(id_of(entry)).is_some_and(|it| it.name == name);
        self.resident.find(spread(hash), is_same).map(id_of)
    }

    /// For each name, a partition whose name has the same hash. The caller compares the names.
    pub(crate) fn candidates<'a, 'p>(
        &self,
        state: &'p State,
        names: impl Iterator<Item = &'a str>,
    ) -> Vec<Option<&'p Partition>> {
        // In separate loops, the cache misses overlap.
        let hashes: Vec<u32> = names.map(|name| self.hash(name)).collect();
        let find = |hash| self.resident.find(spread(hash), |entry| entry[0] == hash).map(id_of);
        let ids: Vec<_> = hashes.into_iter().map(find).collect();
        ids.into_iter().map(|id| state.resident(id?)).collect()
    }

    /// Adds a partition under a name that no other one has.
    pub fn insert(&mut self, name: &str, id: PartitionId) {
        self.ids.insert(id);
        self.add_resident(name, id);
    }

    /// Removes a partition.
    pub fn remove(&mut self, name: &str, id: PartitionId) {
        if self.remove_resident(name, id) {
            self.ids.remove(id);
        }
    }

    pub(super) fn add_resident(&mut self, name: &str, id: PartitionId) {
        let hash = self.hash(name);
        self.resident
            .insert_unique(spread(hash), [hash, id.0 as u32, (id.0 >> 32) as u32], |entry| spread(entry[0]));
    }

    pub(super) fn remove_resident(&mut self, name: &str, id: PartitionId) -> bool {
        self.resident
            .remove(spread(self.hash(name)), |entry| id_of(entry) == id, |entry| spread(entry[0]))
            .is_some()
    }

    pub(crate) fn ids(&self) -> &IdSet {
        &self.ids
    }

    /// Includes the partitions in memory, and at most seven times as many others.
    pub(super) fn resident_ids(&self) -> IdSet {
        if 8 * self.resident_len() >= self.len() {
            self.ids.clone()
        } else {
            self.resident.iter().map(id_of).collect()
        }
    }

    pub(crate) fn resident_len(&self) -> usize {
        self.resident.len()
    }

    /// Whether any of them is only on disk.
    pub(crate) fn has_cold(&self) -> bool {
        self.resident_len() < self.len()
    }

    /// All partitions, in the order of their creation.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = PartitionId> {
        self.ids.iter()
    }

    /// Those that were created after this one, which need not exist, in the order of their creation.
    pub fn behind(&self, id: PartitionId) -> impl Iterator<Item = PartitionId> {
        self.ids.after(id)
    }

    /// How many.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ids.len() as usize
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_ordered_and_continues_after_a_removed_or_cold_partition() {
        let mut names = Names::new(7, IdSet::default());
        for id in [5, 4, 1 << 40, 2, 3, 1] {
            names.insert(&id.to_string(), PartitionId(id));
        }
        names.remove("4", PartitionId(4));
        names.remove("4", PartitionId(4));
        assert!(!names.has_cold() && names.remove_resident("3", PartitionId(3)) && names.has_cold());
        let listed = |after| names.behind(PartitionId(after)).map(|id| id.0).collect::<Vec<_>>();
        assert_eq!((listed(1), listed(4), names.len()), (vec![2, 3, 5, 1 << 40], vec![5, 1 << 40], 5));
    }
}
