//! Lets recovery leave out the records of some partitions: those whose row is lost, and those that a command does not
//! need.
//!
//! The log can have records for a partition whose row is lost in both copies of its table. Those records are
//! *deferred*: recovery leaves them out, and requests for the partition fail, as they do for any lost row. The daemon
//! then writes no checkpoint, so the records stay in the log. A later start applies them if the table has been put
//! back, and `combctl salvage` applies them otherwise. Deleting the queue ends the deferral.
//!
//! Other state must not depend on such a partition, because it would take it for deleted. A start therefore still fails
//! if the partition has a new dead letter, stream state or an unfinished operation.
//!
//! A [`Focus`] recovers only what an offline command needs to read the messages of one partition (`docs/adr/0098`).
//! The records that create other partitions are skipped, and stored ones are not loaded. Later records therefore
//! treat them like partitions that have been deleted. Their messages are still counted, which keeps the checks of
//! segments valid.

use comb_storage::engine::Impossible;
use comb_storage::format::delta::Delta;
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::format::record::Record;
use comb_storage::format::table::IdSet;
use comb_storage::types::PartitionId;

use super::Store;
use crate::protocol::step::Wait;
use crate::state::State;

#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// True only during recovery.
    pub(super) is_allowed: bool,
    pub(super) partitions: IdSet,
    /// Why the first of them could not be loaded.
    cause: Option<String>,
}

impl Store {
    pub(crate) fn allow_deferral(&mut self, is_allowed: bool) {
        self.deferred.is_allowed = is_allowed;
    }

    /// Whether the state lacks records, so that a checkpoint of it would lose them.
    #[inline]
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.partitions.is_empty()
    }
}

#[derive(Debug)]
pub(crate) struct Focus {
    queue: String,
    partition: String,
    /// The tables have been searched for the partition.
    is_loaded: bool,
}

impl Focus {
    pub(crate) fn new((queue, partition): (&str, &str)) -> Box<Focus> {
        Box::new(Focus { queue: queue.to_owned(), partition: partition.to_owned(), is_loaded: false })
    }
}

impl State {
    /// Defers the records of a partition that could not be loaded, or returns the error. A read error that may be
    /// temporary is always returned.
    #[cold]
    pub(in crate::state) fn defer(&mut self, id: PartitionId, error: Impossible) -> Result<(), Impossible> {
        let table = self.store.table_of(id).and_then(|at| self.store.tables.get(at));
        if !self.store.deferred.is_allowed || !table.is_some_and(|open| open.table.is_lost()) {
            return Err(error);
        }
        self.store.deferred.partitions.insert(id);
        self.store.deferred.cause.get_or_insert(error.to_string());
        self.store.loads.unreadable.remove(id);
        Ok(())
    }

    /// Handles a record that names a partition which could not be loaded. Returns whether to apply it all the same.
    #[cold]
    pub(in crate::state) fn defer_delta(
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
                Err(Impossible::NotLoaded(cause.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Whether a state with a focus does without a record.
    pub(in crate::state) fn skips(&mut self, delta: &Delta<'_>) -> bool {
        match delta {
            Delta::Partition(def) => {
                self.next_partition = self.next_partition.max(PartitionId(def.partition.0 + 1));
                self.store.focus.as_ref().is_some_and(|focus| focus.partition != def.name)
            }
            Delta::PartitionStart { partition, .. } => {
                self.will_change(*partition).is_ok() && self.resident(*partition).is_none()
            }
            Delta::Cursor(_) | Delta::DeadLetter(_) | Delta::Ledger(_) | Delta::Trace(_) => true,
            _ => false,
        }
    }

    /// Takes the place of a load, because only the name tells whether a stored partition is the wanted one.
    #[cold]
    pub(super) fn load_focus(&mut self) -> Result<(), Impossible> {
        let Some(focus) = self.store.focus.as_ref().filter(|focus| !focus.is_loaded) else { return Ok(()) };
        let has_queue = self.queue_named(&focus.queue).is_some();
        if let Err(Wait::Tables(wanted)) = self.need_named([(&*focus.queue, &*focus.partition)]) {
            self.read_now(&wanted).map_err(|error| Impossible::NotLoaded(error.to_string()))?;
        }
        self.store.focus.iter_mut().for_each(|focus| focus.is_loaded = has_queue);
        Ok(())
    }
}
