//! The operations in memory: each has a row, and whoever remembers the row finds it again without a search.
//!
//! An id is a hash. Among many operations the way to one by its id leads over memory that nobody has touched for long, and
//! whoever delivers, proves and passes messages comes to the same operation several times in a row.

use std::sync::Arc;

use hashbrown::HashMap;

use crate::format::ledger::Operation;
use crate::types::OperationId;

/// Where an operation is for as long as it is in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::broker) struct Row(u32);

impl Row {
    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

/// Loads operations into the processor's cache. In a loop this short, the cache misses overlap.
pub(in crate::broker) fn prefetch<'a>(operations: impl Iterator<Item = &'a Arc<Operation>>) {
    let fields = operations.map(|known| {
        let present = [
            known.owner.is_some(),
            known.attempt.is_some(),
            known.evidence.is_some(),
            known.handoff.is_some(),
        ];
        let lengths = Arc::strong_count(known) ^ known.deliveries.len() ^ known.anomalies.len();
        (present, lengths, known.id, known.times.settled, known.effect)
    });
    fields.for_each(|fields| _ = std::hint::black_box(fields));
}

/// The id table does not shrink below this capacity.
const IDS_MIN: usize = 4096;

/// Operations by id and by row.
#[derive(Debug, Default)]
pub struct Rows {
    rows: Vec<Option<Arc<Operation>>>,
    free: Vec<Row>,
    ids: HashMap<OperationId, Row>,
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
        self.rows.iter().flatten()
    }

    /// Those in this row and in the ones behind it, each with the number of the next row. Whoever walks on from there meets every
    /// operation once that was there all the time.
    pub fn from(&self, row: u32) -> impl Iterator<Item = (u32, &Arc<Operation>)> {
        let rows = self.rows.get(row as usize..).unwrap_or_default();
        (row + 1..).zip(rows).filter_map(|(next, operation)| Some((next, operation.as_ref()?)))
    }

    pub(in crate::broker) fn row(&self, id: OperationId) -> Option<Row> {
        self.ids.get(&id).copied()
    }

    /// Loads the table entries of these ids into the processor's cache, like [`prefetch`].
    pub(in crate::broker) fn prefetch_ids(&self, ids: impl Iterator<Item = OperationId>) {
        std::hint::black_box(ids.filter(|id| self.ids.contains_key(id)).count());
    }

    pub(in crate::broker) fn at(&self, Row(row): Row) -> Option<&Arc<Operation>> {
        self.rows.get(row as usize)?.as_ref()
    }

    pub(in crate::broker::state) fn at_mut(&mut self, Row(row): Row) -> Option<&mut Arc<Operation>> {
        self.rows.get_mut(row as usize)?.as_mut()
    }

    /// Takes one in that is not there.
    pub(in crate::broker) fn insert(&mut self, operation: Arc<Operation>) -> Row {
        let row = self.free.pop().unwrap_or_else(|| {
            let row = u32::try_from(self.rows.len()).expect("operations in memory are counted in 32 bits");
            self.rows.push(None);
            Row(row)
        });
        self.ids.insert(operation.id, row);
        if let Some(place) = self.rows.get_mut(row.0 as usize) {
            *place = Some(operation);
        }
        row
    }

    pub(in crate::broker) fn remove(&mut self, id: OperationId) -> Option<(Row, Arc<Operation>)> {
        let row = self.ids.remove(&id)?;
        let operation = self.rows.get_mut(row.0 as usize)?.take()?;
        self.free.push(row);
        if self.ids.is_empty() {
            *self = Rows::default(); // what many of them took goes with the last one
        } else if self.ids.capacity() > 2 * IDS_MIN.max(4 * self.ids.len()) {
            // In a sparse table, every lookup misses the processor's cache.
            self.ids.shrink_to(IDS_MIN.max(2 * self.ids.len()));
        }
        Some((row, operation))
    }
}
