//! The attributes in the state: one ordered table per kind.
//!
//! A checkpoint lists attributes after their owners. While recovery catches up, an attribute of an unknown owner is
//! skipped: either the owner was deleted, or it is newer than the checkpoint and replay restores both.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;

use comb_storage::engine::Impossible;
use comb_storage::format::attribute::{
    Attribute, AttributeRecord, DeletedAt, Erasure, FormerName, Key, Owner, PreviousCommit, StoredAssignment,
    Subscriber, Value,
};
use comb_storage::shards::Assignment;
use comb_storage::types::{GroupId, PartitionId};

use super::{Partition, State, Touched, impossible};

/// Maximum number of a deleted owner's attributes that are freed at a time.
const FREE_BATCH: usize = 64;

/// All attributes.
#[derive(Debug, Default)]
pub struct Attributes {
    tables: BTreeMap<u8, BTreeMap<Key, Arc<dyn Value>>>,
    /// Keys of deleted owners that still have to be freed. Owner ids are never reused.
    orphans: Vec<RangeInclusive<Key>>,
    /// The encoded size of all values, which is about what they allocate.
    pub(super) text_bytes: u64,
    /// One bit for each kind that a partition or cursor has had.
    of_partitions: u64,
    /// The same for any owner. Every pop and ack asks for kinds that most logs never use.
    kinds: u64,
}

fn encoded_bytes(value: Option<&Arc<dyn Value>>) -> u64 {
    let mut bytes = Vec::new();
    value.inspect(|value| value.append_to(&mut bytes));
    bytes.len() as u64
}

fn keys(first: Owner, last: Owner) -> RangeInclusive<Key> {
    Key::new(first, 0)..=Key::new(last, u128::MAX)
}

fn partition_keys(id: PartitionId) -> [RangeInclusive<Key>; 2] {
    [
        keys(Owner::Partition(id), Owner::Partition(id)),
        keys(Owner::Cursor(id, GroupId(0)), Owner::Cursor(id, GroupId(u64::MAX))),
    ]
}

impl Attributes {
    /// The attribute of type `A` with this key.
    #[must_use]
    #[inline]
    pub fn get<A: Attribute>(&self, key: impl Into<Key>) -> Option<&A> {
        if self.kinds >> (A::KIND % 64) & 1 == 0 {
            return None;
        }
        self.value(A::KIND, key.into())?.downcast_ref()
    }

    fn value(&self, kind: u8, key: Key) -> Option<&dyn Any> {
        Some(&**self.tables.get(&kind)?.get(&key)?)
    }

    /// The attributes of type `A` in a key range. This can include those of an owner that was just deleted.
    pub fn range<A: Attribute>(
        &self,
        keys: impl RangeBounds<Key>,
    ) -> impl DoubleEndedIterator<Item = (Key, &A)> {
        let entries = self.tables.get(&A::KIND).map(|table| table.range(keys)).unwrap_or_default();
        entries.filter_map(|(key, value)| Some((*key, (&**value as &dyn Any).downcast_ref()?)))
    }

    /// An owner's attributes of type `A`, ordered by id.
    pub fn of<A: Attribute>(&self, owner: Owner) -> impl DoubleEndedIterator<Item = (Key, &A)> {
        self.range(keys(owner, owner))
    }

    /// The number of attributes of type `A`.
    #[must_use]
    pub fn count<A: Attribute>(&self) -> usize {
        self.tables.get(&A::KIND).map_or(0, BTreeMap::len)
    }

    /// The number of all attributes.
    pub(super) fn total(&self) -> usize {
        self.tables.values().map(BTreeMap::len).sum()
    }

    /// The attribute that follows `previous`, ordered by kind and key.
    pub(crate) fn after(&self, previous: Option<&AttributeRecord>) -> Option<AttributeRecord> {
        self.tables.range(previous.map_or(0, |record| record.kind)..).find_map(|(kind, table)| {
            let previous = previous.filter(|record| record.kind == *kind);
            let from = previous.map_or(Bound::Unbounded, |record| Bound::Excluded(record.key));
            let (key, value) = table.range((from, Bound::Unbounded)).next()?;
            Some(AttributeRecord { kind: *kind, key: *key, value: Some(Arc::clone(value)) })
        })
    }

    pub(super) fn apply(&mut self, record: &AttributeRecord) {
        let table = self.tables.entry(record.kind).or_default();
        let old = match &record.value {
            None => table.remove(&record.key),
            Some(value) => table.insert(record.key, Arc::clone(value)),
        };
        self.text_bytes =
            self.text_bytes + encoded_bytes(record.value.as_ref()) - encoded_bytes(old.as_ref());
        self.kinds |= 1 << (record.kind % 64);
        self.of_partitions |= u64::from(record.key.owner.partition().is_some()) << (record.kind % 64);
    }

    /// The attributes of a partition and of its cursors.
    pub(super) fn of_partition(&self, id: PartitionId) -> impl Iterator<Item = AttributeRecord> {
        let tables = self.tables.iter().filter(|(kind, _)| self.of_partitions >> (**kind % 64) & 1 == 1);
        tables.flat_map(move |(kind, table)| {
            let entries = partition_keys(id).into_iter().flat_map(|keys| table.range(keys));
            entries.map(|(key, value)| AttributeRecord {
                kind: *kind,
                key: *key,
                value: Some(Arc::clone(value)),
            })
        })
    }

    /// Frees the attributes of a deleted owner.
    pub(crate) fn release(&mut self, owner: Owner) {
        self.free(keys(owner, owner));
    }

    /// Frees the attributes of a deleted partition and of its cursors.
    pub(super) fn release_partition(&mut self, id: PartitionId) {
        partition_keys(id).into_iter().for_each(|keys| self.free(keys));
    }

    /// Continues freeing, up to about `budget` attributes.
    pub(super) fn free_orphans(&mut self, budget: usize) {
        for _ in 0..budget.div_ceil(FREE_BATCH) {
            let Some(keys) = self.orphans.pop() else { return };
            self.free(keys);
        }
    }

    pub(super) fn has_orphans(&self) -> bool {
        !self.orphans.is_empty()
    }

    fn free(&mut self, keys: RangeInclusive<Key>) {
        let mut left = FREE_BATCH;
        let kinds = keys.start().owner.partition().map_or(u64::MAX, |_| self.of_partitions);
        for (_, table) in self.tables.iter_mut().filter(|(kind, _)| kinds >> (**kind % 64) & 1 == 1) {
            while let Some(key) = table.range(keys.clone()).next().map(|(key, _)| *key) {
                if left == 0 {
                    return self.orphans.push(keys);
                }
                left -= 1;
                self.text_bytes -= encoded_bytes(table.remove(&key).as_ref());
            }
        }
    }
}

impl State {
    #[inline]
    pub(crate) fn erasure(&self) -> Option<Erasure> {
        self.attributes.get(Owner::Log).copied()
    }

    /// The shard's number and map, if this log belongs to a deployment.
    #[inline]
    pub(crate) fn assignment(&self) -> Option<&Arc<Assignment>> {
        self.attributes.get::<StoredAssignment>(Owner::Log).map(|stored| &stored.0)
    }

    /// Whether a partition was deleted, and has had no push since.
    pub(crate) fn is_deleted(&self, partition: &Partition) -> bool {
        let deleted = self.attributes.get::<DeletedAt>(Owner::Partition(partition.id));
        deleted.is_some_and(|deleted| deleted.0 > partition.last_created)
    }

    pub(super) fn has_owner(&self, owner: Owner) -> bool {
        match owner {
            Owner::Log => true,
            Owner::Queue(queue) => self.queues.contains_key(&queue),
            Owner::Group(group) => self.groups.contains_key(&group),
            Owner::Partition(partition) => self.resident(partition).is_some(),
            Owner::Cursor(partition, group) => {
                self.resident(partition).is_some() && self.groups.contains_key(&group)
            }
        }
    }

    pub(crate) fn store_attribute(&mut self, record: &AttributeRecord) -> Result<(), Impossible> {
        if record.kind == PreviousCommit::KIND {
            return Ok(());
        }
        if let Some(id) = record.key.owner.partition()
            && let Err(error) = self.will_change(id)
        {
            return self.defer(id, error);
        }
        let (key, has_owner) = (record.key, self.has_owner(record.key.owner));
        if has_owner || record.value.is_none() {
            self.attributes.apply(record);
        } else if !self.catching_up && self.store.focus.is_none() {
            return Err(impossible(format!("{} of unknown {:?}", record.name(), key.owner)));
        }
        if let Owner::Queue(queue) = key.owner {
            self.apply_option_attribute(queue, record);
        }
        self.complete_contract(record);
        self.store.groups_version += u64::from(matches!(record.kind, Subscriber::KIND | FormerName::KIND));
        if record.kind == Subscriber::KIND && record.value.is_none() {
            self.subscriptions.remove(&Subscriber::subscription(key));
        }
        if let Some(DeletedAt(until)) = record.value() {
            self.note_stamp(*until);
            self.traces.remove_of(key.owner.partition().unwrap_or(PartitionId(key.id as u64)), *until);
        }
        if has_owner && let Owner::Cursor(partition, group) = key.owner {
            self.touched.push(Touched::Cursor(partition, group));
        }
        Ok(())
    }
}
