//! Stores, for each span of a resident segment, the row numbers of its runs.
//!
//! With one partition per customer, most spans have one or two runs. A single row number is stored in the span itself,
//! and all pairs share one vector, so appending seldom allocates. Pairs and longer lists belong to the segment and are
//! freed with its rows.

/// The tag for an index into `RowLists::pairs`. Row numbers stay below it, because a run takes more than 64 bytes and a
/// segment is smaller than 4 GiB.
const PAIR: u32 = 1 << 30;
/// The tag for an index into `RowLists::long`.
const LONG: u32 = 1 << 31;

/// The row numbers of a span: either a single row number, or an index into `RowLists` tagged with `PAIR` or `LONG`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowList(u32);

impl RowList {
    /// The value for a span whose rows are only in an index file.
    pub(super) const NONE: RowList = RowList(u32::MAX);

    pub(super) fn of(row: u32) -> RowList {
        RowList(row)
    }
}

/// The lists of one segment that have more than one row.
#[derive(Debug, Default)]
pub(super) struct RowLists {
    pairs: Vec<[u32; 2]>,
    long: Vec<Vec<u32>>,
}

impl RowLists {
    pub(super) fn push(&mut self, list: &mut RowList, row: u32) {
        match list.0 {
            ..PAIR => {
                self.pairs.push([list.0, row]);
                list.0 = PAIR + (self.pairs.len() - 1) as u32;
            }
            PAIR..LONG => {
                let mut rows = Vec::with_capacity(6);
                rows.extend_from_slice(self.get(list).unwrap_or_default());
                rows.push(row);
                list.0 = LONG + self.long.len() as u32;
                self.long.push(rows);
            }
            LONG.. => self.long.get_mut((list.0 - LONG) as usize).into_iter().for_each(|rows| rows.push(row)),
        }
    }

    pub(super) fn get<'a>(&'a self, list: &'a RowList) -> Option<&'a [u32]> {
        match list.0 {
            ..PAIR => Some(std::slice::from_ref(&list.0)),
            PAIR..LONG => self.pairs.get((list.0 - PAIR) as usize).map(<[u32; 2]>::as_slice),
            LONG.. => self.long.get((list.0 - LONG) as usize).map(Vec::as_slice),
        }
    }

    /// Approximate memory, without the row numbers of long lists.
    pub(super) fn bytes(&self) -> usize {
        self.pairs.len() * size_of::<[u32; 2]>() + self.long.len() * 48
    }
}
