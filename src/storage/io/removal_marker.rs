//! The file `REMOVED`, which tells offline commands that a member's data no longer follows its cluster.

use std::io;
use std::path::Path;

const NAME: &str = "REMOVED";

pub fn write(data: &Path) -> io::Result<()> {
    std::fs::write(data.join(NAME), "This node was removed from its cluster, so its data is outdated.\n")
}

pub fn exists(data: &Path) -> bool {
    data.join(NAME).exists()
}
