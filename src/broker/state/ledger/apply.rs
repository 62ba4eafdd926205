//! Applies the records of contracts and operations to the state. It makes no decisions.
//!
//! The operations of a batch are changed together, without expanding them (`docs/adr/0048`). Each function for batches
//! has the effect that the ordinary one has on the expanded operations.

use std::sync::Arc;

use comb_storage::engine::Impossible;
use comb_storage::format::alike::Batch;
use comb_storage::format::attribute::{AttributeRecord, ContractOptions, ContractVersion, Key};
use comb_storage::format::ledger::{ContractDef, LedgerDelta, Operation, Place, Settlement};
use comb_storage::types::{GroupId, Offset, PartitionId, WallTime};

use super::rows::Row;
use super::tables::Marks;
use super::{Ledger, acknowledge};
use crate::state::{State, Touched, impossible};

impl State {
    /// Applies a record of the ledger. Operations may outlive their groups and queues, so nothing is asked of those.
    pub(in crate::state) fn apply_ledger(&mut self, delta: &LedgerDelta) -> Result<(), Impossible> {
        match delta {
            LedgerDelta::Operation(_) | LedgerDelta::Alike(_) => {
                self.apply_operations(delta.operations());
            }
            LedgerDelta::Forgotten(id) => {
                if !self.ledger.forget(*id) && !self.catching_up {
                    return Err(impossible(format!("a record removes unknown operation {id}")));
                }
            }
            LedgerDelta::Passed { partition, group, next, time } => {
                self.note_stamp(*time);
                self.ledger.passed((*partition, *group), *next, *time);
            }
            LedgerDelta::LeaseEnded { partition, group, lease, time } => {
                self.note_stamp(*time);
                self.ledger.touch_for_lease_end((*partition, *group), *lease, &mut self.touched);
                self.ledger.lease_ended((*partition, *group), *lease, *time);
                self.touched.push(Touched::Cursor(*partition, *group));
            }
            LedgerDelta::Contract(def) => {
                self.note_stamp(def.changed);
                let Some(group) = self.groups.get(&def.group) else {
                    return self.skip_if_catching_up(format_args!("contract of unknown group {}", def.group));
                };
                let contract =
                    &self.contract_version(group.queue, def.changed).map_or(def, |known| &known.def).contract;
                let def = ContractDef { contract: Arc::clone(contract), ..def.clone() };
                self.ledger.apply_contract(&def);
            }
            LedgerDelta::ContractDeleted(group) => {
                self.ledger.end_contract(*group);
            }
            LedgerDelta::LeaseUse(lease_use) if self.leased_cursors(lease_use.lease).is_some() => {
                self.ledger.uses.insert(lease_use.lease, *lease_use);
            }
            LedgerDelta::LeaseUse(_) => {} // of a lease that is over
            LedgerDelta::Floor { partition, group, offset } => {
                let key = (*partition, *group);
                // A checkpoint may have missed the cursor, which is in the log then.
                let is_due = self.catching_up && self.resident(*partition).is_some();
                if self.cursors.contains_key(&key) || (is_due && self.groups.contains_key(group)) {
                    self.ledger.floors.insert(key, *offset);
                }
            }
        }
        Ok(())
    }

    /// Joins the records of a contract after one of its attributes was set.
    ///
    /// A contract is stored in up to three records, which a checkpoint and the log deliver in different orders. Whichever
    /// comes last, the ledger and every `ContractVersion` end up with the whole contract.
    #[inline]
    pub(in crate::state) fn complete_contract(&mut self, record: &AttributeRecord) {
        if let Some(version) = record.value::<ContractVersion>() {
            self.complete_version(record.key(), version.clone());
        } else if record.value::<ContractOptions>().is_some() {
            // A version is stored again, under a later key, when its group is renamed or replaced.
            let later = self.attributes.range::<ContractVersion>(ContractVersion::keys_from(record.key()));
            let own = later.filter(|(_, version)| version.first_key() == record.key());
            for (key, version) in own.map(|(key, version)| (key, version.clone())).collect::<Vec<_>>() {
                self.complete_version(key, version);
            }
        }
    }

    #[cold]
    fn complete_version(&mut self, key: Key, mut version: ContractVersion) {
        if let Some(options) = self.attributes.get::<ContractOptions>(version.first_key()) {
            version.def.contract = Arc::new(options.complete(&version.def.contract));
        }
        let def = &version.def;
        let live =
            self.ledger.contracts.get_mut(&def.group).and_then(|bound| bound.versions.get_mut(&def.version));
        if let Some(live) = live.filter(|live| live.changed == def.changed) {
            live.contract = Arc::clone(&def.contract);
        }
        self.attributes.apply(&AttributeRecord::set(key, version));
    }

    fn apply_operations(&mut self, operations: &[Arc<Operation>]) {
        operations.iter().for_each(|operation| self.note_change(operation));
        self.ledger.apply_all(operations);
    }

    /// Applies the record of a batch.
    pub(crate) fn apply_batch(&mut self, batch: Batch) {
        // The members have the same times, and their messages the same cursor.
        self.note_change(&batch.first);
        self.ledger.apply_batch(batch);
    }

    fn note_change(&mut self, operation: &Operation) {
        let times = operation.times;
        self.note_stamp(times.received.max(times.reserved).max(times.effect).max(times.settled));
        self.ledger.touch_for_change(operation, &mut self.touched);
    }
}

/// Whether the indexes need nothing of these operations but their marks and the place of one waiting message each.
fn is_plain(operation: &Operation) -> bool {
    operation.lane.is_none()
        && operation.settlement == Settlement::Open
        && matches!(operation.deliveries.as_slice(), [only] if only.place == Place::Waiting)
}

impl Ledger {
    /// The complete batch whose first member is this message.
    pub(crate) fn batch_at(&self, group: GroupId, partition: PartitionId, offset: Offset) -> Option<&Batch> {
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
