//! A sorted vector of keys and values. It is split into chunks, so that a change moves few entries however large it is.

#![expect(clippy::indexing_slicing, reason = "positions come from a search, and no chunk is empty")]

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::{Bound, RangeBounds};
use std::{fmt, mem, vec};

use super::iter::{Flat, Iter, IterMut, Keys, Position, Values};

/// The maximum number of entries in a chunk. A full one is split in two.
pub(super) const CHUNK: usize = 64;

/// An ordered map whose methods behave like those of `BTreeMap`, except that a reversed range is empty.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The first number below `end` for which `is_before` is false, or else `end`.
#[inline]
fn first_not(mut end: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let mut start = 0;
    while start < end {
        let middle = (start + end) / 2;
        if is_before(middle) {
            start = middle + 1;
        } else {
            end = middle;
        }
    }
    start
}

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        SortedMap { chunks: Vec::new(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { chunks: &self.chunks, front: (0, 0), back: (self.chunks.len(), 0) }
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(Flat { chunks: self.chunks.iter_mut(), items: [].iter_mut() })
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at((0, 0))) }
    }

    pub(crate) fn pop_last(&mut self) -> Option<(K, V)> {
        let chunk = self.chunks.len().checked_sub(1)?;
        Some(self.remove_at((chunk, self.chunks[chunk].len() - 1)))
    }

    pub fn retain(&mut self, mut keeps: impl FnMut(&K, &mut V) -> bool) {
        self.retain_by(&mut keeps);
    }

    fn retain_by(&mut self, keeps: &mut dyn FnMut(&K, &mut V) -> bool) {
        let (mut chunk, mut index) = (0, 0);
        while let Some(entries) = self.chunks.get_mut(chunk) {
            match entries.get_mut(index).map(|(key, value)| keeps(key, value)) {
                Some(true) => index += 1,
                // If that removes the chunk, the index is 0 and the next chunk takes its place.
                Some(false) => drop(self.remove_at((chunk, index))),
                None => (chunk, index) = (chunk + 1, 0),
            }
        }
    }

    fn insert_at(&mut self, (mut chunk, mut index): Position, entry: (K, V)) -> &mut V {
        if self.chunks.is_empty() {
            self.chunks.insert(0, Vec::new());
        } else if chunk == self.chunks.len() {
            (chunk, index) = (chunk - 1, self.chunks[chunk - 1].len());
        }
        if self.chunks[chunk].len() == CHUNK {
            let upper = self.chunks[chunk].split_off(CHUNK / 2);
            self.chunks.insert(chunk + 1, upper);
            if index > CHUNK / 2 {
                (chunk, index) = (chunk + 1, index - CHUNK / 2);
            }
        }
        self.len += 1;
        let entries = &mut self.chunks[chunk];
        entries.insert(index, entry);
        &mut entries[index].1
    }

    /// Frees spare capacity too, so that the memory follows the number of entries.
    fn remove_at(&mut self, (chunk, index): Position) -> (K, V) {
        self.len -= 1;
        let entries = &mut self.chunks[chunk];
        let entry = entries.remove(index);
        if entries.is_empty() {
            self.chunks.remove(chunk);
        } else if 4 * entries.len() < entries.capacity() {
            entries.shrink_to(2 * entries.len());
        }
        entry
    }

    /// The position of a key and true, or else the position of the next larger key and false.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (Position, bool)
    where
        K: Borrow<Q>,
    {
        let chunks = &self.chunks[..];
        let Some(last) = chunks.len().checked_sub(1) else { return ((0, 0), false) };
        // Most keys are numbers that grow, and the newest is wanted most often.
        let newest = chunks[last].len() - 1;
        match key.cmp(chunks[last][newest].0.borrow()) {
            Ordering::Equal => return ((last, newest), true),
            Ordering::Greater => return ((last + 1, 0), false),
            Ordering::Less => {}
        }
        let chunk = first_not(last, |at| chunks[at + 1][0].0.borrow().cmp(key).is_le());
        let entries = &chunks[chunk][..];
        let index = first_not(entries.len(), |at| entries[at].0.borrow().cmp(key).is_lt());
        match entries.get(index) {
            Some((found, _)) => ((chunk, index), found.borrow() == key),
            None => ((chunk + 1, 0), false),
        }
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let ((chunk, index), true) = self.find(key) else { return None };
        let (key, value) = &self.chunks[chunk][index];
        Some((key, value))
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(self.get_key_value(key)?.1)
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let ((chunk, index), true) = self.find(key) else { return None };
        Some(&mut self.chunks[chunk][index].1)
    }

    /// The entry with the largest key up to this one.
    pub fn floor_mut(&mut self, key: &K) -> Option<(&K, &mut V)>
    where
        K: Ord,
    {
        let mut below = self.between(Bound::Unbounded, Bound::Included(key));
        below.next_back()?;
        let (chunk, index) = below.back;
        let (key, value) = &mut self.chunks[chunk][index];
        Some((key, value))
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).1
    }

    pub(crate) fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let (position, true) = self.find(key) else { return None };
        Some(self.remove_at(position))
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.between(range.start_bound(), range.end_bound())
    }

    fn between<Q: Ord + ?Sized>(&self, start: Bound<&Q>, end: Bound<&Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let after = |key| match self.find(key) {
            ((chunk, index), true) if index + 1 == self.chunks[chunk].len() => (chunk + 1, 0),
            ((chunk, index), is_found) => (chunk, index + usize::from(is_found)),
        };
        let front = match start {
            Bound::Included(key) => self.find(key).0,
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => (0, 0),
        };
        let back = match end {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => self.find(key).0,
            Bound::Unbounded => (self.chunks.len(), 0),
        };
        Iter { chunks: &self.chunks, front, back }
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (position @ (chunk, index), is_found) = self.find(&key);
        if is_found {
            return Some(mem::replace(&mut self.chunks[chunk][index].1, value));
        }
        self.insert_at(position, (key, value));
        None
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        let (position, is_found) = self.find(&key);
        Entry { map: self, position, missing: if is_found { None } else { Some(key) } }
    }
}

/// The place of a key, which may have no value yet.
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    position: Position,
    missing: Option<K>,
}

impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        match self.missing {
            Some(key) => self.map.insert_at(self.position, (key, value())),
            None => &mut self.map.chunks[self.position.0][self.position.1].1,
        }
    }

    /// Like `or_insert_with`, but it inserts nothing if `value` returns `None`.
    pub fn or_try_insert_with(self, value: impl FnOnce() -> Option<V>) -> Option<&'a mut V> {
        Some(match self.missing {
            Some(key) => self.map.insert_at(self.position, (key, value()?)),
            None => &mut self.map.chunks[self.position.0][self.position.1].1,
        })
    }

    pub fn and_modify(self, change: impl FnOnce(&mut V)) -> Self {
        if self.missing.is_none() {
            change(&mut self.map.chunks[self.position.0][self.position.1].1);
        }
        self
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = Flat<vec::IntoIter<Vec<(K, V)>>, vec::IntoIter<(K, V)>>;

    fn into_iter(self) -> Self::IntoIter {
        Flat { chunks: self.chunks.into_iter(), items: vec::IntoIter::default() }
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> std::ops::Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: serde::Serialize, V: serde::Serialize> serde::Serialize for SortedMap<K, V> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<'de, K: serde::Deserialize<'de> + Ord, V: serde::Deserialize<'de>> serde::Deserialize<'de>
    for SortedMap<K, V>
{
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(std::collections::BTreeMap::deserialize(deserializer)?.into_iter().collect())
    }
}

#[cfg(feature = "schema")]
impl<K: schemars::JsonSchema, V: schemars::JsonSchema> schemars::JsonSchema for SortedMap<K, V> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        std::collections::BTreeMap::<K, V>::schema_name()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        std::collections::BTreeMap::<K, V>::json_schema(generator)
    }
}
