//! The compressed form of a sealed segment or index file (`docs/internals/FORMAT.md`).
//!
//! The original file is split into *slices* that can be decoded independently, so a read decompresses only the slices
//! that it needs. Consecutive slices are stored in checksummed *blocks* of variable size, and a table maps positions in
//! the original file to blocks. The header and the zstd dictionary are stored twice, and the table can be rebuilt from
//! the blocks, so a bad sector loses only the blocks in it.

mod columns;
mod decode;
mod derived;
mod encode;

pub(crate) use decode::{Decoder, Dictionary};
pub(crate) use encode::{Encoder, Shape, Slice, compressed_size, dictionary};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::wire::{FieldReader, FieldWriter, HeaderPrefix, store_header_crc};
use super::{BLOCK_BYTES, DecodeError};

/// The first format version with compressed files.
pub(crate) const VERSION: u16 = 4;

const MAGIC: u32 = u32::from_le_bytes(*b"CbZs");
const KIND: u8 = 6;
const WHAT: &str = "compressed file header";

/// The maximum decoded size of a slice, not counting the zeros that follow it in the original file.
pub(crate) const SLICE_BYTES_MAX: usize = 32 << 10;

/// A block ends with the slice that brings it to this size.
const BLOCK_TARGET_BYTES: usize = 2 << 10;

/// Maximum size of a block.
pub(crate) const BLOCK_BYTES_MAX: usize = 2 * SLICE_BYTES_MAX;

/// The size of a block's header: its checksum, its size, and the position in the original file at which it ends.
const BLOCK_HEADER_BYTES: usize = 16;

const DICTIONARY_BYTES_MAX: usize = 16 << 10;

/// The number of bytes of the original file's header block that are stored. The rest of that block must be zeros.
const ORIGINAL_HEADER_BYTES: usize = 128;

const VERBATIM: u64 = 0;
const ZSTD: u64 = 1;
const COLUMNS: u64 = 2;

/// The magic number with which every zstd frame starts. It is omitted from stored slices.
const ZSTD_MAGIC: [u8; 4] = zstd::zstd_safe::MAGICNUMBER.to_le_bytes();

/// The location and checksum of the block table, or of one copy of the dictionary, in the compressed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) position: u64,
    pub(crate) bytes: usize,
    hash: u64,
}

impl Part {
    pub(crate) fn matches(&self, bytes: &[u8]) -> bool {
        bytes.len() == self.bytes && xxh3_64(bytes) == self.hash
    }
}

/// The boundary between two blocks, as a position in the original file and in the compressed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bound {
    pub(crate) original: u32,
    pub(crate) stored: u32,
}

/// The header of a compressed file. It is stored in both the first and the last 4096 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompressedHeader {
    pub(crate) original_bytes: u32,
    dictionary_bytes: u32,
    blocks: u32,
    table_position: u32,
    dictionary_hash: u64,
    table_hash: u64,
    pub(crate) original: [u8; ORIGINAL_HEADER_BYTES],
}

impl CompressedHeader {
    /// Returns whether `first` starts with the magic number of a file that is not compressed.
    pub(crate) fn is_uncompressed(first: &[u8]) -> bool {
        [b"CbSg", b"CbIx", b"CbCu", b"CbCk", b"CbSb"].iter().any(|magic| first.starts_with(*magic))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut block = vec![0; BLOCK_BYTES];
        let mut writer = FieldWriter::new(&mut block);
        HeaderPrefix { magic: MAGIC, version: VERSION, kind: KIND }.put(&mut writer);
        for field in [self.original_bytes, self.dictionary_bytes, self.blocks, self.table_position] {
            writer.put(field.to_le_bytes());
        }
        writer.put(self.dictionary_hash.to_le_bytes());
        writer.put(self.table_hash.to_le_bytes());
        writer.put(self.original);
        store_header_crc(&mut block);
        block
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<CompressedHeader, DecodeError> {
        let (kind, mut reader) = HeaderPrefix::check(WHAT, bytes, BLOCK_BYTES, MAGIC)?;
        let header = CompressedHeader {
            original_bytes: reader.u32()?,
            dictionary_bytes: reader.u32()?,
            blocks: reader.u32()?,
            table_position: reader.u32()?,
            dictionary_hash: reader.u64()?,
            table_hash: reader.u64()?,
            original: reader.take()?,
        };
        if kind != KIND {
            return Err(reader.field("kind", kind.into()));
        }
        if header.original_bytes == 0 || !(header.original_bytes as usize).is_multiple_of(BLOCK_BYTES) {
            return Err(reader.field("original bytes", header.original_bytes.into()));
        }
        if header.dictionary_bytes as usize > DICTIONARY_BYTES_MAX {
            return Err(reader.field("dictionary bytes", header.dictionary_bytes.into()));
        }
        reader.zeros("reserved")?;
        Ok(header)
    }

    /// Returns the seed of transaction id hashes: the low 64 bits of the log id in the original header.
    fn seed(&self) -> u64 {
        self.original.as_chunks().0.get(2).map_or(0, |half| u64::from_le_bytes(*half))
    }

    /// The start of the first block.
    pub(crate) fn start(&self) -> Bound {
        Bound { original: BLOCK_BYTES as u32, stored: BLOCK_BYTES as u32 + self.dictionary_bytes }
    }

    pub(crate) fn table(&self) -> Part {
        Part { position: self.table_position.into(), bytes: self.blocks as usize * 8, hash: self.table_hash }
    }

    /// Returns the locations of the two copies of the dictionary, which never share a sector.
    pub(crate) fn dictionaries(&self) -> [Part; 2] {
        let (table, block) = (self.table(), BLOCK_BYTES as u64);
        let (bytes, hash) = (self.dictionary_bytes as usize, self.dictionary_hash);
        [block, (table.position + table.bytes as u64).next_multiple_of(block)].map(|position| Part {
            position,
            bytes,
            hash,
        })
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        let [_, copy] = self.dictionaries();
        copy.position + (copy.bytes.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES) as u64
    }

    /// Decodes the block table into the start of the first block and the end of every block. Returns `None` if the
    /// table is corrupt.
    pub(crate) fn bounds(&self, table: &[u8]) -> Option<Vec<Bound>> {
        let mut reader = self.table().matches(table).then(|| FieldReader::new("block table", table))?;
        let mut bounds = Vec::with_capacity(table.len() / 8 + 1);
        bounds.push(self.start());
        while !reader.rest().is_empty() {
            let end = Bound { original: reader.u32().ok()?, stored: reader.u32().ok()? };
            bounds.push(self.can_span(*bounds.last()?, end).then_some(end)?);
        }
        Some(bounds)
    }

    fn can_span(&self, start: Bound, end: Bound) -> bool {
        let bytes = end.stored.saturating_sub(start.stored) as usize;
        (BLOCK_HEADER_BYTES..=BLOCK_BYTES_MAX).contains(&bytes)
            && start.original < end.original
            && end.original <= self.original_bytes
    }

    /// Verifies the block at the start of `bytes`, which was read at `start`. Returns its end and its encoded slices,
    /// or `None` if it is corrupt or misplaced.
    pub(crate) fn block<'a>(&self, start: Bound, bytes: &'a [u8]) -> Option<(Bound, &'a [u8])> {
        let mut reader = FieldReader::new("block", bytes);
        let (hash, size, original) = (reader.u64().ok()?, reader.u32().ok()?, reader.u32().ok()?);
        let (block, end) =
            (bytes.get(..size as usize)?, Bound { original, stored: start.stored.checked_add(size)? });
        let is_valid = self.can_span(start, end) && self.block_hash(start, block.get(8..)?) == hash;
        is_valid.then_some((end, block.get(BLOCK_HEADER_BYTES..)?))
    }

    /// Returns a block's checksum. It depends on the block's position and on the original header, which names the log,
    /// the segment and the kind of file, so a misplaced block fails its check.
    fn block_hash(&self, start: Bound, bytes: &[u8]) -> u64 {
        xxh3_64_with_seed(&self.original, start.original.into()) ^ xxh3_64(bytes)
    }
}
