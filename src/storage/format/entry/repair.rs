//! What `combctl salvage` needs to find the entries that follow damage.

use super::{CRC_AT, Entry, MASK_FACTOR, PREFIX_BYTES, RESERVED, crc_mask, skip};
use crate::format::id_hash;
use crate::format::wire::crc_of;
use crate::types::{LogId, Offset, PartitionId};

/// The mask with which the checksum of the first entry in `bytes` is valid. It is 0 for an entry that is not bound.
#[must_use]
pub fn entry_mask(bytes: &[u8]) -> Option<u32> {
    let (prefix, body) = bytes.get(..skip(bytes).ok()?)?.split_at(PREFIX_BYTES);
    if body.first()? & RESERVED != 0 {
        return None;
    }
    let (length, stored) = prefix.split_at(CRC_AT);
    Some(crc_of(length, body) ^ u32::from_le_bytes(stored.try_into().ok()?))
}

/// The offset below 2^32 that has this mask in a partition. The mask grows by the low half of its factor with each offset.
#[must_use]
pub fn bound_offset(mask: u32, partition: PartitionId) -> Offset {
    let step = MASK_FACTOR as u32;
    // Each round of Newton's method doubles the correct bits of the inverse.
    let inverse = (0..4).fold(step, |it, _| it.wrapping_mul(2_u32.wrapping_sub(step.wrapping_mul(it))));
    Offset(mask.wrapping_sub(crc_mask(partition, Offset(0))).wrapping_mul(inverse).into())
}

/// The size of the entry with which `bytes` begin, if it has the hash of its id, and whether it is bound. A stored message is bound,
/// and a timer is not. A damaged entry seems to be bound, because any checksum fits some offset.
pub(crate) fn entry_at(bytes: &[u8], log: LogId) -> Option<(usize, bool)> {
    let mask = entry_mask(bytes)?;
    let (entry, size) = Entry::decode_at(bytes, PartitionId(0), bound_offset(mask, PartitionId(0))).ok()?;
    (entry.hash == id_hash(log, &entry.transaction_id)).then_some((size, mask != 0))
}

/// The position of the first such entry in `bytes` that `is_bound` or not.
#[must_use]
pub fn find_entry(bytes: &[u8], log: LogId, is_bound: bool) -> Option<usize> {
    (0..bytes.len())
        .find(|at| bytes.get(*at..).and_then(|rest| entry_at(rest, log)).is_some_and(|it| it.1 == is_bound))
}

/// The position and offset of the first entry in `bytes` that is bound to one of these offsets of a partition.
pub(crate) fn find_bound(
    bytes: &[u8],
    log: LogId,
    partition: PartitionId,
    offsets: &std::ops::Range<Offset>,
) -> Option<(usize, Offset)> {
    (0..bytes.len()).find_map(|at| {
        let rest = bytes.get(at..).filter(|rest| entry_at(rest, log).is_some())?;
        let mask = entry_mask(rest)?;
        let offset =
            (offsets.start.0..offsets.end.0).map(Offset).find(|it| crc_mask(partition, *it) == mask)?;
        Some((at, offset))
    })
}

/// The beginning of an entry of this size that a reader can pass over, but never decode. Its hash is its offset.
#[must_use]
pub fn invalid_entry(bytes: usize, offset: Offset) -> Vec<u8> {
    let mut entry = (bytes.saturating_sub(PREFIX_BYTES) as u32).to_le_bytes().to_vec();
    entry.resize(PREFIX_BYTES, 0);
    entry.push(RESERVED);
    entry.extend_from_slice(&offset.0.to_le_bytes());
    entry.resize(super::ENTRY_MIN_BYTES, 0);
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::bind;
    use crate::types::{IdHash, MessageId};

    #[test]
    fn the_mask_of_an_entry_gives_its_offset() {
        for (partition, offset) in [(1, 0), (77, 12_345), (4_000_000, u64::from(u32::MAX))] {
            let (partition, offset, mut entry) = (PartitionId(partition), Offset(offset), Vec::new());
            Entry::encode_unnamed(MessageId(1), IdHash(2), b"3", &mut entry);
            assert_eq!(entry_mask(&entry), Some(0));
            bind(&mut entry, partition, offset);
            assert_eq!(entry_mask(&entry).map(|mask| bound_offset(mask, partition)), Some(offset));
        }
    }
}
