//! Finds and decompresses the blocks of a compressed file.
//!
//! The file's block table is a sorted list of *bounds*. Each maps the start of a block in the original file to its
//! position in the stored file. A read finds the bounds for its range, reads those blocks and decompresses them with
//! the file's dictionary. The header and the dictionary are stored twice, and a corrupt table is rebuilt by scanning
//! the blocks.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::{fmt, io};

use bytes::Bytes;

use super::CORRUPT;
use crate::format::compressed::{BLOCK_BYTES_MAX, Bound, CompressedHeader, Decoder, Dictionary, Part};
use crate::io::{BLOCK_BYTES, ReadAt};
use crate::sync::Mutex;

/// A pool of idle decoders, of about 130 KiB each. One per thread would take too much memory, because there can be many
/// blocking threads.
static DECODERS: Mutex<Vec<Decoder>> = Mutex::new(Vec::new());
const DECODERS_MAX: usize = 16;

/// The size of one read while a corrupt block table is rebuilt.
const SCAN_BYTES: usize = 1 << 20;

pub(super) struct Blocks {
    header: CompressedHeader,
    /// The size of the file on disk. It is less than the header states if the file is truncated.
    stored_bytes: u64,
    /// The block table and dictionary. They are loaded on demand, because recovery reads only the headers of most
    /// segments.
    tables: OnceLock<BlockTables>,
    decoded_bytes: AtomicU64,
}

struct BlockTables {
    bounds: Vec<Bound>,
    /// The original position of every `STRIDE`th bound, which is searched first. A binary search of the whole table
    /// would miss the CPU cache at most steps.
    sparse: Vec<u32>,
    dictionary: Dictionary,
}

const STRIDE: usize = 32;

impl BlockTables {
    fn new(bounds: Vec<Bound>, dictionary: Dictionary) -> BlockTables {
        BlockTables {
            sparse: bounds.iter().step_by(STRIDE).map(|bound| bound.original).collect(),
            bounds,
            dictionary,
        }
    }

    /// Returns the bounds from the start of the block that contains `position` to the end of the file.
    fn bounds_from(&self, position: usize) -> &[Bound] {
        let stride = self.sparse.partition_point(|start| *start as usize <= position).saturating_sub(1);
        let bounds = self.bounds.get(stride * STRIDE..).unwrap_or_default();
        let passed = bounds.iter().take(STRIDE).filter(|bound| bound.original as usize <= position).count();
        bounds.get(passed.saturating_sub(1)..).unwrap_or_default()
    }
}

impl fmt::Debug for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blocks").field("stored_bytes", &self.stored_bytes).finish_non_exhaustive()
    }
}

impl Blocks {
    pub(super) fn new(header: CompressedHeader, stored_bytes: u64) -> Blocks {
        Blocks { header, stored_bytes, tables: OnceLock::new(), decoded_bytes: 0.into() }
    }

    pub(super) fn original_bytes(&self) -> u64 {
        self.header.original_bytes.into()
    }

    pub(super) fn decoded_bytes(&self) -> u64 {
        self.decoded_bytes.load(Relaxed)
    }

    pub(super) fn contains(&self, position: u64, bytes: usize) -> bool {
        position.saturating_add(bytes as u64) <= self.original_bytes()
    }

    pub(super) fn load(&self, file: &dyn ReadAt) -> io::Result<usize> {
        let tables = self.tables(file)?;
        Ok(size_of_val(tables.bounds.as_slice()) + tables.dictionary.memory_bytes())
    }

    /// Returns how many bytes of the given range exist in the stored file.
    fn available(&self, position: u64, bytes: usize) -> usize {
        self.stored_bytes.saturating_sub(position).min(bytes as u64) as usize
    }

    fn read_available(&self, file: &dyn ReadAt, position: u64, bytes: usize) -> io::Result<Bytes> {
        match self.available(position, bytes) {
            0 => Ok(Bytes::new()),
            bytes => file.read_at(position, bytes),
        }
    }

    fn part(&self, file: &dyn ReadAt, part: Part) -> io::Result<Option<Bytes>> {
        Ok(Some(self.read_available(file, part.position, part.bytes)?).filter(|bytes| part.matches(bytes)))
    }

    fn tables(&self, file: &dyn ReadAt) -> io::Result<&BlockTables> {
        if let Some(tables) = self.tables.get() {
            return Ok(tables);
        }
        let ([first, copy], table) = (self.header.dictionaries(), self.header.table());
        let dictionary = match self.part(file, first) {
            Ok(Some(bytes)) => Some(bytes),
            failed => self.part(file, copy)?.map_or(failed, |bytes| Ok(Some(bytes)))?,
        };
        let tables = match dictionary.and_then(|bytes| Dictionary::new(&self.header, &bytes)) {
            None => BlockTables::new(Vec::new(), Dictionary::default()),
            Some(dictionary) => {
                let table = self.read_available(file, table.position, table.bytes);
                let bounds = table.ok().and_then(|table| self.header.bounds(&table));
                BlockTables::new(bounds.map_or_else(|| self.scan(file), Ok)?, dictionary)
            }
        };
        Ok(self.tables.get_or_init(|| tables))
    }

    /// Rebuilds the block table by scanning the blocks, up to the first corrupt one.
    fn scan(&self, file: &dyn ReadAt) -> io::Result<Vec<Bound>> {
        let (mut start, mut window) = (self.header.start(), Bytes::new());
        let mut bounds = vec![start];
        loop {
            let left = self.header.table().position.saturating_sub(start.stored.into()) as usize;
            if window.len() < self.available(start.stored.into(), left.min(BLOCK_BYTES_MAX)) {
                window = self.read_available(file, start.stored.into(), left.min(SCAN_BYTES))?;
            }
            let Some((end, _)) = self.header.block(start, &window) else { return Ok(bounds) };
            window = window.slice((end.stored - start.stored) as usize..);
            bounds.push(end);
            start = end;
        }
    }

    /// Fills `out` with the original bytes at `position`. The caller must have checked the range with `contains`.
    /// `stored` reads the compressed bytes, and is called at most once.
    pub(super) fn read<B: AsRef<[u8]>>(
        &self,
        file: &dyn ReadAt,
        position: u64,
        out: &mut [u8],
        stored: impl FnOnce(u64, usize) -> io::Result<B>,
    ) -> io::Result<()> {
        let position = position as usize;
        let (head, mut out) = out.split_at_mut(BLOCK_BYTES.saturating_sub(position).min(out.len()));
        head.fill(0);
        head.iter_mut().zip(self.header.original.iter().skip(position)).for_each(|(to, from)| *to = *from);
        if out.is_empty() {
            return Ok(());
        }
        let (tables, mut position) = (self.tables(file)?, position + head.len());
        let bounds = tables.bounds_from(position);
        let count =
            bounds.iter().take_while(|bound| (bound.original as usize) < position + out.len()).count();
        let bounds = bounds.get(..=count).unwrap_or(bounds);
        if let [first, .., last] = bounds
            && let bytes @ 1.. = self.available(first.stored.into(), (last.stored - first.stored) as usize)
        {
            let stored = stored(first.stored.into(), bytes)?;
            let idle = || DECODERS.lock();
            let decoder = idle().pop();
            let mut decoder = decoder.unwrap_or_else(Decoder::new);
            for (start, end) in bounds.iter().zip(bounds.iter().skip(1)) {
                let length = out.len().min(end.original as usize - position);
                let part = out.split_off_mut(..length).unwrap_or_default();
                let block = stored.as_ref().get((start.stored - first.stored) as usize..);
                let block = block.and_then(|block| self.header.block(*start, block));
                let skip = position - start.original as usize;
                match block.and_then(|(_, slices)| decoder.read(&tables.dictionary, slices, skip, part)) {
                    Some(bytes) => _ = self.decoded_bytes.fetch_add(bytes as u64, Relaxed),
                    None => part.fill(CORRUPT),
                }
                position += length;
            }
            let mut idle = idle();
            if idle.len() < DECODERS_MAX {
                idle.push(decoder);
            }
        }
        out.fill(CORRUPT);
        Ok(())
    }

    pub(super) fn check_redundancy(&self, file: &dyn ReadAt) -> io::Result<Option<(u64, &'static str)>> {
        let stated = self.header.stored_bytes();
        if self.stored_bytes != stated {
            return Ok(Some((self.stored_bytes.min(stated), "the compressed file has the wrong size")));
        }
        for position in [0, stated - BLOCK_BYTES as u64] {
            if file.read_at(position, BLOCK_BYTES)? != self.header.encode() {
                return Ok(Some((position, "a copy of the compression header is corrupt")));
            }
        }
        let dictionaries =
            self.header.dictionaries().map(|part| (part, "a copy of the compression dictionary is corrupt"));
        for (part, problem) in
            dictionaries.into_iter().chain([(self.header.table(), "the block table is corrupt")])
        {
            if self.part(file, part)?.is_none() {
                return Ok(Some((part.position, problem)));
            }
        }
        Ok(None)
    }
}
