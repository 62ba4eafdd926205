//! The segments and cursor files that recovery has found, each opened only while it is read.

use std::io;
use std::path::{Path, PathBuf};

use super::RecoveryError;
use crate::format::file_header::{FileHeader, FileKind};
use crate::io::{Fs, FsFile, OpenMode};
use crate::log::files::Layout;
use crate::log::walk::Walk;
use crate::types::{FileNumber, LogId};

/// A file of the log whose header was checked. It is open while it is walked and no longer: there may be more files than
/// the process has descriptors, and memory for windows.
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

    /// Stands in for a file whose header is corrupt. It can be removed, but not walked.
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

    /// Its walk; at the beginning, if the file was closed.
    pub(super) fn walk<F: Fs<File = File>>(&mut self, fs: &F) -> Result<&mut Walk<File>, RecoveryError> {
        let walk = match self.walk.take() {
            Some(walk) => walk,
            None => ListedFile::begin(fs, &self.path, self.header.log, self.header.kind, self.number)?,
        };
        Ok(self.walk.insert(walk))
    }

    /// Syncs what was read and closes the file. What was read may be in a device's cache only, or in pages that are yet
    /// to be written: the description that it was read through is sure to hear of it if that fails.
    pub(super) fn close(&mut self) -> io::Result<()> {
        match self.walk.take() {
            Some(walk) => walk.file().sync_data(),
            None => Ok(()),
        }
    }
}
