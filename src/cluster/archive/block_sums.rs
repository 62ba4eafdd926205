//! The checksums of the blocks of a log object, which show a salvage what is intact in a damaged one.
//!
//! They follow the object in blocks of their own, where other readers expect padding. Damage to one block therefore leaves either
//! the whole object or all its sums.

use std::ops::Range;

use bytes::Bytes;
use comb_storage::io::BLOCK_BYTES;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A smaller object has too little to save.
const BLOCKS_MIN: usize = 3;

const SUM_BYTES: usize = 4;

fn sum(name: &str, number: usize, block: &[u8]) -> [u8; SUM_BYTES] {
    (xxh3_64_with_seed(block, xxh3_64(name.as_bytes()) ^ number as u64) as u32).to_le_bytes()
}

/// Pads an encoded object to whole blocks, and adds their sums.
pub(super) fn append(name: &str, parts: &mut Vec<Bytes>) {
    let bytes: usize = parts.iter().map(Bytes::len).sum();
    if bytes.div_ceil(BLOCK_BYTES) < BLOCKS_MIN {
        return;
    }
    parts.extend(
        Some(Bytes::from(vec![0; bytes.next_multiple_of(BLOCK_BYTES) - bytes])).filter(|it| !it.is_empty()),
    );
    let (mut sums, mut block) = (Vec::new(), Vec::with_capacity(BLOCK_BYTES));
    for mut rest in parts.iter().map(|part| &part[..]) {
        while !rest.is_empty() {
            let (taken, later) = rest.split_at(rest.len().min(BLOCK_BYTES - block.len()));
            block.extend_from_slice(taken);
            rest = later;
            if block.len() == BLOCK_BYTES {
                sums.extend(sum(name, sums.len() / SUM_BYTES, &block));
                block.clear();
            }
        }
    }
    parts.push(sums.into());
}

/// Whether each block of an object matches its sum. In an object without sums, none does.
pub(super) struct Intact(Vec<bool>);

impl Intact {
    pub(super) fn check(name: &str, object: &[u8]) -> Intact {
        let all = object.len().div_ceil(BLOCK_BYTES);
        let blocks = all - all.div_ceil(BLOCK_BYTES / SUM_BYTES + 1);
        let (data, sums) = object.split_at(blocks * BLOCK_BYTES);
        let pairs = data.chunks(BLOCK_BYTES).zip(sums.chunks(SUM_BYTES)).enumerate();
        Intact(pairs.map(|(number, (block, stored))| sum(name, number, block) == stored).collect())
    }

    /// The size of the object with its padding, without the sums.
    pub(super) fn bytes(&self) -> usize {
        self.0.len() * BLOCK_BYTES
    }

    pub(super) fn has_any(&self) -> bool {
        self.0.contains(&true)
    }

    pub(super) fn has(&self, range: Range<usize>) -> bool {
        let blocks = self.0.get(range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES));
        range.is_empty() || blocks.is_some_and(|blocks| blocks.iter().all(|is_intact| *is_intact))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_damaged_block_is_not_intact_at_any_size() {
        for bytes in [2 * BLOCK_BYTES + 1, 3 * BLOCK_BYTES, 1024 * BLOCK_BYTES, 1024 * BLOCK_BYTES + 1] {
            let mut parts = vec![Bytes::from_static(b"first"), vec![7; bytes - 5].into()];
            append("name", &mut parts);
            let mut object = parts.concat();
            object.iter_mut().skip(BLOCK_BYTES).take(1).for_each(|byte| *byte ^= 1);
            for size in [object.len(), object.len().next_multiple_of(BLOCK_BYTES)] {
                object.resize(size, 0);
                let intact = Intact::check("name", &object);
                assert!(intact.has(0..BLOCK_BYTES) && intact.has(2 * BLOCK_BYTES..bytes), "{bytes}");
                assert!(!intact.has(0..BLOCK_BYTES + 1) && !Intact::check("other", &object).has(0..1));
            }
        }
    }
}
