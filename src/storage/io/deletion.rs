//! Notices that a directory or a file in it has been deleted. Writes to open files still succeed, but are lost with the process.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;

/// An open directory. Renaming it, or mounting over it, is no deletion.
pub struct WatchedDirectory(File);

impl WatchedDirectory {
    /// Returns `None` if the directory cannot be opened, or if its file system does not count links.
    pub fn open(path: &Path) -> Option<WatchedDirectory> {
        File::open(path).ok().map(WatchedDirectory).filter(|directory| !directory.is_deleted())
    }

    pub fn is_deleted(&self) -> bool {
        self.0.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Whether a path below it certainly does not exist.
    pub fn lacks(&self, relative: &Path) -> bool {
        matches!(statat(&self.0, relative, AtFlags::empty()), Err(Errno::NOENT))
    }
}
