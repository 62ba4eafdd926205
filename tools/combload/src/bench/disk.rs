//! The disk's own limits. Like the daemon's log, the probe overwrites an allocated file with direct I/O.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use rustix::fs::{IFlags, OFlags};
use serde::Serialize;

use crate::stats::{Latency, Percentiles};

const BLOCK: usize = 4096;
/// The size at which the daemon closes a group commit.
const CHUNK: usize = 8 << 20;
const FILE_BYTES: u64 = 256 << 20;

#[derive(Serialize)]
pub(super) struct Disk {
    /// Writes of one block, each followed by `fdatasync`.
    pub(super) fsyncs_per_s: f64,
    pub(super) fsync_us: Percentiles,
    /// The same with large writes.
    pub(super) bytes_per_s: f64,
    pub(super) is_direct: bool,
}

impl Disk {
    /// Creates a file at `path`, measures each limit for `seconds`, and removes the file.
    pub(super) async fn measure(path: &Path, seconds: f64) -> io::Result<Disk> {
        let file = File::create_new(path)?;
        // Only Btrfs has this flag, and the daemon sets it there.
        let _ = rustix::fs::ioctl_getflags(&file)
            .and_then(|flags| rustix::fs::ioctl_setflags(&file, flags | IFlags::NOCOW));
        let is_direct = rustix::fs::fcntl_setfl(&file, OFlags::DIRECT).is_ok();
        // Random bytes, because some disks and file systems compress.
        let mut buffer = vec![0; CHUNK + BLOCK];
        SplitMix64::seed_from_u64(1).fill_bytes(&mut buffer);
        let aligned = buffer.split_at(buffer.as_ptr().align_offset(BLOCK)).1;
        let (chunk, block) = (aligned.split_at(CHUNK).0, aligned.split_at(BLOCK).0);

        write_for(&file, chunk, FILE_BYTES, seconds / 2.0).await?;
        let allocated = file.metadata()?.len();
        let (fsyncs_per_s, fsync_us) = write_for(&file, block, allocated, seconds).await?;
        let (chunks_per_s, _) = write_for(&file, chunk, allocated, seconds).await?;
        std::fs::remove_file(path)?;
        Ok(Disk { fsyncs_per_s, fsync_us, bytes_per_s: chunks_per_s * CHUNK as f64, is_direct })
    }
}

/// Writes and syncs sequentially, wrapping around at `length`. Returns the writes per second and their latency.
async fn write_for(file: &File, bytes: &[u8], length: u64, seconds: f64) -> io::Result<(f64, Percentiles)> {
    let (mut latency, mut total, mut writes) = (Latency::new(), Duration::ZERO, 0);
    while total.as_secs_f64() <= seconds {
        let begun = Instant::now();
        file.write_all_at(bytes, writes * bytes.len() as u64 % length)?;
        file.sync_data()?;
        let elapsed = begun.elapsed();
        latency.record(elapsed);
        total += elapsed;
        writes += 1;
        // Lets the caller see a signal.
        tokio::task::yield_now().await;
    }
    Ok((writes as f64 / total.as_secs_f64(), latency.percentiles()))
}
