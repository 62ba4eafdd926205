//! Marks on messages that some groups must not receive. A replayed message is addressed to one consumer group, and a lost
//! one to none.

use std::ops::Range;

use comb_storage::format::attribute::{AttributeRecord, Audience, Key, Owner};
use comb_storage::types::{Offset, PartitionId};

use super::{Group, State};

/// Marks that one measurement of lag examines. Messages under later marks count as lag.
const COUNTED_MARKS: usize = 1024;

/// The group in the mark of a lost message. No group has this name.
pub(crate) const NOBODY: &str = "";

pub(crate) fn audience_key(partition: PartitionId, first: Offset) -> Key {
    Key::new(Owner::Partition(partition), first.0.into())
}

impl State {
    /// The marked ranges that begin within `firsts`, each with the name of its group.
    pub(crate) fn audiences(
        &self,
        partition: PartitionId,
        firsts: Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = (Range<Offset>, &str)> {
        let marks = self
            .attributes
            .range::<Audience>(audience_key(partition, firsts.start)..audience_key(partition, firsts.end));
        marks.map(|(key, audience)| (Offset(key.id as u64)..audience.end, &*audience.group))
    }

    /// The marked range that contains an offset.
    pub(crate) fn audience_at(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Option<(Range<Offset>, &str)> {
        self.audiences(partition, Offset(0)..offset.next())
            .next_back()
            .filter(|(range, _)| offset < range.end)
    }

    pub(crate) fn has_marks(&self, partition: PartitionId) -> bool {
        self.attributes.of::<Audience>(Owner::Partition(partition)).next().is_some()
    }

    /// The range of lost messages that contains an offset.
    pub(crate) fn lost_at(&self, partition: PartitionId, offset: Offset) -> Option<Range<Offset>> {
        (self.attributes.count::<Audience>() > 0).then_some(())?;
        self.audience_at(partition, offset).filter(|(_, name)| *name == NOBODY).map(|(range, _)| range)
    }

    /// The records that mark messages as lost, and take them out of other marks. There are none for a partition that is not
    /// in memory, or that no group reads.
    pub(crate) fn marks_of_loss(&self, id: PartitionId, lost: Range<Offset>) -> Vec<AttributeRecord> {
        let is_named = |queue| self.queues.get(&queue).is_some_and(|queue| !queue.name.is_empty());
        let read = self.resident(id).filter(|it| it.dead_letters_of().is_none() && is_named(it.queue));
        let Some(lost) = read.map(|it| lost.start.max(it.start)..lost.end).filter(|it| !it.is_empty()) else {
            return Vec::new();
        };
        let mark = |range: Range<Offset>, group: &str| {
            AttributeRecord::set(
                audience_key(id, range.start),
                Audience { end: range.end, group: group.into() },
            )
        };
        let first = self.audience_at(id, lost.start).map_or(lost.start, |(range, _)| range.start);
        let mut records = Vec::new();
        for (range, group) in self.audiences(id, first..lost.end) {
            records.push(match range.start < lost.start {
                true => mark(range.start..lost.start, group),
                false => AttributeRecord::remove::<Audience>(audience_key(id, range.start)),
            });
            records.extend((range.end > lost.end).then(|| mark(lost.end..range.end, group)));
        }
        records.push(mark(lost, NOBODY));
        records
    }

    /// How many of `batch` messages from `next` on come before the first one for another group.
    pub(crate) fn addressed_to(
        &self,
        partition: PartitionId,
        group: &Group,
        next: Offset,
        batch: u32,
    ) -> u32 {
        let mut marks = self.audiences(partition, next..Offset(next.0 + u64::from(batch)));
        let foreign = marks.find(|(_, name)| **name != *group.name);
        foreign.map_or(batch, |(range, _)| (range.start.0 - next.0) as u32)
    }

    /// How many messages from `next` on are for other groups, and how many marks were examined.
    pub(crate) fn count_foreign(&self, partition: PartitionId, group: &str, next: Offset) -> (u64, usize) {
        let first = self.audience_at(partition, next).map_or(next, |(range, _)| range.start);
        let marks = self.audiences(partition, first..Offset(u64::MAX)).take(COUNTED_MARKS);
        marks.fold((0, 0), |(messages, marks), (range, name)| {
            let foreign =
                if name == group || name == NOBODY { 0 } else { range.end.0 - range.start.max(next).0 };
            (messages + foreign, marks + 1)
        })
    }

    /// The newest unmarked message from `next` to `newest`, or else `next`. A replay never supersedes a value that a
    /// conflating group has not read.
    pub(crate) fn newest_unmarked(&self, partition: PartitionId, next: Offset, newest: Offset) -> Offset {
        let mut end = newest.next();
        for (range, _) in self.audiences(partition, Offset(0)..end).rev() {
            if range.end < end || end <= next {
                break;
            }
            end = range.start;
        }
        Offset(end.0.saturating_sub(1)).max(next)
    }
}
