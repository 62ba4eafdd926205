//! A hash table that grows and shrinks one shard at a time (linear hashing).
//!
//! An ordinary table rehashes every entry when it doubles, which blocks the storage thread for tens of milliseconds at
//! a million entries. Here an insertion or removal rehashes about two thousand entries at most.

use hashbrown::HashTable;

/// Mean number of entries per shard above which a shard is split.
const SPLIT_LOAD: usize = 768;

/// Mean number of entries per shard below which two shards are merged.
const MERGE_LOAD: usize = SPLIT_LOAD / 4;

/// Hashes two numbers with one multiplication. This is enough only for keys that clients cannot choose.
#[inline]
pub fn mix(first: u64, second: u64) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;
    let product = u128::from(first ^ second.wrapping_mul(GOLDEN_RATIO)) * u128::from(GOLDEN_RATIO);
    product as u64 ^ (product >> 64) as u64
}

/// Consecutive ids whose entries are adjacent in a table. More would lengthen the searches.
const NEIGHBOURS: u64 = 8;

/// The hash of an id that the daemon assigns in ascending order, within an owner such as a consumer group.
///
/// Partitions are mostly used in the order of their creation. Consecutive ids therefore get adjacent slots of one shard,
/// and share the cache misses of a large table. The hash is small, so that an entry can store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighbourHash(u32);

impl NeighbourHash {
    #[inline]
    pub fn of(id: u64, owner: u64) -> NeighbourHash {
        NeighbourHash((mix(id / NEIGHBOURS, owner) / NEIGHBOURS * NEIGHBOURS + id % NEIGHBOURS) as u32)
    }

    /// The value for a [`ShardedTable`]. Neighbours differ only in the lowest bits, which select the slot, and in the
    /// highest seven, which `HashTable` compares before it reads an entry.
    #[inline]
    pub fn wide(self) -> u64 {
        let (block, place) = (u64::from(self.0) / NEIGHBOURS, u64::from(self.0) % NEIGHBOURS);
        mix(block, 1).wrapping_add(place | place << 57)
    }
}

/// The table. As with `HashTable`, the caller supplies hashes and equality.
#[derive(Debug)]
pub struct ShardedTable<T> {
    shards: Vec<HashTable<T>>,
    len: usize,
}

impl<T> Default for ShardedTable<T> {
    fn default() -> Self {
        ShardedTable { shards: Vec::new(), len: 0 }
    }
}

impl<T> ShardedTable<T> {
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.shards.iter().flatten()
    }

    /// Uses the middle bits of the hash, because `HashTable` uses the lowest and the highest.
    fn shard_of(&self, hash: u64) -> usize {
        let width = self.shards.len().next_power_of_two();
        let shard = (hash >> 32) as usize & (width - 1);
        if shard < self.shards.len() { shard } else { shard - width / 2 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn find(&self, hash: u64, eq: impl FnMut(&T) -> bool) -> Option<&T> {
        self.shards.get(self.shard_of(hash))?.find(hash, eq)
    }

    pub fn find_mut(&mut self, hash: u64, eq: impl FnMut(&T) -> bool) -> Option<&mut T> {
        let shard = self.shard_of(hash);
        self.shards.get_mut(shard)?.find_mut(hash, eq)
    }

    /// Inserts an entry that is not in the table.
    pub fn insert_unique(&mut self, hash: u64, value: T, hasher: impl Fn(&T) -> u64) {
        if self.shards.is_empty() {
            self.shards = vec![HashTable::new()];
        } else if self.len >= self.shards.len() * SPLIT_LOAD {
            let split = self.shard_of((self.shards.len() as u64) << 32);
            let fresh = || HashTable::with_capacity(SPLIT_LOAD);
            let entries = self.shards.get_mut(split).map(|shard| std::mem::replace(shard, fresh()));
            self.shards.push(fresh());
            self.redistribute(entries, &hasher);
        }
        self.put(hash, value, &hasher);
        self.len += 1;
    }

    pub fn remove(&mut self, hash: u64, eq: impl FnMut(&T) -> bool, hasher: impl Fn(&T) -> u64) -> Option<T> {
        let shard = self.shard_of(hash);
        let (value, _) = self.shards.get_mut(shard)?.find_entry(hash, eq).ok()?.remove();
        self.len -= 1;
        if self.shards.len() > 1 && self.len < self.shards.len() * MERGE_LOAD {
            let entries = self.shards.pop();
            self.redistribute(entries, &hasher);
        }
        Some(value)
    }

    fn redistribute(&mut self, entries: Option<HashTable<T>>, hasher: &impl Fn(&T) -> u64) {
        for value in entries.into_iter().flatten() {
            self.put(hasher(&value), value, hasher);
        }
    }

    fn put(&mut self, hash: u64, value: T, hasher: &impl Fn(&T) -> u64) {
        let shard = self.shard_of(hash);
        let shard = self.shards.get_mut(shard).expect("a table with entries has a shard for every hash");
        shard.insert_unique(hash, value, hasher);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn consecutive_ids_share_a_shard_and_all_ids_use_the_shards_evenly() {
        let hash = |id: &u64| NeighbourHash::of(*id, 3).wide();
        for step in [1, 7, 8, 1 << 20] {
            let mut table = ShardedTable::default();
            (0..100_000).map(|n| n * step).for_each(|id| table.insert_unique(hash(&id), id, hash));
            assert!(table.shards.iter().all(|shard| shard.len() < 3 * SPLIT_LOAD), "step {step}");
            assert!((800..808).all(|id| table.shard_of(hash(&id)) == table.shard_of(hash(&800))));
        }
    }

    #[test]
    fn growing_and_shrinking_keep_every_entry_and_rehash_few_at_a_time() {
        let hash = |key: u32| xxhash_rust::xxh3::xxh3_64(&key.to_le_bytes());
        let rehashed = Cell::new(0);
        let hasher = |key: &u32| {
            rehashed.set(rehashed.get() + 1);
            hash(*key)
        };
        let mut table = ShardedTable::default();
        assert_eq!(table.find(hash(1), |key| *key == 1), None);
        for key in 0..50_000 {
            table.insert_unique(hash(key), key, hasher);
            assert!(rehashed.take() < 4 * SPLIT_LOAD);
        }
        for key in 0..50_000 {
            assert_eq!(table.remove(hash(key), |other| *other == key, hasher), Some(key));
            assert_eq!(table.find(hash(key), |other| *other == key), None);
            assert!(rehashed.take() < 4 * SPLIT_LOAD);
        }
        assert_eq!((table.len(), table.shards.len()), (0, 1));
    }
}
