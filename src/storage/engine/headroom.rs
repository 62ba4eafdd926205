//! Keeps disk space free for checkpoints of the row tables, which hold keys, timers and stream state.
//!
//! Changes of rows are written to cursor files, which ignore `log.reserve_bytes`, and only checkpoints free those
//! files. Without this check, writes of rows could fill the disk until no checkpoint fits and no space can be freed.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Shared by the storage thread, which knows the size of the rows, and the maintenance thread, which measures the disk.
#[derive(Debug)]
pub(super) struct Headroom {
    row_bytes: AtomicU64,
    free_bytes: AtomicU64,
}

impl Default for Headroom {
    fn default() -> Headroom {
        Headroom { row_bytes: 0.into(), free_bytes: u64::MAX.into() }
    }
}

impl Headroom {
    pub(super) fn set_row_bytes(&self, bytes: u64) {
        self.row_bytes.store(bytes, Relaxed);
    }

    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Relaxed);
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Relaxed)
    }

    /// The space for two checkpoints of the rows. After two checkpoints, every cursor file that exists now is obsolete.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        2 * self.row_bytes.load(Relaxed)
    }

    /// The free space below which checkpoints are taken early; 0 without rows.
    pub(super) fn wanted_bytes(&self, reserve_bytes: u64) -> u64 {
        match self.checkpoint_bytes() {
            0 => 0,
            bytes => 2 * (reserve_bytes + bytes),
        }
    }

    pub(super) fn is_low(&self, reserve_bytes: u64) -> bool {
        self.free_bytes.load(Relaxed) < self.wanted_bytes(reserve_bytes)
    }

    /// The free space, if it is so low that new data must be rejected.
    pub(super) fn exhausted(&self, reserve_bytes: u64) -> Option<u64> {
        let needed = Some(self.checkpoint_bytes()).filter(|bytes| *bytes > 0)? + reserve_bytes / 2;
        Some(self.free_bytes.load(Relaxed)).filter(|free| *free < needed)
    }
}
