//! Finds the files that the daemon moved to `history/` by their original paths.

use std::collections::HashMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use comb_storage::engine::{Horizon, Layout, Retired, View, history};
use comb_storage::format::checkpoint::CheckpointInfo;
use comb_storage::format::delta::Delta;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{Entry, OsFs};
use comb_storage::types::{LogId, Seq};

use crate::directory::open_checkpoint;
use crate::failure::Failure;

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
}

impl Retired for History {
    fn find(&self, original: &Path) -> Option<PathBuf> {
        let mut paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        if !paths.contains_key(original) {
            let files = history::list(&OsFs::buffered(), &self.layout).ok()?;
            paths.extend(files.into_iter().map(|file| (file.original, file.path)));
        }
        paths.get(original).cloned()
    }

    fn extend(&self, directory: &Path, entries: &mut Vec<Entry>) -> io::Result<()> {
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

/// Hides the files that a superblock's checkpoint does not need. Recovery opens every file that it sees, and a running
/// daemon keeps deleting the oldest.
///
/// # Errors
/// The checkpoint cannot be read.
pub(crate) fn hide_obsolete(
    horizon: &mut Horizon,
    layout: &Layout,
    block: &Superblock,
) -> Result<(), Failure> {
    let (info, dropped) = dropped_segments(&View::new(horizon.clone()), layout, block.log, block.checkpoint)?;
    let mut hide = |kind, is_obsolete: &dyn Fn(u64) -> bool| {
        if let Some(entries) = horizon.listings.get_mut(&layout.dir(kind)) {
            entries.retain(|entry| {
                !entry.name.split_once('.').is_some_and(|(number, _)| number.parse().is_ok_and(is_obsolete))
            });
        }
    };
    hide(FileKind::Cursor, &|number| number < info.cursor_file);
    hide(FileKind::Segment, &|number| {
        number < info.segment.0 && dropped.iter().any(|range| range.contains(&number))
    });
    Ok(())
}

/// What a checkpoint says about itself, and the numbers of the segments that it records as deleted.
pub(crate) fn dropped_segments(
    view: &View,
    layout: &Layout,
    log: LogId,
    checkpoint: Seq,
) -> Result<(CheckpointInfo, Vec<RangeInclusive<u64>>), Failure> {
    let mut decoder = open_checkpoint(view, layout, log, checkpoint)?;
    let mut dropped = Vec::new();
    decoder.for_each(|delta| {
        if let Delta::SegmentsDropped { first, last } = delta {
            dropped.push(first.0..=last.0);
        }
        Ok(())
    })?;
    Ok((*decoder.info(), dropped))
}
