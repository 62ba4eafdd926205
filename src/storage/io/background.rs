//! Small system calls for background threads: sleeping, files whose loss is harmless, and hard links.

pub use std::fs::read as read_hint;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
pub use std::thread::sleep;

/// Overwrites a small file whose loss is harmless. There is no fsync or rename, which would compete with commits, so
/// the reader must detect a torn write.
pub fn write_hint(path: &Path, content: &[u8]) -> io::Result<()> {
    let file = std::fs::File::options().write(true).create(true).truncate(false).mode(0o640).open(path)?;
    file.write_all_at(content, 0)?;
    file.set_len(content.len() as u64)
}

/// Gives a file a second name, or fails with `AlreadyExists`. Unlike a rename, this is exclusive on NFS too.
pub fn link_new(file: &Path, name: &Path) -> io::Result<()> {
    std::fs::hard_link(file, name).map_err(|error| super::with_path(&error, "creating", name))
}
