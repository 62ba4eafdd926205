//! Keeps recovery within the memory limit.
//!
//! Recovery regularly calls a `RecoveryGuard`, which measures the state and *spills* partitions and dead letters to
//! tables on disk. If the state still does not fit, recovery stops, and the error says which limit would be enough.

use std::io;
use std::sync::Arc;

use comb_storage::engine::recovery::{Progress, Recovered, RecoveryError, recover_within};
use comb_storage::engine::tables::{self, Directory};
use comb_storage::engine::{
    EngineSettings, KnownCommits, Layout, LongReasons, MemoryGuard, TableJob, WithoutIndex, read_only,
};
use comb_storage::format::table::{Manifest, StoredSpan};
use comb_storage::index::SegmentRows;
use comb_storage::io::{Fs, Usage, release_thread_memory};
use comb_storage::types::{FileNumber, LogId, PartitionId};

use super::start::StartError;
use crate::memory::{Budget, Limit, Part, Priority, mib};
use crate::state::State;
use crate::state::memory::sizer::{CountTables, Sizer};
use crate::state::memory::{Meter, READY_BYTES};
use crate::state::store::deferred::Focus;

/// If the index rows of a replayed segment are larger than this, an offline command frees them and uses the segment's
/// index file.
const OFFLINE_ROWS_BYTES: u64 = 8 << 20;

/// Recovers a data directory within the limit of `budget`. Long reasons of dead letters stay on disk.
pub(super) fn recover<F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    new_log: LogId,
    progress: Progress<'_>,
    budget: &Budget,
    cluster: (u16, KnownCommits),
) -> Result<Recovered<State, F::File>, StartError> {
    let mut guard = RecoveryGuard::new(fs, layout, budget, new_log, cluster.0)?;
    let recovered = recover_within(fs, layout, settings, new_log, progress, &mut guard, cluster);
    if recovered.is_err() {
        let kept: Vec<u64> = guard.copies.iter().map(|(number, _)| *number).collect();
        // Remove the tables that the failed attempt has written.
        let written = tables::copies(fs, layout)
            .unwrap_or_default()
            .into_iter()
            .filter(|(number, _)| !kept.contains(number));
        written.for_each(|(number, _)| guard.directory.remove(number, &kept));
    }
    let (Some(reached), Some(limit)) = (guard.rejected_bytes, budget.limit()) else {
        let mut recovered = recovered?;
        let store = &mut recovered.machine.store;
        guard.copies.dedup_by_key(|(number, _)| *number);
        guard.copies.retain(|(number, _)| store.tables().all(|table| table.file.number != *number));
        store.jobs.extend(guard.copies.iter().map(|(number, _)| TableJob::Release(*number)));
        store.reset_counters();
        store.allow_deferral(false);
        return Ok(recovered);
    };
    release_thread_memory();
    let sizer: Sizer = read_only(fs, layout, settings, &mut CountTables)?;
    Err(too_little_memory(layout, sizer.needed_bytes().max(reached), limit))
}

/// Recovers for an offline command, without a memory limit. Partitions that are in tables stay there.
///
/// # Errors
/// The data directory cannot be recovered.
pub fn recover_paged<F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    new_log: LogId,
    progress: Progress<'_>,
    version: u16,
) -> Result<Recovered<State, F::File>, RecoveryError> {
    let budget = Budget::default();
    let mut guard = RecoveryGuard::offline(fs, layout, &budget, new_log, version, Scope::Unlimited)?;
    recover_within(fs, layout, settings, new_log, progress, &mut guard, (version, Default::default()))
}

/// What the recovery of an offline command keeps in memory.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'a> {
    /// Every partition that changed since the checkpoint stays in memory.
    Unlimited,
    /// Changed partitions move to new tables when they exceed a limit (`docs/adr/0098`). Unlike a daemon's tables,
    /// these can refer to segments without an index file, so no checkpoint of the same directory may list them.
    Within {
        /// Maximum estimated memory of the changed partitions.
        bytes: u64,
        /// Maximum number of changed partitions.
        partitions: Option<usize>,
    },
    /// The state is valid only for reading the messages of this queue and partition.
    Partition(&'a str, &'a str),
}

/// Like [`recover_paged`], but keeps only what `scope` allows in memory. `salt` must be random, because the numbers of
/// new tables are derived from it.
///
/// # Errors
/// The data directory cannot be recovered.
pub fn recover_scoped<F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    salt: LogId,
    progress: Progress<'_>,
    scope: Scope<'_>,
) -> Result<Recovered<State, F::File>, RecoveryError> {
    let (budget, version) = (Budget::default(), comb_storage::format::FORMAT_VERSION);
    let mut guard = RecoveryGuard::offline(fs, layout, &budget, salt, version, scope)?;
    recover_within(fs, layout, settings, salt, progress, &mut guard, (version, Default::default()))
}

/// Applies the checkpoint and the log, without checking that the segments hold all messages of the resulting state.
///
/// # Errors
/// The checkpoint or the log cannot be applied.
pub fn replay_unchecked(
    fs: &impl Fs,
    layout: &Layout,
    settings: &EngineSettings,
) -> Result<State, RecoveryError> {
    let (budget, version) = (Budget::default(), comb_storage::format::FORMAT_VERSION);
    let mut guard = RecoveryGuard::offline(fs, layout, &budget, LogId(0), version, Scope::Unlimited)?;
    read_only(fs, layout, settings, &mut guard)
}

pub(super) fn too_little_memory(layout: &Layout, state_bytes: u64, limit: Limit) -> StartError {
    let needed = Limit::needed_for(state_bytes);
    let text = format!(
        "not enough memory to start: {} needs a limit of about {}, but the limit is {} (memory.limit). \
         No data was changed. Raise {}, and start again; then drain, purge or delete what is not needed",
        layout.root().display(),
        mib(needed),
        mib(limit.bytes),
        limit.origin(),
    );
    io::Error::new(io::ErrorKind::OutOfMemory, text).into()
}

struct RecoveryGuard<'a> {
    budget: &'a Budget,
    meter: Meter,
    /// If recovery was stopped for lack of memory, the bytes that it needed at that point.
    rejected_bytes: Option<u64>,
    directory: Directory,
    salt: u64,
    version: u16,
    /// The number and size of each table file that existed before recovery.
    copies: Vec<(u64, u64)>,
    /// The number of partitions in memory after the last spill.
    spilled_at: usize,
    /// Removes the tables of interrupted starts, which would otherwise fill the disk in a crash loop.
    cleanup: Option<Box<dyn FnOnce() + 'a>>,
    reasons: LongReasons,
    /// Set for an offline command, which reads the public fields of the state.
    scope: Option<Scope<'a>>,
    has_spilled: bool,
}

impl<'a> RecoveryGuard<'a> {
    fn new(
        fs: &'a impl Fs,
        layout: &'a Layout,
        budget: &'a Budget,
        new_log: LogId,
        version: u16,
    ) -> io::Result<RecoveryGuard<'a>> {
        layout.create(fs)?;
        Ok(RecoveryGuard {
            budget,
            meter: Meter::default(),
            rejected_bytes: None,
            directory: Directory::new(fs, layout),
            salt: new_log.0 as u64,
            version,
            copies: tables::copies(fs, layout)?,
            spilled_at: 0,
            // An error is ignored, because the running daemon removes these tables too.
            cleanup: Some(Box::new(|| drop(tables::remove_unlisted(fs, layout)))),
            reasons: LongReasons::OnDisk,
            scope: None,
            has_spilled: false,
        })
    }

    fn offline(
        fs: &'a impl Fs,
        layout: &'a Layout,
        budget: &'a Budget,
        new_log: LogId,
        version: u16,
        scope: Scope<'a>,
    ) -> io::Result<RecoveryGuard<'a>> {
        let guard = RecoveryGuard::new(fs, layout, budget, new_log, version)?;
        Ok(RecoveryGuard { reasons: LongReasons::InMemory, scope: Some(scope), ..guard })
    }

    /// Keeps the partitions of an offline command within its scope.
    fn spill_offline(&mut self, state: &mut State, is_complete: bool) {
        let Some(Scope::Within { bytes, partitions }) = self.scope else { return };
        let added = state.resident_count().saturating_sub(self.spilled_at);
        if added as u64 * self.meter.measure(state, true).partition_bytes > bytes
            || partitions.is_some_and(|maximum| added > maximum)
            // Spill once more at the end, to leave memory for the command itself.
            || (is_complete && self.has_spilled)
        {
            self.spill_partitions(state);
        }
    }

    fn spill_partitions(&mut self, state: &mut State) {
        state.spill_partitions();
        state.store.remove_spilled_tables(&self.copies.iter().map(|(number, _)| *number).collect::<Vec<_>>());
        (self.spilled_at, self.meter, self.has_spilled) = (state.resident_count(), Meter::default(), true);
    }

    fn spill_letters(&mut self, state: &mut State) {
        if let Some(cleanup) = self.cleanup.take() {
            cleanup();
        }
        state.spill_letters();
    }

    /// Moves partitions to tables if the state takes much of the memory, and returns whether it did.
    fn spill(&mut self, state: &mut State, partition_bytes: u64, total: u64, limit: Limit) -> bool {
        let bytes = |partitions: usize| partitions as u64 * partition_bytes;
        let resident = state.resident_count();
        if !state.can_page()
            || bytes(resident).max(total) < limit.bytes / 2
            || bytes(resident.saturating_sub(self.spilled_at)) < limit.bytes / 16
        {
            return false;
        }
        // Spill dead letters first, because a dead letter in memory prevents the eviction of its partition.
        self.spill_letters(state);
        self.spill_partitions(state);
        true
    }

    /// Returns `estimate`, or the measured memory of the process if that is larger. It measures only in a daemon that
    /// may be using half of its limit or more.
    fn in_use(&self, estimate: u64, extra: u64, limit: Limit) -> u64 {
        let sampled = self.budget.anonymous.get();
        if sampled == 0 || estimate.max(sampled) + extra < limit.bytes / 2 {
            return estimate;
        }
        if !limit.starts_with(Usage::now().anonymous_bytes + extra) {
            release_thread_memory();
        }
        estimate.max(Usage::now().anonymous_bytes)
    }
}

impl MemoryGuard<State> for RecoveryGuard<'_> {
    fn prepare(&mut self, state: &mut State) -> bool {
        self.salt = self.salt.wrapping_add(1 << 32);
        state.store.attach(&self.directory, self.salt);
        state.set_format_version(self.version);
        match self.scope {
            Some(Scope::Partition(queue, name)) => state.store.focus = Some(Focus::new((queue, name))),
            Some(Scope::Within { partitions, .. }) => {
                state.store.stores_unindexed = true;
                partitions.inspect(|maximum| state.store.limits.fix(*maximum));
            }
            Some(Scope::Unlimited) | None => {}
        }

        // `Within` behaves like a daemon here, because `verify` uses it to find out whether a start would succeed.
        state.store.allow_deferral(matches!(self.scope, None | Some(Scope::Within { .. })));
        true
    }

    fn open_tables(&mut self, state: &mut State, manifest: Manifest, segment: FileNumber) -> io::Result<()> {
        state.open_tables(manifest, segment);
        for table in state.store.tables() {
            match self
                .copies
                .iter()
                .filter(|(number, bytes)| *number == table.file.number && *bytes >= table.file.bytes)
                .count()
            {
                0 => {
                    return Err(table.invalid("both copies of this partition table are missing or truncated"));
                }
                1 => table.degrade("it is missing or truncated"),
                _ => {}
            }
        }
        Ok(())
    }

    fn checks_tables(&self) -> bool {
        !matches!(self.scope, Some(Scope::Partition(..)))
    }

    fn spans<'m>(&self, state: &'m State) -> Box<dyn Iterator<Item = (PartitionId, StoredSpan)> + 'm> {
        Box::new(state.all_spans())
    }

    fn fits(&mut self, state: &mut State, is_complete: bool) -> bool {
        self.spill_offline(state, is_complete);
        let Some(limit) = self.budget.limit() else { return true };
        if is_complete {
            self.meter = Meter::default(); // A new meter counts every entry again.
        }
        if state.can_page() && state.dead_letters().heap_bytes() > limit.bytes / 4 {
            self.spill_letters(state);
        }
        let mut footprint = self.meter.measure(state, true);
        if self.spill(
            state,
            footprint.partition_bytes,
            footprint.sizes.total() + footprint.reserve.rebuild.max(footprint.reserve.resize),
            limit,
        ) {
            footprint = self.meter.measure(state, true);
        }
        self.budget.set_storage(&footprint.sizes, footprint.reserve);
        let mut extra = footprint.reserve.rebuild.max(footprint.reserve.resize);
        if is_complete {
            // Add the memory of the ready lists, which are built next. They need no entry for a partition that a group
            // has finished.
            let unread = footprint.pairs.saturating_sub(state.cursors().len() as u64);
            extra += unread.min(state.resident_count() as u64) * READY_BYTES;
        }
        let base = self.budget.shares().map_or(0, |shares| shares.sizes.get(Part::Base));
        let needed = self.in_use(footprint.sizes.total() + base, extra, limit) + extra;
        self.rejected_bytes = (!limit.starts_with(needed)).then_some(needed);
        if is_complete
            && self.rejected_bytes.is_none()
            && let Some(shares) = self.budget.shares().filter(|shares| shares.headroom(Priority::Finish) == 0)
        {
            tracing::warn!("the stored state is too large for the memory limit: {}", shares.summary());
        }
        self.rejected_bytes.is_none()
    }

    fn long_reasons(&self) -> LongReasons {
        self.reasons
    }

    fn surplus_rows(&self, state: &State, segment: FileNumber) -> Option<Arc<SegmentRows>> {
        let Some(shares) = self.budget.shares() else {
            return state
                .index()
                .rows(segment)
                .filter(|rows| self.scope.is_some() && rows.bytes() > OFFLINE_ROWS_BYTES);
        };
        let is_short = state.index().resident_bytes() > shares.for_caches().min(shares.limit.bytes / 16);
        state.index().rows(segment).filter(|_| is_short || (state.can_page() && shares.fullness() > 0.5))
    }

    fn without_index(&self) -> WithoutIndex {
        match self.scope {
            None => WithoutIndex::Write,
            Some(Scope::Within { .. }) => WithoutIndex::DropRows,
            Some(Scope::Unlimited | Scope::Partition(..)) => WithoutIndex::KeepRows,
        }
    }

    fn forget_rows(&mut self, state: &mut State, segment: FileNumber) {
        state.index_mut().set_indexed(segment);
        while state.evict_rows(0) {}
        self.budget.set(Part::Caches, 0);
    }
}
