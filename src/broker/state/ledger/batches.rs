//! Changes the operations of a batch together, without expanding them (`docs/adr/0048`).
//!
//! Each function has the effect that the ordinary one has on the expanded operations.

use super::rows::Row;
use super::tables::Marks;
use super::{Ledger, acknowledge};
use crate::format::alike::Batch;
use crate::format::ledger::{Operation, Place, Settlement};
use crate::types::{GroupId, Offset, PartitionId, WallTime};

/// Whether the indexes need nothing of these operations but their marks and the place of one waiting message each.
fn is_plain(operation: &Operation) -> bool {
    operation.lane.is_none()
        && operation.settlement == Settlement::Open
        && matches!(operation.deliveries.as_slice(), [only] if only.place == Place::Waiting)
}

impl Ledger {
    /// The complete batch whose first member is this message.
    pub(in crate::broker) fn batch_at(
        &self,
        group: GroupId,
        partition: PartitionId,
        offset: Offset,
    ) -> Option<&Batch> {
        Some(self.operations.batch_from(self.tables.places.row(&(group, partition, offset))?)?.0)
    }

    /// Like `apply_all`.
    pub(super) fn apply_batch(&mut self, batch: Batch) {
        let row = self.operations.row(batch.first.id);
        let is_next_version = |known: &Batch| {
            let messages = |batch: &Batch| (batch.first.group, batch.first.deliveries.first().copied());
            messages(known) == messages(&batch)
                && is_plain(&known.first)
                && known
                    .members()
                    .iter()
                    .map(|member| (member.id, member.offset))
                    .eq(batch.members().iter().map(|member| (member.id, member.offset)))
        };
        let is_new = || batch.members().iter().all(|member| self.operations.row(member.id).is_none());
        match row
            .filter(|row| self.operations.batch_from(*row).is_some_and(|(known, _)| is_next_version(known)))
        {
            Some(row) if is_plain(&batch.first) => self.change_batch(row, |known| *known = batch),
            None if is_plain(&batch.first) && is_new() => self.insert_batch(batch),
            _ => self.apply_all(&batch.operations().collect::<Vec<_>>()),
        }
    }

    fn insert_batch(&mut self, batch: Batch) {
        let (batch, rows) = self.operations.insert_batch(batch);
        let marks = Marks::of(&batch.first);
        for delivery in &batch.first.deliveries {
            for (member, &row) in batch.members().iter().zip(rows) {
                self.tables.places.insert_only((batch.first.group, delivery.partition, member.offset), row);
                self.tables.follow((member.id, row), Marks::default(), marks);
            }
        }
    }

    /// Changes the complete batch that starts in this row. The caller updates `places`.
    fn change_batch(&mut self, first: Row, change: impl FnOnce(&mut Batch)) {
        let Some((batch, rows)) = self.operations.batch_from_mut(first) else { return };
        let before = Marks::of(&batch.first);
        change(batch);
        let after = Marks::of(&batch.first);
        for (member, &row) in batch.members().iter().zip(rows) {
            self.tables.follow((member.id, row), before, after);
        }
    }

    /// Acknowledges the complete batches among the messages that a cursor has passed, and returns the other messages.
    /// The caller flushes `settled`.
    pub(super) fn acknowledge_batches(
        &mut self,
        passed: &[(Row, usize)],
        time: WallTime,
    ) -> Vec<(Row, usize)> {
        let (mut rest, mut others) = (passed, Vec::new());
        while let [entry @ (row, _), later @ ..] = rest {
            let is_passed = |rows: &&[Row]| rest.iter().map(|(row, _)| row).take(rows.len()).eq(*rows);
            match self.operations.batch_from(*row).map(|(_, rows)| rows).filter(is_passed).map(<[Row]>::len) {
                Some(count) => {
                    self.change_batch(*row, |batch| acknowledge(&mut batch.first, 0, time));
                    rest = rest.get(count..).unwrap_or_default();
                }
                None => {
                    others.push(*entry);
                    rest = later;
                }
            }
        }
        others
    }
}
