//! The row tables: ordered by key, indexed by deadline, and limited in memory (ADR 37).
//!
//! Rows refer to nothing else in the state and their records are absolute, so replay over a checkpoint needs no
//! special cases.
//!
//! This module also reads what retention needs to know from the rows of streams.

mod row;
pub(crate) mod timer_ids;

pub use self::row::Row;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::stream::{QUERIES, Query};
use comb_storage::types::{PartitionId, WallTime};

use self::row::ByDeadline;
pub(crate) use self::row::{ByKey, Sorted, memory_bytes, record_bytes};
use self::timer_ids::TimerIds;
use super::State;

/// The memory limit of each table, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowLimits {
    /// `kv.memory_bytes`.
    pub kv: u64,
    /// `timers.memory_bytes`.
    pub timers: u64,
    /// `streams.memory_bytes`.
    pub streams: u64,
}

impl Default for RowLimits {
    fn default() -> RowLimits {
        RowLimits { kv: 1 << 30, timers: 512 << 20, streams: 512 << 20 }
    }
}

impl RowLimits {
    pub(crate) fn of(self, space: Space) -> u64 {
        match space {
            Space::KeyValue => self.kv,
            Space::Timers => self.timers,
            Space::Streams => self.streams,
        }
    }
}

/// The size of a key-value namespace, including expired rows that have not been removed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub rows: u64,
    pub memory_bytes: u64,
}

/// The part of a key-value row's key before the first NUL.
pub(crate) fn namespace_of(key: &[u8]) -> &[u8] {
    key.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// The rows of one space.
#[derive(Debug, Default)]
pub struct RowTable {
    by_key: BTreeSet<ByKey>,
    by_deadline: BTreeSet<ByDeadline>,
    /// Only the key-value table has namespaces. Each counts as one more row against the memory limit.
    namespaces: Option<BTreeMap<Box<[u8]>, Usage>>,
    /// Only the timers table has this index. `Timers` counts its memory.
    timer_ids: Option<TimerIds>,
    memory_bytes: u64,
    /// The rows of a checkpoint, which arrive in key order. Recovery builds both trees from them at once.
    loading: Vec<ByKey>,
}

impl RowTable {
    /// The row with this key, even if its deadline has passed.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Row> {
        self.by_key.get(key).map(|entry| &entry.0)
    }

    /// The rows whose keys start with `prefix` and are greater than `after`, in key order.
    pub fn scan<'a, 'p>(
        &'a self,
        prefix: &'p [u8],
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = &'a Row> + use<'a, 'p> {
        let from = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let rows = self.by_key.range::<[u8], _>((from, Bound::Unbounded)).map(|entry| &entry.0);
        rows.take_while(move |row| row.key().starts_with(prefix))
    }

    /// The rows that have a deadline, ordered by deadline, version and key.
    pub(crate) fn by_deadline(&self) -> impl Iterator<Item = &Row> {
        self.by_deadline.iter().map(|entry| &entry.0)
    }

    /// The earliest deadline.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<WallTime> {
        self.by_deadline.first()?.0.deadline()
    }

    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// The estimated memory use, which the limit applies to.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        self.memory_bytes - self.len() as u64 * (memory_bytes(0, 0) - record_bytes(0, 0))
    }

    /// The namespaces that are greater than `after`, in order.
    pub(crate) fn namespaces(&self, after: &[u8]) -> impl Iterator<Item = (&[u8], Usage)> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let entries = self.namespaces.as_ref().map(|all| all.range::<[u8], _>(range)).unwrap_or_default();
        entries.map(|(name, usage)| (&**name, *usage))
    }

    /// The memory that the namespace of this key adds if it is new.
    pub(crate) fn new_namespace_bytes(&self, key: &[u8]) -> u64 {
        let name = namespace_of(key);
        let is_new = self.namespaces.as_ref().is_some_and(|all| !all.contains_key(name));
        if is_new { memory_bytes(name.len(), 0) } else { 0 }
    }

    fn put(&mut self, row: Row) {
        self.count(&row);
        let indexed = row.deadline().map(|_| Sorted(row.clone()));
        let timer = self.timer_ids.as_ref().map(|_| row.clone());
        if let Some(Sorted(old)) = self.by_key.replace(Sorted(row)) {
            self.forget(old);
        }
        timer.inspect(|row| self.index_id(row));
        self.by_deadline.extend(indexed);
    }

    fn index_id(&mut self, row: &Row) {
        if let Some(ids) = &mut self.timer_ids {
            ids.insert(row);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(Sorted(old)) = self.by_key.take(key) {
            self.forget(old);
        }
    }

    fn count(&mut self, row: &Row) {
        let bytes = row.memory_bytes();
        self.memory_bytes += bytes;
        let Some(namespaces) = &mut self.namespaces else { return };
        let name = namespace_of(row.key());
        if let Some(usage) = namespaces.get_mut(name) {
            usage.rows += 1;
            usage.memory_bytes += bytes;
        } else {
            namespaces.insert(name.into(), Usage { rows: 1, memory_bytes: bytes });
            self.memory_bytes += memory_bytes(name.len(), 0);
        }
    }

    /// Removes a row that has left `by_key` from the counts and from the indexes.
    fn forget(&mut self, row: Row) {
        let (bytes, name) = (row.memory_bytes(), namespace_of(row.key()));
        self.memory_bytes -= bytes;
        if let Some(namespaces) = &mut self.namespaces
            && let Some(usage) = namespaces.get_mut(name)
        {
            usage.rows -= 1;
            usage.memory_bytes -= bytes;
            if usage.rows == 0 {
                namespaces.remove(name);
                self.memory_bytes -= memory_bytes(name.len(), 0);
            }
        }
        if let Some(ids) = &mut self.timer_ids {
            ids.remove(&row);
        }
        if row.deadline().is_some() {
            self.by_deadline.remove(&Sorted(row));
        }
    }

    fn apply(&mut self, record: &RowRecord<'_>, catching_up: bool) {
        let row = record.value.map(|value| Row::new(record.key, value, record.version, record.deadline));
        let can_load = catching_up
            && self.is_empty()
            && self.loading.last().is_none_or(|last| last.0.key() < record.key);
        if !can_load {
            self.finish_loading();
        }
        match row {
            Some(row) if can_load => {
                self.count(&row);
                self.index_id(&row);
                self.loading.push(Sorted(row));
            }
            Some(row) => self.put(row),
            None => self.remove(record.key),
        }
    }

    fn finish_loading(&mut self) {
        if self.loading.is_empty() {
            return;
        }
        self.by_key = std::mem::take(&mut self.loading).into_iter().collect();
        let rows = self.by_key.iter().filter(|entry| entry.0.deadline().is_some());
        let mut indexed: Vec<ByDeadline> = rows.map(|entry| Sorted(entry.0.clone())).collect();
        // Comparing the rows themselves would miss the CPU cache every time.
        indexed.sort_by_cached_key(|entry| entry.0.deadline());
        self.by_deadline = indexed.into_iter().collect();
    }
}

/// All row tables.
#[derive(Debug)]
pub(crate) struct RowTables {
    kv: RowTable,
    timers: RowTable,
    streams: RowTable,
    /// Configuration. Recovery ignores the limits, so lowering one loses no data.
    pub(crate) limits: RowLimits,
}

impl Default for RowTables {
    fn default() -> RowTables {
        let (streams, limits) = Default::default();
        RowTables {
            kv: RowTable { namespaces: Some(BTreeMap::new()), ..RowTable::default() },
            timers: RowTable { timer_ids: Some(TimerIds::default()), ..RowTable::default() },
            streams,
            limits,
        }
    }
}

impl RowTables {
    fn table(&mut self, space: Space) -> &mut RowTable {
        match space {
            Space::KeyValue => &mut self.kv,
            Space::Timers => &mut self.timers,
            Space::Streams => &mut self.streams,
        }
    }

    pub(super) fn finish_loading(&mut self) {
        Space::ALL.iter().for_each(|space| self.table(*space).finish_loading());
    }
}

impl State {
    #[inline]
    pub(crate) fn timer_ids(&self) -> &TimerIds {
        self.row_tables.timers.timer_ids.as_ref().expect("the timers table is created with its index")
    }

    /// The rows of a space.
    #[must_use]
    pub fn rows(&self, space: Space) -> &RowTable {
        match space {
            Space::KeyValue => &self.row_tables.kv,
            Space::Timers => &self.row_tables.timers,
            Space::Streams => &self.row_tables.streams,
        }
    }

    /// Has the effect of applying the row's record, without copying the row.
    pub(crate) fn store_row(&mut self, space: Space, row: Row) {
        self.before_row(&row.record(space));
        self.note_stamp(WallTime(row.version()));
        self.row_tables.table(space).put(row);
    }

    pub(super) fn store_row_record(&mut self, record: &RowRecord<'_>) {
        self.note_stamp(WallTime(record.version));
        self.row_tables.table(record.space).apply(record, self.catching_up);
    }

    /// Whether any query has state for a partition. It charges one unit of work per query.
    pub(crate) fn has_stream_state(&self, partition: PartitionId, units: &mut usize) -> bool {
        let table = self.rows(Space::Streams);
        table.scan(QUERIES, None).filter_map(|row| Query::decode(row.value()).ok()).any(|query| {
            *units = units.saturating_sub(1);
            table.scan(&query.state.key(partition, b""), None).next().is_some()
        })
    }
}

#[cfg(test)]
mod tests;
