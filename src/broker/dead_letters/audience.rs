//! Messages that were replayed to one consumer group.
//!
//! Such a message is appended to its partition like any other, so order, leases and retention work as usual. An
//! `Audience` attribute marks it. The claims of other groups end before it, and their cursors skip it.

use std::ops::Range;

use crate::broker::ack::{CursorKey, live_lease};
use crate::broker::core::{Block, Core};
use crate::broker::journal::{DELTA_BYTES, Journal};
use crate::broker::pop::NoRoom;
use crate::broker::state::{Group, State};
use crate::broker::task::{Interrupt, Task};
use crate::format::attribute::policy::Audience;
use crate::format::attribute::{Key, Owner};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta};
use crate::types::{Offset, PartitionId};

/// Marks of expired messages that one step removes.
const PRUNED_PER_STEP: usize = 256;

/// Marks that one measurement of lag examines. Messages under later marks count as lag.
const COUNTED_MARKS: usize = 1024;

fn key(partition: PartitionId, first: Offset) -> Key {
    Key::new(Owner::Partition(partition), first.0.into())
}

impl State {
    /// The marked ranges that begin within `firsts`, each with the name of its group.
    fn audiences(
        &self,
        partition: PartitionId,
        firsts: Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = (Range<Offset>, &str)> {
        let marks =
            self.attributes.range::<Audience>(key(partition, firsts.start)..key(partition, firsts.end));
        marks.map(|(key, audience)| (Offset(key.id as u64)..audience.end, &*audience.group))
    }

    /// The marked range that contains an offset.
    pub(in crate::broker) fn audience_at(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Option<(Range<Offset>, &str)> {
        self.audiences(partition, Offset(0)..offset.next())
            .next_back()
            .filter(|(range, _)| offset < range.end)
    }

    /// How many of `batch` messages from `next` on come before the first one for another group.
    pub(in crate::broker) fn addressed_to(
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
    pub(in crate::broker) fn count_foreign(
        &self,
        partition: PartitionId,
        group: &str,
        next: Offset,
    ) -> (u64, usize) {
        let first = self.audience_at(partition, next).map_or(next, |(range, _)| range.start);
        let marks = self.audiences(partition, first..Offset(u64::MAX)).take(COUNTED_MARKS);
        marks.fold((0, 0), |(messages, marks), (range, name)| {
            let foreign = if name == group { 0 } else { range.end.0 - range.start.max(next).0 };
            (messages + foreign, marks + 1)
        })
    }

    /// The newest unmarked message from `next` to `newest`, or else `next`. A replay never supersedes a value that a
    /// conflating group has not read.
    pub(in crate::broker) fn newest_unmarked(
        &self,
        partition: PartitionId,
        next: Offset,
        newest: Offset,
    ) -> Offset {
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

impl<J: Journal> Core<J> {
    /// Marks the message that was just appended. Takes `DELTA_BYTES` and the group's name.
    pub(super) fn restrict_message(&mut self, partition: PartitionId, offset: Offset, group: &str) {
        let previous = self.state.audiences(partition, Offset(0)..offset).next_back();
        let adjacent = previous.filter(|(range, name)| range.end == offset && *name == group);
        let first = adjacent.map_or(offset, |(range, _)| range.start);
        self.set_attribute(key(partition, first), Audience { end: offset.next(), group: group.into() });
    }

    /// The cursor after the next range of messages, if that range is for another group and there is no live lease.
    fn after_foreign(&self, (partition, group): CursorKey) -> Option<CursorState> {
        self.state.attributes.of::<Audience>(Owner::Partition(partition)).next()?;
        let group = self.state.groups.get(&group)?;
        let cursor = self.state.cursor_or_seed(self.state.partitions.get(&partition)?, group).ok()?;
        let (range, name) = self.state.audience_at(partition, cursor.next)?;
        (*name != *group.name && live_lease(&cursor, self.now).is_none()).then(|| CursorState {
            next: range.end,
            settled: cursor.settled,
            ..CursorState::default()
        })
    }

    /// Moves a cursor past messages for other groups, and returns whether there were any.
    pub(in crate::broker) fn skip_foreign(&mut self, (partition, group): CursorKey) -> Result<bool, NoRoom> {
        let mut skipped = false;
        // The size of a group commit bounds this loop.
        while let Some(state) = self.after_foreign((partition, group)) {
            self.room(DELTA_BYTES)?;
            self.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Ack, state }));
            skipped = true;
        }
        Ok(skipped)
    }

    /// Does the same in the background, so that those messages do not count as the lag of an idle group.
    pub(in crate::broker) fn watch_foreign(&mut self, key: CursorKey) {
        if self.after_foreign(key).is_some() && self.skipping.insert(key) {
            self.spawn(SkipForeign(key));
        }
    }

    /// Schedules the removal of the marks before a partition's new start.
    pub(in crate::broker) fn watch_expired_audiences(&mut self, partition: PartitionId, start: Offset) {
        if self.state.audiences(partition, Offset(0)..start).next().is_some() {
            self.spawn(PruneAudiences(partition, start));
        }
    }
}

pub(crate) struct SkipForeign(CursorKey);

impl Task for SkipForeign {
    type Output = ();

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<(), Interrupt> {
        core.skip_foreign(self.0).map_err(|_| Block::Room)?;
        core.skipping.remove(&self.0);
        Ok(())
    }
}

pub(crate) struct PruneAudiences(PartitionId, Offset);

impl Task for PruneAudiences {
    type Output = ();

    fn step<J: Journal>(&mut self, core: &mut Core<J>) -> Result<(), Interrupt> {
        let PruneAudiences(partition, start) = *self;
        for _ in 0..PRUNED_PER_STEP {
            let first = core.state.audiences(partition, Offset(0)..start).next();
            let Some((range, _)) = first.filter(|(range, _)| range.end <= start) else { return Ok(()) };
            core.room(DELTA_BYTES).map_err(|_| Block::Room)?;
            core.remove_attribute::<Audience>(key(partition, range.start));
        }
        Err(Block::Yield.into())
    }
}
