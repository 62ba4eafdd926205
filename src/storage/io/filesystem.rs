//! Differences between file systems that affect durability or the reservation of space.
//!
//! On Btrfs, Comb sets NOCOW on its files. That also turns off the checksums of Btrfs, which Comb's own checksums
//! replace. On Btrfs before Linux 6.1, and on any file system other than Btrfs, ext2 to ext4 and XFS, each write gets
//! an explicit fdatasync.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Once;

use rustix::fs::{FallocateFlags, IFlags, StatFs, fallocate, fstatfs, ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, retry_on_intr};

use super::SyncMode;

/// `FS_NOCOMP_FL` (`chattr +m`), which rustix does not name.
const NO_COMPRESSION: IFlags = IFlags::from_bits_retain(0x400);

/// The magic number of XFS in `statfs(2)`.
pub(super) const XFS: u32 = 0x5846_5342;

/// A class of file systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileSystem {
    /// ext2 to ext4 and XFS, which overwrite blocks in place.
    InPlace,
    Btrfs,
    /// ZFS, bcachefs and F2FS, which allocate on every write.
    CopyOnWrite,
    /// tmpfs and ramfs.
    Memory,
    Other,
}

impl FileSystem {
    /// Classifies by the magic numbers of `statfs(2)`.
    pub(super) fn of(stat: &StatFs) -> FileSystem {
        match stat.f_type as u32 {
            0xEF53 | XFS => FileSystem::InPlace,
            0x9123_683E => FileSystem::Btrfs,
            0x2FC1_2FC1 | 0xCA45_1A4E | 0xF2F5_2010 => FileSystem::CopyOnWrite,
            0x0102_1994 | 0x8584_58F6 => FileSystem::Memory,
            _ => FileSystem::Other,
        }
    }

    /// Chooses how a direct write is made durable; `kernel_release` is the output of `uname -r`. `RWF_DSYNC` is used
    /// only where it is known to work: Btrfs before Linux 6.1 can skip its sync (fixed by kernel commit 8184620ae212).
    pub(super) fn direct_sync_mode(self, kernel_release: &str) -> SyncMode {
        let mut numbers =
            kernel_release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
        match (self, numbers.next().zip(numbers.next())) {
            (FileSystem::InPlace, _) => SyncMode::WriteDsync,
            (FileSystem::Btrfs, Some(version)) if version >= (6, 1) => SyncMode::WriteDsync,
            _ => SyncMode::LinkedFsync,
        }
    }

    /// Logs a warning if a data directory on this file system has weaker guarantees.
    pub(super) fn warn_if_unsuitable(self, dir: &Path) {
        match self {
            FileSystem::Memory => tracing::warn!(
                ?dir,
                "the data directory is on tmpfs or ramfs: all messages are lost at a reboot; set --data to a directory on a disk"
            ),
            FileSystem::CopyOnWrite => tracing::warn!(
                ?dir,
                "this copy-on-write file system cannot reserve space: the daemon exits if the disk fills up; monitor free space"
            ),
            FileSystem::InPlace | FileSystem::Btrfs | FileSystem::Other => {}
        }
    }
}

/// See `FsFile::allocate_zeroed`. Only file systems that write in place guarantee that allocated space can be written
/// when the disk is full.
pub(super) fn allocate_zeroed(file: BorrowedFd<'_>, bytes: u64) -> rustix::io::Result<bool> {
    if FileSystem::of(&fstatfs(file)?) != FileSystem::InPlace {
        return Ok(false);
    }
    match retry_on_intr(|| fallocate(file, FallocateFlags::ZERO_RANGE, 0, bytes)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM) => Ok(false),
        result => result.map(|()| true),
    }
}

/// On Btrfs, sets NOCOW on a directory or an empty file, so that overwriting preallocated blocks needs no free space.
///
/// Btrfs ignores the request for a file that has data. That is logged once but is not an error, because such a file
/// works until the disk is full.
pub(super) fn disable_copy_on_write(file: impl AsFd, path: &Path) {
    static WARNING: Once = Once::new();
    let is_btrfs = fstatfs(&file).is_ok_and(|stat| FileSystem::of(&stat) == FileSystem::Btrfs);
    if is_btrfs && set_nocow(file.as_fd()) != Ok(true) {
        WARNING.call_once(|| {
            tracing::warn!(
                ?path,
                "cannot set NOCOW on this Btrfs file: the daemon exits if the disk fills up; to convert the directory, see 'File systems' in docs/OPERATIONS.md"
            );
        });
    }
}

/// Returns whether the flag is set afterwards.
fn set_nocow(file: BorrowedFd<'_>) -> rustix::io::Result<bool> {
    let flags = ioctl_getflags(file)?;
    if flags.contains(IFlags::NOCOW) {
        return Ok(true);
    }
    // Btrfs rejects NOCOW while a compression flag is set, even in the call that clears it.
    let plain = flags.difference(IFlags::COMPRESSED | NO_COMPRESSION);
    if plain != flags {
        ioctl_setflags(file, plain)?;
    }
    ioctl_setflags(file, plain | IFlags::NOCOW)?;
    Ok(ioctl_getflags(file)?.contains(IFlags::NOCOW))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn btrfs_gets_an_explicit_sync_before_linux_6_1() {
        for release in ["5.15.0-91-generic", "6.0.19", "4.19", "6", "unknown", ""] {
            assert_eq!(FileSystem::Btrfs.direct_sync_mode(release), SyncMode::LinkedFsync, "{release}");
            assert_eq!(FileSystem::InPlace.direct_sync_mode(release), SyncMode::WriteDsync, "{release}");
        }
        for release in ["6.1.0-13-amd64", "6.12+deb13", "10.0.1"] {
            assert_eq!(FileSystem::Btrfs.direct_sync_mode(release), SyncMode::WriteDsync, "{release}");
            assert_eq!(FileSystem::Other.direct_sync_mode(release), SyncMode::LinkedFsync, "{release}");
        }
    }
}
