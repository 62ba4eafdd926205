//! Compressed sets of partition ids, built on Roaring bitmaps.

use std::ops::{Range, RangeInclusive};

use roaring::RoaringTreemap;

use crate::types::PartitionId;

/// A set of partition ids. A member takes at most about two bytes, and consecutive members almost nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct IdSet {
    pub(super) bits: RoaringTreemap,
    /// The cached number of members, because the bitmap counts them on every call.
    len: u64,
}

impl IdSet {
    pub(super) fn of(bits: RoaringTreemap) -> IdSet {
        IdSet { len: bits.len(), bits }
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn contains(&self, id: PartitionId) -> bool {
        self.len > 0 && self.bits.contains(id.0)
    }

    pub fn insert(&mut self, id: PartitionId) -> bool {
        let is_new = self.bits.insert(id.0);
        self.len += u64::from(is_new);
        is_new
    }

    pub fn remove(&mut self, id: PartitionId) -> bool {
        let was_member = self.len > 0 && self.bits.remove(id.0);
        self.len -= u64::from(was_member);
        was_member
    }

    pub fn first(&self) -> Option<PartitionId> {
        self.iter().next()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = PartitionId> {
        self.bits.iter().map(PartitionId)
    }

    /// The members above `id`, in ascending order.
    pub fn after(&self, id: PartitionId) -> impl Iterator<Item = PartitionId> {
        let mut members = self.bits.iter();
        members.advance_to(id.0.saturating_add(1));
        members.map(PartitionId)
    }

    pub(super) fn count_below(&self, id: PartitionId) -> u64 {
        id.0.checked_sub(1).map_or(0, |last| self.bits.rank(last))
    }

    /// Returns the member at index `rank` in ascending order, counted from 0.
    pub(super) fn nth(&self, rank: u64) -> Option<PartitionId> {
        self.bits.select(rank).map(PartitionId)
    }

    /// Iterates over the members in a range. Each step is a search, so use this only to take a few from either end.
    pub fn within(&self, range: Range<PartitionId>) -> impl DoubleEndedIterator<Item = PartitionId> {
        (self.count_below(range.start)..self.count_below(range.end)).filter_map(|rank| self.nth(rank))
    }

    pub fn count_within(&self, range: Range<PartitionId>) -> u64 {
        self.count_below(range.end).saturating_sub(self.count_below(range.start))
    }

    pub fn insert_range(&mut self, range: RangeInclusive<PartitionId>) {
        self.len += self.bits.insert_range(range.start().0..=range.end().0);
    }

    pub fn remove_range(&mut self, range: RangeInclusive<PartitionId>) {
        self.len -= self.bits.remove_range(range.start().0..=range.end().0);
    }

    pub fn add_all(&mut self, other: &IdSet) {
        if !other.is_empty() {
            self.bits |= &other.bits;
            self.len = self.bits.len();
        }
    }

    pub fn remove_all(&mut self, other: &IdSet) {
        self.bits -= &other.bits;
        self.len = self.bits.len();
    }

    /// It copies only the smaller set, whereas `&` on two references copies the larger one.
    pub fn intersection(&self, other: &IdSet) -> IdSet {
        let (smaller, larger) = if self.len <= other.len { (self, other) } else { (other, self) };
        IdSet::of(smaller.bits.clone() & &larger.bits)
    }

    /// Converts the bitmap to its smallest representation.
    pub fn compact(&mut self) {
        self.bits.optimize();
    }

    /// Estimates the memory use in bytes.
    pub fn bytes(&self) -> u64 {
        self.bits.serialized_size() as u64
    }
}

impl FromIterator<PartitionId> for IdSet {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(ids: I) -> IdSet {
        IdSet::of(ids.into_iter().map(|id| id.0).collect())
    }
}
