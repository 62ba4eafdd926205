//! Reads that see the earlier writes of their own call.

use super::{Key, Outcome, Page, live};
use crate::broker::state::State;
use crate::broker::state::rows::Row;
use crate::format::row::Space;
use crate::sorted::{SharedSort as _, SortedMap};
use crate::types::WallTime;

/// What the list operations of one call may still read. Each returns or skips at least one row, so that paging advances.
pub(super) struct ReadBudget {
    value_bytes: usize,
    /// Bounds the step after a mass expiry, while the expired rows are still in the table.
    expired_rows: usize,
}

impl Default for ReadBudget {
    fn default() -> ReadBudget {
        ReadBudget { value_bytes: 4 << 20, expired_rows: 16_384 }
    }
}

impl ReadBudget {
    /// Charges for a value, and returns whether it was within the budget.
    fn take(&mut self, row: &Row) -> bool {
        let left = self.value_bytes.checked_sub(row.value().len());
        self.value_bytes = left.unwrap_or(0);
        left.is_some()
    }
}

pub(super) struct Reader<'a> {
    pub(super) state: &'a State,
    pub(super) earlier: &'a [Outcome],
    pub(super) now: WallTime,
}

impl<'a> Reader<'a> {
    pub(super) fn get(&self, key: &Key) -> Option<&'a Row> {
        let written =
            self.earlier.iter().filter_map(Outcome::effect).find(|(written, _)| *written == key.as_bytes());
        written.map_or_else(|| live(self.state, key, self.now), |(_, row)| row)
    }

    /// A key that exceeds the budget is in neither list.
    pub(super) fn many(&self, keys: &[Key], budget: &mut ReadBudget) -> Outcome {
        let (mut rows, mut missing, mut truncated) = (Vec::<Row>::new(), Vec::new(), false);
        for key in keys {
            match self.get(key) {
                None => missing.push(key.clone()),
                Some(row) if budget.take(row) || rows.is_empty() => rows.push(row.clone()),
                Some(_) => truncated = true,
            }
        }
        rows.shared_sort_by(|one, other| one.key().cmp(other.key()));
        Outcome::Many { rows, missing, truncated }
    }

    pub(super) fn page(
        &self,
        prefix: &Key,
        after: Option<&Key>,
        limit: usize,
        keys_only: bool,
        budget: &mut ReadBudget,
    ) -> Page {
        let (prefix, after) = (prefix.as_bytes(), after.map(Key::as_bytes));
        let effects = self.earlier.iter().filter_map(Outcome::effect);
        let changed: SortedMap<_, _> =
            effects.filter(|(key, _)| key.starts_with(prefix) && Some(*key) > after).collect();
        let mut written = changed.values().copied().flatten().peekable();
        let stored = self.state.rows(Space::KeyValue).scan(prefix, after);
        let mut stored = stored.filter(|row| !changed.contains_key(row.key())).peekable();
        let mut rows: Vec<Row> = Vec::new();
        let next_after = loop {
            let first = written.next_if(|new| stored.peek().is_none_or(|old| new.key() < old.key()));
            let Some(row) = first.or_else(|| stored.next()) else { break None };
            if row.is_due(self.now) {
                let Some(left) = budget.expired_rows.checked_sub(1) else { break Some(row.clone()) };
                budget.expired_rows = left;
            } else if rows.len() < limit && (keys_only || budget.take(row) || rows.is_empty()) {
                rows.push(row.clone());
            } else {
                break rows.last().cloned();
            }
        };
        Page { rows, next_after, keys_only }
    }
}
