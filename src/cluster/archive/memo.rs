//! Small JSON files in the data directory, in which a node remembers facts about its archives.

use std::path::Path;

use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs, FsFile as _, OpenMode, ReadAt as _, write_new};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// `None` if the file is missing or invalid.
pub(super) fn read<T: DeserializeOwned>(fs: &impl Fs, path: &Path) -> Option<T> {
    let file = fs.open(path, OpenMode::Read).ok()?;
    serde_json::from_slice(&file.read_at(0, file.bytes().ok()? as usize).ok()?).ok()
}

/// Replaces the file atomically. A failure is only logged, because a full disk must not stop the archive.
pub(super) fn write(fs: &impl Fs, path: &Path, value: &impl Serialize) {
    let write = || -> std::io::Result<()> {
        let (mut text, temporary) = (serde_json::to_vec(value)?, path.with_extension("tmp"));
        text.resize(text.len().next_multiple_of(BLOCK_BYTES), b' ');
        write_new(fs, &temporary, &AlignedBuf::from(&text[..]))?;
        fs.replace(&temporary, path)?;
        fs.sync_dir(path.parent().unwrap_or(path))
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}
