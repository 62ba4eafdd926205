//! Partition tables: immutable files that hold idle partitions and dead letters, so that they need not be in memory or
//! in every checkpoint (`docs/adr/0069`). A partition or dead letter that is in a table is called *stored*.
//!
//! A file has three sections of sorted key-value entries, an index, zero padding and a footer. The entries are grouped
//! into checksummed blocks of about 3 KiB. The footer locates the index, and the index has the first key of every
//! block, so a lookup reads one block. These entries are unrelated to the entries of a run.

pub(crate) mod ids;
pub(crate) mod letters;
pub(crate) mod manifest;
pub(crate) mod row;
pub(crate) mod summary;

pub use self::ids::IdSet;
pub use self::letters::{END, FIRST_LETTER, LetterRow, RowKey, is_letter};
pub use self::manifest::{EncodedManifest, Manifest, SpanList, TableFile, reencode_manifest};
pub use self::row::{PartitionRow, StoredSpan};
pub use self::summary::{Ages, GroupWork, LetterSummary, Pairs, Summary, Unread, Zone};

use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::DecodeError;
use super::wire::{FieldReader, put_varint};
use crate::types::{BLOCK_BYTES, PartitionId};

/// The size of the footer: the magic number, the start and end of the index, and a checksum.
pub(crate) const FOOTER_BYTES: u64 = 32;
/// The Bloom filter is split into entries of this size.
pub(crate) const FILTER_PART_BYTES: usize = 4096;

const MAGIC: [u8; 8] = *b"CbTable1";
const WHAT: &str = "partition table";
/// A block ends once it has reached this size, but never between two entries with the same key.
const BLOCK_TARGET_BYTES: usize = 3072;

/// The sections of a table, in file order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Section {
    /// Maps the id of a partition, or the key of a dead letter, to its row.
    Rows,
    /// Maps the hash of a partition's name, or of a dead letter's id, to the key of its row. Hashes can repeat.
    Names,
    /// Holds a Bloom filter of the hashes in `Names`, in numbered parts.
    Filter,
}

/// Encodes an id as a value of `Section::Names`. Returns its little-endian bytes and their length without trailing
/// zeros.
pub(crate) fn id_value(id: PartitionId) -> ([u8; 8], usize) {
    (id.0.to_le_bytes(), 8 - id.0.leading_zeros() as usize / 8)
}

pub(crate) fn id_of_value(value: &[u8]) -> PartitionId {
    PartitionId(value.iter().rev().fold(0, |id, byte| id << 8 | u64::from(*byte)))
}

/// Returns a block's checksum. It depends on the table's number and the block's position, so a misplaced block fails
/// its check.
fn block_hash(table: u64, position: u64, contents: &[u8]) -> [u8; 8] {
    xxh3_64_with_seed(contents, xxh3_64_with_seed(&position.to_le_bytes(), table)).to_le_bytes()
}

/// Verifies a block, the index or the footer, and returns its contents.
pub(crate) fn open_block(table: u64, position: u64, block: &Bytes) -> Result<Bytes, DecodeError> {
    match block.split_last_chunk() {
        Some((contents, hash)) if *hash == block_hash(table, position, contents) => {
            Ok(block.slice(..contents.len()))
        }
        _ => Err(DecodeError::Checksum { what: WHAT }),
    }
}

/// Finds the end of the block at the start of `data` without the index, by testing for a valid checksum after each
/// entry. Returns the block's contents and its size.
pub(crate) fn find_block(table: u64, position: u64, data: &Bytes) -> Option<(Bytes, usize)> {
    let mut entries = Entries::new(data.clone());
    // In a block of rows, every entry except the last ends before the target size.
    while entries.at < BLOCK_TARGET_BYTES {
        entries.next_within(0, u64::MAX).ok()??;
        let block = data.slice(..data.len().min(entries.at + size_of::<u64>()));
        if let Ok(contents) = open_block(table, position, &block) {
            return Some((contents, block.len()));
        }
    }
    None
}

/// Decodes the byte range of the index from the contents of the footer, which is at `position` in the file.
pub(crate) fn index_range(footer: &[u8], position: u64) -> Result<Range<u64>, DecodeError> {
    let mut reader = FieldReader::new(WHAT, footer);
    if reader.take()? != MAGIC {
        return Err(DecodeError::Magic { what: WHAT });
    }
    let range = reader.u64()?..reader.u64()?;
    if range.is_empty() || range.end > position {
        Err(reader.field("end of the index", range.end))
    } else {
        Ok(range)
    }
}

/// Reads the key-value entries of one block in order. Each key is stored as its difference from the previous one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entries {
    contents: Bytes,
    at: usize,
    key: u64,
}

impl Entries {
    pub(crate) fn new(contents: Bytes) -> Entries {
        Entries { contents, at: 0, key: 0 }
    }

    /// Returns the next entry with a key from `first` to `last`, inclusive, skipping the entries with lower keys.
    pub(crate) fn next_within(&mut self, first: u64, last: u64) -> Result<Option<(u64, Bytes)>, DecodeError> {
        let mut reader = FieldReader::new(WHAT, self.contents.get(self.at..).unwrap_or_default());
        while !reader.rest().is_empty() {
            let key = self.key.wrapping_add(reader.varint()?);
            if key > last {
                break;
            }
            let length = reader.varint_len()?;
            reader.bytes(length)?;
            (self.key, self.at) = (key, self.contents.len() - reader.rest().len());
            if key >= first {
                return Ok(Some((key, self.contents.slice(self.at - length..self.at))));
            }
        }
        Ok(None)
    }
}

/// The index of a table, with the first key and the end position of every block.
#[derive(Debug, Default)]
pub(crate) struct BlockIndex {
    blocks: Vec<(u64, u64)>,
    /// The number of blocks in each section.
    counts: [usize; 3],
    /// The size of the Bloom filter.
    pub(crate) filter_bytes: u64,
}

impl BlockIndex {
    /// Decodes the index. `position` is its position in the file, at which the last block must end.
    pub(crate) fn decode(contents: &[u8], position: u64) -> Result<BlockIndex, DecodeError> {
        let mut reader = FieldReader::new(WHAT, contents);
        let filter_bytes = reader.varint()?;
        let counts = [reader.varint_len()?, reader.varint_len()?, reader.varint_len()?];
        let (mut blocks, mut end) = (Vec::new(), 0_u64);
        for _ in 0..counts.iter().sum() {
            let key = reader.varint()?;
            end = end.saturating_add(reader.varint()?);
            blocks.push((key, end));
        }
        if end != position || filter_bytes > position {
            return Err(reader.field("end of the blocks", end));
        }
        blocks.shrink_to_fit();
        reader.end().map(|()| BlockIndex { blocks, counts, filter_bytes })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.filter_bytes);
        self.counts.iter().for_each(|count| put_varint(out, *count as u64));
        for (number, (key, end)) in self.blocks.iter().enumerate() {
            put_varint(out, *key);
            put_varint(out, end - self.range(number).start);
        }
    }

    /// Returns the range of block numbers that a section occupies.
    pub(crate) fn blocks(&self, section: Section) -> Range<usize> {
        let before = |sections| self.counts.iter().take(sections).sum();
        before(section as usize)..before(section as usize + 1)
    }

    /// Returns the number of the only block of a section that can contain `key`.
    pub(crate) fn find(&self, section: Section, key: u64) -> Option<usize> {
        let numbers = self.blocks(section);
        let after = self.blocks.get(numbers.clone())?.partition_point(|(first, _)| *first <= key);
        Some(numbers.start + after.checked_sub(1)?)
    }

    /// Returns the byte range of a block in the file.
    pub(crate) fn range(&self, block: usize) -> Range<u64> {
        let end = |block| self.blocks.get(block).map_or(0, |(_, end): &(u64, u64)| *end);
        block.checked_sub(1).map_or(0, end)..end(block)
    }

    /// Returns the byte range of the block that contains a file position.
    pub(crate) fn range_at(&self, position: u64) -> Option<Range<u64>> {
        let block = self.blocks.partition_point(|(_, end)| *end <= position);
        (block < self.blocks.len()).then(|| self.range(block))
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        size_of_val(self.blocks.as_slice()) as u64
    }
}

/// Encodes a table from entries that are added in ascending order of section and key.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    table: u64,
    /// The finished blocks that the caller has not taken yet.
    out: Vec<u8>,
    taken: u64,
    block: Vec<u8>,
    /// The section of the open block, and its first and last key.
    open: Option<(Section, u64, u64)>,
    index: BlockIndex,
}

impl Builder {
    pub(crate) fn new(table: u64) -> Builder {
        Builder { table, ..Builder::default() }
    }

    pub(crate) fn push(&mut self, section: Section, key: u64, value: &[u8]) {
        let is_full = self.block.len() >= BLOCK_TARGET_BYTES;
        if self.open.is_some_and(|(open, _, last)| open != section || (is_full && last != key)) {
            self.end_entries();
        }
        let (.., last) = self.open.get_or_insert((section, key, 0));
        put_varint(&mut self.block, key.wrapping_sub(std::mem::replace(last, key)));
        put_varint(&mut self.block, value.len() as u64);
        self.block.extend_from_slice(value);
    }

    fn position(&self) -> u64 {
        self.taken + self.out.len() as u64
    }

    fn end_block(&mut self) {
        let hash = block_hash(self.table, self.position(), &self.block);
        self.out.append(&mut self.block);
        self.out.extend_from_slice(&hash);
    }

    fn end_entries(&mut self) {
        let Some((section, first, _)) = self.open.take() else { return };
        self.end_block();
        self.index.blocks.push((first, self.position()));
        self.index.counts.get_mut(section as usize).into_iter().for_each(|count| *count += 1);
    }

    /// Adds the filter, the index and the footer.
    pub(crate) fn finish(&mut self, filter: &[u8]) {
        (0..)
            .zip(filter.chunks(FILTER_PART_BYTES))
            .for_each(|(key, part)| self.push(Section::Filter, key, part));
        self.end_entries();
        let start = self.position();
        self.index.filter_bytes = filter.len() as u64;
        self.index.encode(&mut self.block);
        self.end_block();
        self.block.extend([MAGIC, start.to_le_bytes(), self.position().to_le_bytes()].as_flattened());
        let footer = FOOTER_BYTES as usize;
        self.out.resize((self.out.len() + footer).next_multiple_of(BLOCK_BYTES) - footer, 0);
        self.end_block();
    }

    /// Returns the size of the finished blocks that the caller has not taken yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.out.len()
    }

    /// Takes the finished bytes, rounded down to a multiple of 4096, and returns them with their file position.
    pub(crate) fn take(&mut self) -> (u64, Vec<u8>) {
        let rest = self.out.split_off(self.out.len() / BLOCK_BYTES * BLOCK_BYTES);
        let position = self.taken;
        self.taken += self.out.len() as u64;
        (position, std::mem::replace(&mut self.out, rest))
    }
}
