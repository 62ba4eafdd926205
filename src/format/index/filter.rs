//! Filters: which segments cannot hold an id, without asking their index files.
//!
//! A blocked Bloom filter: all bits of a key are in one cache line, so that asking costs one access to memory.
//!
//! Invariant: a key that was inserted is never denied.

use super::{FILTER_BLOCK_BYTES, filter_blocks, place_of};

/// Bits of a key. With twelve bits of room a key about one in two hundred others passes.
const BITS: u32 = 6;

/// One filter.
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
    /// An empty filter with room for so many messages.
    #[must_use]
    pub fn for_messages(messages: u32) -> Filter {
        Filter::aligned(filter_blocks(messages), &[])
    }

    /// A filter from its bytes: whole blocks, at least one.
    #[must_use]
    pub fn from_bytes(bits: Vec<u8>) -> Option<Filter> {
        let blocks = u32::try_from(bits.len() / FILTER_BLOCK_BYTES).ok()?;
        (blocks > 0 && bits.len().is_multiple_of(FILTER_BLOCK_BYTES)).then(|| Filter::aligned(blocks, &bits))
    }

    /// A filter that starts with `content`, placed so that no block spans two cache lines.
    fn aligned(blocks: u32, content: &[u8]) -> Filter {
        let bytes = blocks as usize * FILTER_BLOCK_BYTES;
        let mut bits: Vec<u8> = Vec::with_capacity(bytes + FILTER_BLOCK_BYTES);
        let padding = bits.as_ptr().addr().wrapping_neg() % FILTER_BLOCK_BYTES;
        bits.resize(padding, 0);
        bits.extend_from_slice(content);
        bits.resize(padding + bytes, 0);
        Filter { bits, padding, blocks }
    }

    /// Its bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.bits.get(self.padding..).unwrap_or_default()
    }

    /// A byte in the cache line of a key.
    pub(crate) fn line(&self, key: u64) -> Option<&u8> {
        self.bits.get(self.block(key))
    }

    /// The byte at which a key's block begins.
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

    /// Whether a key may have been added.
    ///
    /// All bits are looked at, whatever the first ones say: a branch on each would have the processor wait for the memory of
    /// one filter before it asks the next.
    #[must_use]
    pub fn may_hold(&self, key: u64) -> bool {
        let block = self.bits.get(self.block(key)..).and_then(<[u8]>::first_chunk::<FILTER_BLOCK_BYTES>);
        block.is_some_and(|block| {
            let bit = |bit: usize| block.get(bit / 8).map_or(0, |byte| byte >> (bit % 8));
            bits(key).fold(1, |held, at| held & bit(at)) == 1
        })
    }
}

/// A key's bits in its block. Nine bits choose one of 512, from the low half of the key, which has no part in the choice of the
/// block.
fn bits(key: u64) -> impl Iterator<Item = usize> {
    let mixed = (key & 0xFFFF_FFFF).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (0..BITS).map(move |index| (mixed >> (9 * index + 1)) as usize & 511)
}
