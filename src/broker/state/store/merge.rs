//! Decides which tables are merged, rewritten or released, and which Bloom filters are in memory.
//!
//! Each partition is current in one table, so any tables can be merged, in any order.

use std::sync::Arc;

use comb_storage::engine::{TableJob, TableNews, TableWriter};
use comb_storage::format::table::IdSet;
use comb_storage::meters::Debt;
use comb_storage::types::LogTime;

use super::{OpenTable, RETRY_US, Store};

/// Tables of a similar size are merged when there are this many.
const FAN_IN: usize = 4;
/// Maximum size of a merged table, which bounds the temporary memory and disk space of a merge.
const ROWS_MAX: u64 = 8 << 20;
const BYTES_MAX: u64 = 512 << 20;
/// Among this many small tables, `FAN_IN` always have a similar size.
const SMALL_TABLES: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct Merge {
    /// The table that is being written, and its inputs.
    running: Option<(u64, Vec<u64>)>,
    is_loading_filter: bool,
    pub(super) repaired: u64,
    /// Tables that could not be merged or whose filter could not be read, until `retry`.
    failed: Vec<u64>,
    pub(super) retry: Option<LogTime>,
    /// The last round of erasure, and the tables that it has rewritten.
    outdated: (u64, Vec<u64>),
    /// The lost tables that the maintenance thread knows of.
    lost: Vec<u64>,
}

impl Store {
    pub(crate) fn take_news(&mut self, news: TableNews, now: LogTime) {
        let (failed, error) = match news {
            TableNews::Filter(number, filter) => {
                self.merge.is_loading_filter = false;
                let Some(open) = self.tables.iter_mut().find(|open| open.number() == number) else { return };
                match filter {
                    Ok(filter) => return open.filter = Some(filter),
                    Err(error) => {
                        (vec![number], format!("cannot read the Bloom filter of a partition table: {error}"))
                    }
                }
            }
            TableNews::Written(number, result) => {
                let Some(result) = self.end_letter_write(number, result) else { return };
                let Some(result) = self.end_flush(number, result, now) else { return };
                let Some((_, inputs)) = self.merge.running.take() else { return };
                match result {
                    Ok((table, filter)) => {
                        let mut live = IdSet::default();
                        for open in self.tables.iter_mut().filter(|open| inputs.contains(&open.number())) {
                            live.add_all(&std::mem::take(&mut open.live));
                        }
                        self.tables.push(OpenTable { table, live, filter: Some(filter) });
                        return self.release_empty_tables();
                    }
                    Err(error) => (inputs, format!("cannot merge partition tables: {error}")),
                }
            }
        };
        self.merge.failed.extend(failed);
        self.merge.retry.get_or_insert(now.plus_us(6 * RETRY_US));
        self.fail(error, now);
    }

    /// Removes at once the empty tables that recovery has written, which are those not `listed` by its checkpoint.
    pub(crate) fn remove_spilled_tables(&mut self, listed: &[u64]) {
        for open in
            self.tables.extract_if(.., |open| open.live.is_empty() && !listed.contains(&open.number()))
        {
            self.directory.iter().for_each(|directory| directory.remove(open.number(), listed));
        }
    }

    fn release_empty_tables(&mut self) {
        let inputs = self.merge.running.as_ref().map_or(&[][..], |(_, inputs)| inputs);
        for open in
            self.tables.extract_if(.., |open| open.live.is_empty() && !inputs.contains(&open.number()))
        {
            self.unlisted_bytes += open.table.file.bytes;
            self.checkpoints_owed = if open.table.is_degraded() { 2 } else { self.checkpoints_owed };
            self.merge.repaired += u64::from(open.table.is_degraded());
            self.jobs.push(TableJob::Release(open.number()));
        }
    }

    pub(super) fn lost_tables(&self) -> Vec<u64> {
        self.tables().filter(|table| table.is_lost()).map(|table| table.file.number).collect()
    }

    /// Starts the background work that the tables need.
    pub(crate) fn tend_tables(&mut self) {
        if self.merge.retry.is_none() {
            self.merge.failed.clear();
        }
        self.release_empty_tables();
        // The largest first, because most searches end there.
        self.tables.sort_by_key(|open| std::cmp::Reverse(open.table.file.rows));
        let lost = self.lost_tables();
        if lost != self.merge.lost {
            self.jobs.push(TableJob::Lost(lost.clone()));
            self.merge.lost = lost;
        }
        self.tend_filters();
        let inputs = if self.merge.running.is_none() { self.merge_inputs() } else { Vec::new() };
        let inputs: Vec<_> =
            inputs.into_iter().map(|open| (Arc::clone(&open.table), open.live.clone())).collect();
        if !inputs.is_empty()
            && let Some(directory) = self.directory.clone()
        {
            let number = self.new_number();
            self.merge.running = Some((number, inputs.iter().map(|(table, _)| table.file.number).collect()));
            self.jobs.push(TableJob::Write(Box::new(TableWriter::of_tables(&directory, number, inputs))));
        }
    }

    /// Has the tables with outdated rows rewritten for a round of erasure. Returns whether that is complete.
    pub(crate) fn rewrite_outdated(&mut self, round: u64) -> bool {
        let merged = self.merge.running.as_ref().map(|(number, _)| *number);
        if self.merge.outdated.0 != round {
            // A table that is being written can have rows that were deleted since it was begun.
            if self.is_flushing() || self.letters.is_flushing() {
                return false;
            }
            let outdated = self.tables.iter().filter(|open| open.live.len() < open.table.file.rows);
            self.merge.outdated = (round, outdated.map(OpenTable::number).chain(merged).collect());
        }
        !self.tables.iter().map(OpenTable::number).chain(merged).any(|it| self.merge.outdated.1.contains(&it))
    }

    /// Every filter saves one read for a new name, so the smallest are kept.
    fn tend_filters(&mut self) {
        let mut bytes = 0;
        for open in self.tables.iter_mut().rev() {
            bytes += 2 * open.table.file.rows;
            if bytes > self.limits.filter_bytes {
                open.filter = None;
            } else if open.filter.is_none()
                && !self.merge.failed.contains(&open.number())
                && !self.merge.is_loading_filter
            {
                self.merge.is_loading_filter = true;
                self.jobs.push(TableJob::LoadFilter(Arc::clone(&open.table)));
            }
        }
    }

    /// The tables that are small enough to be merged.
    pub(crate) fn merge_debt(&self) -> Debt {
        let (rows, bytes) = (self.merged_rows_max() / FAN_IN as u64, BYTES_MAX / FAN_IN as u64);
        let small =
            self.tables.iter().filter(|open| open.live.len() <= rows && open.table.file.bytes <= bytes);
        let is_being_paid = self.merge.running.is_some() && self.failure.is_none();
        Debt { amount: small.count() as u64, allowed: SMALL_TABLES, is_being_paid }
    }

    /// The filter of a merged table is built in memory.
    fn merged_rows_max(&self) -> u64 {
        (self.limits.filter_bytes / 8).clamp(ROWS_MAX / 8, ROWS_MAX)
    }

    fn merge_inputs(&self) -> Vec<&OpenTable> {
        let mut usable: Vec<_> =
            self.tables.iter().filter(|open| !self.merge.failed.contains(&open.number())).collect();
        if let Some(open) = usable.iter().find(|open| open.table.is_degraded()) {
            return vec![*open];
        }
        usable.sort_by_key(|open| open.live.len());
        let rows_max = self.merged_rows_max();
        let similar = usable.windows(FAN_IN).find(|tables| {
            let rows: u64 = tables.iter().map(|open| open.live.len()).sum();
            let bytes: u64 = tables.iter().map(|open| open.table.file.bytes).sum();
            rows <= rows_max && bytes <= BYTES_MAX && tables.iter().all(|open| 2 * open.live.len() <= rows)
        });
        let sparse = || {
            usable.chunks(1).find(|table| {
                table.iter().all(|open| {
                    3 * open.live.len() < open.table.file.rows
                        || self.merge.outdated.1.contains(&open.number())
                })
            })
        };
        similar.or_else(sparse).unwrap_or_default().to_vec()
    }
}
