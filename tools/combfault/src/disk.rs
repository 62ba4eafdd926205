//! Disks whose size can change, and corruption of their files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use testkit::fixtures::children;

use crate::network::{execute, name};

/// The free space of a disk without a fault.
pub(crate) const AMPLE_BYTES: u64 = 1 << 30;

/// Gives each node a tmpfs. The caller must be in a new mount namespace.
pub(crate) fn mount(home: &Path, nodes: usize) {
    for disk in (0..nodes).map(|node| home.join(name(node))) {
        fs::create_dir(&disk).unwrap();
        let size = format!("size={AMPLE_BYTES}");
        execute(
            Command::new("mount").args(["--no-mtab", "-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&disk),
            "",
        );
    }
    // The mounts end with the process, so a failure copies their contents.
    let (home, next) = (home.to_owned(), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        for disk in (0..nodes).map(|node| home.join(name(node))) {
            let _ = Command::new("cp").arg("-a").arg(&disk).arg(disk.with_extension("copy")).status();
        }
        next(panic);
    }));
}

/// Resizes the tmpfs that holds a data directory.
pub(crate) fn leave_free(data: &Path, bytes: u64) {
    let disk = data.parent().unwrap();
    let space = rustix::fs::statvfs(disk).unwrap();
    let options = format!("remount,size={}", (space.f_blocks - space.f_bfree) * space.f_frsize + bytes);
    execute(Command::new("mount").args(["--no-mtab", "-o", &options, "tmpfs"]).arg(disk), "");
}

/// One inverted bit in a segment.
pub(crate) struct FlippedBit {
    segment: PathBuf,
    position: usize,
    original: u8,
}

impl FlippedBit {
    /// Inverts the bit with this number, counted from the start of `marker`.
    pub(crate) fn after(marker: &str, data: &Path, bit: usize) -> FlippedBit {
        let mut segments = children(&data.join("segments"));
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
        segments.sort();
        let found = segments.into_iter().find_map(|segment| {
            let bytes = fs::read(&segment).ok()?;
            let position = memchr::memmem::find(&bytes, marker.as_bytes())? + bit / 8;
            Some(FlippedBit { segment, position, original: bytes[position] })
        });
        let found = found.unwrap_or_else(|| panic!("{} does not contain {marker}", data.display()));
        let file = File::options().write(true).open(&found.segment).unwrap();
        file.write_all_at(&[found.original ^ (1 << (bit % 8))], found.position as u64).unwrap();
        found
    }

    pub(crate) fn is_repaired(&self) -> bool {
        fs::read(&self.segment).is_ok_and(|bytes| bytes.get(self.position) == Some(&self.original))
    }
}
