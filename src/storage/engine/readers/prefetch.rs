//! Decides how much of a segment to read ahead when a run is not in the page cache.
//!
//! The neighbours of a run belong to other partitions and are usually needed soon, so the first miss reads a whole
//! block of 64 KiB. A second miss in that block means that it is still being read, or that it was evicted before it was
//! used. Only the run is read then. The wasted reads are therefore bounded by a multiple of the bytes that are
//! delivered.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

const BLOCK_BYTES: u64 = 64 << 10;

/// Blocks may be read ahead again after this fraction of the segment has been requested.
const RESET_DIVISOR: u64 = 8;

#[derive(Debug)]
pub(super) struct Prefetch {
    /// One bit for each block that was read ahead.
    blocks: Box<[AtomicU64]>,
    requested: AtomicU64,
    reset_bytes: u64,
}

impl Prefetch {
    pub(super) fn new(file_bytes: u64) -> Prefetch {
        let blocks = (0..file_bytes.div_ceil(64 * BLOCK_BYTES)).map(|_| 0.into()).collect();
        Prefetch { blocks, requested: 0.into(), reset_bytes: file_bytes / RESET_DIVISOR }
    }

    /// Counts bytes that were requested, cached or not.
    pub(super) fn count(&self, bytes: u64) {
        if self.requested.fetch_add(bytes, Relaxed) + bytes >= self.reset_bytes {
            self.requested.store(0, Relaxed);
            self.blocks.iter().for_each(|word| word.store(0, Relaxed));
        }
    }

    /// Returns the range to read after a cache miss. It includes the whole last block, unless that was read ahead
    /// before.
    pub(super) fn widen(&self, missed: Range<u64>) -> Range<u64> {
        let block = missed.end.saturating_sub(1) / BLOCK_BYTES;
        let bit = 1 << (block % 64);
        match self.blocks.get((block / 64) as usize) {
            Some(word) if word.fetch_or(bit, Relaxed) & bit == 0 => {
                missed.start.min(block * BLOCK_BYTES)..(block + 1) * BLOCK_BYTES
            }
            _ => missed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_read_ahead_again_only_after_enough_was_delivered() {
        let prefetch = Prefetch::new(8 << 20);
        assert_eq!(prefetch.widen(100..200), 0..BLOCK_BYTES);
        prefetch.count((1 << 20) - 1);
        assert_eq!(prefetch.widen(300..400), 300..400);
        assert_eq!(prefetch.widen(300..BLOCK_BYTES + 1), 300..2 * BLOCK_BYTES);
        prefetch.count(1);
        assert_eq!(prefetch.widen(300..400), 0..BLOCK_BYTES);
    }
}
