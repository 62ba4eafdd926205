//! Who still needs a message: the one rule behind retention, lag, message status and the lifetime of ids.
//!
//! A group needs every message from the offset at which its next pop would start. That includes partitions in which
//! it has no cursor yet, and queues in which it is not registered yet but which one of its subscriptions covers.
//!
//! The offset at which a group starts in a partition without a cursor is its *seed*. An entry of `State::seeds` equals
//! the result of its index lookup, so dropping it changes no response.

use std::ops::Range;
use std::sync::Arc;

use comb_storage::format::attribute::Subscriber;
use comb_storage::format::delta::{CursorState, StartPolicy};
use comb_storage::format::run::RunHeader;
use comb_storage::format::subscription::{Subscription, group_hash};
use comb_storage::index::{Lookup, RUNS_PER_LOOKUP};
use comb_storage::types::{GroupId, Offset, PartitionId, WallTime};

use super::registration::targets;
use super::{Group, Partition, Queue, State};

/// Shown for a subscription from format version 1, which stored no name, until its group pops again.
const UNKNOWN_NAME: &str = "(unknown)";

/// A consumer group that receives the messages of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Consumer {
    Registered(GroupId),
    /// Its next pop registers it, starting at `since`.
    Subscribed {
        subscription: Subscription,
        since: WallTime,
    },
}

impl Consumer {
    /// Its id, if it is registered.
    pub(crate) fn id(self) -> Option<GroupId> {
        if let Consumer::Registered(id) = self { Some(id) } else { None }
    }
}

impl State {
    /// Every group that receives the messages of a queue.
    pub(crate) fn consumers(&self, queue: &Queue) -> impl Iterator<Item = Consumer> {
        queue.groups.values().copied().map(Consumer::Registered).chain(self.subscribers(queue))
    }

    /// Those of them that are not registered in it yet.
    fn subscribers(&self, queue: &Queue) -> Vec<Consumer> {
        if self.attributes.count::<Subscriber>() == 0 || queue.name.is_empty() {
            return Vec::new();
        }
        let targets = targets(self.log, queue);
        let candidates = targets.into_iter().flat_map(|wanted| {
            let key = |group| Subscriber::key(Subscription { group, wanted });
            self.attributes.range::<Subscriber>(key(0)..=key(u64::MAX))
        });
        let unregistered = candidates.filter_map(|(key, subscriber)| {
            let candidate = Subscriber::subscription(key);
            let is_registered = if subscriber.group.is_empty() {
                queue.groups.keys().any(|name| group_hash(self.log, name) == candidate.group)
            } else {
                queue.groups.contains_key(&subscriber.group)
            };
            // A reserved name cannot read this queue, so it must not hold its messages.
            if is_registered || self.renamed_to(&queue.name, &subscriber.group).is_some() {
                return None;
            }
            // A group with several subscriptions is listed once, under the one that applies.
            let (since, subscription) = self.applicable_subscription(candidate.group, targets, queue)?;
            (subscription == candidate).then_some(Consumer::Subscribed { subscription, since })
        });
        unregistered.collect()
    }

    /// A consumer's name and start position.
    pub(crate) fn describe(&self, consumer: Consumer) -> Option<(Arc<str>, StartPolicy)> {
        match consumer {
            Consumer::Registered(id) => {
                self.groups.get(&id).map(|group| (Arc::clone(&group.name), group.start))
            }
            Consumer::Subscribed { subscription, since } => {
                let name = &self.attributes.get::<Subscriber>(Subscriber::key(subscription))?.group;
                Some((
                    if name.is_empty() { UNKNOWN_NAME.into() } else { Arc::clone(name) },
                    StartPolicy::From(since),
                ))
            }
        }
    }

    /// The cursor from which a consumer's next pop reads. A deleted group needs nothing, so it is at the end.
    pub(crate) fn position(&self, partition: &Partition, consumer: Consumer) -> Result<CursorState, Lookup> {
        let next = match consumer {
            Consumer::Registered(id) => match self.groups.get(&id) {
                Some(group) => return self.cursor_or_seed(partition, group),
                None => partition.next,
            },
            Consumer::Subscribed { since, .. } if since > partition.last_created => partition.next,
            Consumer::Subscribed { since, .. } => {
                match self.index.first_created_from(partition.id, &partition.spans, since, partition.next) {
                    Err(Lookup::Created { segment, base, .. }) if self.index.is_unreadable(segment) => base,
                    Err(Lookup::Created { base, end, .. }) => {
                        self.skip_before(partition, base..end, since)?
                    }
                    found => found?,
                }
            }
        };
        Ok(CursorState { next: next.max(partition.start), ..CursorState::default() })
    }

    /// Skips the runs of a span that were created before a time. An unregistered group has no seed to remember the
    /// result, so this reads only what one lookup returns, and can stop too early but never too late.
    fn skip_before(
        &self,
        partition: &Partition,
        span: Range<Offset>,
        time: WallTime,
    ) -> Result<Offset, Lookup> {
        let mut next = span.start;
        let mut runs = self.runs(partition, next).take(RUNS_PER_LOOKUP as usize);
        while next < span.end
            && let Some(run) = runs.next().transpose()?.filter(|run| run.created < time)
        {
            next = run.end();
        }
        Ok(next)
    }

    /// The lowest offset that any consumer needs. A queue without registered groups keeps everything for the first.
    pub(crate) fn first_needed(&self, queue: &Queue, partition: &Partition) -> Result<Offset, Lookup> {
        if queue.groups.is_empty() {
            return Ok(partition.start);
        }
        let mut lowest = Ok(partition.next);
        for consumer in self.consumers(queue) {
            match self.position(partition, consumer) {
                Ok(cursor) if cursor.next <= partition.start => return Ok(partition.start),
                Ok(cursor) => lowest = lowest.map(|lowest| lowest.min(cursor.next)),
                Err(lookup) => lowest = Err(lookup),
            }
        }
        lowest
    }

    /// The cursor of a group in a partition: the stored one, or where the group's policy makes it begin.
    ///
    /// # Errors
    /// What has to be looked up first; the answer goes to `seeds`.
    pub fn cursor_or_seed(&self, partition: &Partition, group: &Group) -> Result<CursorState, Lookup> {
        let key = (partition.id, group.id);
        if let Some(cursor) = self.cursors.get(&key) {
            let mut cursor = cursor;
            cursor.next = cursor.next.max(partition.start);
            return Ok(cursor);
        }
        let next = match group.start {
            StartPolicy::All => partition.start,
            // The usual case: a group that begins at new messages, and none came.
            StartPolicy::From(time) if time > partition.last_created => partition.next,
            StartPolicy::From(time) => match self.seeds.get(&key) {
                Some(seed) => *seed,
                None => {
                    self.index.first_created_from(partition.id, &partition.spans, time, partition.next)?
                }
            },
        };
        Ok(CursorState { next: next.max(partition.start), ..CursorState::default() })
    }

    /// Takes in where groups of a partition that begin at this time begin.
    pub fn seed(&mut self, partition: PartitionId, time: WallTime, offset: Offset) {
        let queue = self.resident(partition).and_then(|partition| self.queues.get(&partition.queue));
        for group in queue.into_iter().flat_map(|queue| queue.groups.values()) {
            let begins = self.groups.get(group).is_some_and(|group| group.start == StartPolicy::From(time));
            if begins && !self.cursors.contains_key(&(partition, *group)) {
                self.seeds.insert((partition, *group), offset);
            }
        }
    }

    /// Remembers the groups for which a pushed run is the partition's first message. Afterwards only an index file
    /// could tell that the earlier messages precede their start. `previous` is the partition's last timestamp before it.
    pub(super) fn seed_at_push(&mut self, run: &RunHeader, previous: WallTime) {
        let partition = self.partitions.get(&run.partition).filter(|it| it.is_shared());
        let Some((partition, queue)) = partition.and_then(|it| Some((it, self.queues.get(&it.queue)?)))
        else {
            return;
        };
        for group in queue.groups.values().filter_map(|group| self.groups.get(group)) {
            let key = (run.partition, group.id);
            if let StartPolicy::From(time) = group.start
                && (previous < time && time <= run.created)
                && !self.cursors.contains_key(&key)
                && !self.index.is_resident(&partition.spans, Offset(run.base.0 - 1), None)
            {
                self.seeds.insert(key, run.base);
            }
        }
    }
}
