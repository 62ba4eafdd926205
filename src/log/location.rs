//! Detects a `--data` path that is one level above or below the real data directory. Creating an empty log there would
//! look like data loss.

use std::io;
use std::path::Path;

use super::files::Layout;
use crate::format::file_header::FileKind;
use crate::io::{Fs as _, OsFs};

impl Layout {
    /// Returns whether this directory holds a log, even an incomplete one.
    pub(crate) fn is_used(&self) -> bool {
        self.superblock().exists() || self.dir(FileKind::Segment).is_dir() || self.raft_dir().is_dir()
    }

    /// Fails if a start would create a log directly above or below another one, or in an archive.
    pub(crate) fn check_location(&self) -> io::Result<()> {
        let root = std::path::absolute(self.root())?;
        let has_log = |path: &Path| Layout::new(path).superblock().is_file();
        let usual = [root.join("data")].into_iter().chain(root.parent().map(Path::to_owned));
        if self.is_used() {
            for other in usual.filter(|path| has_log(path)) {
                tracing::warn!(
                    "{} holds another log, which is not used; if messages are missing, check --data",
                    other.display()
                );
            }
            return Ok(());
        }
        let entries = OsFs::buffered().list(&root).unwrap_or_default();
        let mut nearby = usual.chain(entries.iter().map(|entry| root.join(&entry.name)));
        let problem = match nearby.find(|path| has_log(path)) {
            Some(other) => format!(
                "holds no log, but {0} does; use --data {0}, or an empty directory elsewhere for a new log",
                other.display()
            ),
            None if ["log", "snapshots", "files"].iter().all(|name| root.join(name).is_dir()) => {
                "is an archive; make a data directory from it with `combctl restore --from`".to_owned()
            }
            None => return Ok(()),
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} {problem}", root.display())))
    }
}
