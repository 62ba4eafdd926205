//! The parity of a commit's records, from which a salvage computes the bytes of one damaged block (`docs/adr/0109`).
//!
//! The records are cut into pieces of a block's size, and the parity is the XOR of all pieces. A block of the file has at most one
//! byte of each position in a piece, wherever the records start. A hash shows which block it was, and that the result is right.

use xxhash_rust::xxh3::xxh3_64;

use crate::format::wire::FieldReader;
use crate::format::{BLOCK_BYTES, DecodeError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parity {
    bytes: u32,
    hash: u64,
    /// Shorter than a block if the records are.
    pieces: Vec<u8>,
}

fn add(sum: &mut [u8], records: &[u8]) {
    for piece in records.chunks(BLOCK_BYTES) {
        sum.iter_mut().zip(piece).for_each(|(sum, byte)| *sum ^= byte);
    }
}

impl Parity {
    pub(super) fn of(records: &[u8]) -> Parity {
        let mut pieces = vec![0; records.len().min(BLOCK_BYTES)];
        add(&mut pieces, records);
        Parity { bytes: records.len() as u32, hash: xxh3_64(records), pieces }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.bytes.to_le_bytes());
        out.extend_from_slice(&self.hash.to_le_bytes());
        out.extend_from_slice(&self.pieces);
    }

    pub(super) fn decode(reader: &mut FieldReader<'_>) -> Result<Parity, DecodeError> {
        let (bytes, hash) = (reader.u32()?, reader.u64()?);
        Ok(Parity { bytes, hash, pieces: reader.bytes((bytes as usize).min(BLOCK_BYTES))?.to_vec() })
    }

    /// The size of the records.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// The records, if the parity is a copy of them.
    #[must_use]
    pub fn copy(&self) -> Option<&[u8]> {
        (self.pieces.len() == self.bytes as usize).then_some(&self.pieces)
    }

    /// The records that start at `start` in a frame, if only one of these blocks of it is damaged.
    #[must_use]
    pub fn repair(&self, frame: &[u8], start: usize, mut blocks: std::ops::Range<usize>) -> Option<Vec<u8>> {
        let mut frame = frame.get(..frame.len().min(start + self.bytes as usize))?.to_vec();
        // A frame can end in zeros, which a scan takes for unused space.
        frame.resize(start + self.bytes as usize, 0);
        let (mut records, mut errors) = (frame.split_off(start), self.pieces.clone());
        add(&mut errors, &records);
        let flip = |records: &mut [u8], block: usize| {
            let [from, to] = [block, block + 1].map(|it| (it * BLOCK_BYTES).saturating_sub(start));
            for (at, byte) in records.iter_mut().enumerate().take(to).skip(from) {
                *byte ^= errors.get(at % BLOCK_BYTES).copied().unwrap_or(0);
            }
        };
        let is_repaired = blocks.any(|block| {
            flip(&mut records, block);
            xxh3_64(&records) == self.hash || {
                flip(&mut records, block);
                false
            }
        });
        is_repaired.then_some(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_one_block_is_repaired_and_two_are_not() {
        let records: Vec<u8> = (0..3 * BLOCK_BYTES + 17).map(|at| (at % 251) as u8).collect();
        let parity = Parity::of(&records);
        for start in [160, BLOCK_BYTES - 1, BLOCK_BYTES + 9] {
            let mut frame = [vec![1; start], records.clone()].concat();
            let blocks = frame.len().div_ceil(BLOCK_BYTES);
            for block in 0..blocks {
                let mut damaged = frame.clone();
                damaged.iter_mut().skip(block * BLOCK_BYTES).take(BLOCK_BYTES).for_each(|byte| *byte = 0xAB);
                assert_eq!(
                    parity.repair(&damaged, start, 0..blocks).as_ref(),
                    Some(&records),
                    "{start} {block}"
                );
            }
            frame.iter_mut().skip(BLOCK_BYTES).take(2 * BLOCK_BYTES).for_each(|byte| *byte = 0xAB);
            assert_eq!(parity.repair(&frame, start, 0..blocks), None);
        }
    }
}
