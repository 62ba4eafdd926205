//! The interface to the operating system: files, asynchronous I/O, clocks, randomness and threads.
//!
//! The layers above use the traits [`Fs`], for blocking file operations, and [`Ring`], for the asynchronous I/O of the
//! storage thread. They therefore run unchanged on io_uring (`uring`), on a thread pool (`threads`) and on a simulated
//! disk (`sim`). This module does not interpret the data.
//!
//! Invariants:
//! - [`Ring::write_sync`] succeeds only when every byte has been written and is durable, through a later fdatasync or
//!   through `RWF_DSYNC`. Short writes, EINTR and EAGAIN are retried internally (`progress`).
//! - A failed write or sync is reported once and never retried, because the kernel may have discarded the data.
//! - An operation owns its buffer until it completes, so a caller cannot free memory that the kernel is using.
//! - A file's name is durable only after [`Fs::sync_dir`] on its directory.

mod backend;
pub mod background;
mod buffer;
mod bus_error;
mod clock;
#[cfg(test)]
mod conformance;
pub(crate) mod deletion;
pub(crate) mod durable_end;
pub mod entropy;
mod filesystem;
mod fs;
pub(crate) mod idle;
pub(crate) mod inventory;
mod lock;
pub(crate) mod mapped;
mod memory;
pub mod origin;
pub mod page_cache;
mod pool;
pub mod preflight;
mod process;
mod progress;
mod reclaim;
pub(crate) mod remote;
pub mod removal_marker;
pub mod reservation;
pub(crate) mod schedule;
pub mod shard_marker;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
mod spawn;
pub(crate) mod threads;
pub(crate) mod uring;
pub mod volumes;
mod wake;

pub use self::deletion::WatchedDirectory;
pub use self::durable_end::{DurableEnd, DurableEndWriter};
pub use self::inventory::{FileInfo, disk_space, list_files};
pub use self::remote::Scratch;
pub use self::schedule::prefer_short_slices;
pub use crate::types::BLOCK_BYTES;
pub use backend::{AnyRing, Backend, SyncMode, open_ring};
pub use buffer::AlignedBuf;
pub use clock::{Clock, IdSource, ManualClock, thread_cpu_us, thread_ticks};
pub use fs::{DirectFile, OsFs};
pub use lock::{LockGuard, lock_holder};
pub use memory::{
    Allocator, free_kept_blocks, keep_large_blocks_apart, release_idle_memory, release_in_background,
    release_thread_memory, release_when_freed, set_allocator, trim_heap,
};
pub use process::{Usage, disk_usage, host_name, machine_memory, memory_limit};
pub use remote::Unavailable;
pub use spawn::{create_data_dir, raise_file_limit, spawn};
pub use wake::Waker;

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use buffer::shared_bytes;
use bytes::Bytes;
pub(crate) use memory::receive_job;

/// The access mode for `Fs::open`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading through the page cache. Use it for data that is read repeatedly and verified
    /// by the reader. Cached pages may differ from what is on the disk.
    Cached,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file for reading and writing. Fails with `AlreadyExists` if the file exists.
    Create,
}

/// One directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Name without the directory. Names that are not UTF-8 are reported lossily.
    pub name: String,
    /// Length in bytes; 0 for directories.
    pub bytes: u64,
    /// Whether it is a directory.
    pub directory: bool,
}

/// Fills a buffer from a position if that needs no device read, and returns whether it did.
pub type CachedRead<'a> = dyn FnMut(u64, &mut [u8]) -> bool + 'a;

/// A source of bytes that any thread can read by position. A pop holds one while its response is being built.
pub trait ReadAt: Send + Sync + 'static {
    /// Reads exactly `bytes` bytes at `position`, with any alignment. With direct I/O, it reads from the disk, and
    /// never returns a cached page that a failed sync left behind.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short, or the error of the operating system. The text includes the path.
    fn read_at(&self, position: u64, bytes: usize) -> io::Result<Bytes>;

    /// Calls `reads` once with a function that reads from the page cache. A miss starts a device read in the
    /// background; `read_at` then waits for it.
    fn with_cache(&self, reads: &mut dyn FnMut(&mut CachedRead<'_>)) {
        reads(&mut |_, _| false);
    }

    /// Like `read_at`, but returns `None` instead of waiting for a device or reporting an error.
    fn try_read_at(&self, _position: u64, _bytes: usize) -> Option<Bytes> {
        None
    }

    /// Whether reads decompress, so that a gap between two ranges costs more than a second read.
    fn decompresses(&self) -> bool {
        false
    }

    /// Discards the locally cached copy of remote bytes after a checksum failure. Returns whether this source has such
    /// a cache.
    fn discard_cached(&self) -> bool {
        false
    }

    /// The path of the file, for error messages.
    fn path(&self) -> &Path;
}

/// An open file with blocking operations, for startup and background threads. The running storage thread uses a
/// [`Ring`] instead. The default methods are those of a read-only file.
pub trait FsFile: ReadAt {
    /// Returns the length of the file in bytes.
    ///
    /// # Errors
    /// The error of the operating system.
    fn bytes(&self) -> io::Result<u64>;

    /// Writes all of `data` at `position`; both the position and the length are multiples of `BLOCK_BYTES`.
    ///
    /// # Errors
    /// The error of the operating system; some bytes may have been written.
    fn write_at(&self, _position: u64, _data: &AlignedBuf) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes earlier writes durable, together with the metadata that is needed to read them (fdatasync).
    ///
    /// # Errors
    /// The error of the operating system. Never retry: earlier writes may be lost even if a second sync succeeds.
    fn sync_data(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Reserves space for the first `bytes` bytes and makes them read as zeros, without writing them. `sync_data` makes
    /// that durable. Returns `false`, and changes nothing, if the file system cannot do it.
    ///
    /// # Errors
    /// The error of the operating system; the content is then unspecified.
    fn allocate_zeroed(&self, _bytes: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// If this file's contents are read from the archive, the id of the log that wrote them.
    fn offloaded_by(&self) -> Option<crate::types::LogId> {
        None
    }

    /// The descriptor, if this is a file of the operating system that is read through the page cache.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// A file system with blocking operations.
pub trait Fs: Clone + Send + Sync + 'static {
    /// The type of its open files.
    type File: FsFile;

    /// Opens a file. Each call creates a separate open file description.
    ///
    /// # Errors
    /// The error of the operating system, with the path in its text.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Self::File>;

    /// Creates a directory and its missing parents. It is not an error if the directory exists.
    ///
    /// # Errors
    /// The error of the operating system.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// The entries of a directory, sorted by name.
    ///
    /// # Errors
    /// The error of the operating system.
    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>>;

    /// Renames a file. Fails if the target exists.
    ///
    /// # Errors
    /// The error of the operating system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Atomically renames a file over an existing one. If an implementation does not support this, segments are not
    /// compressed.
    ///
    /// # Errors
    /// The error of the operating system, or `Unsupported`.
    fn replace(&self, _from: &Path, to: &Path) -> io::Result<()> {
        Err(with_path(&io::ErrorKind::Unsupported.into(), "replacing", to))
    }

    /// Removes a file.
    ///
    /// # Errors
    /// The error of the operating system.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns the number of hard links to a file.
    ///
    /// # Errors
    /// The error of the operating system.
    fn links(&self, path: &Path) -> io::Result<u64>;

    /// Makes the creation, renaming and removal of files in a directory durable.
    ///
    /// # Errors
    /// The error of the operating system.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Bytes that an unprivileged writer could still store on the file system of `path`.
    ///
    /// # Errors
    /// The error of the operating system.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
}

/// The result of one operation of a `Ring`.
#[derive(Debug)]
pub struct Completion {
    /// The token that was passed when the operation was queued.
    pub token: u64,
    /// `Ok(None)` for a write that is complete and durable, and `Ok(Some(bytes))` for a read. An error includes the
    /// path.
    pub result: io::Result<Option<Bytes>>,
}

/// The asynchronous I/O of the storage thread. Operations are queued, submitted together, and complete in any order.
/// Only one thread may use a ring.
pub trait Ring {
    /// The type of open files that the corresponding [`Fs`] returns.
    type File: FsFile;

    /// Queues a write of all of `data` at `position`, which completes only when the data is durable. Position and
    /// length must be multiples of `BLOCK_BYTES`. An operation beyond the ring's capacity completes with an error.
    fn write_sync(&mut self, file: &Arc<Self::File>, position: u64, data: Arc<AlignedBuf>, token: u64);

    /// Queues a read of exactly `bytes` bytes at `position`, with any alignment.
    fn read(&mut self, file: &Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64);

    /// Starts all queued operations. With io_uring, all writes take one system call.
    ///
    /// # Errors
    /// The ring is unusable. Treat this as a failure of every queued write.
    fn submit(&mut self) -> io::Result<()>;

    /// Appends finished operations to `out`. Waits until one finishes, the waker is called, or `timeout` passes; `None`
    /// means no limit, and zero means no wait. It may return without any completion.
    ///
    /// # Errors
    /// The ring is unusable.
    fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()>;

    /// Returns a waker with which any thread can end the current or the next `wait`.
    fn waker(&self) -> Waker;

    /// The name of the backend for logs and `/health`, such as `uring` or `threads`.
    fn name(&self) -> &'static str;
}

/// Removes a file if it exists.
///
/// # Errors
/// The error of the operating system.
pub fn remove_if_there<F: Fs>(fs: &F, path: &Path) -> io::Result<()> {
    match fs.remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Writes and syncs a new file, after removing any that an earlier attempt left. The caller makes its name durable.
pub fn write_new<F: Fs>(fs: &F, path: &Path, blocks: &AlignedBuf) -> io::Result<()> {
    remove_if_there(fs, path)?;
    let file = fs.open(path, OpenMode::Create)?;
    file.write_at(0, blocks)?;
    file.sync_data()
}

/// An error with a longer text, which keeps the operating system's error number.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
struct Described {
    text: String,
    number: Option<i32>,
}

/// Adds the path to an error of the operating system.
#[must_use]
pub fn with_path(error: &io::Error, doing: &str, path: &Path) -> io::Error {
    described(error, format!("{doing} {}: {error}", path.display()))
}

/// An error with the kind and the number of `error`, and another text.
#[must_use]
pub fn described(error: &io::Error, text: String) -> io::Error {
    io::Error::new(error.kind(), Described { text, number: error_number(error) })
}

/// The operating system's number of an error, also after [`with_path`] or [`described`].
#[must_use]
pub fn error_number(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| error.get_ref()?.downcast_ref::<Described>()?.number)
}

/// The error of an operation beyond the capacity of its ring.
fn ring_is_full(capacity: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::QuotaExceeded,
        format!("the I/O queue is full: {capacity} operations are unfinished"),
    )
}
