//! Reads the state of a query in slices. An unknown query or partition has no state.

use std::collections::BTreeSet;

use comb_storage::format::row::Space;
use comb_storage::format::stream::StateId;
use comb_storage::types::{PartitionId, WallTime};

use super::gate::note_whole_read;
use super::queries::Stream;
use super::races::Races;
use super::{ROWS_PER_STEP, source};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::rows::Row;

/// Selects rows of one partition.
pub struct Selection {
    pub query: u128,
    pub partition: PartitionId,
    /// `None` selects all keys.
    pub keys: Option<BTreeSet<String>>,
    pub prefix: String,
    pub after: Option<String>,
    pub limit: usize,
    /// The caller looks for windows to close.
    pub is_flush: bool,
}

/// Reads the selected rows in key order. The result shares its memory with the table.
pub struct ReadState {
    selection: Selection,
    state: Option<StateId>,
    rows: Vec<Row>,
}

impl ReadState {
    pub fn new(mut selection: Selection) -> ReadState {
        let Selection { keys, prefix, after, .. } = &mut selection;
        if let Some(keys) = keys {
            keys.retain(|key| key.starts_with(&**prefix) && Some(key) > after.as_ref());
        }
        ReadState { selection, state: None, rows: Vec::new() }
    }
}

/// The state of a query, unless it was reset or deleted after the first slice.
fn pinned(cx: &Staging<'_>, query: u128, first: &mut Option<StateId>) -> Option<StateId> {
    let current = Stream::with_id(cx, query)?.query().state;
    (*first.get_or_insert(current) == current).then_some(current)
}

impl Task for ReadState {
    type Output = Vec<Row>;
    type Uses<'a> = &'a mut Races;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, races: &mut Races) -> Result<Vec<Row>, Interrupt> {
        let Selection { query, partition, ref mut keys, ref prefix, ref after, limit, is_flush } =
            self.selection;
        cx.state.need([partition])?;
        let is_first_slice = self.state.is_none();
        let Some(id) = source(cx, partition).and(pinned(cx, query, &mut self.state)) else {
            return Ok(Vec::new());
        };
        if is_first_slice && after.is_none() {
            let has_rows = cx.state.rows(Space::Streams).scan(&id.key(partition, b""), None).next().is_some();
            races.note_read((query, partition), is_flush, has_rows);
            let is_whole = keys.is_none() && prefix.is_empty() && !is_flush;
            if let Some(stream) = Stream::with_id(cx, query).filter(|_| is_whole) {
                note_whole_read(cx, &stream, partition);
            }
        }
        let table = cx.state.rows(Space::Streams);
        let key_of = |key: &String| id.key(partition, key.as_bytes());
        let slice = ROWS_PER_STEP.min(limit - self.rows.len());
        let has_more = if let Some(keys) = keys {
            let next = std::iter::from_fn(|| keys.pop_first()).take(slice);
            self.rows.extend(next.filter_map(|key| table.get(&key_of(&key)).cloned()));
            !keys.is_empty()
        } else {
            let after = self.rows.last().map(|row| row.key().to_vec()).or_else(|| after.as_ref().map(key_of));
            let prefix = key_of(prefix);
            let mut rows = table.scan(&prefix, after.as_deref());
            self.rows.extend(rows.by_ref().take(slice).cloned());
            rows.next().is_some()
        };
        if has_more && self.rows.len() < limit {
            return Err(Wait::Yield.into());
        }
        Ok(std::mem::take(&mut self.rows))
    }
}

/// The state that a query has for one partition.
pub struct PartitionState {
    pub id: PartitionId,
    pub name: String,
    pub queue: String,
    /// Of its newest row.
    pub updated: WallTime,
    pub rows: u64,
    pub bytes: u64,
}

/// Lists the partitions that have state, by id.
#[derive(Default)]
pub struct ListPartitions {
    query: u128,
    after: Option<PartitionId>,
    idle_us: u64,
    limit: usize,
    state: Option<StateId>,
    last_row: Option<Row>,
    /// The last element is incomplete until a row of another partition follows.
    found: Vec<PartitionState>,
}

impl ListPartitions {
    /// Leaves out partitions with a row that is newer than `idle_us`.
    pub fn new(query: u128, after: Option<PartitionId>, idle_us: u64, limit: usize) -> ListPartitions {
        ListPartitions { query, after, idle_us, limit, ..ListPartitions::default() }
    }
}

impl Task for ListPartitions {
    type Output = Vec<PartitionState>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let Some(state) = pinned(cx, self.query, &mut self.state) else { return Ok(Vec::new()) };
        let after = self.last_row.as_ref().map(|row| row.key().to_vec());
        let (prefix, after) = (state.prefix(), after.or_else(|| self.after.map(|id| state.end_of(id))));
        let is_recent = |found: &mut PartitionState| cx.view().age_us(found.updated) < self.idle_us;
        for (index, row) in cx.state.rows(Space::Streams).scan(&prefix, after.as_deref()).enumerate() {
            if index == ROWS_PER_STEP {
                return Err(Wait::Yield.into());
            }
            self.last_row = Some(row.clone());
            let Some((_, id, _)) = StateId::split(row.key()) else { continue };
            let (updated, bytes) = (WallTime(row.version()), row.memory_bytes());
            if let Some(open) = self.found.last_mut().filter(|open| open.id == id) {
                open.updated = open.updated.max(updated);
                open.rows += 1;
                open.bytes += bytes;
            } else if let Some((partition, queue)) = source(cx, id) {
                self.found.pop_if(is_recent);
                if self.found.len() == self.limit {
                    break;
                }
                let (name, queue) = (partition.name.to_string(), queue.name.to_string());
                self.found.push(PartitionState { id, name, queue, updated, rows: 1, bytes });
            }
        }
        self.found.pop_if(is_recent);
        Ok(std::mem::take(&mut self.found))
    }
}
