//! The marker file beside a data directory, which records that the directory belongs to a shard (`docs/adr/0105`).
//!
//! The file is outside the directory, so that it still exists if the directory is empty because its volume is not
//! mounted.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The directory's own path with `.shard` appended. A symbolic link is not followed, because its target may be missing.
pub fn path_of(directory: &Path) -> Option<PathBuf> {
    let directory = std::path::absolute(directory).ok()?;
    let mut name = directory.file_name()?.to_owned();
    name.push(".shard");
    Some(directory.with_file_name(name))
}

/// Reads the number of the shard, and the id of its deployment, from a marker file.
pub fn read(path: &Path) -> Option<(u8, String)> {
    let text = std::fs::read_to_string(path).ok()?;
    let (shard, deployment) = text.trim().strip_prefix("shard ")?.split_once(" of the deployment ")?;
    Some((shard.parse().ok()?, deployment.to_owned()))
}

pub fn write(path: &Path, shard: u8, deployment: &str) -> io::Result<()> {
    if read(path).is_some_and(|known| (known.0, &*known.1) == (shard, deployment)) {
        return Ok(());
    }
    let mut file = File::create(path)?;
    file.write_all(format!("shard {shard} of the deployment {deployment}\n").as_bytes())?;
    file.sync_all()?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
