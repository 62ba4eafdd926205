//! The operations in memory: each has a row, and whoever remembers the row finds it again without a search.
//!
//! An id is a hash. Among many operations the way to one by its id leads over memory that nobody has touched for long, and
//! whoever delivers, proves and passes messages comes to the same operation several times in a row.
//!
//! The row of a batch's member is expanded to an operation when it is first read, and leaves the batch when it is changed
//! (`docs/adr/0048`). Only `peek` and the functions for batches show the difference.

use std::sync::{Arc, OnceLock};

use comb_storage::format::alike::{AlikeMember, Batch, OperationRef};
use comb_storage::format::ledger::{Operation, Place};
use comb_storage::types::OperationId;
use hashbrown::HashMap;

/// Where an operation is for as long as it is in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Row(u32);

impl Row {
    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

/// The id table does not shrink below this capacity.
const IDS_MIN: usize = 4096;

/// A row. Both fields are empty if it is free.
#[derive(Debug, Default)]
struct Slot {
    /// For a member, a copy that is made on demand.
    operation: OnceLock<Arc<Operation>>,
    /// The number of its batch, and its position there.
    member: Option<(u32, u32)>,
}

#[derive(Debug)]
struct Kept {
    batch: Batch,
    /// The row that each member was given.
    rows: Vec<Row>,
    /// Members that have not left. The batch is freed with the last.
    remaining: usize,
}

/// Operations by id and by row.
#[derive(Debug, Default)]
pub struct Rows {
    rows: Vec<Slot>,
    free: Vec<Row>,
    ids: HashMap<OperationId, Row>,
    batches: Vec<Option<Box<Kept>>>,
    free_batches: Vec<u32>,
}

impl Rows {
    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// An operation by its id.
    #[must_use]
    pub fn get(&self, id: &OperationId) -> Option<&Arc<Operation>> {
        self.at(*self.ids.get(id)?)
    }

    /// All of them.
    #[cfg(test)]
    pub fn values(&self) -> impl Iterator<Item = &Arc<Operation>> {
        self.from(0).map(|(_, operation)| operation)
    }

    /// The number of members that each batch still has.
    #[cfg(test)]
    pub(crate) fn members_by_batch(&self) -> Vec<usize> {
        self.batches.iter().flatten().map(|kept| kept.remaining).collect()
    }

    /// Those in this row and in the ones behind it, each with the number of the next row. Whoever walks on from there meets every
    /// operation once that was there all the time.
    pub fn from(&self, row: u32) -> impl Iterator<Item = (u32, &Arc<Operation>)> {
        let rows = self.rows.get(row as usize..).unwrap_or_default();
        (row + 1..).zip(rows).filter_map(|(next, slot)| Some((next, self.expand(slot)?)))
    }

    pub(crate) fn row(&self, id: OperationId) -> Option<Row> {
        self.ids.get(&id).copied()
    }

    /// Loads the table entries of these ids into the processor's cache. In a loop this short, the cache misses overlap.
    pub(crate) fn prefetch_ids(&self, ids: impl Iterator<Item = OperationId>) {
        std::hint::black_box(ids.filter(|id| self.ids.contains_key(id)).count());
    }

    #[inline]
    pub(crate) fn at(&self, row: Row) -> Option<&Arc<Operation>> {
        self.expand(self.rows.get(row.index())?)
    }

    #[inline]
    fn expand<'a>(&self, slot: &'a Slot) -> Option<&'a Arc<Operation>> {
        slot.operation.get().or_else(|| {
            let (batch, member) = self.member(slot)?;
            Some(slot.operation.get_or_init(|| Arc::new(batch.operation(member))))
        })
    }

    /// The operation, or the first of its batch, which has the same fence, owner and effect. It expands nothing.
    pub(crate) fn shared_fields(&self, id: OperationId) -> Option<&Operation> {
        let slot = self.rows.get(self.row(id)?.index())?;
        self.member(slot).map(|(batch, _)| &batch.first).or_else(|| slot.operation.get().map(Arc::as_ref))
    }

    fn member(&self, slot: &Slot) -> Option<(&Batch, &AlikeMember)> {
        let (number, index) = slot.member?;
        let batch = &self.batches.get(number as usize)?.as_ref()?.batch;
        Some((batch, batch.members().get(index as usize)?))
    }

    /// Like `at`, but a member whose message was passed is not expanded: no index and no rule depends on its offset any more.
    #[inline]
    pub(crate) fn peek(&self, row: Row) -> Option<OperationRef<'_>> {
        let slot = self.rows.get(row.index())?;
        match self.member(slot) {
            Some((batch, member))
                if batch.first.deliveries.iter().all(|known| known.place == Place::Passed) =>
            {
                Some(OperationRef::Member(batch, member))
            }
            _ => self.expand(slot).map(|operation| OperationRef::Whole(operation)),
        }
    }

    /// `peek` for many rows, whose cache misses overlap.
    pub(crate) fn peek_all(&self, rows: &[Row]) -> Vec<OperationRef<'_>> {
        rows.iter().map(|row| self.peek(*row).expect("the row is in use")).collect()
    }

    pub(in crate::state) fn at_mut(&mut self, row: Row) -> Option<&mut Arc<Operation>> {
        self.at(row)?;
        self.leave_batch(row);
        self.rows.get_mut(row.index())?.operation.get_mut()
    }

    fn leave_batch(&mut self, row: Row) {
        let Some((number, _)) = self.rows.get_mut(row.index()).and_then(|slot| slot.member.take()) else {
            return;
        };
        let is_last = |kept: &mut Box<Kept>| {
            kept.remaining -= 1;
            kept.remaining == 0
        };
        if self.batches.get_mut(number as usize).and_then(|kept| kept.take_if(is_last)).is_some() {
            self.free_batches.push(number);
        }
    }

    /// The batch whose first member is in this row, and the rows of its members, unless one has left.
    pub(super) fn batch_from(&self, row: Row) -> Option<(&Batch, &[Row])> {
        let (number, 0) = self.rows.get(row.index())?.member? else { return None };
        let kept = self.batches.get(number as usize)?.as_ref()?;
        (kept.remaining == kept.rows.len()).then_some((&kept.batch, &kept.rows))
    }

    /// Like `batch_from`, and drops the expanded copies. The ids of the members must not be changed.
    pub(super) fn batch_from_mut(&mut self, row: Row) -> Option<(&mut Batch, &[Row])> {
        self.batch_from(row)?;
        let (number, _) = self.rows.get(row.index())?.member?;
        let Kept { batch, rows, .. } = &mut **self.batches.get_mut(number as usize)?.as_mut()?;
        for row in &*rows {
            self.rows.get_mut(row.index())?.operation.take();
        }
        Some((batch, rows))
    }

    /// Takes one in that is not there.
    pub(crate) fn insert(&mut self, operation: Arc<Operation>) -> Row {
        self.occupy(operation.id, Slot { operation: operation.into(), member: None })
    }

    /// Adds a batch of which no member is there, and returns it with the rows of its members.
    pub(super) fn insert_batch(&mut self, batch: Batch) -> (&Batch, &[Row]) {
        let number = self.free_batches.pop().unwrap_or_else(|| append(&mut self.batches));
        let slot = |index| Slot { operation: OnceLock::new(), member: Some((number, index)) };
        let rows: Vec<Row> = batch
            .members()
            .iter()
            .zip(0..)
            .map(|(member, index)| self.occupy(member.id, slot(index)))
            .collect();
        let kept = self.batches.get_mut(number as usize).expect("the number is that of an entry");
        let kept = kept.insert(Box::new(Kept { batch, remaining: rows.len(), rows }));
        (&kept.batch, &kept.rows)
    }

    #[inline]
    fn occupy(&mut self, id: OperationId, slot: Slot) -> Row {
        let row = self.free.pop().unwrap_or_else(|| Row(append(&mut self.rows)));
        self.ids.insert(id, row);
        if let Some(place) = self.rows.get_mut(row.index()) {
            *place = slot;
        }
        row
    }

    pub(crate) fn remove(&mut self, id: OperationId) {
        let Some(row) = self.ids.remove(&id) else { return };
        self.leave_batch(row);
        self.rows.get_mut(row.index()).map(std::mem::take);
        self.free.push(row);
        if self.ids.is_empty() {
            *self = Rows::default(); // what many of them took goes with the last one
        } else if self.ids.capacity() > 2 * IDS_MIN.max(4 * self.ids.len()) {
            // In a sparse table, every lookup misses the processor's cache.
            self.ids.shrink_to(IDS_MIN.max(2 * self.ids.len()));
        }
    }
}

/// Appends an empty entry and returns its number.
fn append<T: Default>(entries: &mut Vec<T>) -> u32 {
    entries.push(T::default());
    u32::try_from(entries.len() - 1).expect("operations in memory are counted in 32 bits")
}
