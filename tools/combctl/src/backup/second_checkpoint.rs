//! A backup or a restored directory has one checkpoint and no commits from which to rebuild it, so it gets a second copy.
//!
//! The copy has the name of a temporary file. The first start of a daemon therefore deletes it, and it keeps no erased data.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use comb_storage::engine::{Horizon, Layout, View};
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{Fs as _, OpenMode, OsFs, with_path};
use comb_storage::log::Content;
use comb_storage::types::Seq;

use crate::directory::checkpoint_info;

pub(crate) fn path(layout: &Layout) -> PathBuf {
    layout.spare_dir().join("checkpoint-copy.tmp")
}

/// Copies a checkpoint, in place of an earlier copy.
pub(crate) fn write(layout: &Layout, seq: Seq) -> io::Result<()> {
    let copy = path(layout);
    fs::copy(layout.checkpoint(seq), &copy)
        .and_then(|_| fs::File::open(&copy)?.sync_all())
        .map_err(|error| with_path(&error, "writing", &copy))?;
    OsFs::buffered().sync_dir(&layout.spare_dir())
}

/// A horizon that shows the copy in place of the checkpoint, if only the copy is valid.
pub(crate) fn in_place_of_corrupt(layout: &Layout, block: &Superblock) -> Option<Horizon> {
    let (disk, mut horizon) = (OsFs::buffered(), Horizon::default());
    let copy = Content::open(&disk, &path(layout), OpenMode::Read).ok()?;
    checkpoint_info(&disk, layout, block.log, block.checkpoint).err()?;
    horizon.held.insert(layout.checkpoint(block.checkpoint), Arc::new(copy));
    checkpoint_info(&View::new(horizon.clone()), layout, block.log, block.checkpoint).ok().map(|_| horizon)
}

/// The files of a directory, with that replacement if it is needed.
pub(crate) fn horizon(layout: &Layout, block: &Superblock) -> Horizon {
    in_place_of_corrupt(layout, block).unwrap_or_default()
}
