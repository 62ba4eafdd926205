//! Lets a start continue when the log has records for a partition whose row is lost in both copies of its table.
//!
//! Those records are *deferred*: recovery leaves them out, and requests for the partition fail, as they do for any lost
//! row. The daemon then writes no checkpoint, so the records stay in the log. A later start applies them if the table
//! has been put back, and `combctl salvage` applies them otherwise. Deleting the queue ends the deferral.
//!
//! Other state must not depend on such a partition, because it would take it for deleted. A start therefore still fails
//! if the partition has a new dead letter, stream state or an unfinished operation.

use super::Store;
use crate::broker::state::State;
use crate::engine::machine::Impossible;
use crate::format::delta::Delta;
use crate::format::ledger::LedgerDelta;
use crate::format::record::Record;
use crate::format::table::ids::IdSet;
use crate::types::PartitionId;

#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// True only during recovery.
    pub(super) is_allowed: bool,
    pub(super) partitions: IdSet,
    /// Why the first of them could not be loaded.
    cause: Option<String>,
}

impl Store {
    pub(in crate::broker) fn allow_deferral(&mut self, is_allowed: bool) {
        self.deferred.is_allowed = is_allowed;
    }

    /// Whether the state lacks records, so that a checkpoint of it would lose them.
    #[inline]
    pub(in crate::broker) fn has_deferred(&self) -> bool {
        !self.deferred.partitions.is_empty()
    }
}

impl State {
    /// Defers the records of a partition that could not be loaded, or returns the error. A read error that may be
    /// temporary is always returned.
    #[cold]
    pub(in crate::broker::state) fn defer(
        &mut self,
        id: PartitionId,
        error: Impossible,
    ) -> Result<(), Impossible> {
        let table = self.store.table_of(id).and_then(|at| self.store.tables.get(at));
        if !self.store.deferred.is_allowed || !table.is_some_and(|open| open.table.is_lost()) {
            return Err(error);
        }
        self.store.deferred.partitions.insert(id);
        self.store.deferred.cause.get_or_insert(error.0);
        self.store.loads.unreadable.remove(id);
        Ok(())
    }

    /// Handles a record that names a partition which could not be loaded. Returns whether to apply it all the same.
    #[cold]
    pub(in crate::broker::state) fn defer_delta(
        &mut self,
        delta: &Delta<'_>,
        error: Impossible,
    ) -> Result<bool, Impossible> {
        if matches!(delta, Delta::DeadLetter(_)) {
            return Err(error);
        }
        if let Delta::Partition(def) = delta {
            return self.defer(def.partition, error).map(|()| false);
        }
        for id in State::partitions_of(&Record::Delta(delta.clone())) {
            self.will_change(id).or_else(|error| self.defer(id, error))?;
        }
        if let Delta::Cursor(cursor) = delta {
            // The ledger learns from cursors which operations have ended.
            self.ledger.note_cursor((cursor.partition, cursor.group), Some(cursor.state.next));
        }
        // An operation is needed to recognize its key in other partitions too.
        Ok(matches!(delta, Delta::Ledger(delta) if !matches!(delta, LedgerDelta::Floor { .. })))
    }

    /// Fails if other state depends on a partition with deferred records.
    pub(super) fn verify_deferred(&self) -> Result<(), Impossible> {
        let is_needed = |id: PartitionId| {
            self.ledger.contracts.keys().any(|group| self.ledger.first_open(*group, id).is_some())
                || self.has_stream_state(id, &mut 0)
        };
        match &self.store.deferred.cause {
            Some(cause) if self.store.deferred.partitions.iter().any(is_needed) => {
                Err(Impossible(cause.clone()))
            }
            _ => Ok(()),
        }
    }
}
