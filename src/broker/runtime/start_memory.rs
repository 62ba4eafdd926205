//! Keeps recovery within the memory limit, and says how much a start needs that does not fit.

use std::io;
use std::sync::Arc;

use super::start::StartError;
use crate::broker::state::State;
use crate::broker::state::memory::sizer::Sizer;
use crate::broker::state::memory::{Meter, READY_BYTES};
use crate::engine::reasons::LongReasons;
use crate::engine::recovery::bounded::{MemoryGuard, read_only};
use crate::engine::recovery::{Progress, Recovered, recover_within};
use crate::engine::{EngineSettings, Layout};
use crate::index::rows::SegmentRows;
use crate::io::{Fs, Usage, release_thread_memory};
use crate::memory::{Budget, Limit, Part, Priority, mib};
use crate::types::{FileNumber, LogId};

/// Like `recover`, within the limit of the budget. Long reasons of dead letters stay on disk.
pub(super) fn recover<F: Fs>(
    fs: &F,
    layout: &Layout,
    settings: &EngineSettings,
    new_log: LogId,
    progress: Progress<'_>,
    budget: &Budget,
    cluster: (u16, std::ops::Range<crate::types::Seq>),
) -> Result<Recovered<State, F::File>, StartError> {
    let mut guard = Guard { budget, meter: Meter::default(), refused: None };
    let recovered = recover_within(fs, layout, settings, new_log, progress, &mut guard, cluster);
    let (Some(reached), Some(limit)) = (guard.refused, budget.limit()) else { return Ok(recovered?) };
    release_thread_memory();
    let sizer: Sizer = read_only(fs, layout, settings)?;
    Err(too_little_memory(layout, sizer.needed_bytes().max(reached), limit))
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

struct Guard<'a> {
    budget: &'a Budget,
    meter: Meter,
    /// The bytes at which recovery was stopped.
    refused: Option<u64>,
}

impl Guard<'_> {
    /// The larger of an estimate and the memory of the process, if that is a daemon's and could matter.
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

impl MemoryGuard<State> for Guard<'_> {
    fn fits(&mut self, state: &State, is_complete: bool) -> bool {
        let Some(limit) = self.budget.limit() else { return true };
        if is_complete {
            self.meter = Meter::default(); // counts every entry again
        }
        let footprint = self.meter.measure(state, true);
        self.budget.set_storage(&footprint.sizes, footprint.reserve);
        let mut extra = footprint.reserve.rebuild.max(footprint.reserve.resize);
        if is_complete {
            // Ready lists are built next. A group that has finished a partition needs no entry for it.
            let unread = footprint.pairs.saturating_sub(state.cursors.len() as u64);
            extra += unread.min(state.partitions.len() as u64) * READY_BYTES;
        }
        let base = self.budget.shares().map_or(0, |shares| shares.sizes.get(Part::Base));
        let needed = self.in_use(footprint.sizes.total() + base, extra, limit) + extra;
        self.refused = (!limit.starts_with(needed)).then_some(needed);
        if is_complete
            && self.refused.is_none()
            && let Some(shares) = self.budget.shares().filter(|shares| shares.headroom(Priority::Finish) == 0)
        {
            tracing::warn!("the stored state is too large for the memory limit: {}", shares.summary());
        }
        self.refused.is_none()
    }

    fn long_reasons(&self) -> LongReasons {
        LongReasons::OnDisk
    }

    fn surplus_rows(&self, state: &State, segment: FileNumber) -> Option<Arc<SegmentRows>> {
        let shares = self.budget.shares()?;
        let is_short = state.index.resident_bytes() > shares.for_caches().min(shares.limit.bytes / 16);
        state.index.rows(segment).filter(|_| is_short)
    }

    fn forget_rows(&mut self, state: &mut State, segment: FileNumber) {
        state.index.set_indexed(segment);
        while state.evict_rows(0) {}
        self.budget.set(Part::Caches, 0);
    }
}
