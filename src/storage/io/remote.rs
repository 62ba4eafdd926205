//! Support for reading offloaded data: an error that differs from corruption, and a temporary file for the cache.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::FallocateFlags;

/// Why offloaded data cannot be read now. A later attempt may succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("the data is being fetched from the archive")]
    Pending,
    #[error("{0}")]
    Failed(String),
    /// The archive responds, but an object is missing or corrupt.
    #[error("{0}")]
    Lost(String),
}

impl Unavailable {
    pub fn of(error: &io::Error) -> Option<&Unavailable> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<Unavailable> for io::Error {
    fn from(cause: Unavailable) -> io::Error {
        io::Error::new(io::ErrorKind::HostUnreachable, cause)
    }
}

/// A sparse file without a name. It is never synced, and disappears with the process.
#[derive(Debug)]
pub struct Scratch(File);

impl Scratch {
    pub fn create(directory: &Path) -> io::Result<Scratch> {
        let path = directory.join(format!("cache-{:016x}.tmp", super::entropy::random_u64()));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        std::fs::remove_file(path).map(|()| Scratch(file))
    }

    pub fn write(&self, position: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, position)
    }

    pub fn read(&self, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, position)
    }

    /// Frees a range. A file system without holes keeps the space for the next write.
    pub(crate) fn discard(&self, position: u64, bytes: u64) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let _ = rustix::fs::fallocate(&self.0, flags, position, bytes);
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        rustix::fs::fstatvfs(&self.0).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}
