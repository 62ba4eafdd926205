//! The segments and cursor files that recovery has found, each opened only while it is read.

use std::io;
use std::path::{Path, PathBuf};

use super::RecoveryError;
use crate::format::file_header::{FileHeader, FileKind};
use crate::io::{Fs, FsFile, OpenMode};
use crate::log::files::Layout;
use crate::log::walk::Walk;
use crate::types::{FileNumber, LogId};

/// A segment or cursor file whose header has been verified. It is open only while it is read, because a log can have
/// more files than the process has descriptors or memory for read buffers.
pub(super) struct ListedFile<File> {
    pub(super) number: FileNumber,
    pub(super) path: PathBuf,
    pub(super) header: FileHeader,
    pub(super) was_compressed: bool,
    walk: Option<Walk<File>>,
}

impl<File: FsFile> ListedFile<File> {
    pub(super) fn open<F: Fs<File = File>>(
        fs: &F,
        layout: &Layout,
        log: LogId,
        kind: FileKind,
        number: FileNumber,
    ) -> Result<ListedFile<File>, RecoveryError> {
        let path = layout.path(kind, number);
        let walk = ListedFile::begin(fs, &path, log, kind, number)?;
        Ok(ListedFile {
            number,
            path,
            header: *walk.header(),
            was_compressed: walk.content().is_compressed(),
            walk: Some(walk),
        })
    }

    /// Creates the entry for a file whose header is corrupt. The file can be removed, but not read.
    pub(super) fn unreadable(path: PathBuf, header: FileHeader) -> ListedFile<File> {
        ListedFile { number: header.number, path, header, was_compressed: false, walk: None }
    }

    fn begin<F: Fs<File = File>>(
        fs: &F,
        path: &Path,
        log: LogId,
        kind: FileKind,
        number: FileNumber,
    ) -> Result<Walk<File>, RecoveryError> {
        let file = fs.open(path, OpenMode::Write)?;
        Walk::open(file, log, kind, number).map_err(|error| RecoveryError::file(path, error))
    }

    /// Returns the file's walk. If the file was closed, this reopens it at its first frame.
    pub(super) fn walk<F: Fs<File = File>>(&mut self, fs: &F) -> Result<&mut Walk<File>, RecoveryError> {
        let walk = match self.walk.take() {
            Some(walk) => walk,
            None => ListedFile::begin(fs, &self.path, self.header.log, self.header.kind, self.number)?,
        };
        Ok(self.walk.insert(walk))
    }

    /// Syncs and closes the file. The data that recovery read may exist only in the page cache or the device's cache.
    /// Syncing through the descriptor that read it ensures that a write-back error is reported.
    pub(super) fn close(&mut self) -> io::Result<()> {
        match self.walk.take() {
            Some(walk) => walk.file().sync_data(),
            None => Ok(()),
        }
    }
}
