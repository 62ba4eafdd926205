//! A Bloom filter that rules out segments in the search for a transaction id, without reading their index files.
//!
//! The filter is divided into blocks of one cache line. All bits of a key are in the same block, so a lookup costs one
//! memory access. A lookup can report a key that was never inserted, but never misses one that was.

use super::{FILTER_BLOCK_BYTES, filter_blocks, place_of};

/// The number of bits that a key sets. With 12 bits of filter per key, about 1 lookup in 200 is a false positive.
const BITS: u32 = 6;

/// A blocked Bloom filter of 64-bit keys.
#[derive(Debug)]
pub struct Filter {
    /// Padding up to the first cache line boundary, then the blocks.
    bits: Vec<u8>,
    padding: usize,
    blocks: u32,
}

impl Clone for Filter {
    fn clone(&self) -> Filter {
        Filter::aligned(self.blocks, self.bytes())
    }
}

impl Filter {
    /// Creates an empty filter that is sized for this many messages.
    #[must_use]
    pub fn for_messages(messages: u32) -> Filter {
        Filter::aligned(filter_blocks(messages), &[])
    }

    /// Creates a filter from its stored bytes. Returns `None` unless they are one or more whole blocks.
    #[must_use]
    pub fn from_bytes(bits: Vec<u8>) -> Option<Filter> {
        let blocks = u32::try_from(bits.len() / FILTER_BLOCK_BYTES).ok()?;
        (blocks > 0 && bits.len().is_multiple_of(FILTER_BLOCK_BYTES)).then(|| Filter::aligned(blocks, &bits))
    }

    /// Creates a filter whose bytes start with `content`, aligned in memory so that no block spans two cache lines.
    fn aligned(blocks: u32, content: &[u8]) -> Filter {
        let bytes = blocks as usize * FILTER_BLOCK_BYTES;
        let mut bits: Vec<u8> = Vec::with_capacity(bytes + FILTER_BLOCK_BYTES);
        let padding = bits.as_ptr().addr().wrapping_neg() % FILTER_BLOCK_BYTES;
        bits.resize(padding, 0);
        bits.extend_from_slice(content);
        bits.resize(padding + bytes, 0);
        Filter { bits, padding, blocks }
    }

    /// Returns the blocks as they are stored in a file.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.bits.get(self.padding..).unwrap_or_default()
    }

    /// Returns the first byte of a key's block. Reading it loads the block into the CPU cache ahead of a lookup.
    pub(crate) fn line(&self, key: u64) -> Option<&u8> {
        self.bits.get(self.block(key))
    }

    /// Returns the position in `bits` of a key's block.
    fn block(&self, key: u64) -> usize {
        self.padding + place_of(key, self.blocks) as usize * FILTER_BLOCK_BYTES
    }

    /// Adds a key.
    pub fn insert(&mut self, key: u64) {
        let block = self.block(key);
        for bit in bits(key) {
            if let Some(byte) = self.bits.get_mut(block + bit / 8) {
                *byte |= 1 << (bit % 8);
            }
        }
    }

    /// Returns false if the key was certainly not inserted.
    ///
    /// All bits are tested without an early exit. A branch on each bit would make the CPU wait for one filter's memory
    /// before it could start to load the next filter.
    #[must_use]
    pub fn may_hold(&self, key: u64) -> bool {
        let block = self.bits.get(self.block(key)..).and_then(<[u8]>::first_chunk::<FILTER_BLOCK_BYTES>);
        block.is_some_and(|block| {
            let bit = |bit: usize| block.get(bit / 8).map_or(0, |byte| byte >> (bit % 8));
            bits(key).fold(1, |held, at| held & bit(at)) == 1
        })
    }
}

/// Returns the positions of a key's bits within its 512-bit block. They are derived from the low 32 bits of the key,
/// because the high 32 bits select the block.
fn bits(key: u64) -> impl Iterator<Item = usize> {
    let mixed = (key & 0xFFFF_FFFF).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (0..BITS).map(move |index| (mixed >> (9 * index + 1)) as usize & 511)
}
