//! How far the consumer groups got in one partition, and what that makes of its messages.
//!
//! Messages are counted by `survey` in the same way: what the slowest group has not read is pending, or processing while
//! a live lease is over it. A group that has not met the partition counts with the place where it would begin.
//!
//! A cursor passes a message in the same way whether it was completed, dropped or dead-lettered. `service::fate` tells
//! these apart, from the facts that are collected here.
//!
//! Must not: change anything.

use std::sync::Arc;

use comb_storage::format::attribute::{DroppedUntil, Owner};
use comb_storage::format::delta::StartPolicy;
use comb_storage::index::Lookup;
use comb_storage::types::{DeadLetterId, Offset, PartitionId, QUEUE_MODE_GROUP, WallTime};

use super::removed_letters::last_removal;
use crate::staging::Staging;
use crate::state::audiences::NOBODY;
use crate::state::cursors::live_lease;
use crate::state::ledger::unresolved::Unresolved;
use crate::state::{Partition, Queue, State};

/// What became of a message so far. Among several groups or replays, the greatest value applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Status {
    /// Every group read it.
    Completed,
    /// Every group has passed it, but the stored data does not show that they completed it.
    Uncertain,
    /// Its operation ended in a terminal failure.
    Terminated,
    /// Its dead letter was removed, and no replay was found.
    DeadLetterRemoved,
    /// A group has yet to read it.
    Pending,
    /// A live lease is over it.
    Processing,
    /// A group gave it up, and nobody removed its dead letter.
    DeadLetter,
}

/// A group with a cursor or unread messages in the partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reader {
    /// Its name.
    pub group: Arc<str>,
    /// The first offset that it has not read.
    pub next: Offset,
    /// Last offset and end of its live lease.
    pub lease: Option<(Offset, WallTime)>,
    /// Its start, unless that is the first message.
    pub start: Option<WallTime>,
    pub is_conflating: bool,
}

impl Reader {
    /// When the live lease over a message ends, if there is one.
    #[must_use]
    pub fn leased_until(&self, offset: Offset) -> Option<WallTime> {
        self.lease.filter(|(last, _)| (self.next..=*last).contains(&offset)).map(|(_, until)| until)
    }

    /// Whether it is the group of callers that name none.
    #[must_use]
    pub fn is_queue_mode(&self) -> bool {
        *self.group == *QUEUE_MODE_GROUP
    }
}

/// The groups of a partition at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Groups with a cursor or unread messages, by name.
    pub readers: Vec<Reader>,
    /// Below this every group of the queue is through.
    slowest: Offset,
    /// The earliest start of the queue's groups, unless there is none or one starts at the first message.
    pub first_start: Option<WallTime>,
    /// Passed messages whose operation is parked, by offset.
    unresolved: Vec<Unresolved>,
    /// For a single message: its dead letters by group, oldest first.
    pub letters: Vec<(Arc<str>, DeadLetterId)>,
    /// The messages below this offset have expired.
    pub retained_from: Offset,
    /// Newer messages have had no dead letter that was replayed or purged.
    pub removals_until: Option<WallTime>,
    /// A deleted group may have had a replay in the partition.
    pub has_marks: bool,
    /// Messages up to this time were stored before or while the queue kept no dead letters.
    pub dropped_until: Option<WallTime>,
    /// A group of the queue has or had a contract.
    pub has_contracts: bool,
    /// The messages were lost to corruption.
    pub is_lost: bool,
}

impl Standing {
    /// What the cursors show. `Completed` only means that all of them have passed the message.
    #[must_use]
    pub fn cursor_status(&self, offset: Offset) -> Status {
        match self.leased_until(offset) {
            Some(_) => Status::Processing,
            None if offset < self.slowest && self.unresolved(offset).next().is_none() => Status::Completed,
            None => Status::Pending,
        }
    }

    /// When the last live lease over a message ends, if there is one.
    #[must_use]
    pub fn leased_until(&self, offset: Offset) -> Option<WallTime> {
        self.readers.iter().filter_map(|reader| reader.leased_until(offset)).max()
    }

    /// The parked operations of a message, one per group.
    pub fn unresolved(&self, offset: Offset) -> impl Iterator<Item = &Unresolved> {
        let first = self.unresolved.partition_point(|message| message.offset < offset);
        self.unresolved.iter().skip(first).take_while(move |message| message.offset == offset)
    }

    /// Whether a group has finished with a message.
    pub fn is_consumed_by(&self, reader: &Reader, offset: Offset) -> bool {
        reader.next > offset && self.unresolved(offset).all(|message| message.group != reader.group)
    }

    pub fn reader(&self, group: &str) -> Option<&Reader> {
        self.readers.iter().find(|reader| *reader.group == *group)
    }

    /// The newest dead letter of a single message in one group.
    pub fn letter_in(&self, group: &str) -> Option<DeadLetterId> {
        self.letters.iter().rfind(|(name, _)| **name == *group).map(|(_, id)| *id)
    }

    /// The standing of the messages under a mark: they are lost, or were replayed to one group.
    pub(super) fn under_mark(&self, group: &str) -> Standing {
        let mut marked = Standing { is_lost: group == NOBODY, ..self.clone() };
        if !marked.is_lost {
            marked.readers.retain(|reader| *reader.group == *group);
            marked.slowest = marked.readers.first().map_or(self.slowest, |reader| reader.next);
        }
        marked
    }

    /// Newer messages have no replay.
    pub fn replays_until(&self) -> Option<WallTime> {
        self.removals_until.max(self.first_start.filter(|_| self.has_marks))
    }

    /// For newer messages without a mark, `cursor_status` decides whether they have this status.
    pub(super) fn doubtful_until(&self, status: Status) -> Option<WallTime> {
        let always = Some(WallTime(u64::MAX));
        let hides_outcomes = || self.has_contracts || self.readers.iter().any(|it| it.is_conflating);
        match status {
            Status::Completed | Status::Uncertain if hides_outcomes() => always,
            Status::Completed | Status::Uncertain => {
                self.removals_until.max(self.first_start).max(self.dropped_until)
            }
            Status::Terminated => always.filter(|_| self.has_contracts),
            _ => self.replays_until(),
        }
    }

    /// How many named groups are readers, and how many of them read a message.
    #[must_use]
    pub fn read_by(&self, offset: Offset) -> (usize, usize) {
        let named = || self.readers.iter().filter(|reader| !reader.is_queue_mode());
        (named().filter(|reader| self.is_consumed_by(reader, offset)).count(), named().count())
    }

    /// The lowest offset down to which every message has the status of this one.
    pub(super) fn same_down_to(&self, offset: Offset) -> Offset {
        let leases = self.readers.iter().filter_map(|reader| Some([reader.next, reader.lease?.0.next()]));
        let nearest = self.unresolved.partition_point(|message| message.offset <= offset).checked_sub(1);
        let parked = nearest
            .and_then(|at| self.unresolved.get(at))
            .map(|message| [message.offset, message.offset.next()]);
        let bounds = leases.chain(parked).flatten().chain([self.slowest]).filter(|bound| *bound <= offset);
        bounds.max().unwrap_or(Offset(0))
    }
}

/// The group in the mark of a message, if it has one, and the lowest offset down to which that stays the same.
pub(super) fn mark_at(state: &State, partition: PartitionId, offset: Offset) -> (Option<&str>, Offset) {
    match state.audiences(partition, Offset(0)..offset.next()).next_back() {
        Some((range, group)) if offset < range.end => (Some(group), range.start),
        Some((range, _)) => (None, range.end),
        None => (None, Offset(0)),
    }
}

/// How far the groups of a queue got in a partition.
///
/// # Errors
/// What has to be looked up first.
pub(super) fn standing_of(
    cx: &Staging<'_>,
    queue: &Queue,
    partition: &Partition,
) -> Result<Standing, Lookup> {
    let mut standing = Standing {
        slowest: cx.state.first_needed(queue, partition)?,
        retained_from: partition.start,
        removals_until: last_removal(cx.state, queue),
        has_marks: cx.state.has_marks(partition.id),
        dropped_until: match queue.options.dead_letters() {
            true => cx.state.attributes().get::<DroppedUntil>(Owner::Queue(queue.id)).map(|it| it.0),
            false => Some(WallTime(u64::MAX)),
        },
        has_contracts: cx.state.versions(queue.id, WallTime(0), WallTime(u64::MAX)).next().is_some(),
        ..Standing::default()
    };
    let start_of = |consumer| match cx.state.describe(consumer)? {
        (_, StartPolicy::From(time)) => Some(time),
        (_, StartPolicy::All) => None,
    };
    standing.first_start = cx.state.consumers(queue).map(start_of).min().flatten();
    for consumer in cx.state.consumers(queue) {
        let cursor = cx.state.position(partition, consumer)?;
        let mut is_reader = cursor.next < partition.next;
        if let Some(group) = consumer.id() {
            standing.unresolved.extend(cx.state.unresolved(partition.id, group, cursor.next));
            is_reader |= cx.state.cursor((partition.id, group)).is_some();
        }
        if is_reader && let Some((group, _)) = cx.state.describe(consumer) {
            let lease = live_lease(&cursor, cx.now).map(|lease| (lease.end, cx.wall_of(lease.expires)));
            let registered = consumer.id().and_then(|id| cx.state.groups().get(&id));
            let (start, is_conflating) = (start_of(consumer), registered.is_some_and(|it| it.conflating));
            standing.readers.push(Reader { group, next: cursor.next, lease, start, is_conflating });
        }
    }
    standing.readers.sort_by(|one, other| one.group.cmp(&other.group));
    standing.unresolved.sort_by_key(|message| (message.offset, message.operation));
    Ok(standing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(next: u64, lease: Option<u64>) -> Reader {
        let lease = lease.map(|end| (Offset(end), WallTime(end)));
        Reader { group: "g".into(), next: Offset(next), lease, start: None, is_conflating: false }
    }

    #[test]
    fn every_message_of_a_stretch_has_the_same_status() {
        let readers = vec![reader(3, Some(5)), reader(8, None), reader(4, Some(11))];
        let standing = Standing { readers, slowest: Offset(3), ..Standing::default() };
        let all: Vec<Status> = (0..15).map(|offset| standing.cursor_status(Offset(offset))).collect();
        assert_eq!(all.iter().filter(|status| **status == Status::Completed).count(), 3);
        assert_eq!(all.iter().filter(|status| **status == Status::Processing).count(), 9);
        assert_eq!(standing.leased_until(Offset(5)), Some(WallTime(11)));
        assert_eq!(standing.read_by(Offset(5)), (1, 3));
        for offset in 0..15_usize {
            let low = usize::try_from(standing.same_down_to(Offset(offset as u64)).0).unwrap_or(0);
            assert!(
                all.iter().skip(low).take(offset + 1 - low).all(|status| Some(status) == all.get(offset))
            );
        }
        assert_eq!(standing.same_down_to(Offset(14)), Offset(12), "a stretch is as long as it can be");
    }
}
