//! Stages rows and enforces the memory limits of their tables.

use comb_storage::engine::Machine;
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::meters::TableMeters;
use comb_storage::types::LogTime;

use super::{Staging, View};
use crate::protocol::BrokerError;
use crate::state::rows::{Row, RowLimits};

/// A write would exceed the memory limit of its table, or that of the process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {table} table uses {used} bytes, and this write would exceed its limit of {limit}; nothing was changed: \
     delete entries, or raise {table}.memory_bytes",
    table = .space.name()
)]
pub struct TableFull {
    pub space: Space,
    pub(crate) used: u64,
    pub(crate) limit: u64,
    /// The rejection by `memory.limit` or by a quota, if the table itself has capacity.
    pub process: Option<BrokerError>,
}

impl View<'_> {
    /// When the earliest deadline of a table passes.
    pub(crate) fn next_row_deadline(self, space: Space) -> Option<LogTime> {
        let wait_us = self.state.rows(space).next_deadline()?.0.saturating_sub(self.steady_now().0);
        Some(self.now.plus_us(wait_us))
    }
}

impl Staging<'_> {
    pub(crate) fn set_row_limits(&mut self, limits: RowLimits) {
        self.state.row_tables.limits = limits;
        for space in Space::ALL {
            self.table_meters(*space).limit_bytes.set(limits.of(*space));
            self.publish_table_size(*space);
        }
    }

    /// Checks a write against the memory limit. A write that does not grow the table always passes.
    pub(crate) fn check_row_memory(&self, space: Space, added: u64, freed: u64) -> Result<(), TableFull> {
        let (used, limit) = (self.state.rows(space).memory_bytes(), self.state.row_tables.limits.of(space));
        if added <= freed {
            return Ok(());
        }
        if used + (added - freed) <= limit {
            return self.admit_memory(added - freed).map_err(|error| TableFull {
                space,
                used,
                limit,
                process: Some(error),
            });
        }
        self.table_meters(space).count_rejection();
        Err(TableFull { space, used, limit, process: None })
    }

    /// Stages and applies a row. The caller has checked the memory limit and `Journal::fits`.
    pub(crate) fn put_row(&mut self, space: Space, row: Row) {
        self.assert_format(space.format_version(), space.name());
        // Versions are the fencing tokens of locks.
        if space == Space::KeyValue
            && let Some(old) = self.state.rows(space).get(row.key()).map(Row::version)
        {
            assert!(
                old < row.version(),
                "invariant violated: a key's version goes from {old} to {}",
                row.version()
            );
        }
        self.writer().stage_row(&row.record(space));
        self.policies.count_row(self.state, space, row.key(), row.memory_bytes());
        self.state.store_row(space, row);
        self.table_meters(space).writes.add(1);
        self.publish_table_size(space);
    }

    /// Stages and applies the removal of a row, if it exists. The caller has checked `Journal::fits`.
    pub(crate) fn remove_row(&mut self, space: Space, key: &[u8]) {
        let (record, rows) = (RowRecord::remove(space, key), self.state.rows(space).len());
        self.policies.count_row(self.state, space, key, 0);
        self.state.apply_row(&record);
        if self.state.rows(space).len() < rows {
            self.writer().stage_row(&record);
            self.publish_table_size(space);
        }
    }

    fn table_meters(&self, space: Space) -> &TableMeters {
        let tables = &self.meters.all.tables;
        match space {
            Space::KeyValue => &tables.kv,
            Space::Timers => &tables.timers,
            Space::Streams => &tables.streams,
        }
    }

    fn publish_table_size(&self, space: Space) {
        let (meters, table) = (self.table_meters(space), self.state.rows(space));
        meters.rows.set(table.len() as u64);
        meters.memory_bytes.set(table.memory_bytes());
    }
}
