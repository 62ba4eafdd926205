//! File sizes and disk capacity, for display.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::types::WallTime;

pub struct FileInfo {
    pub name: String,
    /// The disk space that is allocated to the file.
    pub bytes: u64,
    pub modified: WallTime,
}

/// The files in a directory, except those that are removed during the listing.
pub fn list_files(directory: &Path) -> io::Result<Vec<FileInfo>> {
    let files = std::fs::read_dir(directory)?.flatten().filter_map(|entry| {
        let metadata = entry.metadata().ok().filter(std::fs::Metadata::is_file)?;
        Some(FileInfo {
            name: entry.file_name().to_string_lossy().into_owned(),
            bytes: metadata.blocks() * 512,
            modified: WallTime(u64::try_from(metadata.mtime()).unwrap_or(0).saturating_mul(1_000_000)),
        })
    });
    Ok(files.collect())
}

/// The free and the total bytes of the file system that holds `path`.
pub fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    let stat = rustix::fs::statvfs(path)?;
    Ok((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}
