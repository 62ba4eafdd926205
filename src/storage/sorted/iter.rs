//! Iterators over the chunks of a map. `Iterator::flatten` would generate several times as much code.

use std::slice;

/// A chunk and an index in it. The position after the last entry is the number of chunks and 0.
pub(super) type Position = (usize, usize);

/// The entries from `front` up to, but not including, `back`.
pub struct Iter<'a, K, V> {
    pub(super) chunks: &'a [Vec<(K, V)>],
    pub(super) front: Position,
    pub(super) back: Position,
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Iter { ..*self }
    }
}

#[inline]
fn is_before((chunk, index): Position, (other_chunk, other_index): Position) -> bool {
    chunk < other_chunk || (chunk == other_chunk && index < other_index)
}

#[expect(clippy::indexing_slicing, reason = "a position before `back` has an entry")]
impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if !is_before(self.front, self.back) {
            return None;
        }
        let (chunk, index) = self.front;
        let entries = &self.chunks[chunk][..];
        self.front = if index + 1 < entries.len() { (chunk, index + 1) } else { (chunk + 1, 0) };
        let (key, value) = &entries[index];
        Some((key, value))
    }
}

#[expect(
    clippy::indexing_slicing,
    reason = "a position after `front` follows an entry, and no chunk is empty"
)]
impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if !is_before(self.front, self.back) {
            return None;
        }
        self.back = match self.back {
            (chunk, 0) => (chunk - 1, self.chunks[chunk - 1].len() - 1),
            (chunk, index) => (chunk, index - 1),
        };
        let (key, value) = &self.chunks[self.back.0][self.back.1];
        Some((key, value))
    }
}

/// The items of one chunk after another.
pub struct Flat<Chunks, Items> {
    pub(super) chunks: Chunks,
    pub(super) items: Items,
}

impl<Chunks: Iterator<Item: IntoIterator<IntoIter = Items>>, Items: Iterator> Iterator
    for Flat<Chunks, Items>
{
    type Item = Items::Item;

    fn next(&mut self) -> Option<Items::Item> {
        loop {
            if let Some(item) = self.items.next() {
                return Some(item);
            }
            self.items = self.chunks.next()?.into_iter();
        }
    }
}

/// Defines an iterator over one half of each entry.
macro_rules! halves {
    ($($name:ident: $half:tt => $item:ident),*) => {$(
        pub struct $name<'a, K, V>(pub(super) Iter<'a, K, V>);

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                $name(self.0.clone())
            }
        }

        impl<K, V> Default for $name<'_, K, V> {
            fn default() -> Self {
                $name(Iter { chunks: &[], front: (0, 0), back: (0, 0) })
            }
        }

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = &'a $item;

            fn next(&mut self) -> Option<&'a $item> {
                Some(self.0.next()?.$half)
            }
        }

        impl<'a, K, V> DoubleEndedIterator for $name<'a, K, V> {
            fn next_back(&mut self) -> Option<&'a $item> {
                Some(self.0.next_back()?.$half)
            }
        }
    )*};
}

halves!(Keys: 0 => K, Values: 1 => V);

type ChunksMut<'a, T> = Flat<slice::IterMut<'a, Vec<T>>, slice::IterMut<'a, T>>;

pub struct IterMut<'a, K, V>(pub(super) ChunksMut<'a, (K, V)>);

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = self.0.next()?;
        Some((key, value))
    }
}
