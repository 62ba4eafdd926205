//! The rows of dead letters in partition tables (`docs/adr/0070`). Their keys ascend in order of failure, and are above
//! all partition ids.

use std::ops::Range;

use super::ids::IdSet;
use super::summary::Pairs;
use crate::format::DecodeError;
use crate::format::delta::{DeadLetterDef, Delta};
use crate::format::record::Record;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{Offset, PartitionId, QueueId};

/// The key of a dead letter's row. It has the same type as a partition's key, so that loads and merges treat both kinds
/// of rows alike.
pub type RowKey = PartitionId;

pub const FIRST_LETTER: RowKey = PartitionId(1 << 63);
/// An exclusive upper bound for the keys of all rows.
pub const END: RowKey = PartitionId(u64::MAX);

pub fn is_letter(key: RowKey) -> bool {
    key >= FIRST_LETTER
}

/// The row of a dead letter, with its complete reason. It includes the partition's name, so that reading the dead
/// letter does not require loading the partition.
#[derive(Debug)]
pub struct LetterRow<'a> {
    pub queue: QueueId,
    pub partition_name: &'a str,
    pub def: DeadLetterDef<'a>,
}

impl<'a> LetterRow<'a> {
    pub fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.queue.0);
        put_varint_text(out, self.partition_name);
        Delta::DeadLetter(self.def).encode(out);
    }

    pub fn decode(bytes: &'a [u8]) -> Result<LetterRow<'a>, DecodeError> {
        let mut reader = FieldReader::new("stored dead letter", bytes);
        let (queue, partition_name) = (QueueId(reader.varint()?), reader.varint_text("partition")?);
        let mut rest = reader.rest();
        match Record::decode(&mut rest)? {
            Record::Delta(Delta::DeadLetter(def)) if rest.is_empty() => {
                Ok(LetterRow { queue, partition_name, def })
            }
            _ => Err(reader.field("record in a row of this size", bytes.len() as u64)),
        }
    }
}

/// Converts an offset to the element type of an `IdSet`.
fn member(offset: Offset) -> PartitionId {
    PartitionId(offset.0)
}

impl Pairs {
    /// Returns whether `offset` is above all offsets in the set, as `push` requires.
    pub fn accepts(&self, offset: Offset) -> bool {
        self.offsets.bits.max() < Some(offset.0)
    }

    /// Adds a pair. Its offset and its row key must both be higher than those of all earlier pairs.
    pub fn push(&mut self, offset: Offset, row: RowKey) {
        self.offsets.insert(member(offset));
        self.rows.insert(row);
    }

    pub fn remove(&mut self, offset: Offset, row: RowKey) {
        if self.rows.remove(row) {
            self.offsets.remove(member(offset));
        }
    }

    pub fn row_at(&self, offset: Offset) -> Option<RowKey> {
        self.offsets
            .contains(member(offset))
            .then(|| self.rows.nth(self.offsets.count_below(member(offset))))?
    }

    pub fn offsets_in(&self, range: &Range<Offset>) -> impl DoubleEndedIterator<Item = Offset> + use<'_> {
        self.offsets.within(member(range.start)..member(range.end)).map(|offset| Offset(offset.0))
    }

    /// Like `offsets_in(range).next()`, without counting the offsets before it.
    pub fn first_in(&self, range: &Range<Offset>) -> Option<Offset> {
        let mut offsets = self.offsets.bits.iter();
        offsets.advance_to(range.start.0);
        offsets.next().map(Offset).filter(|offset| range.contains(offset))
    }

    pub fn count_in(&self, range: &Range<Offset>) -> u64 {
        self.offsets
            .count_below(member(range.end))
            .saturating_sub(self.offsets.count_below(member(range.start)))
    }

    /// Keeps the pairs whose row is in `live`.
    pub fn retain(&mut self, live: &IdSet) {
        let rows = self.rows.intersection(live);
        if rows.len() < self.rows.len() {
            let kept = self.offsets.iter().zip(self.rows.iter()).filter(|(_, row)| rows.contains(*row));
            let offsets = kept.take(rows.len() as usize).map(|(offset, _)| offset).collect();
            *self = Pairs { offsets, rows };
        }
    }

    /// Estimates the memory use in bytes. The constant covers the first node of each set, which dominates for few
    /// pairs.
    pub fn bytes(&self) -> u64 {
        1000 + 4 * self.rows.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_offset_in_a_range_is_that_of_the_full_list() {
        let offsets = (3..10_000).chain((70_000..200_000).step_by(7)).chain([1 << 32, 1 << 40]);
        let mut pairs = Pairs::default();
        offsets.zip(0..).for_each(|(offset, row)| pairs.push(Offset(offset), PartitionId(row)));
        let bounds = [0, 3, 4, 9999, 10_000, 65_536, 70_001, 70_007, 300_000, 1 << 32, 1 << 33, u64::MAX];
        for _ in 0..2 {
            for range in bounds.iter().flat_map(|start| bounds.map(|end| Offset(*start)..Offset(end))) {
                assert_eq!(pairs.first_in(&range), pairs.offsets_in(&range).next(), "{range:?}");
            }
            pairs.offsets.compact();
        }
    }
}
