//! The rows of each consumer group's unsettled operations, with insertion and removal in constant time.

use hashbrown::HashMap;

use super::rows::Row;
use crate::types::GroupId;

#[derive(Debug, Default)]
pub(super) struct OpenRows {
    /// Unordered, and never empty.
    by_group: HashMap<GroupId, Vec<Row>>,
    /// For each row, its position in its group's list.
    positions: Vec<usize>,
}

impl OpenRows {
    pub(super) fn of(&self, group: GroupId) -> &[Row] {
        self.by_group.get(&group).map_or(&[], Vec::as_slice)
    }

    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = (&GroupId, &Vec<Row>)> {
        self.by_group.iter()
    }

    /// Adds a row that is in no list.
    pub(super) fn insert(&mut self, group: GroupId, row: Row) {
        let rows = self.by_group.entry(group).or_default();
        match self.positions.get_mut(row.index()) {
            Some(position) => *position = rows.len(),
            None => self.positions.resize(row.index() + 1, rows.len()),
        }
        rows.push(row);
    }

    /// Removes a row that is in this group's list.
    pub(super) fn remove(&mut self, group: GroupId, row: Row) {
        let (Some(rows), Some(&at)) = (self.by_group.get_mut(&group), self.positions.get(row.index())) else {
            return;
        };
        let removed = rows.swap_remove(at);
        debug_assert_eq!(removed, row);
        if let Some(moved) = rows.get(at).and_then(|moved| self.positions.get_mut(moved.index())) {
            *moved = at;
        } else if rows.is_empty() {
            self.by_group.remove(&group);
        }
    }
}
