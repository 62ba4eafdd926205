//! The rows that belong to each span of a resident segment.
//!
//! With one partition per customer, most spans have one or two runs. Their row numbers fit into the span, so appending
//! allocates nothing. Longer lists belong to the segment and are freed with its rows.

/// Marks an unused half of a `RowList`. A segment has fewer rows.
const UNUSED: u32 = u32::MAX;

/// One row number and `UNUSED`, two row numbers, or `UNUSED` and an index into `RowLists`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowList([u32; 2]);

impl RowList {
    /// The list of a span that only an index file knows.
    pub(super) const NONE: RowList = RowList([UNUSED; 2]);

    pub(super) fn of(row: u32) -> RowList {
        RowList([row, UNUSED])
    }
}

/// The lists of one segment that have more than two rows.
#[derive(Debug, Default)]
pub(super) struct RowLists(Vec<Vec<u32>>);

impl RowLists {
    pub(super) fn push(&mut self, list: &mut RowList, row: u32) {
        match list.0 {
            [UNUSED, index] => self.0.get_mut(index as usize).into_iter().for_each(|rows| rows.push(row)),
            [first, UNUSED] => list.0 = [first, row],
            [first, second] => {
                list.0 = [UNUSED, self.0.len() as u32];
                let mut rows = Vec::with_capacity(6);
                rows.extend([first, second, row]);
                self.0.push(rows);
            }
        }
    }

    pub(super) fn get<'a>(&'a self, list: &'a RowList) -> Option<&'a [u32]> {
        match &list.0 {
            [UNUSED, index] => self.0.get(*index as usize).map(Vec::as_slice),
            [first, UNUSED] => Some(std::slice::from_ref(first)),
            both => Some(both),
        }
    }

    /// Approximate memory, without the row numbers.
    pub(super) fn bytes(&self) -> usize {
        self.0.len() * 48
    }
}
