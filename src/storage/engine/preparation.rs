//! Chooses whether the next segment is filled with zeros or only allocated (`docs/adr/0003`).
//!
//! A commit into space that is only allocated costs an extra metadata write. Filling the file with zeros avoids that,
//! but writes the whole file twice. Filling therefore pays only while a segment receives many small writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::log::files::Blank;

/// If the mean write has at least this size, segments are allocated instead of filled.
const BULK_BYTES: u64 = 24 << 10;

/// The approximate number of recent frames that the moving mean covers.
const FRAMES: u64 = 16;

/// A moving mean of the size of message frames, or of the writes that store them. Only the storage thread updates it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FrameSizes(Arc<AtomicU64>);

impl FrameSizes {
    pub(super) fn note(&self, frame_bytes: u64) {
        let mean = self.0.load(Ordering::Relaxed);
        self.0.store(mean - mean / FRAMES + frame_bytes / FRAMES, Ordering::Relaxed);
    }

    /// A buffer size that most frames fit. It stays below the size at which the allocator maps fresh pages.
    pub(super) fn capacity(&self) -> usize {
        (self.0.load(Ordering::Relaxed) * 3 / 2).min(512 << 10) as usize
    }

    /// Chooses how to prepare the next segment. The threshold is lower for segments of a few MiB, so that the fault
    /// tests, which use such segments, also run on allocated space.
    pub(super) fn blank(&self, segment_bytes: u64) -> Blank {
        let is_bulk = self.0.load(Ordering::Relaxed) >= BULK_BYTES.min(segment_bytes / 512);
        if is_bulk { Blank::Allocated } else { Blank::Filled }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_method_follows_the_load() {
        let sizes = FrameSizes::default();
        assert_eq!(sizes.blank(64 << 20), Blank::Filled);
        for (bytes, expected) in
            [(32 << 10, Blank::Allocated), (4096, Blank::Filled), (1 << 20, Blank::Allocated)]
        {
            (0..100).for_each(|_| sizes.note(bytes));
            assert_eq!(sizes.blank(64 << 20), expected, "frames of {bytes} bytes");
        }
    }
}
