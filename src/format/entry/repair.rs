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

/// The position of the first entry in `bytes` that has the hash of its id. A stored message `is_bound`, and a timer is not.
#[must_use]
pub fn find_entry(bytes: &[u8], log: LogId, is_bound: bool) -> Option<usize> {
    let is_entry = |rest: &[u8]| {
        let offset = bound_offset(entry_mask(rest).filter(|mask| (*mask != 0) == is_bound)?, PartitionId(0));
        let (entry, _) = Entry::decode_at(rest, PartitionId(0), offset).ok()?;
        Some(entry.hash == id_hash(log, &entry.transaction_id))
    };
    (0..bytes.len()).find(|at| bytes.get(*at..).and_then(is_entry) == Some(true))
}

/// The beginning of an entry of this size that a reader can pass over, but never decode. Its hash is its offset.
#[cfg(feature = "unstable")]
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
