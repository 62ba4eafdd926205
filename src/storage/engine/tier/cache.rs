//! The cache of chunks that were fetched from the archive, kept in a temporary file.
//!
//! Chunks of index files are evicted least recently used first. Chunks of messages are evicted in order of arrival,
//! because the least recently used ones lie between a fast reader and a slow one, which needs them next.
//!
//! A chunk is not evicted while a reader holds its `Arc`. If the disk has no space, a few chunks are kept in memory, so
//! that a backlog on a full disk can still be consumed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::format::stub::{CHUNK_BYTES, Half};
use crate::io::remote::Scratch;
use crate::sync::Mutex;
use crate::types::FileNumber;

/// Identifies a chunk by its file (segment or index), segment number and chunk number. Chunks of messages sort in log
/// order.
pub(super) type ChunkKey = (Half, FileNumber, usize);

/// The scratch file, divided into slots of one chunk.
pub(super) struct ScratchSlots {
    pub(super) file: Scratch,
    /// The positions of the free slots, and the end of the file.
    free: Mutex<(Vec<u64>, u64)>,
}

impl ScratchSlots {
    pub(super) fn new(file: Scratch) -> ScratchSlots {
        ScratchSlots { file, free: Mutex::default() }
    }

    pub(super) fn store(self: &Arc<ScratchSlots>, data: &[u8]) -> io::Result<ChunkData> {
        let position = {
            let (free, end) = &mut *self.free.lock();
            free.pop().unwrap_or_else(|| std::mem::replace(end, *end + CHUNK_BYTES))
        };
        let block = ChunkData::Disk { slots: Arc::clone(self), position, bytes: data.len() as u64 };
        self.file.write(position, data).map(|()| block)
    }
}

/// The contents of a chunk.
pub(super) enum ChunkData {
    Disk { slots: Arc<ScratchSlots>, position: u64, bytes: u64 },
    Memory(Bytes),
}

impl ChunkData {
    pub(super) fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            ChunkData::Disk { slots, position, .. } => slots.file.read(position + at, buffer),
            ChunkData::Memory(data) => {
                io::Read::read_exact(&mut data.get(at as usize..).unwrap_or_default(), buffer)
            }
        }
    }

    /// Returns the bytes that the chunk takes on disk and in memory.
    fn size(&self) -> (u64, u64) {
        match self {
            ChunkData::Disk { bytes, .. } => (*bytes, 0),
            ChunkData::Memory(data) => (0, data.len() as u64),
        }
    }
}

impl Drop for ChunkData {
    fn drop(&mut self) {
        if let ChunkData::Disk { slots, position, .. } = self {
            slots.file.discard(*position, CHUNK_BYTES);
            slots.free.lock().0.push(*position);
        }
    }
}

struct CachedChunk {
    block: Arc<ChunkData>,
    last_use: u64,
    /// Whether a request has read from this chunk, as opposed to it only being fetched ahead.
    is_read: bool,
}

#[derive(Default)]
pub(super) struct ChunkCache {
    entries: BTreeMap<ChunkKey, CachedChunk>,
    by_use: BTreeMap<u64, ChunkKey>,
    uses: u64,
    pub(super) disk_bytes: u64,
    pub(super) memory_bytes: u64,
    /// Evicted chunks that have not been freed yet. Freeing them is disk I/O, which the fetcher does outside the lock.
    pub(super) removed: Vec<Arc<ChunkData>>,
}

impl ChunkCache {
    pub(super) fn contains(&self, key: ChunkKey) -> bool {
        self.entries.contains_key(&key)
    }

    pub(super) fn get(&mut self, key: ChunkKey) -> Option<Arc<ChunkData>> {
        let entry = self.entries.get_mut(&key)?;
        // Move an index chunk to the end of the eviction order, unless it is already among the last four.
        if key.0 == Half::Index && entry.last_use + 4 <= self.uses {
            self.uses += 1;
            self.by_use.remove(&std::mem::replace(&mut entry.last_use, self.uses));
            self.by_use.insert(self.uses, key);
        }
        Some(Arc::clone(&entry.block))
    }

    pub(super) fn is_read(&self, key: ChunkKey) -> bool {
        self.entries.get(&key).is_some_and(|entry| entry.is_read)
    }

    /// Marks a cached chunk as read, and returns whether this is its first read.
    pub(super) fn mark_read(&mut self, key: ChunkKey) -> bool {
        self.entries.get_mut(&key).is_some_and(|entry| !std::mem::replace(&mut entry.is_read, true))
    }

    pub(super) fn insert(&mut self, key: ChunkKey, block: ChunkData) {
        self.remove(key);
        self.uses += 1;
        self.disk_bytes += block.size().0;
        self.memory_bytes += block.size().1;
        self.by_use.insert(self.uses, key);
        self.entries.insert(key, CachedChunk { block: Arc::new(block), last_use: self.uses, is_read: false });
    }

    fn remove(&mut self, key: ChunkKey) {
        let Some(entry) = self.entries.remove(&key) else { return };
        self.by_use.remove(&entry.last_use);
        self.disk_bytes -= entry.block.size().0;
        self.memory_bytes -= entry.block.size().1;
        self.removed.push(entry.block);
    }

    /// Iterates over the segment numbers of all cached chunks, with duplicates.
    pub(super) fn segments(&self) -> impl Iterator<Item = FileNumber> {
        self.entries.keys().map(|(_, segment, _)| *segment)
    }

    pub(super) fn remove_segment(&mut self, segment: FileNumber) {
        for half in Half::BOTH {
            while let Some((&key, _)) =
                self.entries.range((half, segment, 0)..(half, segment.next(), 0)).next()
            {
                self.remove(key);
            }
        }
    }

    /// Evicts chunks until the cache is within both limits. Returns whether it is.
    pub(super) fn shrink(&mut self, disk_bytes: u64, memory_bytes: u64) -> bool {
        while self.disk_bytes > disk_bytes || self.memory_bytes > memory_bytes {
            let helps = |entry: &CachedChunk| match *entry.block {
                _ if Arc::strong_count(&entry.block) > 1 => false,
                ChunkData::Disk { .. } => self.disk_bytes > disk_bytes,
                ChunkData::Memory(_) => self.memory_bytes > memory_bytes,
            };
            match self.by_use.values().find(|key| self.entries.get(*key).is_some_and(helps)) {
                Some(&key) => self.remove(key),
                None => return false,
            }
        }
        true
    }
}
