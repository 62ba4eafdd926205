//! The map and the sort agree with those of the standard library.

use std::collections::BTreeMap;
use std::ops::Bound;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::map::CHUNK;
use super::{SharedSort as _, SortedMap};

#[test]
fn a_map_behaves_like_a_b_tree_while_it_grows_and_shrinks() {
    for (seed, keys) in [(1, 3), (2, CHUNK as u64 + 2), (3, 20 * CHUNK as u64)] {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut below = |end: u64| random.next_u64() % end;
        let (mut map, mut tree) = (SortedMap::new(), BTreeMap::new());
        for step in 0..12_000 {
            let (key, is_growing) = (below(keys), step % 4000 < 2000);
            match (below(8), is_growing) {
                (0..4, true) | (0, false) => assert_eq!(map.insert(key, step), tree.insert(key, step)),
                (4..7, true) => assert_eq!(map.entry(key).or_insert(step), tree.entry(key).or_insert(step)),
                (1, false) => assert_eq!(map.pop_first(), tree.pop_first()),
                (2, false) => assert_eq!(map.pop_last(), tree.pop_last()),
                _ => assert_eq!(map.remove(&key), tree.remove(&key)),
            }
            if step % 1500 == 0 {
                let keeps = |other: &u64, value: &mut u32| {
                    *value += 1;
                    !other.is_multiple_of(5) && other.abs_diff(key) > keys / 8
                };
                map.retain(keeps);
                tree.retain(keeps);
            }
            let (low, high) = (below(keys), below(2 * CHUNK as u64) + 1);
            assert_eq!((map.len(), map.get_mut(&low)), (tree.len(), tree.get_mut(&low)));
            if step % 8 == 0 {
                assert_eq!(map.floor_mut(&low), tree.range_mut(..=low).next_back());
                let mut bound = |key| match below(3) {
                    0 => Bound::Included(key),
                    1 => Bound::Excluded(key),
                    _ => Bound::Unbounded,
                };
                let range = (bound(low), bound(low + high));
                assert!(map.range(range).eq(tree.range(range)), "{range:?}");
                assert!(map.range(range).rev().eq(tree.range(range).rev()), "{range:?}");
            }
            if step % 500 == 0 {
                assert!(map.iter_mut().eq(tree.iter_mut()) && map.clone().into_iter().eq(tree.clone()));
                assert_eq!(map, tree.clone().into_iter().rev().collect());
            }
        }
    }
}

#[test]
fn the_shared_sort_is_stable() {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
    for len in 0..200 {
        let mut shared: Vec<_> = (0..len).map(|position| (random.next_u64() % 16, position)).collect();
        let mut standard = shared.clone();
        shared.shared_sort_by_key(|(key, _)| *key);
        standard.sort_by_key(|(key, _)| *key);
        assert_eq!(shared, standard);
    }
}
