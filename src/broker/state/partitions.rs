//! The partitions that are in memory. `store` moves idle ones to disk.

use comb_storage::format::delta::PartitionDef;
use comb_storage::index::Spans;
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId, WallTime};
use smol_str::SmolStr;

use super::cursors::{CursorKey, Row, Rows};

/// A partition.
#[derive(Debug)]
pub struct Partition {
    /// Identity.
    pub id: PartitionId,
    /// Its queue.
    pub queue: QueueId,
    /// Name; empty for an internal one.
    pub name: SmolStr,
    /// Whom it is for, if not for every group of its queue.
    audience: Audience,
    /// Offset of the next message.
    pub next: Offset,
    /// First kept offset.
    pub start: Offset,
    /// Wall time of the newest append.
    pub last_created: WallTime,
    /// Log time of the newest append.
    pub last_logged: LogTime,
    /// When it was created.
    pub created: WallTime,
    /// Where its messages are.
    pub spans: Spans,
    /// A table has its current row; see `store`.
    pub(crate) is_stored: bool,
    /// It is among the candidates for eviction.
    pub(super) is_queued: bool,
}

/// The one group of an internal partition, in as many bytes as its number: there are a million partitions without one.
/// The lowest bit tells a lane from copies of dead letters; groups are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Audience(u64);

impl Audience {
    fn new(def: &PartitionDef<'_>) -> Audience {
        let letters = def.dead_letters_of.map(|group| group.0 << 1);
        letters.or(def.lane_of.map(|group| group.0 << 1 | 1)).map_or(Audience(0), Audience)
    }
}

impl Partition {
    pub(super) fn new(def: &PartitionDef<'_>) -> Partition {
        let PartitionDef { partition: id, queue, next, start, last_created, last_logged, created, .. } = *def;
        let (name, audience, spans) = (def.name.into(), Audience::new(def), Spans::default());
        Partition {
            id,
            queue,
            name,
            audience,
            next,
            start,
            last_created,
            last_logged,
            created,
            spans,
            is_stored: false,
            is_queued: false,
        }
    }

    pub(super) fn def(&self) -> PartitionDef<'_> {
        let Partition {
            id: partition, queue, ref name, next, start, last_created, last_logged, created, ..
        } = *self;
        let (dead_letters_of, lane_of) = (self.dead_letters_of(), self.lane_of());
        PartitionDef {
            partition,
            queue,
            name,
            dead_letters_of,
            lane_of,
            next,
            start,
            last_created,
            last_logged,
            created,
        }
    }

    /// Whether every group of its queue reads it.
    pub(super) fn is_shared(&self) -> bool {
        self.audience == Audience::default()
    }

    /// The group whose dead letters' copies are in it. No client sees such a partition.
    #[must_use]
    pub fn dead_letters_of(&self) -> Option<GroupId> {
        let Audience(group) = self.audience;
        (group != 0 && group & 1 == 0).then_some(GroupId(group >> 1))
    }

    /// The one group that gets its message: it is the lane of an operation.
    #[must_use]
    pub fn lane_of(&self) -> Option<GroupId> {
        let Audience(group) = self.audience;
        (group & 1 == 1).then_some(GroupId(group >> 1))
    }
}

fn key(id: PartitionId) -> CursorKey {
    (id, GroupId(0))
}

impl Row for Partition {
    #[inline]
    fn key(&self) -> CursorKey {
        key(self.id)
    }
}

/// The partitions in memory, including those of deleted queues until they are freed.
///
/// The table grows and shrinks without copying all entries (`docs/adr/0095`). They have positions like those of
/// [`super::Table`], so that a checkpoint can walk them in slices.
#[derive(Debug, Default)]
pub struct Partitions(Rows<Partition>);

impl Partitions {
    /// A partition, unless it is deleted or on disk. The broker uses the accessors of `store::access` instead.
    #[inline]
    #[must_use]
    pub fn get(&self, id: &PartitionId) -> Option<&Partition> {
        self.0.get(key(*id))
    }

    /// Whether a partition is in memory.
    #[must_use]
    pub fn contains_key(&self, id: &PartitionId) -> bool {
        self.get(id).is_some()
    }

    /// The number of partitions in memory.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no partition is in memory.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The partitions in memory, by position.
    pub fn values(&self) -> impl Iterator<Item = &Partition> {
        (0..self.len()).filter_map(|position| self.at(position))
    }

    pub(super) fn at(&self, position: usize) -> Option<&Partition> {
        self.0.at(position)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: &PartitionId) -> Option<&mut Partition> {
        self.0.get_mut(key(*id))
    }

    pub(super) fn insert(&mut self, partition: Partition) {
        self.0.insert(partition);
    }

    pub(super) fn remove(&mut self, id: PartitionId) -> Option<Partition> {
        self.0.swap_remove(key(id))
    }
}

impl std::ops::Index<&PartitionId> for Partitions {
    type Output = Partition;

    fn index(&self, id: &PartitionId) -> &Partition {
        self.get(id).expect("the partition is in memory")
    }
}
