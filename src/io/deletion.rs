//! Notices that a directory has been deleted. Writes to its open files still succeed, but are lost with the process.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// An open directory. Renaming it, or mounting over it, is no deletion.
pub(crate) struct WatchedDirectory(File);

impl WatchedDirectory {
    /// Returns `None` if the directory cannot be opened, or if its file system does not count links.
    pub(crate) fn open(path: &Path) -> Option<WatchedDirectory> {
        File::open(path).ok().map(WatchedDirectory).filter(|directory| !directory.is_deleted())
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.0.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }
}
