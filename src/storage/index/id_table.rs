//! The hash table that finds a segment's messages by transaction id, with one cache miss per search.
//!
//! Ids are random, so nearly every search of a large table misses the processor's cache. A general hash table keeps its
//! tags apart from its entries, and its short tags make one search in ten read a row as well. Here a slot of 32 bits has
//! a row number in its low bits, and as much of the hash as fits above it. Collisions take the next free slot.
//!
//! Entries are never removed, and the table does not grow. At most two thirds of its slots are used, so a search ends.

/// The table. A slot of 0 is free; the others hold one more than a row number.
#[derive(Debug, Default)]
pub(super) struct IdTable {
    slots: Vec<u32>,
    /// The bits of a slot that hold the row.
    row_mask: u32,
}

impl IdTable {
    /// A table for the row numbers below `rows`.
    pub(super) fn with_capacity(rows: usize) -> IdTable {
        let slots = 2 * rows;
        IdTable { slots: vec![0; slots], row_mask: (slots.next_power_of_two() - 1) as u32 }
    }

    /// Every row number must be smaller than this. It has a third to spare, because segments vary in their counts.
    pub(super) fn capacity(&self) -> usize {
        self.slots.len() * 2 / 3
    }

    fn first_slot(&self, hash: u64) -> usize {
        (((hash >> 32) * self.slots.len() as u64) >> 32) as usize
    }

    /// Reads the slot at which a search begins. In a loop that does nothing else, the cache misses overlap.
    #[inline]
    pub(super) fn touch(&self, hash: u64) -> u32 {
        self.slots.get(self.first_slot(hash)).copied().unwrap_or(0)
    }

    /// The slot of the row that `is_same` accepts, with that row, or else the free slot for it.
    #[inline]
    fn search(&self, hash: u64, is_same: impl Fn(u32) -> bool) -> (usize, Option<u32>) {
        let mut at = self.first_slot(hash);
        while let Some(&slot @ 1..) = self.slots.get(at) {
            let row = (slot & self.row_mask) - 1;
            if (slot ^ hash as u32) & !self.row_mask == 0 && is_same(row) {
                return (at, Some(row));
            }
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
        (at, None)
    }

    #[inline]
    pub(super) fn find(&self, hash: u64, is_same: impl Fn(u32) -> bool) -> Option<u32> {
        self.search(hash, is_same).1
    }

    /// Enters a row, unless the table has a higher one that `is_same` accepts. Returns the row that it had.
    #[inline]
    pub(super) fn raise(&mut self, hash: u64, row: u32, is_same: impl Fn(u32) -> bool) -> Option<u32> {
        debug_assert!((row as usize) < self.capacity());
        let (at, found) = self.search(hash, is_same);
        let slot = self.slots.get_mut(at).expect("a table with capacity has a free slot");
        *slot = hash as u32 & !self.row_mask | (found.map_or(row, |found| found.max(row)) + 1);
        found
    }
}
