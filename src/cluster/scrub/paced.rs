//! A file that is read from the medium, slowly.

use std::io;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use comb_broker::runtime::Status;
use comb_storage::io::background::sleep;
use comb_storage::io::{Clock, DirectFile, Fs as _, FsFile, OpenMode, OsFs, ReadAt};

/// A commit shares the device with at most one read of this size.
const READ_BYTES: usize = 128 << 10;

/// A pause is at least this many times as long as the read before it, so the scrub backs off on a busy device.
const IDLE_FACTOR: u64 = 3;

pub(super) struct PacedFile {
    file: DirectFile,
    bytes_per_second: NonZeroU64,
    status: Arc<Status>,
}

impl PacedFile {
    pub(super) fn open(
        path: &Path,
        bytes_per_second: NonZeroU64,
        status: &Arc<Status>,
    ) -> io::Result<PacedFile> {
        Ok(PacedFile {
            file: OsFs::uncached().open(path, OpenMode::Read)?,
            bytes_per_second,
            status: Arc::clone(status),
        })
    }
}

impl ReadAt for PacedFile {
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let (mut data, clock) = (Vec::with_capacity(bytes), Clock::system());
        while data.len() < bytes {
            if !self.status.phase().serves() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            // Fails once the file is removed or recycled, so that this descriptor does not hold its space.
            OsFs::uncached().links(self.path())?;
            let (length, began_us) = (READ_BYTES.min(bytes - data.len()), clock.boot_us());
            data.extend_from_slice(&self.file.read_at(position + data.len() as u64, length)?);
            let read_us = clock.boot_us() - began_us;
            let share_us = length as u64 * 1_000_000 / self.bytes_per_second;
            // The cap matters after a suspend, which the clock counts.
            let backoff_us = (read_us * IDLE_FACTOR).min(10_000_000);
            sleep(Duration::from_micros(share_us.saturating_sub(read_us).max(backoff_us)));
            self.status.meters().scrub.bytes.add(length as u64);
        }
        Ok(data.into())
    }

    fn path(&self) -> &Path {
        self.file.path()
    }
}

impl FsFile for PacedFile {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }
}
