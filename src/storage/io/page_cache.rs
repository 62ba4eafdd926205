//! Reads that do not wait for the device, and read-ahead. Both are optimisations: a caller falls back to `ReadAt`.

use std::io::IoSliceMut;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

/// Fills `buffer` from the page cache. Returns whether all bytes were there; `None` if the file system cannot tell.
pub(crate) fn read_cached(file: BorrowedFd<'_>, position: u64, buffer: &mut [u8]) -> Option<bool> {
    let wanted = buffer.len();
    match preadv2(file, &mut [IoSliceMut::new(buffer)], position, ReadWriteFlags::NOWAIT) {
        Ok(read) => Some(read == wanted),
        Err(Errno::AGAIN) => Some(false),
        Err(_) => None,
    }
}

/// Starts reading a range into the page cache.
pub(crate) fn prefetch(file: BorrowedFd<'_>, range: Range<u64>) {
    if let Some(bytes) = NonZeroU64::new(range.end - range.start) {
        let _ = fadvise(file, range.start, Some(bytes), Advice::WillNeed);
    }
}

/// Maximum number of segments, and of index files, that are kept open for reading. A pop of one partition can touch
/// every segment, so the number grows with the process's limit of open files.
pub fn open_files_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    (limit.unwrap_or(u64::MAX) / 32).clamp(64, 4096) as usize
}
