//! Rebuilds a table that is corrupt in both copies from the log, while that is possible.
//!
//! A new table holds nothing that the older checkpoint and the commits after it lack. That stays true until both kept
//! checkpoints list the table. A start therefore verifies the tables that only the newest checkpoint lists, and begins
//! with the older one if any is incomplete. A running daemon that finds such a table writes no checkpoint, because that
//! would delete the older one.

use std::io;

use super::read::Table;
use super::{Directory, listed_in};
use crate::engine::maintenance::Maintenance;
use crate::format::file_header::FileKind;
use crate::format::superblock::Superblock;
use crate::format::table::manifest::TableFile;
use crate::io::{Fs, OpenMode};
use crate::log::files::Layout;
use crate::log::walk::Walk;
use crate::types::{FileNumber, Seq};

/// Returns the tables that a replay from the checkpoint `seq` needs, or `None` if such a replay is impossible. Seq 0
/// means the beginning of the log.
fn needed_from(fs: &impl Fs, layout: &Layout, block: &Superblock, seq: Seq) -> Option<Vec<TableFile>> {
    if seq > Seq(0) {
        return listed_in(fs, layout, block.log, seq).ok();
    }
    let file = fs.open(&layout.path(FileKind::Cursor, FileNumber(1)), OpenMode::Read).ok()?;
    let walk = Walk::open(file, block.log, FileKind::Cursor, FileNumber(1)).ok()?;
    // In a copied directory, cursor file 1 can begin after a checkpoint instead of at the beginning of the log.
    (walk.header().after_seq == Seq(0)).then(Vec::new)
}

/// Returns the error of the first of `tables` that is corrupt and can be rebuilt, because the older checkpoint does not
/// need it.
pub(in crate::engine) fn find_rebuildable(
    fs: &impl Fs,
    layout: &Layout,
    block: &Superblock,
    tables: &[TableFile],
) -> Option<io::Error> {
    let older = (!tables.is_empty()).then(|| needed_from(fs, layout, block, block.previous_checkpoint))??;
    let (directory, mut new) =
        (Directory::new(fs, layout), tables.iter().filter(|file| !older.contains(file)));
    new.find_map(|file| Table::new(&directory, *file).check_complete().err())
}

impl<F: Fs> Maintenance<F> {
    /// Fails if a new checkpoint would delete the files from which a restart could rebuild a lost table.
    pub(in crate::engine) fn allow_checkpoint(&self) -> io::Result<()> {
        let block = &self.superblock.0;
        let is_rebuildable = |number: &&u64| {
            let starts = [block.checkpoint, block.previous_checkpoint].into_iter();
            let mut needed = starts.filter_map(|seq| needed_from(&self.fs, &self.layout, block, seq));
            needed.any(|files| files.iter().all(|file| file.number != **number))
        };
        self.removal.tables.lost.iter().find(is_rebuildable).map_or(Ok(()), |number| {
            Err(io::Error::other(format!(
                "partition table {number} is corrupt in both copies, and a checkpoint would delete the files from \
                 which it can be rebuilt; restart the daemon to rebuild it"
            )))
        })
    }
}
