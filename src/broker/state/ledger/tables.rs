//! The indexes over the operations in memory, and how a change of an operation moves its entries.
//!
//! `OpenRows` holds the rows of each consumer group's unsettled operations, with insertion and removal in constant
//! time.

use std::collections::BTreeSet;

use comb_storage::format::ledger::{Effect, Operation, Settlement};
use comb_storage::types::{GroupId, LogTime, OperationId, WallTime};
use hashbrown::HashMap;

use super::places::Places;
use super::rests_from;
use super::rows::Row;
use super::settled::Settled;
use crate::operation::steps::Standing;
use crate::operation::{failure_step, local_commit};

/// What follows from the operations.
#[derive(Debug, Default)]
pub(super) struct Tables {
    /// The operations of messages that a cursor has not passed yet, in offset order.
    pub(super) places: Places,
    /// Attempts of those who hold their operation without a message, by the end of that.
    pub(super) claimed: BTreeSet<(LogTime, OperationId)>,
    /// Settled operations by the time from which on memory need not have them, the first in front.
    pub(super) settled: Settled,
    /// Operations whose effect nobody knows, the one that has been so for longest in front.
    pub(super) unknown: BTreeSet<(WallTime, OperationId)>,
    /// Operations that await their local commit or failure step, by the time of their confirmation or termination.
    pub(super) uncommitted: BTreeSet<(WallTime, OperationId)>,
    /// Conflicting operations, after the operation that used their key first.
    pub(super) conflicts: BTreeSet<(OperationId, OperationId)>,
    /// Operations that are not settled, by group.
    pub(super) open: OpenRows,
    /// Operations by state, in the order of `Standing::ALL`.
    pub(super) standing: [u64; Standing::ALL.len()],
}

/// Where an operation is in the tables that do not go by its messages; nowhere, if there is none.
#[derive(Clone, Copy, Default)]
pub(super) struct Marks {
    standing: Option<Standing>,
    claimed: Option<LogTime>,
    settled: Option<WallTime>,
    unknown: Option<WallTime>,
    uncommitted: Option<WallTime>,
    conflict: Option<OperationId>,
    open: Option<GroupId>,
}

/// Since when an operation has been indeterminate, or has awaited its local commit or failure step.
pub(crate) fn unresolved_since(operation: &Operation) -> Option<WallTime> {
    let marks = Marks::of(operation);
    marks.unknown.or(marks.uncommitted)
}

impl Marks {
    #[inline(always)]
    pub(super) fn of(operation: &Operation) -> Marks {
        let standing = Standing::of(operation);
        let is_settled = standing.is_settled();
        Marks {
            standing: Some(standing),
            claimed: claim_end(operation),
            settled: is_settled.then(|| rests_from(operation)),
            unknown: (standing == Standing::Indeterminate).then_some(operation.times.effect),
            uncommitted: match is_settled {
                true => failure_step::is_awaited(operation).then_some(operation.times.settled),
                false => local_commit::is_awaited(operation).then_some(operation.times.effect),
            },
            conflict: operation.origin.conflicts_with(),
            open: (!is_settled).then_some(operation.group),
        }
    }
}

/// Moves an operation's entry in a table, if it moves.
#[inline(always)]
fn follow<K: Ord>(
    table: &mut BTreeSet<(K, OperationId)>,
    id: OperationId,
    before: Option<K>,
    after: Option<K>,
) {
    #[cold]
    fn replace<K: Ord>(table: &mut BTreeSet<K>, before: Option<K>, after: Option<K>) {
        before.inspect(|key| _ = table.remove(key));
        after.map(|key| table.insert(key));
    }
    if before != after {
        replace(table, before.map(|key| (key, id)), after.map(|key| (key, id)));
    }
}

impl Tables {
    /// An operation changed, came or went. The caller flushes `settled`.
    #[inline(always)]
    pub(super) fn follow(&mut self, (id, row): (OperationId, Row), before: Marks, after: Marks) {
        follow(&mut self.claimed, id, before.claimed, after.claimed);
        if before.settled != after.settled {
            if let Some(time) = before.settled {
                self.settled.remove(&(time, id));
            }
            if let Some(time) = after.settled {
                self.settled.add((time, id), row);
            }
        }
        follow(&mut self.unknown, id, before.unknown, after.unknown);
        follow(&mut self.uncommitted, id, before.uncommitted, after.uncommitted);
        follow(&mut self.conflicts, id, before.conflict, after.conflict);
        if before.open != after.open {
            if let Some(group) = before.open {
                self.open.remove(group, row);
            }
            if let Some(group) = after.open {
                self.open.insert(group, row);
            }
        }
        if let Some(count) = after.standing.and_then(|standing| self.standing.get_mut(standing as usize)) {
            *count += 1;
        }
        if let Some(count) = before.standing.and_then(|standing| self.standing.get_mut(standing as usize)) {
            *count -= 1;
        }
    }
}

/// When the claim ends of a relay that has not finished.
fn claim_end(operation: &Operation) -> Option<LogTime> {
    let end = operation.owner?.expires()?;
    let is_open = matches!(operation.effect, Effect::Attempted | Effect::Pending)
        && operation.settlement == Settlement::Open;
    is_open.then_some(end)
}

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
