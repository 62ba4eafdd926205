//! Finds the files that the daemon moved to `history/` by their original paths.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use comb::engine::{Layout, history};
use comb::io::{Entry, OsFs};

/// The history of a data directory. A running daemon may add to it at any time.
#[derive(Debug)]
pub(crate) struct History {
    layout: Layout,
    /// Current paths by original path, as of the last listing.
    paths: Mutex<HashMap<PathBuf, PathBuf>>,
}

impl History {
    pub(crate) fn new(layout: &Layout) -> History {
        History { layout: layout.clone(), paths: Mutex::default() }
    }

    /// Where a retired file is now.
    pub(crate) fn find(&self, original: &Path) -> Option<PathBuf> {
        let mut paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        if !paths.contains_key(original) {
            let files = history::list(&OsFs::buffered(), &self.layout).ok()?;
            paths.extend(files.into_iter().map(|file| (file.original, file.path)));
        }
        paths.get(original).cloned()
    }

    /// Adds the files that were retired from a directory to its listing.
    pub(crate) fn extend(&self, directory: &Path, entries: &mut Vec<Entry>) -> io::Result<()> {
        for file in history::list(&OsFs::buffered(), &self.layout)? {
            if let Ok(name) = file.original.strip_prefix(directory)
                && let Ok(metadata) = file.path.metadata()
            {
                entries.push(Entry {
                    name: name.display().to_string(),
                    bytes: metadata.len(),
                    directory: false,
                });
            }
        }
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        entries.dedup_by(|one, other| one.name == other.name);
        Ok(())
    }
}
