//! Every kind of state that a queue has, for the tools that copy only some of it.
//!
//! `backup`, `restore` and `salvage` copy all records. `export` and `replay` name each part that they do not copy. A
//! test assigns every kind of record to a part or to the log as a whole, so a new kind cannot be left out unnoticed.

use std::sync::Arc;

use comb_storage::enum_table;
use comb_storage::format::attribute::{
    Audience, FIELDS, FormerCounts, FormerName, GroupControls, Owner, PolicyDefinition, Predecessors,
};
use comb_storage::format::delta::StartPolicy;
use comb_storage::format::row::Space;
use comb_storage::format::stream::{QUERIES, Query};
use comb_storage::format::timer::{Timer, row_key, schedule_key};
use comb_storage::types::{Offset, PartitionId, QueueOptions, WallTime};

use super::registration::targets;
use super::{Queue, State};
use crate::auth::QueueScope;

enum_table! {
    /// A part of the state of a queue.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum QueuePart {
        /// The retained messages.
        Messages => "message",
        /// Timers and delayed messages.
        Timers => "timer",
        /// Recurring schedules.
        Schedules => "schedule",
        /// The options and labels that differ from their defaults.
        Options => "queue option",
        /// The policies that match its name.
        Policies => "team policy",
        /// The groups that read it or have subscribed to it, with their cursors, leases and retries.
        Groups => "consumer group",
        /// The subscriptions by namespace or task that cover it, and also the queues that are created later.
        Subscriptions => "subscription",
        /// The groups and schedules that are paused.
        Pauses => "pause",
        /// The groups that have a rate or concurrency limit.
        Limits => "group limit",
        /// The reserved names of renamed groups.
        FormerNames => "former group name",
        /// Dead letters.
        DeadLetters => "dead letter",
        /// The marks of messages that were replayed to one group only.
        Audiences => "replay to one group",
        /// Contracts, with their operations and evidence.
        Contracts => "contract",
        /// The stream queries that read it, with their state.
        Streams => "stream",
        /// Traces of its messages.
        Traces => "trace",
        /// The earlier values of `autoPartitions`, under which deduplication still looks for transaction ids.
        FormerCounts => "earlier value of autoPartitions",
        /// The transaction ids of removed messages, which still make a push a duplicate.
        RemovedIds => "removed message's id",
    }

    /// All parts.
    pub const ALL;
    /// What reports call one of its items.
    pub fn noun(self) -> &'static str;
}

/// Whether a policy with these patterns applies to a queue.
#[must_use]
pub fn is_matched(patterns: &[&str], queue: &str) -> bool {
    QueueScope::new(patterns).contains(queue)
}

/// The start of the keys of a queue's timers in [`Space::Timers`].
#[must_use]
pub fn timer_prefix(queue: &str) -> Vec<u8> {
    row_key(queue, "")
}

/// The name and start of each group that reads a queue or has subscribed to it.
#[must_use]
pub fn groups_of(state: &State, queue: &Queue) -> Vec<(Arc<str>, StartPolicy)> {
    state.consumers(queue).filter_map(|consumer| state.describe(consumer)).collect()
}

/// The number of this log's shard, if it is part of a sharded deployment.
#[must_use]
pub fn own_shard(state: &State) -> Option<u64> {
    state.assignment().map(|own| own.shard.into())
}

/// The other shards of this log's deployment that can hold messages of a queue.
#[must_use]
pub fn other_shards(state: &State, queue: &str) -> Vec<u8> {
    let Some(own) = state.assignment() else { return Vec::new() };
    own.map.shards_of(queue).iter().copied().filter(|shard| *shard != own.shard).collect()
}

/// Whether a loaded partition is known to have the name of a removed one. That is recorded only for deduplication.
#[must_use]
pub fn has_reused_name(state: &State, partition: PartitionId) -> bool {
    state.attributes.get::<Predecessors>(Owner::Partition(partition)).is_some()
}

/// When the pause of a group in a queue ends, which is `u64::MAX` if it lasts until the group is resumed.
#[must_use]
pub fn pause_end(state: &State, queue: &Queue, group: &str) -> Option<WallTime> {
    let mut controls = state.attributes.of::<GroupControls>(Owner::Queue(queue.id));
    let pause = controls.find(|(_, it)| *it.group == *group)?.1.pause.as_ref()?;
    Some(pause.until.unwrap_or(WallTime(u64::MAX)))
}

/// The messages of a loaded partition from `next` on that are recorded as lost.
#[must_use]
pub fn lost_from(state: &State, partition: PartitionId, next: Offset) -> u64 {
    let marks = state.audiences(partition, Offset(0)..Offset(u64::MAX));
    let lost = marks.filter(|(_, group)| *group == super::audiences::NOBODY);
    lost.map(|(range, _)| range.end.0.saturating_sub(range.start.max(next).0)).sum()
}

impl QueuePart {
    /// The number of its items in a queue, or `None` if counting them would need the segments.
    #[must_use]
    pub fn count(self, state: &State, name: &str) -> Option<u64> {
        let queue = state.queue_named(name);
        let controls = || {
            let all = queue.into_iter().flat_map(|queue| state.attributes.of(Owner::Queue(queue.id)));
            all.map(|(_, controls): (_, &GroupControls)| controls)
        };
        // A partition with a trace or a mark is always in memory.
        let is_own = |id: PartitionId| state.resident(id).zip(queue).is_some_and(|(it, q)| it.queue == q.id);
        let count = match self {
            QueuePart::Messages | QueuePart::RemovedIds => return None,
            QueuePart::Timers => state.rows(Space::Timers).scan(&timer_prefix(name), None).count(),
            QueuePart::Schedules => state.rows(Space::Timers).scan(&schedule_key(name, ""), None).count(),
            QueuePart::FormerCounts => {
                queue.map_or(0, |queue| state.attributes.of::<FormerCounts>(Owner::Queue(queue.id)).count())
            }
            QueuePart::Options => queue.map_or(0, changed_options),
            QueuePart::Policies => {
                let policies = state.attributes.of::<PolicyDefinition>(Owner::Log);
                policies.filter(|(_, it)| it.patterns.iter().any(|it| is_matched(&[it], name))).count()
            }
            QueuePart::Groups => queue.map_or(0, |queue| state.consumers(queue).count()),
            QueuePart::Subscriptions => queue.map_or(0, |queue| {
                let [_, filters @ ..] = targets(state.log, queue);
                state.subscriptions.keys().filter(|it| filters.contains(&it.wanted)).count()
            }),
            QueuePart::Pauses => {
                let prefix = schedule_key(name, "");
                let schedules = state.rows(Space::Timers).scan(&prefix, None);
                let rules =
                    schedules.filter_map(|row| Timer::decode(row.key(), row.value()).ok()?.recurrence);
                controls().filter(|it| it.pause.is_some()).count() + rules.filter(|it| it.is_paused).count()
            }
            QueuePart::Limits => {
                controls().filter(|it| it.limits.millirate.or(it.limits.concurrency).is_some()).count()
            }
            QueuePart::FormerNames => {
                let is_group = |group: &str| queue.is_some_and(|queue| queue.groups.contains_key(group));
                let names = state.attributes.of::<FormerName>(Owner::Log);
                names.filter(|(_, it)| it.queue == name || (it.queue.is_empty() && is_group(&it.to))).count()
            }
            QueuePart::DeadLetters => {
                let groups = queue.into_iter().flat_map(|queue| state.groups_with_letters(Some(queue.id)));
                groups.map(|group| group.letters as usize).sum()
            }
            QueuePart::Audiences => {
                let marks = state.attributes.range::<Audience>(..);
                marks.filter(|(key, _)| key.owner.partition().is_some_and(is_own)).count()
            }
            QueuePart::Contracts => {
                let groups = queue.into_iter().flat_map(|queue| queue.groups.values());
                groups.filter(|group| state.ledger.contract(**group).is_some()).count()
            }
            QueuePart::Streams => {
                let rows = state.rows(Space::Streams).scan(QUERIES, None);
                rows.filter(|row| Query::decode(row.value()).is_ok_and(|query| query.source == name)).count()
            }
            QueuePart::Traces => {
                state.traces.after(None).filter(|(_, it)| is_own(it.def().partition)).count()
            }
        };
        Some(count as u64)
    }
}

/// The only group that receives a message, if it was replayed to one group.
#[must_use]
pub fn only_recipient(state: &State, partition: PartitionId, offset: Offset) -> Option<&str> {
    state.audience_at(partition, offset).map(|(_, group)| group)
}

fn changed_options(queue: &Queue) -> usize {
    let defaults = [QueueOptions::configured(), QueueOptions::created_on_use()];
    let changed = FIELDS.iter().filter(|field| defaults.iter().all(|it| (field.differs)(it, &queue.options)));
    changed.count() + usize::from(!queue.namespace.is_empty()) + usize::from(!queue.task.is_empty())
}

#[cfg(test)]
mod tests {
    use comb_storage::format::attribute::kind_names;
    use comb_storage::format::delta::Delta;

    use super::*;

    /// The attributes that describe the log or the daemon, or queues that are deleted or not stored.
    const OF_NO_QUEUE: &str = "deletedEncrypted downtime ephemeralQueue erasure historySince label lookupPeriod \
        manifestPart partitionTable peerAuthorities powerCut previousCommit runs shardHistory shardMap spans \
        steadyClock subscriptionIdle timeline timerClock";

    fn attributes(part: QueuePart) -> &'static str {
        match part {
            QueuePart::Messages => "keyChange firstOffset copyProgress droppedUntil",
            QueuePart::Options => {
                "queuePolicy dispatchOptions completedBytes partitionIdle ownOptions keyRequired suspendedExpiry"
            }
            QueuePart::Policies => "teamPolicy",
            QueuePart::Groups => {
                "retries isolation postponed suspects excused failureHistory positionMetadata"
            }
            QueuePart::Subscriptions => "subscriber",
            QueuePart::Pauses => "groupControls",
            QueuePart::Limits => "rateUsed",
            QueuePart::FormerNames => "formerName",
            QueuePart::Audiences => "audience",
            QueuePart::Contracts => {
                "contractVersion contractOptions idOrigin lost_interval restoredTimers undelivered unroutedIds"
            }
            QueuePart::Streams => "streamGate",
            QueuePart::RemovedIds => "predecessors tombstonesUntil idTimes deletedAt",
            QueuePart::FormerCounts => "formerCounts",
            QueuePart::Timers | QueuePart::Schedules | QueuePart::DeadLetters | QueuePart::Traces => "",
        }
    }

    /// This and the next function stop compiling when a kind is added.
    fn part_of_delta(delta: &Delta<'_>) -> Option<QueuePart> {
        Some(match delta {
            Delta::Queue(_) | Delta::QueueDeleted(_) => QueuePart::Options,
            Delta::Partition(_) | Delta::PartitionStart { .. } | Delta::PartitionDeleted(_) => {
                QueuePart::Messages
            }
            Delta::Group(_) | Delta::GroupDeleted(_) | Delta::Cursor(_) => QueuePart::Groups,
            Delta::Subscribed { .. } | Delta::Unsubscribed { .. } => QueuePart::Subscriptions,
            Delta::DeadLetter(_) | Delta::DeadLetterRemoved(_) => QueuePart::DeadLetters,
            Delta::Trace(_) | Delta::TracesGone(_) => QueuePart::Traces,
            Delta::Ledger(_) => QueuePart::Contracts,
            Delta::NextIds { .. } | Delta::SegmentsDropped { .. } => return None,
        })
    }

    fn parts_of_rows(space: Space) -> &'static [QueuePart] {
        match space {
            Space::KeyValue => &[],
            Space::Timers => &[QueuePart::Timers, QueuePart::Schedules],
            Space::Streams => &[QueuePart::Streams],
        }
    }

    #[test]
    fn every_kind_of_record_belongs_to_a_part_or_to_no_queue() {
        let lists = QueuePart::ALL.map(attributes).into_iter().chain([OF_NO_QUEUE]);
        let mut listed: Vec<_> = lists.flat_map(str::split_whitespace).collect();
        let mut known: Vec<_> = kind_names().collect();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known, "add a new kind to a part, which `export` and `replay` then report");
        assert_eq!(
            part_of_delta(&Delta::TracesGone(comb_storage::types::WallTime(0))),
            Some(QueuePart::Traces)
        );
        assert_eq!(Space::ALL.iter().flat_map(|space| parts_of_rows(*space)).count(), 3);
    }
}
