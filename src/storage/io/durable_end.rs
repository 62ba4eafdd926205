//! The file `DURABLE`, which says how far the log was durable when its writer last confirmed anything.
//!
//! Nothing follows the last write of a log, so recovery cannot tell from the log whether a crash has interrupted that
//! write or the disk has erased it afterwards. This file is written after each sync and before its confirmation, but is
//! never synced itself. The page cache keeps it exact if the process dies. After a power cut it can be outdated or
//! invalid, which only makes it say less. It never names a write that was not durable. It also names the boot of the
//! machine, so that a start can tell the two cases apart.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use bytes::Buf as _;
use xxhash_rust::xxh3::xxh3_64;

use super::{Clock, Fs, OpenMode, ReadAt as _};

const NAME: &str = "DURABLE";

/// Four numbers and their hash.
const BYTES: usize = 40;

/// The end of the last durable write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableEnd {
    /// The low half of the log's id, or the id of the member that owns the Raft log.
    pub owner: u64,
    /// The number of the Raft log's file, or 0.
    pub file: u64,
    /// The seq, or the byte position in that file.
    pub position: u64,
}

impl DurableEnd {
    /// Returns `None` if the file is missing, unreadable or invalid.
    pub fn read(fs: &impl Fs, directory: &Path) -> Option<DurableEnd> {
        DurableEnd::read_with_boot(fs, directory).map(|(end, _)| end)
    }

    /// Whether the file was last written since the machine has booted, so that no power cut can have outdated it.
    pub(crate) fn is_exact(fs: &impl Fs, directory: &Path) -> bool {
        DurableEnd::read_with_boot(fs, directory)
            .is_some_and(|(_, boot)| boot != 0 && boot == Clock::system().boot_id())
    }

    fn read_with_boot(fs: &impl Fs, directory: &Path) -> Option<(DurableEnd, u64)> {
        let bytes = fs.open(&directory.join(NAME), OpenMode::Cached).ok()?.read_at(0, BYTES).ok()?;
        let mut fields = &bytes[..];
        let [owner, file, position, boot] = [(); 4].map(|()| fields.get_u64_le());
        let end = DurableEnd { owner, file, position };
        (end.encode(boot) == bytes[..]).then_some((end, boot))
    }

    fn encode(self, boot: u64) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        let (fields, hash) = bytes.split_at_mut(BYTES - 8);
        fields.copy_from_slice(
            [self.owner, self.file, self.position, boot].map(u64::to_le_bytes).as_flattened(),
        );
        hash.copy_from_slice(&xxh3_64(fields).to_le_bytes());
        bytes
    }
}

/// Writes the file. The default writes nothing, as in a simulation, where every crash is a power cut.
#[derive(Clone, Debug, Default)]
pub struct DurableEndWriter {
    file: Option<Arc<File>>,
    boot: u64,
}

impl DurableEndWriter {
    /// A full disk must not prevent a start, so a failure is only logged.
    pub fn open(directory: &Path) -> DurableEndWriter {
        let path = directory.join(NAME);
        let file = File::options().write(true).create(true).truncate(false).mode(0o640).open(&path);
        let file = file.inspect_err(|error| {
            tracing::warn!(
                "cannot open {}, so damage to the last commit before a crash may pass for an interrupted write: {error}",
                path.display()
            );
        });
        DurableEndWriter { file: file.ok().map(Arc::new), boot: Clock::system().boot_id() }
    }

    /// A failure leaves the file outdated or invalid, as a power cut does.
    pub fn write(&self, end: DurableEnd) {
        if let Some(file) = &self.file {
            _ = file.write_all_at(&end.encode(self.boot), 0);
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::io::OsFs;

    #[test]
    fn only_an_intact_file_is_read_and_only_one_from_this_boot_is_exact() {
        let directory = tempfile::tempdir().unwrap();
        let (read, path) =
            (|| DurableEnd::read(&OsFs::buffered(), directory.path()), directory.path().join(NAME));
        assert_eq!(read(), None);
        let (writer, end) =
            (DurableEndWriter::open(directory.path()), DurableEnd { owner: 1, file: 2, position: 3 });
        assert_eq!(read(), None);
        writer.write(end);
        assert_eq!(read(), Some(end));
        let is_exact = || DurableEnd::is_exact(&OsFs::buffered(), directory.path());
        assert!(is_exact());
        std::fs::write(&path, end.encode(writer.boot ^ 1)).unwrap();
        assert_eq!((read(), is_exact()), (Some(end), false));
        for bit in 0..8 * BYTES {
            let mut bytes = end.encode(writer.boot);
            *bytes.get_mut(bit / 8).unwrap() ^= 1 << (bit % 8);
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read(), None, "{bit}");
        }
    }
}
