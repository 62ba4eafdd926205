//! Bounds the memory of recovery: it stops before the state outgrows its limit, and does not keep every replayed index row.

use std::io;
use std::sync::Arc;

use super::{Recovery, RecoveryError, open_superblock};
use crate::engine::machine::Machine;
use crate::engine::reasons::LongReasons;
use crate::engine::tables::expand::Remnants;
use crate::engine::{EngineSettings, index_file};
use crate::format::table::manifest::Manifest;
use crate::format::table::row::StoredSpan;
use crate::index::rows::SegmentRows;
use crate::io::{Fs, OpenMode, remove_if_there};
use crate::log::files::Layout;
use crate::log::sealed::Sealed;
use crate::types::{FileNumber, LogId, PartitionId};

/// Records, runs and spans between two checks.
const CHECK_EVERY: u32 = 1024;

/// What knows the memory of a machine.
pub(crate) trait MemoryGuard<M> {
    /// A state with reasons on disk needs an engine that reads them: `Engine::keep_reasons_on_disk`.
    fn long_reasons(&self) -> LongReasons {
        LongReasons::InMemory
    }

    /// Prepares a new machine. Returns whether it can leave partitions in their tables.
    fn prepare(&mut self, _machine: &mut M) -> bool {
        false
    }

    /// Gives such a machine the manifest of a checkpoint that began in `segment`.
    fn open_tables(&mut self, _machine: &mut M, _manifest: Manifest, _segment: FileNumber) -> io::Result<()> {
        Ok(())
    }

    /// Whether to verify the tables that the older checkpoint could replace.
    fn checks_tables(&self) -> bool {
        true
    }

    /// The spans of such a machine's partitions, including those in tables.
    fn spans<'m>(&self, _machine: &'m M) -> Box<dyn Iterator<Item = (PartitionId, StoredSpan)> + 'm> {
        Box::new(std::iter::empty())
    }

    /// Replacements for the partitions whose rows are lost.
    fn remnants(&self) -> Option<Remnants> {
        None
    }

    /// Whether recovery may go on. `is_complete`: everything has been applied.
    fn fits(&mut self, _machine: &mut M, _is_complete: bool) -> bool {
        true
    }

    /// The rows of a finished segment, if they should leave memory.
    fn surplus_rows(&self, _machine: &M, _segment: FileNumber) -> Option<Arc<SegmentRows>> {
        None
    }

    /// What to do with surplus rows that no index file has.
    fn without_index(&self) -> WithoutIndex {
        WithoutIndex::Write
    }

    /// The segment has an index file now.
    fn forget_rows(&mut self, _machine: &mut M, _segment: FileNumber) {}
}

/// See [`MemoryGuard::without_index`].
pub(crate) enum WithoutIndex {
    Write,
    KeepRows,
    /// The first lookup builds the file from the segment.
    DropRows,
}

/// No limit.
pub(super) struct Unbounded;

impl<M> MemoryGuard<M> for Unbounded {}

/// Asks a guard at intervals.
pub(super) struct MemoryChecks<'a, M> {
    pub(super) guard: &'a mut dyn MemoryGuard<M>,
    unchecked: u32,
    has_failed: bool,
}

impl<'a, M> MemoryChecks<'a, M> {
    pub(super) fn new(guard: &'a mut dyn MemoryGuard<M>) -> MemoryChecks<'a, M> {
        MemoryChecks { guard, unchecked: 0, has_failed: false }
    }

    /// Counts one entry that is about to be applied, and returns whether it may be. After `false`, recovery must fail.
    pub(super) fn allows(&mut self, machine: &mut M) -> bool {
        self.unchecked += 1;
        if self.unchecked >= CHECK_EVERY && !self.has_failed {
            self.unchecked = 0;
            self.has_failed = !self.guard.fits(machine, false);
        }
        !self.has_failed
    }

    /// Fails if any entry was not allowed.
    pub(super) fn result(&self) -> io::Result<()> {
        if self.has_failed { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    pub(super) fn check(&mut self, machine: &mut M) -> io::Result<()> {
        self.allows(machine);
        self.result()
    }

    pub(super) fn complete(&mut self, machine: &mut M) -> io::Result<()> {
        self.has_failed = !self.guard.fits(machine, true);
        self.result()
    }
}

/// Applies the checkpoint and the log to a machine, without repairing the tail or starting an epoch.
pub(crate) fn read_only<M: Machine + Default, F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    guard: &mut dyn MemoryGuard<M>,
) -> Result<M, RecoveryError> {
    let superblock = open_superblock(fs, layout, LogId(0), crate::format::FORMAT_VERSION)?;
    let mut recovery = Recovery::<M, F>::begin(fs, layout, settings, superblock, &|_, _| (), guard, false)?;
    recovery.index_segments()?;
    recovery.replay()?;
    Ok(recovery.machine)
}

impl<M: Machine + Default, F: Fs> Recovery<'_, M, F> {
    /// Replaces the rows of segments that replay has left by their index files, if the guard asks for it.
    ///
    /// A later start could append to such a segment again until the commit that left it is durable, so this waits for a
    /// watermark that covers that commit.
    pub(super) fn shed_rows(&mut self) {
        while let Some((segment, _)) = self.left.front().copied().filter(|(_, seq)| *seq <= self.durable_seq)
        {
            if self.machine.is_dropped(segment) {
                self.left.pop_front();
                continue;
            }
            let Some(rows) = self.checks.guard.surplus_rows(&self.machine, segment) else { return };
            self.left.pop_front();
            let result = match self.checks.guard.without_index() {
                _ if self.has_index(segment, &rows) => Ok(()),
                WithoutIndex::Write => {
                    index_file::write(self.fs, self.layout, self.superblock.0.log, segment, &rows).map(drop)
                }
                WithoutIndex::KeepRows => continue,
                WithoutIndex::DropRows => remove_if_there(self.fs, &self.layout.index(segment)),
            };
            if let Err(error) = result {
                tracing::warn!(
                    "cannot write the index of segment {segment}, so it stays in memory: {error}; check the \
                     disk and its free space"
                );
                continue;
            }
            drop(rows);
            self.checks.guard.forget_rows(&mut self.machine, segment);
            self.shed.push(segment);
        }
    }

    fn has_index(&self, segment: FileNumber, rows: &SegmentRows) -> bool {
        let log = self.superblock.0.log;
        let file = self.fs.open(&self.layout.index(segment), OpenMode::Read).ok();
        let sealed = file.and_then(|file| Sealed::open(file, log, segment).ok());
        sealed.is_some_and(|sealed| {
            let info = sealed.info();
            (info.runs as usize, info.messages as usize, info.last_logged)
                == (rows.runs(), rows.ids(), rows.last_logged())
        })
    }
}
