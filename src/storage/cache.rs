//! A cache with a limit on the total weight of its entries.
//!
//! The oldest entry is evicted first. A read changes nothing, so readers can share a lock. Pools that lend their entries, or that
//! must evict the least recently used one, cannot use it.

use std::collections::VecDeque;
use std::hash::Hash;

use hashbrown::{Equivalent, HashMap};

pub struct Cache<K, V> {
    entries: HashMap<K, V>,
    /// Each key with its weight, oldest first.
    order: VecDeque<(K, usize)>,
    weight: usize,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Cache { entries: HashMap::new(), order: VecDeque::new(), weight: 0 }
    }
}

impl<K: Clone + Eq + Hash, V: Clone> Cache<K, V> {
    pub fn get(&self, key: &(impl Hash + Equivalent<K> + ?Sized)) -> Option<V> {
        self.entries.get(key).cloned()
    }

    /// Adds an entry unless it alone exceeds the limit. A key must always have the same weight.
    pub fn insert(&mut self, key: K, value: V, weight: usize, limit: usize) {
        if weight <= limit && self.entries.insert(key.clone(), value).is_none() {
            self.order.push_back((key, weight));
            self.weight += weight;
        }
        while self.weight > limit
            && let Some((oldest, weight)) = self.order.pop_front()
        {
            self.entries.remove(&oldest);
            self.weight -= weight;
        }
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&K) -> bool) {
        self.entries.retain(|key, _| keeps(key));
        self.order.retain(|(key, _)| keeps(key));
        self.weight = self.order.iter().map(|(_, weight)| weight).sum();
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_oldest_entries_are_evicted_at_the_limit() {
        let mut cache = super::Cache::default();
        for (key, weight) in [(0, 3), (1, 3), (2, 3), (2, 3), (3, 3), (4, 10)] {
            cache.insert(key, key, weight, 9);
        }
        cache.retain(|key| *key != 2);
        cache.insert(5, 5, 3, 9);
        assert_eq!((0..6).filter_map(|key| cache.get(&key)).collect::<Vec<_>>(), [1, 3, 5]);
    }
}
