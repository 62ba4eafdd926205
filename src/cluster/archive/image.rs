//! Reads the files of a snapshot part by part, and verifies what it reads.

use bytes::Bytes;
use comb_storage::engine::export::Export;
use comb_storage::engine::open_index;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::index::check_pages;
use comb_storage::io::{Fs as _, OpenMode};
use comb_storage::log::read_stub;

use super::Result;
use super::frames::{End, Frames};
use super::object::{PART_BYTES, StoredFile};
use super::tail::LogFiles;

pub(super) struct Image<'a> {
    pub(super) files: &'a LogFiles,
    pub(super) export: Export,
}

impl Image<'_> {
    /// Passes the name and the contents of each part of a file to `each`. Returns whether the file is valid.
    pub(super) fn read(
        &self,
        index: usize,
        file: &StoredFile,
        mut each: impl FnMut(&str, &Bytes) -> Result<()>,
    ) -> Result<bool> {
        let Some((kind, number)) = file.image_file().identity() else { return Ok(false) };
        if file.is_table() {
            // The export verifies every block that it reads.
            for (name, position) in file.parts() {
                each(&name, &self.export.read(&self.files.fs, index, position, PART_BYTES as usize)?)?;
            }
            return Ok(true);
        }
        let path = self.files.layout.root().join(&file.name);
        let is_stub = match read_stub(&self.files.fs.open(&path, OpenMode::Read)?) {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                return Err(super::snapshots::corrupt_source(&file.name));
            }
            stub => stub?.is_some(),
        };
        let LogFiles { fs, layout, log, .. } = self.files;
        let info = (kind == FileKind::Segment)
            .then(|| Some(*open_index(fs, layout, *log, number)?.info()))
            .flatten();
        let mut frames = Frames::new(*log, kind, number);
        for (name, position) in file.parts() {
            let data = self.export.read(&self.files.fs, index, position, PART_BYTES as usize)?;
            if !file.is_index() {
                frames.feed(&data);
            } else if !is_stub && info.as_ref().is_none_or(|info| check_pages(info, position, &data).is_err())
            {
                return Ok(false);
            }
            each(&name, &data)?;
        }
        Ok(match frames.end {
            // The export has just verified the checkpoint.
            _ if is_stub || file.is_index() || kind == FileKind::Checkpoint => true,
            End::Sealed => true,
            End::Corrupt => false,
            // Only the index shows whether the zeros have replaced frames.
            End::Unsealed => {
                file.bytes == file.file_bytes
                    && info.is_some_and(|info| frames.records >= u64::from(info.runs))
            }
            End::Open => frames.resume.position == file.bytes,
        })
    }
}
