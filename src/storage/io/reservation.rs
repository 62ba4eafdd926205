//! Reserves the space of the log's newest files again after `cp` has shared it with a copy.
//!
//! On XFS, a write to a shared block needs a new one, and a copy has holes in place of unwritten blocks. Either write
//! fails on a full disk. A daemon therefore does not start, or stops committing, while it cannot reserve these files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rustix::fs::{FallocateFlags, fallocate, statfs};
use rustix::io::retry_on_intr;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use super::filesystem::XFS;

/// The active file of a log and its prepared successors are among this many.
const NEWEST: usize = 4;

/// The number of extents that one request lists.
const EXTENTS: usize = 32;

/// `FS_IOC_FIEMAP`, whose size is that of `Fiemap` without its extents, and `FIEMAP_EXTENT_SHARED`.
const FIEMAP: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
const SHARED: u32 = 0x2000;

/// `struct fiemap` of `linux/fiemap.h`.
#[derive(Default)]
#[repr(C)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [Extent; EXTENTS],
}

/// `struct fiemap_extent`.
#[derive(Default)]
#[repr(C)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Whether every block of a file is allocated and not shared. `fallocate` cannot tell, because on a full XFS it fails
/// even if it has nothing to do.
fn owns_blocks(file: &File) -> io::Result<bool> {
    let (mut start, end) = (0, file.metadata()?.len());
    while start < end {
        let mut map = Fiemap { start, length: end - start, capacity: EXTENTS as u32, ..Fiemap::default() };
        // SAFETY: `Fiemap` has the layout that this opcode expects, and the kernel writes at most `capacity` extents.
        unsafe { ioctl(file, Updater::<FIEMAP, Fiemap>::new(&mut map)) }?;
        if map.mapped == 0 {
            return Ok(false);
        }
        for extent in map.extents.iter().take(map.mapped as usize) {
            if extent.logical > start || extent.flags & SHARED != 0 {
                return Ok(false);
            }
            start = extent.logical + extent.length;
        }
    }
    Ok(true)
}

fn reserve_file(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    if !owns_blocks(&file)? {
        let (flags, bytes) =
            (FallocateFlags::UNSHARE_RANGE | FallocateFlags::KEEP_SIZE, file.metadata()?.len());
        retry_on_intr(|| fallocate(&file, flags, 0, bytes.max(1)))?;
    }
    Ok(())
}

/// The files that a daemon writes or has prepared.
fn newest_files(directory: &Path) -> Vec<PathBuf> {
    let mut paths = vec![directory.join("SUPERBLOCK")];
    for (folder, extension) in [("raft", "log"), ("cursors", "wal"), ("segments", "seg")] {
        let entries = directory.join(folder).read_dir().into_iter().flatten().flatten();
        let mut files: Vec<_> =
            entries.map(|it| it.path()).filter(|it| it.extension() == Some(extension.as_ref())).collect();
        files.sort_unstable();
        // A segment with an index is sealed.
        paths.extend(files.into_iter().rev().take(NEWEST).filter(|it| !it.with_extension("idx").exists()));
    }
    paths
}

/// Gives the newest files of a locked data directory blocks of their own.
///
/// # Errors
/// A file stays without them, usually because the disk is full.
pub fn reserve(directory: &Path) -> io::Result<()> {
    if !statfs(directory).is_ok_and(|stat| stat.f_type as u32 == XFS) {
        return Ok(());
    }
    // A failed write to this file is harmless.
    let _ = reserve_file(&directory.join("DURABLE"));
    newest_files(directory).iter().try_for_each(|path| match reserve_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io::Error::new(
            error.kind(),
            format!(
                "cannot reserve the space of {} again after it was copied: {error}; free disk space, or move the copy to \
                 another file system",
                path.display()
            ),
        )),
        _ => Ok(()),
    })
}

/// Tells the engine whether the last attempt to reserve its files has failed.
#[derive(Clone, Debug, Default)]
pub struct Reservation {
    /// 0 after a success, and otherwise one more than the free bytes.
    shortage: Arc<AtomicU64>,
}

impl Reservation {
    /// The free bytes, if the files are not reserved.
    pub(crate) fn shortage(&self) -> Option<u64> {
        self.shortage.load(Relaxed).checked_sub(1)
    }

    pub fn is_same(&self, other: &Reservation) -> bool {
        Arc::ptr_eq(&self.shortage, &other.shortage)
    }

    /// Reserves the files, and records the result.
    pub(super) fn renew(&self, directory: &Path) {
        let free_bytes = || statfs(directory).map_or(0, |it| it.f_bavail.saturating_mul(it.f_bsize as u64));
        let result = reserve(directory);
        let before =
            self.shortage.swap(if result.is_ok() { 0 } else { free_bytes().saturating_add(1) }, Relaxed);
        match result {
            Err(error) if before == 0 => {
                tracing::error!(%error, "pushes are rejected, and other writes wait")
            }
            Ok(()) if before > 0 => tracing::info!("the space of the log's files is reserved again"),
            _ => {}
        }
    }
}
