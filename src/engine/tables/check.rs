//! Verifies one copy of a partition table, and assembles a valid file from both.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::read::{Table, read_block};
use crate::engine::export::invalid;
use crate::format::table::{BlockIndex, Entries, FOOTER_BYTES, Section, find_block, index_range, open_block};
use crate::io::FsFile;

/// The approximate size of one read while a copy is verified.
const READ_BYTES: u64 = 128 << 10;

/// Divides a file into its parts: the blocks, the index, the padding and the footer.
struct TableParts<'a> {
    table: u64,
    bytes: u64,
    blocks: &'a BlockIndex,
    index: Range<u64>,
}

impl TableParts<'_> {
    fn padding(&self) -> Range<u64> {
        self.index.end..self.bytes - FOOTER_BYTES
    }

    fn at(&self, position: u64) -> Range<u64> {
        let rest = || [self.index.clone(), self.padding()].into_iter().find(|part| part.contains(&position));
        self.blocks.range_at(position).or_else(rest).unwrap_or(self.padding().end..self.bytes)
    }

    /// Widens a non-empty byte range to the boundaries of the parts that it touches.
    fn around(&self, range: Range<u64>) -> Range<u64> {
        self.at(range.start).start..self.at(range.end - 1).end
    }

    fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        std::iter::successors(Some(self.at(range.start)), move |part| {
            (part.end < range.end).then(|| self.at(part.end))
        })
    }

    /// Reads a byte range that consists of whole parts, and verifies each part.
    fn read(&self, file: &dyn FsFile, range: Range<u64>) -> io::Result<Bytes> {
        let data = file.read_at(range.start, (range.end - range.start) as usize)?;
        for part in self.within(range.clone()) {
            let bytes = data.slice((part.start - range.start) as usize..(part.end - range.start) as usize);
            let is_valid = match part == self.padding() {
                true => bytes.iter().all(|byte| *byte == 0),
                false => open_block(self.table, part.start, &bytes).is_ok(),
            };
            if !is_valid {
                return Err(invalid(file.path(), format!("the block at byte {} is corrupt", part.start)));
            }
        }
        Ok(data)
    }
}

/// Verifies one copy of a table of `bytes` bytes, starting at `position`. It reports its progress to `advance`.
pub(crate) fn check_copy(
    file: &dyn FsFile,
    table: u64,
    bytes: u64,
    mut position: u64,
    mut advance: impl FnMut(u64),
) -> io::Result<()> {
    let (found, footer) = (file.bytes()?, bytes.saturating_sub(FOOTER_BYTES));
    if found != bytes {
        return Err(invalid(file.path(), format!("it has {found} bytes instead of {bytes}")));
    }
    let malformed = |error| invalid(file.path(), error);
    let index = index_range(&read_block(file, table, footer..bytes)?, footer).map_err(malformed)?;
    let blocks =
        BlockIndex::decode(&read_block(file, table, index.clone())?, index.start).map_err(malformed)?;
    let parts = TableParts { table, bytes, blocks: &blocks, index };
    while position < bytes {
        let range = parts.around(position..position + READ_BYTES);
        position = range.end;
        parts.read(file, range)?;
        advance(position);
    }
    Ok(())
}

impl Table {
    /// Iterates over every readable row, and yields an error for each unreadable block. If the block index is lost, it
    /// scans the file instead, and yields the entries of all sections up to the first corrupt block.
    pub(crate) fn rows(self: &Arc<Table>) -> Box<dyn Iterator<Item = io::Result<(u64, Bytes)>> + '_> {
        let error = match self.scan(Section::Rows) {
            Ok(mut scan) => return Box::new(std::iter::from_fn(move || scan.next().transpose())),
            Err(error) => error,
        };
        let mut position = 0;
        let blocks = std::iter::from_fn(move || {
            // Try a small read of each copy first, and then a large one, because a row with many spans or cursors makes
            // a large block.
            let (contents, bytes) = [(0, 8 << 10), (1, 8 << 10), (0, 8 << 20), (1, 8 << 20)]
                .into_iter()
                .find_map(|(copy, max_bytes)| {
                    let file = self.open(copy).ok()?;
                    let bytes = file.bytes().ok()?.checked_sub(position)?.min(max_bytes);
                    find_block(self.file.number, position, &file.read_at(position, bytes as usize).ok()?)
                })?;
            position += bytes as u64;
            let mut entries = Entries::new(contents);
            Some(std::iter::from_fn(move || entries.next_within(0, u64::MAX).ok()?))
        });
        Box::new(blocks.flatten().map(Ok).chain([Err(error)]))
    }

    /// Fails unless every block is valid in at least one copy.
    pub(crate) fn check_complete(&self) -> io::Result<()> {
        const CHUNK_BYTES: usize = 1 << 20;
        (0..self.file.bytes)
            .step_by(CHUNK_BYTES)
            .try_for_each(|at| self.read_valid(at, CHUNK_BYTES).map(drop))
    }

    /// Up to `bytes` bytes of the file as it was written. Each block comes from a copy in which it is valid.
    pub(crate) fn read_valid(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let end = self.file.bytes.min(position + bytes as u64);
        if end <= position {
            return Ok(Bytes::new());
        }
        let parts = TableParts {
            table: self.file.number,
            bytes: self.file.bytes,
            blocks: self.index()?,
            index: self.index_range()?,
        };
        let range = parts.around(position..end);
        let data = self.open(0).and_then(|file| parts.read(file, range.clone())).or_else(|_| {
            let mut data = Vec::new();
            for part in parts.within(range.clone()) {
                match part == parts.padding() {
                    true => data.resize((part.end - range.start) as usize, 0),
                    false => data.extend_from_slice(&self.either(|file| parts.read(file, part.clone()))?),
                }
            }
            Ok::<Bytes, io::Error>(data.into())
        })?;
        Ok(data.slice((position - range.start) as usize..(end - range.start) as usize))
    }
}
