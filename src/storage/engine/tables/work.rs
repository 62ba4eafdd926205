//! The maintenance thread's work on partition tables. A table is written in short steps, one for each job, so that
//! other jobs do not wait long.
//!
//! Invariant: a table is removed only when the state has released it, and neither a checkpoint in the superblock nor
//! the one in progress lists it.
//!
//! A table that is corrupt in both copies is rebuilt from the log, while that is possible. A new table holds nothing
//! that the older checkpoint and the commits after it lack. That stays true until both kept checkpoints list the
//! table. A start therefore verifies the tables that only the newest checkpoint lists, and begins with the older one
//! if any is incomplete. A running daemon that finds such a table writes no checkpoint, because that would delete the
//! older one.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, mpsc};

use super::read::Table;
use super::write::{TableWriter, Written};
use super::{Directory, listed_in};
use crate::engine::job_stream::JobStream;
use crate::engine::maintenance::Job;
use crate::format::file_header::FileKind;
use crate::format::index::Filter;
use crate::format::superblock::Superblock;
use crate::format::table::manifest::TableFile;
use crate::io::{Fs, OpenMode};
use crate::log::files::Layout;
use crate::log::walk::Walk;
use crate::types::{FileNumber, Seq};

#[derive(Debug)]
pub enum TableJob {
    /// Begin a table, and take a step.
    Write(Box<TableWriter>),
    /// Continue the most urgent table that is being written.
    Step,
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
pub enum TableNews {
    Written(u64, io::Result<Written>),
    Filter(u64, io::Result<Filter>),
}

/// The storage thread's table jobs, and the results that the broker has not taken yet.
pub(in crate::engine) struct TableBacklog<File> {
    jobs: JobStream<File>,
    news: Vec<TableNews>,
}

impl<File> TableBacklog<File> {
    pub(in crate::engine) fn new(jobs: &mpsc::Sender<Job<File>>) -> TableBacklog<File> {
        TableBacklog { jobs: JobStream::new(jobs), news: Vec::new() }
    }

    pub(in crate::engine) fn send(&mut self, job: TableJob) {
        self.jobs.send(Job::Tables(job));
    }

    /// Records the end of a job. While a table `is_writing`, the end of the last job queues another step.
    pub(in crate::engine) fn finish(&mut self, news: Option<TableNews>, is_writing: bool) {
        self.news.extend(news);
        if self.jobs.finish() && is_writing {
            self.send(TableJob::Step);
        }
    }

    pub(in crate::engine) fn take_news(&mut self) -> Vec<TableNews> {
        std::mem::take(&mut self.news)
    }
}

/// The maintenance thread's state for writing and removing tables.
#[derive(Debug, Default)]
pub(in crate::engine) struct TableWork {
    writers: Vec<TableWriter>,
    released: Vec<u64>,
    listed: BTreeMap<Seq, Vec<TableFile>>,
    lost: Vec<u64>,
}

impl TableWork {
    /// Runs a job. Before a table begins, `make_space` is called with the size of its two copies.
    pub(in crate::engine) fn work(
        &mut self,
        job: TableJob,
        make_space: impl FnOnce(u64, &TableWork) -> io::Result<()>,
    ) -> Option<TableNews> {
        match job {
            TableJob::Write(writer) => {
                self.writers.push(*writer);
                return self.step(make_space);
            }
            TableJob::Step => return self.step(make_space),
            TableJob::LoadFilter(table) => return Some(TableNews::Filter(table.file.number, table.filter())),
            TableJob::Release(number) => self.released.push(number),
            TableJob::Listed(seq, files) => drop(self.listed.insert(seq, files)),
            TableJob::Lost(numbers) => self.lost = numbers,
        }
        None
    }

    fn step(&mut self, make_space: impl FnOnce(u64, &TableWork) -> io::Result<()>) -> Option<TableNews> {
        // Write new rows before merges, because requests can be waiting for the memory that those rows take.
        self.writers.sort_by_key(|writer| !writer.is_merge());
        let mut writer = self.writers.pop()?;
        let space = if writer.has_begun() { Ok(()) } else { make_space(2 * writer.file.bytes, self) };
        let Some(result) = space.and_then(|()| writer.step()).transpose() else {
            self.writers.push(writer);
            return None;
        };
        Some(TableNews::Written(writer.file.number, result))
    }

    pub(in crate::engine) fn is_writing(&self) -> bool {
        !self.writers.is_empty()
    }

    /// Passes the released tables that no checkpoint needs to `remove`. If that fails, the next call retries it.
    pub(in crate::engine) fn retire(
        &mut self,
        fs: &impl Fs,
        layout: &Layout,
        block: &Superblock,
        mut remove: impl FnMut(u64, &TableWork) -> io::Result<()>,
    ) {
        let named = [block.checkpoint, block.previous_checkpoint];
        // After a failed write of the superblock, the disk may name a newer checkpoint than this copy does.
        self.listed.retain(|seq, _| named.contains(seq) || *seq > block.checkpoint);
        if self.released.is_empty() {
            return;
        }
        for seq in named {
            if seq != Seq(0) && !self.listed.contains_key(&seq) {
                // If a checkpoint cannot be read, remove nothing until later checkpoints have replaced it.
                let Ok(files) = listed_in(fs, layout, block.log, seq) else { return };
                self.listed.insert(seq, files);
            }
        }
        let is_unlisted =
            |number: &mut u64| self.listed.values().flatten().all(|file| file.number != *number);
        for number in self.released.extract_if(.., is_unlisted).collect::<Vec<_>>() {
            if let Err(error) = remove(number, self) {
                tracing::error!(
                    "cannot remove a partition table: {error}; check the disk and the directory's permissions"
                );
                self.released.push(number);
            }
        }
    }

    /// Fails if a new checkpoint would delete the files from which a restart could rebuild a lost table.
    pub(in crate::engine) fn allow_checkpoint(
        &self,
        fs: &impl Fs,
        layout: &Layout,
        block: &Superblock,
    ) -> io::Result<()> {
        let is_rebuildable = |number: &&u64| {
            let starts = [block.checkpoint, block.previous_checkpoint].into_iter();
            let mut needed = starts.filter_map(|seq| needed_from(fs, layout, block, seq));
            needed.any(|files| files.iter().all(|file| file.number != **number))
        };
        self.lost.iter().find(is_rebuildable).map_or(Ok(()), |number| {
            Err(io::Error::other(format!(
                "partition table {number} is corrupt in both copies, and a checkpoint would delete the files from \
                 which it can be rebuilt; restart the daemon to rebuild it"
            )))
        })
    }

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

/// Whether there is neither an older checkpoint nor the beginning of the log, as in a restored directory.
pub(in crate::engine) fn depends_on_one_checkpoint(
    fs: &impl Fs,
    layout: &Layout,
    block: &Superblock,
) -> bool {
    block.checkpoint > Seq(0)
        && block.previous_checkpoint == Seq(0)
        && needed_from(fs, layout, block, Seq(0)).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_step_is_queued_while_a_table_is_being_written() {
        let (sender, jobs) = mpsc::channel();
        let mut backlog = TableBacklog::<()>::new(&sender);
        backlog.send(TableJob::Step);
        backlog.send(TableJob::Release(1));
        backlog.finish(None, true);
        assert_eq!(jobs.try_iter().count(), 2);
        backlog.finish(None, true);
        assert!(matches!(jobs.try_recv(), Ok(Job::Tables(TableJob::Step))));
        backlog.finish(None, false);
        assert!(jobs.try_recv().is_err());
    }
}
