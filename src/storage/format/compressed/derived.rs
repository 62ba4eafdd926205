//! Removes the checksums and transaction id hashes from the runs of a slice before compression. They are
//! incompressible, but can be computed again from the other bytes.
//!
//! Each such field is combined by XOR with its expected value, which normally leaves zeros. The layout of the runs is
//! read only from bytes that this does not change, so `restore` reverses `remove` for any input, even a corrupt one.

use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::format::entry::crc_mask;
use crate::format::frame::FRAME_HEADER_BYTES;
use crate::format::run::RUN_HEADER_BYTES;
use crate::format::uuid_text;
use crate::format::wire::{FieldReader, crc_of};
use crate::types::{Offset, PartitionId};

/// Replaces the checksums and hashes in `slice` with zeros if they are correct. `seed` is the low 64 bits of the log
/// id.
pub(super) fn remove(slice: &mut [u8], seed: u64) {
    toggle_runs(slice, seed, true);
}

pub(super) fn restore(slice: &mut [u8], seed: u64) {
    toggle_runs(slice, seed, false);
}

fn xor<const N: usize>(bytes: &mut [u8], at: usize, value: [u8; N]) -> Option<()> {
    bytes.get_mut(at..at + N)?.iter_mut().zip(value).for_each(|(byte, value)| *byte ^= value);
    Some(())
}

/// Applies the XOR to each run of a slice. `is_original` is true for `remove` and false for `restore`. It stops at the
/// first run or entry that is incomplete, and at the first bare or packed run.
fn toggle_runs(mut rest: &mut [u8], seed: u64, is_original: bool) -> Option<()> {
    if rest.starts_with(b"CbFr") {
        rest.split_off_mut(..FRAME_HEADER_BYTES)?;
    }
    loop {
        let header = rest
            .split_off_mut(..RUN_HEADER_BYTES)
            .filter(|header| matches!(header, [b'R', 0 | 1 | 8 | 9, ..]))?;
        let crc = crc_of(header.get(..4)?, header.get(8..)?);
        xor(header, 4, crc.to_le_bytes())?;
        let mut fields = FieldReader::new("run", header.get(8..)?);
        let (partition, base) = (PartitionId(fields.u64().ok()?), fields.u64().ok()?);
        let (_times, count) = (fields.u128().ok()?, fields.u32().ok()?);
        for number in 0..u64::from(count) {
            let length = u32::from_le_bytes(*rest.first_chunk()?) as usize;
            let entry = rest.split_off_mut(..8 + length)?;
            let hash = id_hash(entry, seed)?.to_le_bytes();
            // The CRC-32 covers the original hash, so the hash is restored before it is computed, or removed
            // afterwards.
            if !is_original {
                xor(entry, 9, hash)?;
            }
            let crc = crc_of(entry.get(..4)?, entry.get(8..)?)
                ^ crc_mask(partition, Offset(base.wrapping_add(number)));
            xor(entry, 4, crc.to_le_bytes())?;
            if is_original {
                xor(entry, 9, hash)?;
            }
        }
    }
}

fn id_hash(entry: &[u8], seed: u64) -> Option<u128> {
    let mut fields = FieldReader::new("entry", entry.get(8..)?);
    let (flags, _hash, id) = (fields.u8().ok()?, fields.u128().ok()?, fields.u128().ok()?);
    let uuid = match flags & 3 {
        0 => id,
        1 => fields.u128().ok()?,
        _ => {
            let length = fields.u16().ok()?;
            return Some(xxh3_128_with_seed(fields.bytes(length.into()).ok()?, seed));
        }
    };
    let mut text = [0; uuid_text::BYTES];
    uuid_text::write(uuid, &mut text);
    Some(xxh3_128_with_seed(&text, seed))
}
