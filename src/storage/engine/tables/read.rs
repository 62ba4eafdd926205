//! Reads and verifies a partition table. A block that is invalid in the first copy is read from the second.
//!
//! Each copy can also be verified alone, and a valid file can be assembled from both.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use bytes::Bytes;

use super::Directory;
use crate::engine::export::invalid;
use crate::engine::reasons::read::is_lost;
use crate::format::index::{FILTER_BLOCK_BYTES, Filter, place_of};
use crate::format::table::manifest::TableFile;
use crate::format::table::{
    BlockIndex, Entries, FILTER_PART_BYTES, FOOTER_BYTES, Section, find_block, index_range, open_block,
};
use crate::io::{FsFile, OpenMode, page_cache};

/// The maximum number of device reads in flight for one batch. More would delay commits on the same device.
const READS_AHEAD: usize = 32;

/// The approximate size of one read while a copy is verified.
const READ_BYTES: u64 = 128 << 10;

/// A partition table on disk. Its files are opened, and its block index is read, on first use.
pub struct Table {
    pub file: TableFile,
    directory: Directory,
    copies: [OnceLock<Box<dyn FsFile>>; 2],
    index: OnceLock<BlockIndex>,
    is_degraded: AtomicBool,
    is_lost: AtomicBool,
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl Table {
    pub fn new(directory: &Directory, file: TableFile) -> Arc<Table> {
        let (copies, index, is_degraded, is_lost) = Default::default();
        Arc::new(Table { file, directory: directory.clone(), copies, index, is_degraded, is_lost })
    }

    fn path(&self, copy: usize) -> PathBuf {
        let [first, second] = self.directory.layout.table(self.file.number);
        if copy == 0 { first } else { second }
    }

    /// An error that names the table.
    pub fn invalid(&self, problem: impl fmt::Display) -> io::Error {
        invalid(&self.path(0), problem)
    }

    /// Whether a copy is known to be corrupt or missing, so that the table should be rewritten.
    pub fn is_degraded(&self) -> bool {
        self.is_degraded.load(Relaxed)
    }

    /// Whether a block is known to be corrupt or missing in both copies.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Relaxed)
    }

    pub fn degrade(&self, cause: impl fmt::Display) {
        if !self.is_degraded.swap(true, Relaxed) && !self.is_lost() {
            tracing::error!(
                table = self.file.number,
                "one copy of a partition table is unusable, so the other one is used: {cause}; check the disk"
            );
        }
    }

    pub fn memory_bytes(&self) -> u64 {
        self.index.get().map_or(0, BlockIndex::memory_bytes)
    }

    pub(super) fn open(&self, copy: usize) -> io::Result<&dyn FsFile> {
        let slot = self.copies.get(copy).expect("a table has two copies");
        if let Some(file) = slot.get() {
            return Ok(&**file);
        }
        let file = self.directory.fs.open_file(&self.path(copy), OpenMode::Cached)?;
        Ok(&**slot.get_or_init(|| file))
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.either(|file| read_block(file, self.file.number, range.clone()))
    }

    /// Calls `read` on the first copy, and on the second if that fails. Failures mark the table as degraded or lost.
    pub(super) fn either(&self, read: impl Fn(&dyn FsFile) -> io::Result<Bytes>) -> io::Result<Bytes> {
        let from = |copy| read(self.open(copy)?);
        from(0).or_else(|first| match from(1) {
            Ok(contents) => {
                self.degrade(first);
                Ok(contents)
            }
            Err(second) => {
                self.is_lost.fetch_or(is_lost(&first) && is_lost(&second), Relaxed);
                Err(self.invalid(format!(
                    "both copies of this partition table are unreadable ({first}; {second}); check the disk and run \
                     `combctl verify`"
                )))
            }
        })
    }

    fn index_range(&self) -> io::Result<Range<u64>> {
        let footer = self.file.bytes.saturating_sub(FOOTER_BYTES);
        index_range(&self.read(footer..self.file.bytes)?, footer).map_err(|error| self.invalid(error))
    }

    pub(super) fn index(&self) -> io::Result<&BlockIndex> {
        if let Some(index) = self.index.get() {
            return Ok(index);
        }
        let range = self.index_range()?;
        let index = BlockIndex::decode(&self.read(range.clone())?, range.start)
            .map_err(|error| self.invalid(error))?;
        Ok(self.index.get_or_init(|| index))
    }

    /// Calls `each` with the value of every key that is found. `keys` must be sorted and distinct. Each block is read
    /// once, and later blocks are prefetched.
    pub(super) fn get_all(
        &self,
        section: Section,
        keys: &[u64],
        mut each: impl FnMut(u64, io::Result<Bytes>),
    ) {
        let copy_of = |error: &io::Error| Err(crate::io::described(error, error.to_string()));
        let index = match self.index() {
            Ok(index) => index,
            Err(error) => return keys.iter().for_each(|key| each(*key, copy_of(&error))),
        };
        let located: Vec<_> =
            keys.iter().filter_map(|key| Some((index.find(section, *key)?, *key))).collect();
        let blocks =
            located.chunk_by(|one, other| one.0 == other.0).filter_map(|keys| Some((keys.first()?.0, keys)));
        let descriptor = self.open(0).ok().and_then(FsFile::descriptor);
        let (mut ahead, mut window) = (blocks.clone().skip(1), READS_AHEAD);
        for (block, keys) in blocks {
            if let Some(descriptor) = descriptor {
                ahead
                    .by_ref()
                    .take(std::mem::replace(&mut window, 1))
                    .for_each(|(block, _)| page_cache::prefetch(descriptor, index.range(block)));
            }
            let mut entries = self.read(index.range(block)).map(Entries::new);
            for (_, key) in keys {
                while let Ok(open) = &mut entries {
                    match open.next_within(*key, *key) {
                        Ok(Some((_, value))) => each(*key, Ok(value)),
                        Ok(None) => break,
                        Err(error) => entries = Err(self.invalid(error)),
                    }
                }
                entries.as_ref().err().inspect(|error| each(*key, copy_of(error)));
            }
        }
    }

    /// Reads the whole Bloom filter of the table's partition names.
    pub(super) fn filter(self: &Arc<Table>) -> io::Result<Filter> {
        let (mut scan, mut bytes) =
            (self.scan(Section::Filter)?, Vec::with_capacity(self.index()?.filter_bytes as usize));
        while let Some((_, part)) = scan.next()? {
            bytes.extend_from_slice(&part);
        }
        Filter::from_bytes(bytes).ok_or_else(|| self.invalid("the Bloom filter has an invalid size"))
    }

    /// Removes from the sorted `hashes` those that the Bloom filter on disk rules out. An unreadable part of the filter
    /// rules out nothing.
    pub(super) fn retain_possible(&self, hashes: &mut Vec<u64>) {
        let Ok(index) = self.index() else { return };
        let blocks = (index.filter_bytes / FILTER_BLOCK_BYTES as u64) as u32;
        let position = |hash: u64| place_of(hash, blocks) as usize * FILTER_BLOCK_BYTES;
        let part_of = |hash: u64| (position(hash) / FILTER_PART_BYTES) as u64;
        let (mut numbers, mut parts): (Vec<u64>, _) =
            (hashes.iter().copied().map(part_of).collect(), hashbrown::HashMap::new());
        numbers.dedup();
        self.get_all(Section::Filter, &numbers, |number, part| parts.extend(part.map(|part| (number, part))));
        hashes.retain(|hash| {
            let start = position(*hash) % FILTER_PART_BYTES;
            let block =
                parts.get(&part_of(*hash)).and_then(|part| part.get(start..start + FILTER_BLOCK_BYTES));
            block
                .and_then(|block| Filter::from_bytes(block.to_vec()))
                .is_none_or(|block| block.may_hold(*hash))
        });
    }

    pub(crate) fn scan(self: &Arc<Table>, section: Section) -> io::Result<TableScan> {
        Ok(TableScan {
            blocks: self.index()?.blocks(section),
            table: Arc::clone(self),
            entries: Entries::default(),
        })
    }

    /// Iterates over every readable row, and yields an error for each unreadable block. If the block index is lost, it
    /// scans the file instead, and yields the entries of all sections up to the first corrupt block.
    pub fn rows(self: &Arc<Table>) -> Box<dyn Iterator<Item = io::Result<(u64, Bytes)>> + '_> {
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
    pub fn check_complete(&self) -> io::Result<()> {
        const CHUNK_BYTES: usize = 1 << 20;
        (0..self.file.bytes)
            .step_by(CHUNK_BYTES)
            .try_for_each(|at| self.read_valid(at, CHUNK_BYTES).map(drop))
    }

    /// Up to `bytes` bytes of the file as it was written. Each block comes from a copy in which it is valid.
    pub fn read_valid(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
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

/// Reads and verifies a block of one copy.
pub(crate) fn read_block(file: &dyn FsFile, table: u64, range: Range<u64>) -> io::Result<Bytes> {
    let block = file.read_at(range.start, (range.end - range.start) as usize)?;
    open_block(table, range.start, &block)
        .map_err(|_| invalid(file.path(), format!("the block at byte {} is corrupt", range.start)))
}

/// The entries of a section, in order.
#[derive(Debug)]
pub(crate) struct TableScan {
    table: Arc<Table>,
    blocks: Range<usize>,
    entries: Entries,
}

impl TableScan {
    /// Returns the next key and value. After an error, the next call continues with the next block.
    pub(crate) fn next(&mut self) -> io::Result<Option<(u64, Bytes)>> {
        loop {
            let entry =
                self.entries.next_within(0, u64::MAX).inspect_err(|_| self.entries = Entries::default());
            if let Some(entry) = entry.map_err(|error| self.table.invalid(error))? {
                return Ok(Some(entry));
            }
            let Some(block) = self.blocks.next() else { return Ok(None) };
            self.entries = Entries::new(self.table.read(self.table.index()?.range(block))?);
        }
    }
}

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
pub fn check_copy(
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
