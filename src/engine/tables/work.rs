//! The maintenance thread's work on partition tables. `Job` and `Outcome` are released types, so this work has queues
//! of its own and advances with each `Job::Filters`.
//!
//! Invariant: a table is removed only when the state has released it, and neither a checkpoint in the superblock nor
//! the one in progress lists it.
//!
//! A table that is corrupt in both copies is rebuilt from the log, while that is possible. A new table holds nothing
//! that the older checkpoint and the commits after it lack. That stays true until both kept checkpoints list the
//! table. A start therefore verifies the tables that only the newest checkpoint lists, and begins with the older one
//! if any is incomplete. A running daemon that finds such a table writes no checkpoint, because that would delete the
//! older one.

use std::io;
use std::sync::Arc;

use super::read::Table;
use super::write::{TableWriter, Written};
use super::{Directory, listed_in};
use crate::engine::maintenance::Maintenance;
use crate::engine::removal::Obsolete;
use crate::format::file_header::FileKind;
use crate::format::index::Filter;
use crate::format::superblock::Superblock;
use crate::format::table::manifest::TableFile;
use crate::io::{Fs, OpenMode};
use crate::log::files::Layout;
use crate::log::walk::Walk;
use crate::sorted::{SharedSort as _, SortedMap};
use crate::sync::Mutex;
use crate::types::{FileNumber, Seq};

#[derive(Debug)]
pub(crate) enum TableJob {
    Write(Box<TableWriter>),
    LoadFilter(Arc<Table>),
    /// The state no longer uses this table.
    Release(u64),
    /// A checkpoint that needs these tables has begun.
    Listed(Seq, Vec<TableFile>),
    /// The complete list of tables in use that have a block which is corrupt in both copies.
    Lost(Vec<u64>),
}

/// The result of a job, with the number of its table.
#[derive(Debug)]
pub(crate) enum TableNews {
    Written(u64, io::Result<Written>),
    Filter(u64, io::Result<Filter>),
}

/// The queues between the storage thread and the maintenance thread.
pub(crate) type TableQueues = Arc<Mutex<(Vec<TableJob>, Vec<TableNews>)>>;

/// The maintenance thread's state for writing and removing tables.
#[derive(Debug, Default)]
pub(in crate::engine) struct TableWork {
    queues: TableQueues,
    writers: Vec<TableWriter>,
    released: Vec<u64>,
    listed: SortedMap<Seq, Vec<TableFile>>,
    pub(super) lost: Vec<u64>,
}

impl TableWork {
    /// Panics if a table is still needed. It is checked right before the deletion, which a pin can delay until long
    /// after the table was retired.
    pub(in crate::engine) fn assert_unused(&self, number: u64) {
        assert!(
            self.listed.values().flatten().all(|file| file.number != number),
            "invariant violated: a checkpoint needs partition table {number}"
        );
        assert!(
            self.writers.iter().all(|writer| writer.file.number != number && !writer.reads(number)),
            "invariant violated: partition table {number} is being written or merged"
        );
    }
}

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
    /// Whether there is neither an older checkpoint nor the beginning of the log, as in a restored directory.
    pub(crate) fn depends_on_one_checkpoint(&self) -> bool {
        let block = &self.superblock.0;
        block.checkpoint > Seq(0)
            && block.previous_checkpoint == Seq(0)
            && needed_from(&self.fs, &self.layout, block, Seq(0)).is_none()
    }

    pub(crate) fn table_queues(&self) -> TableQueues {
        self.removal.tables.queues.clone()
    }

    /// Takes the queued jobs and advances one table writer. Returns whether there is more to do.
    pub(in crate::engine) fn tend_tables(&mut self) -> bool {
        let (work, mut has_released) = (&mut self.removal.tables, false);
        let jobs = std::mem::take(&mut work.queues.lock().0);
        for job in jobs {
            match job {
                TableJob::Write(writer) => work.writers.push(*writer),
                TableJob::LoadFilter(table) => {
                    let news = TableNews::Filter(table.file.number, table.filter());
                    work.queues.lock().1.push(news);
                }
                TableJob::Release(number) => {
                    work.released.push(number);
                    has_released = true;
                }
                TableJob::Listed(seq, files) => drop(work.listed.insert(seq, files)),
                TableJob::Lost(numbers) => work.lost = numbers,
            }
        }
        // Write new rows before merges, because requests can be waiting for the memory that those rows take.
        work.writers.shared_sort_by_key(|writer| !writer.is_merge());
        if has_released {
            self.retire_tables();
        }
        let Some(mut writer) = self.removal.tables.writers.pop() else { return false };
        match self.check_space(&writer).and_then(|()| writer.step()).transpose() {
            None => self.removal.tables.writers.push(writer),
            Some(result) => {
                self.removal.tables.queues.lock().1.push(TableNews::Written(writer.file.number, result))
            }
        }
        !self.removal.tables.writers.is_empty()
    }

    /// Fails if the disk lacks space for both copies of a new table. A table may use the reserve, but must leave space
    /// for the next cursor file.
    fn check_space(&mut self, writer: &TableWriter) -> io::Result<()> {
        if writer.has_begun() {
            return Ok(());
        }
        let needed = 2 * writer.file.bytes + self.settings.cursor_file_bytes;
        self.make_space(needed);
        match self.fs.free_bytes(self.layout.root())? {
            free if free < needed => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("{needed} bytes are needed, and {free} are free"),
            )),
            _ => Ok(()),
        }
    }

    /// Removes the released tables that no checkpoint needs.
    pub(in crate::engine) fn retire_tables(&mut self) {
        let (work, named) =
            (&mut self.removal.tables, [self.superblock.0.checkpoint, self.superblock.0.previous_checkpoint]);
        // After a failed write of the superblock, the disk may name a newer checkpoint than this copy does.
        work.listed.retain(|seq, _| named.contains(seq) || *seq > self.superblock.0.checkpoint);
        if work.released.is_empty() {
            return;
        }
        for seq in named {
            if seq != Seq(0) && !work.listed.contains_key(&seq) {
                // If a checkpoint cannot be read, remove nothing until later checkpoints have replaced it.
                let Ok(files) = listed_in(&self.fs, &self.layout, self.log, seq) else { return };
                work.listed.insert(seq, files);
            }
        }
        let is_unlisted =
            |number: &mut u64| work.listed.values().flatten().all(|file| file.number != *number);
        for number in work.released.extract_if(.., is_unlisted).collect::<Vec<_>>() {
            if let Err(error) = self.retire(Obsolete::Table(number)) {
                tracing::error!(
                    "cannot remove a partition table: {error}; check the disk and the directory's permissions"
                );
                self.removal.tables.released.push(number);
            }
        }
    }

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
