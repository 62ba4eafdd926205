//! How far the consumer groups got in one partition, and what that makes of its messages.
//!
//! Messages are counted by `survey` in the same way: what the slowest group has not read is pending, or processing while
//! a live lease is over it. A group that has not met the partition counts with the place where it would begin.
//!
//! Must not: change anything.

use std::sync::Arc;

use crate::broker::staging::Staging;
use crate::broker::state::cursors::live_lease;
use crate::broker::state::ledger::unresolved::Unresolved;
use crate::broker::state::{Partition, Queue};
use crate::format::delta::StartPolicy;
use crate::index::Lookup;
use crate::sorted::SharedSort as _;
use crate::types::{DeadLetterId, Offset, QUEUE_MODE_GROUP, WallTime};

/// What became of a message so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Status {
    /// A group has yet to read it.
    Pending,
    /// A live lease is over it.
    Processing,
    /// Every group read it.
    Completed,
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
    pub(crate) first_start: Option<WallTime>,
    /// Passed messages whose operation is parked, by offset.
    unresolved: Vec<Unresolved>,
    /// For a single message: its dead letters by group, oldest first.
    pub(crate) letters: Vec<(Arc<str>, DeadLetterId)>,
}

impl Standing {
    /// What became of a message, dead letters aside.
    #[must_use]
    pub fn status(&self, offset: Offset) -> Status {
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
    pub(crate) fn unresolved(&self, offset: Offset) -> impl Iterator<Item = &Unresolved> {
        let first = self.unresolved.partition_point(|message| message.offset < offset);
        self.unresolved.iter().skip(first).take_while(move |message| message.offset == offset)
    }

    /// Whether a group has finished with a message.
    pub(crate) fn is_consumed_by(&self, reader: &Reader, offset: Offset) -> bool {
        reader.next > offset && self.unresolved(offset).all(|message| message.group != reader.group)
    }

    /// The status of a single message in one group, if that group reads it.
    pub(crate) fn status_in(&self, group: &str, offset: Offset) -> Option<Status> {
        let reader = self.readers.iter().find(|reader| *reader.group == *group)?;
        Some(
            match (self.is_consumed_by(reader, offset), reader.leased_until(offset), self.letter_in(group)) {
                (true, _, Some(_)) => Status::DeadLetter,
                (true, _, None) => Status::Completed,
                (false, Some(_), _) => Status::Processing,
                (false, None, _) => Status::Pending,
            },
        )
    }

    /// The newest dead letter of a single message in one group.
    pub(crate) fn letter_in(&self, group: &str) -> Option<DeadLetterId> {
        self.letters.iter().rfind(|(name, _)| **name == *group).map(|(_, id)| *id)
    }

    /// Leaves out the other groups, for a message that was replayed to one group.
    pub(super) fn restrict_to(&mut self, group: &str) {
        self.readers.retain(|reader| *reader.group == *group);
        self.slowest = self.readers.first().map_or(self.slowest, |reader| reader.next);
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

/// How far the groups of a queue got in a partition.
///
/// # Errors
/// What has to be looked up first.
pub(super) fn standing_of(
    cx: &Staging<'_>,
    queue: &Queue,
    partition: &Partition,
) -> Result<Standing, Lookup> {
    let mut standing = Standing { slowest: cx.state.first_needed(queue, partition)?, ..Standing::default() };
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
            standing.readers.push(Reader { group, next: cursor.next, lease });
        }
    }
    standing.readers.shared_sort_by(|one, other| one.group.cmp(&other.group));
    standing.unresolved.shared_sort_by_key(|message| (message.offset, message.operation));
    Ok(standing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(next: u64, lease: Option<u64>) -> Reader {
        Reader { group: "g".into(), next: Offset(next), lease: lease.map(|end| (Offset(end), WallTime(end))) }
    }

    #[test]
    fn every_message_of_a_stretch_has_the_same_status() {
        let readers = vec![reader(3, Some(5)), reader(8, None), reader(4, Some(11))];
        let standing = Standing { readers, slowest: Offset(3), ..Standing::default() };
        let all: Vec<Status> = (0..15).map(|offset| standing.status(Offset(offset))).collect();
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
