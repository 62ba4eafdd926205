//! The encoded rows of a table that is not written yet.
//!
//! They are kept in chunks, because copying one large buffer as it grows would be a long step of the storage thread.

use crate::types::PartitionId;

const CHUNK_BYTES: usize = 256 << 10;

/// The next chunk begins when less than this is left. A larger row enlarges its chunk.
const SPARE_BYTES: usize = 4 << 10;

/// Rows in ascending order of their ids.
#[derive(Debug, Default)]
pub struct Rows {
    full: Vec<RowChunk>,
    open: RowChunk,
    len: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct RowChunk {
    bytes: Vec<u8>,
    /// Each row's id, the hash of its name, and its end in `bytes`.
    entries: Vec<(PartitionId, u64, usize)>,
}

impl Rows {
    /// Adds a row, which `encode` appends to the buffer that it is given.
    pub fn push(&mut self, id: PartitionId, name_hash: u64, encode: impl FnOnce(&mut Vec<u8>)) {
        if self.open.bytes.len() + SPARE_BYTES > CHUNK_BYTES {
            let next = RowChunk { bytes: Vec::with_capacity(CHUNK_BYTES), entries: Vec::new() };
            let mut full = std::mem::replace(&mut self.open, next);
            full.entries.shrink_to_fit();
            full.bytes.shrink_to(CHUNK_BYTES);
            self.full.push(full);
        }
        let RowChunk { bytes, entries } = &mut self.open;
        let start = bytes.len();
        encode(bytes);
        entries.push((id, name_hash, bytes.len()));
        (self.len, self.bytes) = (self.len + 1, self.bytes + bytes.len() - start);
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The total size of the encoded rows.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn memory_bytes(&self) -> u64 {
        self.full.iter().chain([&self.open]).map(RowChunk::memory_bytes).sum::<usize>() as u64
    }

    pub(super) fn into_chunks(self) -> impl Iterator<Item = RowChunk> {
        self.full.into_iter().chain([self.open])
    }
}

impl RowChunk {
    /// Each row's id, the hash of its name, and its bytes.
    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, u64, &[u8])> {
        let mut start = 0;
        self.entries.iter().map(move |&(id, hash, end)| {
            let row = self.bytes.get(std::mem::replace(&mut start, end)..end);
            (id, hash, row.expect("a row lies within its chunk"))
        })
    }

    fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + size_of::<(PartitionId, u64, usize)>() * self.entries.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_their_order_and_bytes_in_chunks_of_limited_size() {
        const LARGE: usize = 3 * SPARE_BYTES;
        let row = |id: u64| vec![id as u8; if id.is_multiple_of(7) { LARGE } else { id as usize % 90 }];
        let mut rows = Rows::default();
        for id in 0..2000 {
            rows.push(PartitionId(id), !id, |out| out.extend(row(id)));
        }
        assert_eq!((rows.len(), rows.bytes()), (2000, (0..2000).map(|id| row(id).len()).sum()));
        let chunks: Vec<_> = rows.into_chunks().collect();
        assert!(chunks.iter().all(|chunk| chunk.bytes.len() < CHUNK_BYTES + LARGE));
        let read = chunks.iter().flat_map(RowChunk::iter).map(|(id, hash, row)| (id.0, hash, row.to_vec()));
        assert!(read.eq((0..2000).map(|id| (id, !id, row(id)))));
    }
}
