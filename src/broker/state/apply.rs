//! Applies the records about queues, partitions, cursors and dead letters to the parts of the state.
//!
//! While a state is catching up with a checkpoint, a record can refer to something that a later record has deleted, and
//! is then skipped; `snapshot` lists the cases. At any other time such a record is impossible.

use std::fmt;

use comb_storage::engine::Impossible;
use comb_storage::format::attribute::Owner;
use comb_storage::format::delta::{Cause, CursorDelta, CursorState, DeadLetterDef, PartitionDef, QueueDef};
use comb_storage::types::{DeadLetterId, GroupId, Offset, PartitionId, QueueId, QueueOptions};
use hashbrown::HashMap;
use smallvec::SmallVec;

use super::graveyard::{Grave, Letters};
use super::names::Names;
use super::{Partition, Queue, State, Touched, impossible};

impl State {
    /// The result of a record that refers to something unknown.
    pub(super) fn skip_if_catching_up(&self, problem: fmt::Arguments<'_>) -> Result<(), Impossible> {
        if self.catching_up { Ok(()) } else { Err(impossible(problem.to_string())) }
    }

    pub(super) fn apply_queue(&mut self, def: &QueueDef<'_>) -> Result<(), Impossible> {
        self.note_stamp(def.created);
        self.next_queue = self.next_queue.max(QueueId(def.queue.0 + 1));
        if self.catching_up {
            // A predecessor or successor may have had the name since the checkpoint's record was applied.
            self.queues.claim_name(def.queue);
        }
        if let Some(queue) = self.queues.get_mut(&def.queue) {
            def.namespace.clone_into(&mut queue.namespace);
            def.task.clone_into(&mut queue.task);
            let after = def.options.over(Some(&queue.options));
            let before = std::mem::replace(&mut queue.options, after);
            self.touched.push(Touched::Queue(def.queue));
            let delays =
                |options: &QueueOptions| (options.delayed_processing_seconds, options.window_buffer_seconds);
            if delays(&before) != delays(&queue.options) {
                self.touched.push(Touched::Delays(def.queue));
            }
            return Ok(());
        }
        if let Some(other) = self.queues.id_of(def.name)
            && !self.catching_up
        {
            return Err(impossible(format!("queue {} has the same name as queue {other}", def.queue)));
        }

        if def.name.is_empty() {
            self.ledger.archives.insert(def.queue);
        }
        self.queues.insert(Queue {
            id: def.queue,
            name: def.name.into(),
            namespace: def.namespace.to_owned(),
            task: def.task.to_owned(),
            created: def.created,
            options: def.options.over(None),
            partitions: Names::new(self.seed ^ def.queue.0, self.store.stored_in(def.queue)),
            groups: HashMap::new(),
            letters: Letters::new(),
            is_read_by_offset: false,
        });
        self.touched.push(Touched::Queue(def.queue));
        Ok(())
    }

    pub(super) fn apply_queue_deleted(&mut self, id: QueueId) {
        self.drop_stored(id);
        let Some(queue) = self.queues.remove(id) else { return };
        self.ledger.archives.remove(&id);
        self.attributes.release(Owner::Queue(id));
        let mut groups: Vec<GroupId> = queue.groups.into_values().collect();
        groups.sort_unstable(); // the tables keep one order wherever the log is replayed
        let mut internal = Vec::new();
        for group in &groups {
            internal.extend(self.groups.remove(*group).and_then(|known| known.dead_letter_partition));
            internal.extend(self.ledger.forget_group(*group));
            self.attributes.release(Owner::Group(*group));
            self.touched.push(Touched::GroupGone(*group));
        }
        internal.extend(self.groups.remove_retired_of(id));
        self.touched.push(Touched::Queue(id));
        self.graveyard.push(Grave::of_queue(
            queue.partitions.resident_ids(),
            internal,
            groups,
            queue.letters,
        ));
    }

    pub(super) fn apply_partition(&mut self, def: &PartitionDef<'_>) -> Result<(), Impossible> {
        self.note_stamp(def.created);
        self.note_stamp(def.last_created);
        self.next_partition = self.next_partition.max(PartitionId(def.partition.0 + 1));
        if self.resident(def.partition).is_some() && !self.catching_up {
            return Err(impossible(format!("partition {} is created twice", def.partition)));
        }
        let Some(queue) = self.queues.get_mut(&def.queue) else {
            return self.skip_if_catching_up(format_args!(
                "partition {} of unknown queue {}",
                def.partition, def.queue
            ));
        };
        if let Some(group) = def.dead_letters_of {
            let Some(group) = self.groups.any_mut(group) else {
                return self.skip_if_catching_up(format_args!("dead letters of unknown group {group}"));
            };
            group.dead_letter_partition = Some(def.partition);
        } else if let Some(group) = def.lane_of {
            if !self.groups.contains_key(&group) {
                return self.skip_if_catching_up(format_args!(
                    "a review partition belongs to unknown group {group}"
                ));
            }
            self.ledger.lanes.insert((group, def.name.into(), def.partition));
        } else {
            match queue.partitions.find(def.name, |id| self.partitions.get(&id)) {
                None => queue.partitions.insert(def.name, def.partition),
                Some(other) if self.catching_up => {
                    // Itself, or one that was deleted since the checkpoint's record was taken.
                    queue.partitions.remove(def.name, other);
                    queue.partitions.insert(def.name, def.partition);
                }
                Some(other) => {
                    return Err(impossible(format!(
                        "partition {} has the same name as partition {other}",
                        def.partition
                    )));
                }
            }
        }
        self.store.changed.insert(def.partition);
        self.partitions.insert(Partition::new(def));
        Ok(())
    }

    /// Messages below `start` are gone. It may be ahead of `next` for a moment in recovery, which applies the records of
    /// a group before its runs.
    pub(super) fn apply_partition_start(&mut self, id: PartitionId, start: Offset) -> Result<(), Impossible> {
        let Some(partition) = self.partitions.get_mut(&id) else {
            return self
                .skip_if_catching_up(format_args!("a record expires messages of unknown partition {id}"));
        };
        if start <= partition.start {
            return Ok(());
        }
        self.index.trim(id, &mut partition.spans, partition.start, start);
        partition.start = start;
        self.touched.push(Touched::Start(id));
        self.touch_cursors(id);
        Ok(())
    }

    pub(super) fn apply_partition_deleted(&mut self, id: PartitionId) -> Result<(), Impossible> {
        let Some(partition) = self.resident(id) else { return Ok(()) };
        if partition.start < partition.next
            || self.letters_in_partition(id) > 0
            || partition.dead_letters_of().is_some()
        {
            return Err(impossible(format!("a record deletes partition {id}, which is not empty")));
        }
        let Some(queue) = self.queues.get(&partition.queue) else { return Ok(()) };
        self.touched.extend(queue.groups.values().map(|group| Touched::Cursor(id, *group)));
        let groups: SmallVec<[GroupId; 8]> = queue.groups.values().copied().collect();
        for group in groups {
            self.set_cursor(id, group, None);
        }
        let Some(partition) = self.take_partition(id) else { return Ok(()) };
        self.attributes.release_partition(id);
        self.index.cold.forget_partition(id);
        if let Some(group) = partition.lane_of() {
            self.ledger.lanes.remove(&(group, partition.name.clone(), id));
        }
        if let Some(queue) = self.queues.get_mut(&partition.queue) {
            queue.partitions.remove(&partition.name, id);
        }
        Ok(())
    }

    /// Each group of a partition's queue may see less of it, or nothing: more than `Touched::Partition` says.
    fn touch_cursors(&mut self, partition: PartitionId) {
        let queue = self.resident(partition).and_then(|partition| self.queues.get(&partition.queue));
        let groups = queue.into_iter().flat_map(|queue| queue.groups.values());
        let mut groups: SmallVec<[GroupId; 8]> = groups.copied().collect();
        groups.sort_unstable(); // what follows from this is staged in this order
        self.touched.extend(groups.into_iter().map(|group| Touched::Cursor(partition, group)));
    }

    pub(super) fn set_cursor(&mut self, partition: PartitionId, group: GroupId, state: Option<CursorState>) {
        let key = (partition, group);
        self.seeds.remove(&key);
        self.ledger.note_cursor(key, state.map(|state| state.next));
        let old = match state {
            Some(state) => self.cursors.insert(key, state),
            None => {
                self.attributes.release(Owner::Cursor(partition, group));
                self.cursors.swap_remove(&key)
            }
        };
        let old_lease = old.and_then(|cursor| cursor.lease).map(|lease| lease.id);
        let new_lease = state.and_then(|cursor| cursor.lease).map(|lease| lease.id);
        if old_lease == new_lease {
            return;
        }
        let holds_less = old_lease.is_some_and(|id| {
            let removal = self.leases.remove(id, key);
            if removal.was_last {
                self.ledger.uses.remove(&id);
            }
            removal.was_last_of_group
        });
        let holds_more = new_lease.is_some_and(|id| self.leases.add(id, key));
        if let Some(group) = self.groups.any_mut(group) {
            group.holders = (group.holders + u32::from(holds_more)).saturating_sub(u32::from(holds_less));
        }
    }

    pub(super) fn apply_cursor(&mut self, delta: &CursorDelta) -> Result<(), Impossible> {
        if self.resident(delta.partition).is_none() || !self.groups.contains_key(&delta.group) {
            return self.skip_if_catching_up(format_args!(
                "cursor of unknown partition {} or group {}",
                delta.partition, delta.group
            ));
        }
        if let Some(old) = self.cursors.get(&(delta.partition, delta.group))
            && delta.state.next < old.next
            && delta.cause != Cause::Seek
            && !self.catching_up
        {
            return Err(impossible(format!(
                "cursor of partition {} and group {} moves back from {} to {}",
                delta.partition, delta.group, old.next, delta.state.next
            )));
        }
        self.set_cursor(delta.partition, delta.group, Some(delta.state));
        self.touched.push(Touched::Cursor(delta.partition, delta.group));
        Ok(())
    }

    pub(super) fn apply_dead_letter(&mut self, def: &DeadLetterDef<'_>) -> Result<(), Impossible> {
        self.note_stamp(def.failed);
        let queue = self
            .partitions
            .get(&def.partition)
            .filter(|_| self.group_of_letters(def.group).is_some())
            .and_then(|partition| self.queues.get_mut(&partition.queue));
        let Some(queue) = queue else {
            return self.skip_if_catching_up(format_args!(
                "dead letter of unknown partition {} or group {}",
                def.partition, def.group
            ));
        };
        let copies = self.store.letters.of_group(queue.id, def.group);
        if self.catching_up && copies.is_some_and(|copies| copies.row_at(def.copy_offset).is_some()) {
            // The checkpoint had it too, and recovery has stored it since.
            return Ok(());
        }
        queue.letters.insert((def.failed, def.id));
        if self.dead_letters.insert(def)
            && let Some(group) = self.groups.any_mut(def.group)
        {
            group.letters += 1;
        }
        Ok(())
    }

    /// Removes a dead letter, whose copy is then no longer live data.
    pub(super) fn remove_dead_letter(&mut self, id: DeadLetterId) -> Result<(), Impossible> {
        let letter = match self.dead_letters.remove(id) {
            Some(letter) => Some(letter),
            None => self.take_stored_letter(id)?,
        };
        let Some(letter) = letter else { return Ok(()) };
        if let Some(copies) = self.partitions.get_mut(&letter.copy_partition)
            && let Some(span) = copies.spans.holding(letter.copy_offset)
        {
            self.index.died(span.segment(), 1);
            copies.spans.set_bytes(letter.copy_offset, None);
        }
        if let Some(group) = self.groups.any_mut(letter.group) {
            group.letters -= 1;
        }
        let partition = self.partitions.get(&letter.partition);
        if let Some(queue) = partition.and_then(|partition| self.queues.get_mut(&partition.queue)) {
            queue.letters.remove(&letter.key());
        }
        Ok(())
    }
}
