//! Reads an immutable file through a memory mapping, with positional reads as the fallback. A page fault can block, so
//! the storage thread must not use this.
//!
//! Invariants:
//! - Bytes are copied out of the mapping, so a checksum that the caller verified stays valid when the file changes.
//! - A truncated or unreadable file gives an error. A chunk is faulted in with `MADV_POPULATE_READ` before its first
//!   use; `bus_error` covers pages that become unreadable later.
//! - Mapped pages count as resident memory of the process, so all files share a `MapBudget`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};

use super::{FsFile, ReadAt, bus_error, with_path};

/// Bytes that are read ahead and faulted in together. A multiple of every page size of Linux.
const CHUNK_BYTES: usize = 64 << 10;

/// Limits the bytes that a set of mappings has faulted in.
#[derive(Debug)]
pub(crate) struct MapBudget {
    chunks_max: usize,
    chunks: AtomicUsize,
    /// The number of reads that bypassed the mapping because the budget was exhausted.
    misses: AtomicUsize,
}

impl MapBudget {
    pub(crate) fn new(bytes: usize) -> MapBudget {
        MapBudget { chunks_max: bytes / CHUNK_BYTES, chunks: 0.into(), misses: 0.into() }
    }

    /// Whether any pages are faulted in.
    pub(crate) fn is_used(&self) -> bool {
        self.chunks.load(Relaxed) > 0
    }

    /// Whether the working set has moved, so that all mappings should be released. Waiting for several misses per chunk
    /// keeps the cost of faulting small when reads are random.
    pub(crate) fn take_stale(&self) -> bool {
        self.misses.load(Relaxed) > 8 * self.chunks_max && self.misses.swap(0, Relaxed) > 0
    }

    fn acquire(&self) -> bool {
        let is_free = self.chunks.load(Relaxed) < self.chunks_max;
        if is_free { &self.chunks } else { &self.misses }.fetch_add(1, Relaxed);
        is_free
    }
}

#[derive(Debug)]
struct Mapping {
    map: MmapRaw,
    populated: Box<[AtomicBool]>,
    /// Whether a failed page fault has replaced the mapping with zeros.
    broken: AtomicBool,
    budget: Arc<MapBudget>,
}

impl Mapping {
    fn new(file: &impl FsFile, budget: &Arc<MapBudget>) -> Option<Mapping> {
        let descriptor = file.descriptor().filter(|_| bus_error::install())?;
        let map = MmapOptions::new().map_raw_read_only(&descriptor).ok()?;
        // Linux before 5.14 rejects this advice, even for an empty range.
        map.advise_range(Advice::PopulateRead, 0, 0).ok()?;
        map.advise(Advice::Random).ok()?;
        let populated = (0..map.len().div_ceil(CHUNK_BYTES)).map(|_| false.into()).collect();
        Some(Mapping { map, populated, broken: false.into(), budget: Arc::clone(budget) })
    }

    /// `None` if the read has to be positional: it crosses a chunk or the end of the file, or the budget is exhausted.
    fn read(&self, position: usize, bytes: usize) -> io::Result<Option<Bytes>> {
        let Some(populated) = self.populated.get(position / CHUNK_BYTES) else { return Ok(None) };
        let start = position - position % CHUNK_BYTES;
        let length = CHUNK_BYTES.min(self.map.len() - start);
        if position.saturating_add(bytes) > start + length || self.broken.load(Relaxed) {
            return Ok(None);
        }
        if !populated.load(Relaxed) {
            if !self.budget.acquire() {
                return Ok(None);
            }
            populated.store(true, Relaxed);
            // This advice reads the chunk with one device request instead of one per page. If it fails, the read is
            // only slower.
            let _ = self.map.advise_range(Advice::WillNeed, start, length);
            self.map.advise_range(Advice::PopulateRead, start, length)?;
        }
        let copy = bus_error::copy(&self.map, position, bytes);
        self.broken.fetch_or(copy.is_none(), Relaxed);
        copy.map(|copy| Some(copy.into())).ok_or_else(|| io::Error::other("a page fault failed"))
    }

    fn release(&self) {
        let chunks = self.populated.iter().filter(|chunk| chunk.swap(false, Relaxed)).count();
        if chunks > 0 {
            self.budget.chunks.fetch_sub(chunks, Relaxed);
            // SAFETY: the mapping is read-only, and no reference into it exists.
            let _ = unsafe { self.map.unchecked_advise(UncheckedAdvice::DontNeed) };
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        self.release();
    }
}

/// A file whose small reads go through a mapping if possible.
#[derive(Debug)]
pub(crate) struct MappedFile<File> {
    file: File,
    mapping: Option<Mapping>,
}

impl<File: FsFile> MappedFile<File> {
    /// Without a budget, or if the file cannot be mapped, all reads are positional.
    pub(crate) fn new(file: File, budget: Option<&Arc<MapBudget>>) -> MappedFile<File> {
        MappedFile { mapping: budget.and_then(|budget| Mapping::new(&file, budget)), file }
    }

    /// Unmaps the pages that are faulted in, and returns their share of the budget. They stay in the page cache.
    pub(crate) fn release(&self) {
        self.mapping.iter().for_each(Mapping::release);
    }
}

impl<File: FsFile> ReadAt for MappedFile<File> {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let unreadable = |error| with_path(&error, "truncated or unreadable mapped file", self.path());
        if let (Some(mapping), Ok(position)) = (&self.mapping, usize::try_from(position))
            && let Some(read) = mapping.read(position, bytes).map_err(unreadable)?
        {
            return Ok(read);
        }
        self.file.read_at(position, bytes)
    }

    fn path(&self) -> &Path {
        self.file.path()
    }
}

impl<File: FsFile> FsFile for MappedFile<File> {
    fn offloaded_by(&self) -> Option<crate::types::LogId> {
        self.file.offloaded_by()
    }

    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;
    use crate::io::{DirectFile, Fs, OpenMode, OsFs};

    /// Four chunks, each filled with its number, and a budget for two.
    fn mapped() -> (NamedTempFile, MappedFile<DirectFile>, Arc<MapBudget>) {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, [0, 1, 2, 3].map(|chunk| vec![chunk; CHUNK_BYTES]).concat()).unwrap();
        let budget = Arc::new(MapBudget::new(2 * CHUNK_BYTES));
        let opened = OsFs::buffered().open(file.path(), OpenMode::Cached).unwrap();
        (file, MappedFile::new(opened, Some(&budget)), budget)
    }

    #[test]
    fn reads_beyond_the_budget_are_positional() {
        let (_file, mapped, budget) = mapped();
        for chunk in 0..4 {
            assert_eq!(mapped.read_at(u64::from(chunk) * CHUNK_BYTES as u64, 3).unwrap(), vec![chunk; 3]);
        }
        assert_eq!((budget.chunks.load(Relaxed), budget.misses.load(Relaxed)), (2, 2));
        assert_eq!(mapped.read_at(CHUNK_BYTES as u64 - 1, 2).unwrap(), vec![0, 1]);
        assert!(mapped.read_at(4 * CHUNK_BYTES as u64 - 1, 2).is_err());
        drop(mapped);
        assert!(!budget.is_used());
    }

    #[test]
    fn truncation_is_an_error_before_and_after_a_page_is_faulted_in() {
        for is_faulted_in in [false, true] {
            let (file, mapped, _) = mapped();
            if is_faulted_in {
                assert_eq!(mapped.read_at(CHUNK_BYTES as u64, 1).unwrap(), vec![1]);
            }
            file.as_file().set_len(10).unwrap();
            let error = mapped.read_at(CHUNK_BYTES as u64, 4096).unwrap_err();
            assert!(error.to_string().contains("truncated or unreadable"), "{error}");
            for _ in 0..2 {
                assert!(mapped.read_at(CHUNK_BYTES as u64, 4096).is_err(), "zeros are never returned");
            }
        }
    }
}
