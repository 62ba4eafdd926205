//! Who still needs a message: the one rule behind retention, lag, message status and the lifetime of ids.
//!
//! A group needs every message from the offset at which its next pop would start. That includes partitions in which
//! it has no cursor yet, and queues in which it is not registered yet but which one of its subscriptions covers.

use std::ops::Range;
use std::sync::Arc;

use super::subscriptions::targets;
use super::{Partition, Queue, State};
use crate::format::attribute::delivery::Subscriber;
use crate::format::delta::{CursorState, StartPolicy};
use crate::format::subscription::{Subscription, group_hash};
use crate::index::{Lookup, RUNS_PER_LOOKUP};
use crate::types::{GroupId, Offset, WallTime};

/// Shown for a subscription from format version 1, which stored no name, until its group pops again.
const UNKNOWN_NAME: &str = "(unknown)";

/// A consumer group that receives the messages of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::broker) enum Consumer {
    Registered(GroupId),
    /// Its next pop registers it, starting at `since`.
    Subscribed {
        subscription: Subscription,
        since: WallTime,
    },
}

impl Consumer {
    /// Its id, if it is registered.
    pub(in crate::broker) fn id(self) -> Option<GroupId> {
        if let Consumer::Registered(id) = self { Some(id) } else { None }
    }
}

impl State {
    /// Every group that receives the messages of a queue.
    pub(in crate::broker) fn consumers(&self, queue: &Queue) -> impl Iterator<Item = Consumer> {
        queue.groups.values().copied().map(Consumer::Registered).chain(self.subscribers(queue))
    }

    /// Those of them that are not registered in it yet.
    pub(super) fn subscribers(&self, queue: &Queue) -> Vec<Consumer> {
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
    pub(in crate::broker) fn describe(&self, consumer: Consumer) -> Option<(Arc<str>, StartPolicy)> {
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
    pub(in crate::broker) fn position(
        &self,
        partition: &Partition,
        consumer: Consumer,
    ) -> Result<CursorState, Lookup> {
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
    pub(in crate::broker) fn first_needed(
        &self,
        queue: &Queue,
        partition: &Partition,
    ) -> Result<Offset, Lookup> {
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
}
