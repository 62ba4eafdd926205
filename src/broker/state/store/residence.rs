//! Moves a partition into memory and out of it, and from stored to changed.

use std::io;

use comb_storage::engine::Impossible;
use comb_storage::format::delta::Delta;
use comb_storage::format::ledger::{LedgerDelta, Operation, Place};
use comb_storage::format::record::Record;
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::stream::StateId;
use comb_storage::format::table::{PartitionRow, is_letter};
use comb_storage::index::Spans;
use comb_storage::types::{GroupId, PartitionId, QueueId};
use smallvec::SmallVec;

use super::BATCH;
use crate::state::{Partition, State};

/// The partitions in which an operation still has a message to account for.
fn open_partitions(operation: &Operation) -> impl Iterator<Item = PartitionId> {
    let open = operation
        .deliveries
        .iter()
        .filter(|delivery| delivery.place != Place::Passed || operation.lane.is_some());
    open.map(|delivery| delivery.partition)
}

/// The existing partitions that a record changes, or makes other state refer to.
fn named_by(delta: &Delta<'_>) -> SmallVec<[PartitionId; 2]> {
    let id = match delta {
        Delta::Cursor(cursor) => cursor.partition,
        Delta::DeadLetter(def) => def.partition,
        Delta::Trace(def) => def.partition,
        Delta::PartitionStart { partition, .. }
        | Delta::PartitionDeleted(partition)
        | Delta::Ledger(LedgerDelta::Floor { partition, .. }) => *partition,
        Delta::Ledger(delta) => {
            return delta.operations().iter().flat_map(|it| open_partitions(it)).collect();
        }
        _ => return SmallVec::new(),
    };
    smallvec::smallvec![id]
}

fn named_by_row(row: &RowRecord<'_>) -> Option<PartitionId> {
    (row.space == Space::Streams && row.value.is_some()).then(|| Some(StateId::split(row.key)?.1))?
}

impl State {
    /// The partitions that must be in memory before a record is applied.
    pub(crate) fn partitions_of(record: &Record<'_>) -> SmallVec<[PartitionId; 2]> {
        match record {
            Record::Delta(delta) => named_by(delta),
            Record::Attribute(attribute) => attribute.key.owner.partition().into_iter().collect(),
            Record::Row(row) => named_by_row(row).into_iter().collect(),
        }
    }

    #[inline]
    pub(in crate::state) fn before_delta(&mut self, delta: &Delta<'_>) -> Result<(), Impossible> {
        if !self.store.is_used() {
            return Ok(());
        }
        match delta {
            Delta::Queue(_)
            | Delta::Group(_)
            | Delta::GroupDeleted(_)
            | Delta::Subscribed { .. }
            | Delta::Unsubscribed { .. } => {
                self.store.groups_version += 1;
                Ok(())
            }
            Delta::Partition(def) if def.partition < self.next_partition => self.will_change(def.partition),
            _ => named_by(delta).into_iter().try_for_each(|id| self.will_change(id)),
        }
    }

    /// A failure leaves the partition unreadable, which `verify` reports.
    pub(in crate::state) fn before_row(&mut self, row: &RowRecord<'_>) {
        named_by_row(row).inspect(|id| drop(self.will_change(*id)));
    }

    /// Must precede every change of a partition, its spans, cursors or attributes.
    #[inline]
    pub(in crate::state) fn will_change(&mut self, id: PartitionId) -> Result<(), Impossible> {
        if !self.store.is_used() || self.resident(id).is_some_and(|partition| !partition.is_stored) {
            return Ok(());
        }
        if self.is_cold(id) {
            if self.store.focus.is_some() { self.load_focus() } else { self.load_now(id) }?;
        }
        self.mark_changed(id);
        Ok(())
    }

    /// Takes a resident partition out of its table and its summary.
    pub(in crate::state) fn mark_changed(&mut self, id: PartitionId) {
        let Some(queue) = self.resident(id).filter(|it| it.is_stored).map(|it| it.queue) else {
            return;
        };
        self.update_summary(queue);
        let share = self.resident(id).map(|partition| self.share(partition));
        let (Some(partition), Some(share)) = (self.partitions.get_mut(&id), share) else {
            return;
        };
        partition.is_stored = false;
        self.store.changed.insert(id);
        self.store.incomplete.remove(id);
        let Some(stored) = self.store.queues.get_mut(&queue) else {
            // Its queue is deleted, and its messages no longer count in their segments.
            return partition.spans = Spans::default();
        };
        stored.remove(partition, &share);
        if !self.store.flush.live.remove(id) {
            self.store.tables.iter_mut().any(|open| open.live.remove(id));
        }
    }

    /// Removes a partition from the table in memory for good.
    pub(in crate::state) fn take_partition(&mut self, id: PartitionId) -> Option<Partition> {
        self.store.changed.remove(id);
        self.store.letters.take_origin(id);
        self.partitions.remove(id)
    }

    /// Forgets the stored partitions of a deleted queue, without reading them.
    pub(in crate::state) fn drop_stored(&mut self, queue: QueueId) {
        self.store.drop_letters(queue);
        let Some(summary) = self.store.queues.remove(&queue).map(|stored| stored.summary) else { return };
        summary.segments.iter().for_each(|(segment, messages)| self.index.died(*segment, *messages));
        let tables = self.store.tables.iter_mut().map(|open| &mut open.live);
        tables
            .chain([
                &mut self.store.flush.live,
                &mut self.store.incomplete,
                &mut self.store.deferred.partitions,
            ])
            .for_each(|ids| ids.remove_all(&summary.stored));
    }

    /// Adds a cold partition or dead letter to memory.
    pub(super) fn install(&mut self, id: PartitionId, row: &[u8], is_walked: bool) -> io::Result<()> {
        if is_letter(id) {
            return self.store.letters.install(id, row);
        }
        let PartitionRow { def, spans, letters, records } =
            PartitionRow::decode(id, row).map_err(io::Error::other)?;
        let Some(queue) = self.queues.get_mut(&def.queue) else {
            // It was deleted while the checkpoint was taken.
            self.drop_stored(def.queue);
            return Ok(());
        };
        queue.partitions.add_resident(def.name, id);
        self.store.letters.load_origin(id, letters);
        let mut partition = Partition::new(&def);
        (partition.spans, partition.is_stored, partition.is_queued) = (Spans::of_stored(&spans), true, true);
        self.partitions.insert(partition);
        for record in records {
            match record {
                Record::Delta(Delta::Cursor(cursor)) if self.groups.contains_key(&cursor.group) => {
                    self.set_cursor(id, cursor.group, Some(cursor.state));
                }
                Record::Attribute(attribute) if self.has_owner(attribute.key.owner) => {
                    self.attributes.apply(&attribute)
                }
                _ => {}
            }
        }
        if is_walked { &mut self.store.walked } else { &mut self.store.cached }.push_back(id);
        self.store.loads.loaded += 1;
        Ok(())
    }

    /// Whether memory is short and holds more partitions than it should.
    pub(crate) fn is_crowded(&self) -> bool {
        self.store.limits.is_tight && self.resident_count() > self.store.limits.resident
    }

    /// Evicts a bounded number of stored partitions, and returns whether it made progress. `release` can keep one in
    /// memory; if it agrees, it must stop relying on the partition.
    pub(crate) fn evict_partitions(&mut self, mut release: impl FnMut(&State, &Partition) -> bool) -> bool {
        let mut has_progressed = false;
        // Eviction has to keep up with the loads and pushes of a step.
        let growth = self.resident_count().saturating_sub(self.store.left_resident);
        for _ in 0..(self.store.per_step() + growth)
            .min(BATCH)
            .min(self.store.walked.len() + self.store.cached.len())
        {
            let next = match self.store.walked.len() > 4 * self.store.batch() {
                true => self.store.walked.pop_front(),
                false if self.is_crowded() => self.store.cached.pop_front(),
                false => None,
            };
            let Some(id) = next else { break };
            match self.resident(id).filter(|it| it.is_stored && self.queues.contains_key(&it.queue)) {
                // Its table is not written yet. Waiting for it keeps the order of evictions.
                Some(_) if self.store.flush.live.contains(id) => {
                    self.store.cached.push_front(id);
                    break;
                }
                Some(partition) if self.store.is_pinned(partition) || !release(self, partition) => {
                    self.store.cached.push_back(id);
                    continue;
                }
                Some(partition) => self.evict(partition.queue, id),
                None => {
                    self.partitions.get_mut(&id).into_iter().for_each(|partition| partition.is_queued = false)
                }
            }
            has_progressed = true;
        }
        self.store.left_resident = self.resident_count();
        self.forget_deleted_candidates() || has_progressed
    }

    /// Deleted partitions stay among the candidates for eviction. While they are the majority, this checks a bounded
    /// number of candidates, and moves those that still exist to the back. Returns whether it removed any.
    fn forget_deleted_candidates(&mut self) -> bool {
        let before = self.store.cached.len();
        for _ in 0..before.saturating_sub(2 * self.resident_count() + BATCH).min(BATCH) {
            let existing = self.store.cached.pop_front().filter(|id| self.resident(*id).is_some());
            existing.into_iter().for_each(|id| self.store.cached.push_back(id));
        }
        self.store.cached.len() < before
    }

    fn evict(&mut self, queue: QueueId, id: PartitionId) {
        self.update_summary(queue);
        let Some(partition) = self.partitions.remove(id) else { return };
        self.store.letters.take_origin(id);
        if self.store.queues.get(&queue).is_some_and(|stored| stored.summary.uncounted.contains(id)) {
            let share = self.share(&partition);
            self.store.queues.get_mut(&queue).into_iter().for_each(|stored| stored.recount(id, &share));
        }
        let Some(queue) = self.queues.get_mut(&queue) else { return };
        queue.partitions.remove_resident(&partition.name, id);
        let groups: SmallVec<[GroupId; 8]> = queue.groups.values().copied().collect();
        groups.into_iter().for_each(|group| self.set_cursor(id, group, None));
        self.attributes.release_partition(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::bench::Bench;

    #[test]
    fn deleted_candidates_for_eviction_are_forgotten_a_batch_at_a_time() {
        let mut bench = Bench::new();
        bench.push("q", "kept", 1);
        let state = &mut bench.core.state;
        let kept: Vec<_> = state.residents().map(|partition| partition.id).collect();
        let deleted = (100..100 + 20 * BATCH as u64).map(PartitionId);
        kept.iter().copied().chain(deleted).for_each(|id| state.store.cached.push_back(id));
        let mut before = state.store.cached.len();
        while state.evict_partitions(|_, _| true) {
            assert!(before - state.store.cached.len() <= BATCH);
            before = state.store.cached.len();
        }
        let left: Vec<_> = std::iter::from_fn(|| state.store.cached.pop_front()).collect();
        assert!(left.len() <= BATCH + 2 && kept.iter().all(|id| left.contains(id)));
    }
}
