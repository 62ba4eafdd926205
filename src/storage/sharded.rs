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
