//! An ordered map from messages to values, for keys that mostly have consecutive offsets.
//!
//! A batch takes one or two tree entries instead of one per message, and a message is found in its block by subtraction.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use comb_storage::types::Offset;

use super::places::MessageKey;

/// Offsets per block. It bounds the cost of an insertion out of order.
const BLOCK_OFFSETS: u64 = 256;

/// Sorted by offset, and never empty.
type Block<V> = VecDeque<(Offset, V)>;

#[derive(Debug)]
pub(super) struct MessageMap<V>(BTreeMap<MessageKey, Block<V>>);

impl<V> Default for MessageMap<V> {
    fn default() -> Self {
        MessageMap(BTreeMap::new())
    }
}

fn block_of(&(group, partition, offset): &MessageKey) -> MessageKey {
    (group, partition, Offset(offset.0 - offset.0 % BLOCK_OFFSETS))
}

/// The position of an offset, or where to insert it.
fn search<V>(block: &Block<V>, offset: Offset) -> Result<usize, usize> {
    let distance = block.front().and_then(|(first, _)| offset.0.checked_sub(first.0));
    let Some(guess) = distance.and_then(|distance| usize::try_from(distance).ok()) else { return Err(0) };
    match (block.get(guess), block.back()) {
        (Some((found, _)), _) if *found == offset => Ok(guess),
        (_, Some((last, _))) if *last < offset => Err(block.len()),
        _ => block.binary_search_by_key(&offset, |(known, _)| *known),
    }
}

impl<V: Copy> MessageMap<V> {
    pub(super) fn get(&self, key: &MessageKey) -> Option<V> {
        let block = self.0.get(&block_of(key))?;
        block.get(search(block, key.2).ok()?).map(|(_, value)| *value)
    }

    pub(super) fn insert(&mut self, key: MessageKey, value: V) {
        let block = self.0.entry(block_of(&key)).or_default();
        match search(block, key.2) {
            Ok(at) => block.get_mut(at).into_iter().for_each(|known| known.1 = value),
            Err(at) if at == block.len() => block.push_back((key.2, value)),
            Err(at) => block.insert(at, (key.2, value)),
        }
    }

    pub(super) fn remove(&mut self, key: &MessageKey) {
        let Entry::Occupied(mut block) = self.0.entry(block_of(key)) else { return };
        match search(block.get(), key.2) {
            Ok(_) if block.get().len() == 1 => _ = block.remove(),
            Ok(0) => _ = block.get_mut().pop_front(),
            Ok(at) => _ = block.get_mut().remove(at),
            Err(_) => {}
        }
    }

    /// Removes the entries of one group and partition up to `last`, and passes their values to `each` in order.
    pub(super) fn remove_through(&mut self, last: MessageKey, mut each: impl FnMut(V)) {
        while let Some((&key, block)) = self.0.range_mut((last.0, last.1, Offset(0))..=last).next() {
            let end = block.partition_point(|(offset, _)| *offset <= last.2);
            block.drain(..end).for_each(|(_, value)| each(value));
            if !block.is_empty() {
                return;
            }
            self.0.remove(&key);
        }
    }

    /// The entries of a range, in order. Its start must not be after its end.
    pub(super) fn range(&self, keys: RangeInclusive<MessageKey>) -> impl Iterator<Item = (MessageKey, V)> {
        let (first, last) = keys.into_inner();
        self.0.range(block_of(&first)..=last).flat_map(move |(&(group, partition, _), block)| {
            let start = block.partition_point(|(offset, _)| (group, partition, *offset) < first);
            let end = block.partition_point(|(offset, _)| (group, partition, *offset) <= last);
            block.range(start..end).map(move |(offset, value)| ((group, partition, *offset), *value))
        })
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::io::sim::Chance;
    use comb_storage::types::{GroupId, PartitionId};

    use super::*;

    fn key(random: &mut Chance) -> MessageKey {
        // Both sides of a block boundary, and both ends of the offsets.
        let offset = (random.below(2) * BLOCK_OFFSETS + random.below(10)).wrapping_sub(5);
        (GroupId(random.below(2)), PartitionId(random.below(2)), Offset(offset))
    }

    #[test]
    fn it_behaves_like_a_b_tree_and_frees_empty_blocks() {
        let (mut map, mut model, random) = (MessageMap::default(), BTreeMap::new(), &mut Chance(1));
        for value in 0..10_000 {
            let (changed, one, other) = (key(random), key(random), key(random));
            if random.below(50) == 0 {
                let mut removed = Vec::new();
                map.remove_through(changed, |value| removed.push(value));
                let keys = (changed.0, changed.1, Offset(0))..=changed;
                assert!(model.range(keys.clone()).map(|(_, value)| value).eq(&removed));
                model.retain(|key, _| !keys.contains(key));
            } else if random.below(2) == 0 {
                map.insert(changed, value);
                model.insert(changed, value);
            } else {
                map.remove(&changed);
                model.remove(&changed);
            }
            assert_eq!(map.get(&one), model.get(&one).copied());
            let keys = one.min(other)..=one.max(other);
            assert!(map.range(keys.clone()).eq(model.range(keys).map(|(key, value)| (*key, *value))));
        }
        model.keys().for_each(|key| map.remove(key));
        assert!(map.0.is_empty());
    }
}
