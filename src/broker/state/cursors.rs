//! Cursors of every partition and group, most of which are a number.
//!
//! A cursor that only says where its group goes on takes 20 bytes and its share of a table; whatever else it knows (a
//! lease, a charge, an attempt, the lease that was settled last) makes it a full one for as long as it knows that.
//!
//! Invariants:
//! - A pair is in one of the two tables, or in none.
//! - Both have positions as `state::Table` has: a walk downwards over first one, then the other meets every cursor
//!   that did not change meanwhile.

use std::cell::Cell;

use comb_storage::chunked::Chunked;
use comb_storage::format::delta::{CursorState, Lease};
use comb_storage::sharded::{NeighbourHash, ShardedTable};
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId};

/// A cursor's name.
pub(crate) type CursorKey = (PartitionId, GroupId);

/// Partition and offset in halves, group. No padding.
type Idle = [u32; 5];

/// The cursors.
#[derive(Debug, Default)]
pub struct Cursors {
    idle: Rows<Idle>,
    full: Rows<(CursorKey, CursorState)>,
}

pub(super) trait Row {
    fn key(&self) -> CursorKey;
}

impl Row for Idle {
    fn key(&self) -> CursorKey {
        key_of(self)
    }
}

impl Row for (CursorKey, CursorState) {
    fn key(&self) -> CursorKey {
        self.0
    }
}

/// Rows by position and by key. The index is sharded, so growth never rehashes all of it at once.
#[derive(Debug)]
pub(super) struct Rows<R> {
    rows: Chunked<R>,
    index: ShardedTable<Slot>,
    last: LastRow,
}

/// The partition and the position of the row that a reader found last. Any value is safe, because a guess is checked.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastRow(Cell<(PartitionId, usize)>);

/// A guess this many rows from the last one would read memory that is not in the processor's cache.
const GUESS_ROWS: u64 = 4096;

/// The position of a row, with its hash so that rehashing reads no rows.
type Slot = (NeighbourHash, u32);

fn rehash((hash, _): &Slot) -> u64 {
    hash.wide()
}

impl<R> Default for Rows<R> {
    fn default() -> Self {
        Rows { rows: Chunked::default(), index: ShardedTable::default(), last: LastRow::default() }
    }
}

fn key_at<R: Row>(rows: &Chunked<R>, position: u32) -> Option<CursorKey> {
    rows.get(position as usize).map(Row::key)
}

impl<R: Row> Rows<R> {
    #[inline]
    fn find(&self, key: CursorKey) -> Option<(usize, &R)> {
        self.guess(key, &self.last).or_else(|| self.search(key, &self.last))
    }

    /// Finds a row without the index. A request uses one row many times, and rows are mostly in the order of their ids.
    #[inline]
    fn guess(&self, key: CursorKey, LastRow(hint): &LastRow) -> Option<(usize, &R)> {
        let (last, at) = hint.get();
        let at = at.wrapping_add(key.0.0.wrapping_sub(last.0) as usize);
        let row = self.rows.get(at).filter(|_| key.0.0.abs_diff(last.0) < GUESS_ROWS)?;
        (row.key() == key).then(|| hint.set((key.0, at))).map(|()| (at, row))
    }

    fn search(&self, key: CursorKey, LastRow(hint): &LastRow) -> Option<(usize, &R)> {
        let (hash, mut found) = (hash_of(key), None);
        let (_, at) = self.index.find(hash.wide(), |(other, at)| {
            *other == hash && {
                found = self.rows.get(*at as usize);
                found.is_some_and(|row| row.key() == key)
            }
        })?;
        hint.set((key.0, *at as usize));
        Some((*at as usize, found?))
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn at(&self, position: usize) -> Option<&R> {
        self.rows.get(position)
    }

    pub(super) fn get_mut(&mut self, key: CursorKey) -> Option<&mut R> {
        self.rows.get_mut(self.find(key)?.0)
    }

    pub(super) fn get(&self, key: CursorKey) -> Option<&R> {
        Some(self.find(key)?.1)
    }

    pub(super) fn insert(&mut self, row: R) -> Option<R> {
        if let Some(old) = self.get_mut(row.key()) {
            return Some(std::mem::replace(old, row));
        }
        let at = u32::try_from(self.rows.len()).expect("cursors are counted in 32 bits");
        let hash = hash_of(row.key());
        self.index.insert_unique(hash.wide(), (hash, at), rehash);
        self.last.0.set((row.key().0, at as usize));
        self.rows.push(row);
        None
    }

    pub(super) fn swap_remove(&mut self, key: CursorKey) -> Option<R> {
        let hash = hash_of(key);
        let is_same = |(other, at): &Slot| *other == hash && key_at(&self.rows, *at) == Some(key);
        let (_, at) = self.index.remove(hash.wide(), is_same, rehash)?;
        let row = self.rows.swap_remove(at as usize)?;
        // The last row has taken its position.
        if let Some(moved) = key_at(&self.rows, at)
            && let Some((_, position)) =
                self.index.find_mut(hash_of(moved).wide(), |(_, last)| *last as usize == self.rows.len())
        {
            *position = at;
        }
        Some(row)
    }
}

fn halves(number: u64) -> (u32, u32) {
    ((number & u64::from(u32::MAX)) as u32, (number >> 32) as u32)
}

fn whole(low: u32, high: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

fn pack((partition, group): CursorKey, next: Offset) -> Option<Idle> {
    let group = u32::try_from(group.0).ok()?;
    let ((a, b), (c, d)) = (halves(partition.0), halves(next.0));
    Some([a, b, group, c, d])
}

fn key_of(&[a, b, group, ..]: &Idle) -> CursorKey {
    (PartitionId(whole(a, b)), GroupId(u64::from(group)))
}

fn state_of(&[.., c, d]: &Idle) -> CursorState {
    CursorState { next: Offset(whole(c, d)), ..CursorState::default() }
}

/// The daemon assigns both ids, so a client cannot choose keys that collide.
fn hash_of((partition, group): CursorKey) -> NeighbourHash {
    NeighbourHash::of(partition.0, group.0)
}

/// A cursor's share of the index.
const SLOT_BYTES: u64 = 17;

impl Cursors {
    /// The memory of a cursor that has a lease, a failure or a settled batch.
    pub(crate) const FULL_BYTES: u64 = size_of::<(CursorKey, CursorState)>() as u64 + SLOT_BYTES;

    pub(super) fn memory_bytes(&self) -> u64 {
        self.full_len() as u64 * Self::FULL_BYTES
            + self.idle_len() as u64 * (size_of::<Idle>() as u64 + SLOT_BYTES)
    }

    /// A cursor.
    #[must_use]
    pub fn get(&self, key: &CursorKey) -> Option<CursorState> {
        let full = || self.full.get(*key).map(|(_, state)| *state);
        let guessed = self.idle.guess(*key, &self.idle.last).map(|(_, row)| state_of(row));
        guessed
            .or_else(full)
            .or_else(|| self.idle.search(*key, &self.idle.last).map(|(_, row)| state_of(row)))
    }

    /// The offset of a cursor that is only a number. A reader of many groups passes a `last` for each.
    #[inline]
    pub(super) fn idle_offset(&self, key: CursorKey, last: &LastRow) -> Option<Offset> {
        let (_, row) = self.idle.guess(key, last).or_else(|| self.idle.search(key, last))?;
        Some(state_of(row).next)
    }

    /// Whether a cursor has a lease, live or expired. It searches only the smaller table.
    #[inline]
    pub(super) fn has_lease(&self, key: CursorKey) -> bool {
        self.full.get(key).is_some_and(|(_, state)| state.lease.is_some())
    }

    /// Whether there is one.
    #[must_use]
    pub fn contains_key(&self, key: &CursorKey) -> bool {
        self.full.get(*key).is_some() || self.idle.get(*key).is_some()
    }

    /// Sets a cursor; the one before.
    pub(super) fn insert(&mut self, key: CursorKey, state: CursorState) -> Option<CursorState> {
        let is_idle = state == CursorState { next: state.next, ..CursorState::default() };
        match pack(key, state.next).filter(|_| is_idle) {
            Some(row) => self.idle.insert(row).as_ref().map(state_of).or_else(|| self.remove_full(key)),
            None => self.full.insert((key, state)).map(|(_, old)| old).or_else(|| self.remove_idle(key)),
        }
    }

    /// Removes a cursor; the one that was there.
    pub(super) fn swap_remove(&mut self, key: &CursorKey) -> Option<CursorState> {
        self.remove_full(*key).or_else(|| self.remove_idle(*key))
    }

    fn remove_idle(&mut self, key: CursorKey) -> Option<CursorState> {
        self.idle.swap_remove(key).as_ref().map(state_of)
    }

    fn remove_full(&mut self, key: CursorKey) -> Option<CursorState> {
        self.full.swap_remove(key).map(|(_, state)| state)
    }

    /// Cursors that are numbers.
    #[must_use]
    pub(crate) fn idle_len(&self) -> usize {
        self.idle.rows.len()
    }

    /// Cursors that know more.
    #[must_use]
    pub(crate) fn full_len(&self) -> usize {
        self.full.rows.len()
    }

    /// All of them.
    #[must_use]
    pub fn len(&self) -> usize {
        self.idle.rows.len() + self.full.rows.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The cursor at a position among those that are numbers.
    #[must_use]
    pub(crate) fn idle_at(&self, position: usize) -> Option<(CursorKey, CursorState)> {
        self.idle.rows.get(position).map(|row| (key_of(row), state_of(row)))
    }

    /// The cursor at a position among those that know more.
    #[must_use]
    pub(crate) fn full_at(&self, position: usize) -> Option<(CursorKey, CursorState)> {
        self.full.rows.get(position).copied()
    }
}

/// The lease of a cursor, unless it has ended. It lives through the microsecond named in it.
pub(crate) fn live_lease(cursor: &CursorState, now: LogTime) -> Option<Lease> {
    cursor.lease.filter(|lease| lease.expires >= now)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use comb_storage::format::delta::Lease;
    use comb_storage::types::{LeaseId, LogTime};
    use proptest::prelude::*;

    use super::*;

    fn state(next: u64, leased: bool) -> CursorState {
        let lease = leased.then_some(Lease { id: LeaseId(7), end: Offset(next), expires: LogTime(9) });
        CursorState { next: Offset(next), lease, ..CursorState::default() }
    }

    proptest! {
        /// The two tables together behave as one map would.
        #[test]
        fn both_tables_are_one_map(
            steps in proptest::collection::vec((0..6_u64, 0..4_u64, 0..50_u64, any::<bool>(), 0..4_u8), 1..300),
        ) {
            let mut cursors = Cursors::default();
            let mut model = hashbrown::HashMap::new();
            for (partition, group, next, leased, what) in steps {
                // One group whose number does not fit the small form.
                let group = if group == 3 { u64::MAX - 1 } else { group };
                let key = (PartitionId(partition << 40), GroupId(group));
                if what == 0 {
                    prop_assert_eq!(cursors.swap_remove(&key), model.remove(&key));
                } else {
                    prop_assert_eq!(cursors.insert(key, state(next, leased)), model.insert(key, state(next, leased)));
                }
                prop_assert_eq!(cursors.len(), model.len());
                for (key, state) in &model {
                    prop_assert_eq!(cursors.get(key), Some(*state));
                    prop_assert!(cursors.contains_key(key));
                }
                let walked = (0..cursors.idle_len()).map(|at| cursors.idle_at(at).unwrap());
                let walked = walked.chain((0..cursors.full_len()).map(|at| cursors.full_at(at).unwrap()));
                prop_assert_eq!(walked.filter(|(key, state)| model.get(key) == Some(state)).count(), model.len());
            }
        }
    }
}
