//! Bounds the memory of recovery.
//!
//! Recovery consults a [`MemoryGuard`] at intervals, and fails with `OutOfMemory` before the state outgrows its limit.
//! The guard can also have the index rows of replayed segments written to index files and evicted.

use std::io;
use std::sync::Arc;

use super::{Recovery, RecoveryError, open_superblock};
use crate::engine::integrity::open_index;
use crate::engine::machine::Machine;
use crate::engine::reasons::LongReasons;
use crate::engine::tables::expand::Remnants;
use crate::engine::{EngineSettings, index_file};
use crate::format::table::manifest::Manifest;
use crate::format::table::row::StoredSpan;
use crate::index::rows::SegmentRows;
use crate::io::{Fs, remove_if_there};
use crate::log::files::Layout;
use crate::types::{FileNumber, LogId, PartitionId};

/// The number of records, runs and spans that are applied between two memory checks.
const CHECK_EVERY: u32 = 1024;

/// Measures and limits the memory of a state machine during recovery. The default methods impose no limit.
pub trait MemoryGuard<M> {
    /// Returns where to keep the long reasons of dead letters. Only an engine can read them back from the disk.
    fn long_reasons(&self) -> LongReasons {
        LongReasons::InMemory
    }

    /// Configures an empty machine. Returns whether it can leave partitions in their tables instead of loading them
    /// all.
    fn prepare(&mut self, _machine: &mut M) -> bool {
        false
    }

    /// Gives the machine the table manifest of a checkpoint that began in `segment`. It is called only if `prepare`
    /// returned `true`.
    fn open_tables(&mut self, _machine: &mut M, _manifest: Manifest, _segment: FileNumber) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether to verify the tables that could be rebuilt from the older checkpoint; see `tables::work`.
    fn checks_tables(&self) -> bool {
        true
    }

    /// Iterates over the spans of all partitions of a machine that uses tables, including the partitions on disk.
    fn spans<'m>(&self, _machine: &'m M) -> Box<dyn Iterator<Item = (PartitionId, StoredSpan)> + 'm> {
        Box::new(std::iter::empty())
    }

    /// Returns replacements for partitions whose table rows are lost. Only salvage provides them.
    fn remnants(&self) -> Option<Remnants> {
        None
    }

    /// Returns whether the state is within the memory limit. `is_complete` is set for the final check, after replay.
    fn fits(&mut self, _machine: &mut M, _is_complete: bool) -> bool {
        true
    }

    /// Returns the index rows of a fully replayed segment, if they should be evicted.
    fn surplus_rows(&self, _machine: &M, _segment: FileNumber) -> Option<Arc<SegmentRows>> {
        None
    }

    /// Returns what to do with rows that should be evicted but have no index file.
    fn without_index(&self) -> WithoutIndex {
        WithoutIndex::Write
    }

    /// Evicts the rows of a segment, which lookups read from its index file from now on.
    fn forget_rows(&mut self, _machine: &mut M, _segment: FileNumber) {}
}

/// What recovery does with rows that should be evicted but have no index file.
pub enum WithoutIndex {
    Write,
    KeepRows,
    /// Evict the rows without writing the file. The first lookup builds it from the segment.
    DropRows,
}

/// A guard that imposes no memory limit.
pub(super) struct Unbounded;

impl<M> MemoryGuard<M> for Unbounded {}

impl<M> MemoryGuard<M> for Remnants {
    fn remnants(&self) -> Option<Remnants> {
        Some(self.clone())
    }
}

/// Consults a guard once every `CHECK_EVERY` entries, and remembers whether the limit was exceeded.
pub(super) struct MemoryChecks<'a, M> {
    pub(super) guard: &'a mut dyn MemoryGuard<M>,
    unchecked: u32,
    has_failed: bool,
}

impl<'a, M> MemoryChecks<'a, M> {
    pub(super) fn new(guard: &'a mut dyn MemoryGuard<M>) -> MemoryChecks<'a, M> {
        MemoryChecks { guard, unchecked: 0, has_failed: false }
    }

    /// Counts one record, run or span, and returns whether it may be applied. After `false`, recovery must fail.
    pub(super) fn allows(&mut self, machine: &mut M) -> bool {
        self.unchecked += 1;
        if self.unchecked >= CHECK_EVERY && !self.has_failed {
            self.unchecked = 0;
            self.has_failed = !self.guard.fits(machine, false);
        }
        !self.has_failed
    }

    /// Returns `OutOfMemory` if the guard has reported that the state does not fit.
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
pub fn read_only<M: Machine + Default, F: Fs>(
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
    /// Evicts the rows of fully replayed segments if the guard asks for it, normally after writing their index files.
    ///
    /// This waits until a watermark covers the first commit in the next segment. Until then, that commit could still be
    /// discarded, and a later start would append to the segment again.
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
        open_index(self.fs, self.layout, self.superblock.0.log, segment).is_some_and(|sealed| {
            let info = sealed.info();
            (info.runs as usize, info.messages as usize, info.last_logged)
                == (rows.runs(), rows.ids(), rows.last_logged())
        })
    }
}
