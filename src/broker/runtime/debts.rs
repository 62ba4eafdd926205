//! Measures how far background work is behind, on a leader and on a follower (`docs/adr/0095`).
//!
//! A *debt* is the backlog of one kind of background work, such as index files that are not written yet. Its *pressure*
//! is 0 up to an allowed amount and 100 at its limit. `pacing` delays pushes according to the highest pressure.

use comb_storage::engine::Engine;
use comb_storage::io::Ring;
use comb_storage::meters::{Debt, KINDS};
use comb_storage::types::LogTime;

use crate::state::State;

/// Time between two measurements while no background work is in progress, in microseconds.
const INTERVAL_US: u64 = 10_000;
/// Minimum time between two warnings that background work is behind.
const LOG_SECONDS: u64 = 60;
/// The number of index files that may wait to be written before producers are slowed.
const INDEX_FILES: u64 = 4;
/// A debt must stay at its limit for this long before it is logged, because a restart or one slow fsync can take it
/// there briefly.
const QUIET_SECONDS: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct Debts {
    due: LogTime,
    next_log: LogTime,
    at_limit_since: Option<LogTime>,
}

impl Debts {
    /// Updates the metrics, and returns the highest `Debt::pressure`.
    pub(super) fn pressure(
        &mut self,
        state: &State,
        engine: &Engine<impl Ring>,
        compaction: Debt,
        now: LogTime,
    ) -> u64 {
        #[cfg(feature = "sim")]
        if let Some((pressure, _)) = super::sim::PRESSURE.get() {
            return pressure;
        }
        if now < self.due {
            return 0;
        }
        let (active, indexing, checkpoints) =
            (engine.active_segment(), engine.unwritten_indexes(), engine.checkpoint_debt());
        let mut tables =
            state.table_debt(active, engine.is_checkpointing(), indexing > 0 || checkpoints.is_being_paid);
        // If an older segment has no index file and none is queued for it, writing that file has failed. The segment's
        // partitions cannot be written to tables then, so slowing producers would not help.
        let lacks_index =
            state.index().first_unindexed().is_some_and(|first| first.0 + indexing + 1 < active.0);
        tables.is_being_paid &= !lacks_index;
        let index_files = Debt { amount: indexing, allowed: INDEX_FILES, is_being_paid: indexing > 0 };
        let debts = [tables, index_files, state.store.merge_debt(), compaction, checkpoints];
        if !debts.iter().any(|debt| debt.is_being_paid) {
            self.due = now.plus_us(INTERVAL_US);
        }
        let mut highest = 0;
        let since = self.at_limit_since.unwrap_or(now);
        for ((kind, debt), (amount, limit)) in KINDS.into_iter().zip(debts).zip(&engine.meters().debts.kinds)
        {
            amount.set(debt.amount);
            limit.set(debt.limit());
            highest = highest.max(debt.pressure());
            if debt.pressure() >= 100 && self.next_log.max(since.plus_seconds(QUIET_SECONDS)) <= now {
                self.next_log = now.plus_seconds(LOG_SECONDS);
                let (debt, limit) = (debt.amount, debt.limit());
                tracing::warn!(kind, debt, limit, "background work is behind; check the disk and the CPU");
            }
        }
        self.at_limit_since = (highest >= 100).then_some(since);
        // Pushes are rejected while the disk is full, and there is no reason to delay a rejection.
        if engine.is_full() { 0 } else { highest }
    }
}
