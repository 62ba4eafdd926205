//! Contracts and operations in the state.
//!
//! Must not: decide anything.

use std::sync::Arc;

use crate::broker::state::{State, Touched, impossible};
use crate::engine::machine::Impossible;
use crate::format::alike::Batch;
use crate::format::ledger::{LedgerDelta, Operation};

impl State {
    /// Applies a record of the ledger. Operations may outlive their groups and queues, so nothing is asked of those.
    pub(in crate::broker::state) fn apply_ledger(&mut self, delta: &LedgerDelta) -> Result<(), Impossible> {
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
                if !self.groups.contains_key(&def.group) {
                    if self.catching_up {
                        return Ok(());
                    }
                    return Err(impossible(format!("contract of unknown group {}", def.group)));
                }
                self.ledger.apply_contract(def);
            }
            LedgerDelta::ContractDeleted(group) => {
                self.ledger.end_contract(*group);
            }
            LedgerDelta::LeaseUse(lease_use) if self.leases.contains_key(&lease_use.lease) => {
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

    fn apply_operations(&mut self, operations: &[Arc<Operation>]) {
        operations.iter().for_each(|operation| self.note_change(operation));
        self.ledger.apply_all(operations);
    }

    /// Applies the record of a batch.
    pub(in crate::broker) fn apply_batch(&mut self, batch: Batch) {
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
