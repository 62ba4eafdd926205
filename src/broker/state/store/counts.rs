//! What the summaries tell the features that would otherwise visit every partition.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use comb_storage::format::delta::StartPolicy;
use comb_storage::format::envelope::KeyId;
use comb_storage::format::table::{Ages, IdSet, Summary, Unread, Zone};
use comb_storage::types::{GroupId, LogTime, PartitionId, QueueId, WallTime};

use super::BATCH;
use super::flush::FAILING_SAMPLE;
use super::summary::{Stored, lower_ages};
use crate::state::State;
use crate::state::consumers::Consumer;

/// About how many partitions one count visits only to find the exact age of the oldest unread message. These are eight
/// zones, or more if little memory makes the zones small.
const REFINED_MAX: u64 = 8 * 4 * BATCH as u64;

/// A position in every partition of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Position {
    /// The first retained message.
    Start,
    /// That of the slowest consumer.
    Slowest,
    Of(Consumer),
}

/// Selects the sums of a position from a zone.
fn selector(summary: &Summary, position: Position) -> impl Fn(&Zone) -> Unread + use<> {
    let reader = summary.readers.iter().position(|reader| match position {
        Position::Of(Consumer::Registered(group)) => reader.group == group,
        Position::Of(Consumer::Subscribed { since, .. }) => {
            (reader.group, reader.start) == (GroupId(0), StartPolicy::From(since))
        }
        Position::Start | Position::Slowest => false,
    });
    move |zone| match position {
        Position::Start => zone.retained,
        Position::Slowest => zone.slowest,
        Position::Of(_) => reader.and_then(|at| zone.readers.get(at)).copied().unwrap_or_default(),
    }
}

/// Which partitions a count must see individually.
#[derive(Debug, Default)]
pub(crate) struct Detail {
    /// Those that may have messages from before this time.
    pub(crate) expired: Option<LogTime>,
    /// Those with the oldest unread message of these consumers.
    pub(crate) oldest: Vec<Consumer>,
    /// This many with the most messages after a position.
    pub(crate) largest: Option<(Position, usize)>,
    /// For each consumer, this many with the highest lag among those where it has lag or a cursor.
    pub(crate) lagging: Vec<(Consumer, usize)>,
    /// Limits `lagging` to partitions with an unread message from this time or earlier.
    pub(crate) unread_since: Option<WallTime>,
}

/// The zones that hold the first `wanted` rows, by descending count and then by id. `rank` gives a zone's highest count
/// and how many rows are certain to have it.
fn top_zones(
    summary: &Summary,
    wanted: usize,
    rank: impl Fn(&Zone) -> Option<(u64, u64)>,
) -> impl Iterator<Item = PartitionId> {
    let ranked = summary.zones.iter().filter(|(_, zone)| zone.counted > 0);
    let mut ranked: Vec<_> = ranked
        .filter_map(|(first, zone)| rank(zone).map(|(most, rows)| (Reverse(most), *first, rows)))
        .collect();
    ranked.sort_unstable();
    // One more row shows that the list is truncated.
    ranked.into_iter().scan(0, move |found, (_, first, rows)| {
        (std::mem::replace(found, *found + rows) <= wanted as u64).then_some(first)
    })
}

fn detailed_zones(summary: &Summary, detail: &Detail) -> BTreeSet<PartitionId> {
    let (mut zones, mut refined) = (BTreeSet::new(), 0);
    for consumer in &detail.oldest {
        let of = selector(summary, Position::Of(*consumer));
        let ages = summary
            .zones
            .iter()
            .filter_map(|(first, zone)| Some((of(zone).oldest?, of(zone).is_oldest_exact, *first)));
        let exact = ages.clone().filter(|(_, is_exact, _)| *is_exact).min();
        let mut older: Vec<_> = ages.filter(|age| exact.is_none_or(|exact| *age < exact)).collect();
        older.sort_unstable();
        for (.., first) in older {
            if refined < REFINED_MAX && zones.insert(first) {
                refined += summary.zones.get(&first).map_or(0, |zone| zone.members);
            }
        }
    }
    let has_expired = |zone: &Zone| zone.ages.message.is_some() && zone.ages.message < detail.expired;
    zones.extend(summary.zones.iter().filter(|(_, zone)| has_expired(zone)).map(|(first, _)| *first));
    if let Some((position, wanted)) = detail.largest {
        let of = selector(summary, position);
        zones.extend(top_zones(summary, wanted, |zone| match of(zone) {
            Unread { most: 0, .. } => Some((0, zone.counted)),
            unread => Some((unread.most, unread.at_most)),
        }));
    }
    for (consumer, wanted) in &detail.lagging {
        let of = selector(summary, Position::Of(*consumer));
        zones.extend(top_zones(summary, *wanted, |zone| match (of(zone), detail.unread_since) {
            (Unread { most: 0, cursors, .. }, None) => (cursors > 0).then_some((0, cursors)),
            (unread, None) => Some((unread.most, unread.at_most)),
            (unread, Some(since)) => (unread.oldest? <= since)
                .then_some((unread.most, if zone.newest <= since { unread.at_most } else { 0 })),
        }));
    }
    zones
}

impl State {
    /// Starts a count of a queue. Returns the partitions to visit; `stored_sum` has the others until the state changes.
    pub(crate) fn begin_count(&mut self, queue: QueueId, detail: &Detail) -> IdSet {
        self.update_summary(queue);
        if let Some(stored) = self.store.queues.get_mut(&queue) {
            stored.reset(detailed_zones(&stored.summary, detail));
            stored.total();
        }
        self.uncounted(queue)
    }

    /// The changed partitions of a queue.
    pub(crate) fn changed_in(&self, queue: QueueId) -> IdSet {
        let Some(all) = self.queues.get(&queue).map(|queue| queue.partitions.ids()) else {
            return IdSet::default();
        };
        if self.store.queues.contains_key(&queue) {
            all.intersection(&self.store.changed)
        } else {
            all.clone()
        }
    }

    /// The partitions of a queue that are not in `stored_sum`.
    pub(crate) fn uncounted(&self, queue: QueueId) -> IdSet {
        let mut ids = self.changed_in(queue);
        self.store.queues.get(&queue).inspect(|stored| ids.add_all(&stored.summary.uncounted));
        ids
    }

    /// Includes every partition of a queue in which a consumer has unread messages.
    pub(crate) fn maybe_unfinished(&mut self, queue: QueueId) -> IdSet {
        self.update_summary(queue);
        let mut ids = self.uncounted(queue);
        let readers = self.store.queues.get(&queue).into_iter().flat_map(|stored| &stored.summary.readers);
        readers.for_each(|reader| ids.add_all(&reader.partitions));
        ids
    }

    pub(crate) fn is_counted(&self, queue: QueueId, id: PartitionId) -> bool {
        self.store
            .queues
            .get(&queue)
            .is_some_and(|it| it.summary.stored.contains(id) && !it.summary.uncounted.contains(id))
    }

    /// The messages after a position in the counted partitions of a queue.
    pub(crate) fn stored_sum(&mut self, queue: QueueId, position: Position) -> Unread {
        self.update_summary(queue);
        let Some(stored) = self.store.queues.get_mut(&queue) else { return Unread::default() };
        selector(&stored.summary, position)(stored.total())
    }

    /// The spans of those partitions.
    pub(crate) fn stored_spans(&mut self, queue: QueueId) -> u64 {
        self.store.queues.get_mut(&queue).map_or(0, |stored| stored.total().spans)
    }

    /// Whether a group is known to have a cursor in a stored partition.
    pub(crate) fn has_stored_cursor(&self, queue: QueueId, group: GroupId) -> bool {
        self.store.queues.get(&queue).is_some_and(|stored| {
            let of = selector(&stored.summary, Position::Of(Consumer::Registered(group)));
            stored.summary.zones.values().any(|zone| of(zone).cursors > 0)
        })
    }

    /// The partitions that entered or left `stored_sum` since the last call. `None` if the queue has no summary.
    pub(crate) fn take_recounted(&mut self, queue: QueueId) -> Option<Option<IdSet>> {
        self.update_summary(queue);
        Some(self.store.queues.get_mut(&queue)?.recounted.replace(IdSet::default()))
    }

    /// Includes every stored partition in which a group has unread messages.
    pub(crate) fn stored_work(&mut self, queue: QueueId, group: GroupId) -> Option<&IdSet> {
        self.update_summary(queue);
        let readers = &self.store.queues.get(&queue)?.summary.readers;
        readers
            .iter()
            .find(|reader| reader.group == group)
            .map(|reader| &reader.partitions)
            .filter(|ids| !ids.is_empty())
    }

    /// If a partition is cold and counted, a time after which it was not pushed to.
    pub(crate) fn cold_since(&self, queue: QueueId, id: PartitionId) -> Option<WallTime> {
        let zones = &self.store.queues.get(&queue)?.summary.zones;
        let is_known = self.resident(id).is_none() && self.is_counted(queue, id);
        is_known.then(|| Some(zones.range(..=id).next_back()?.1.newest))?
    }

    /// The encrypted messages of stored partitions.
    pub(crate) fn stored_keys(&self) -> impl Iterator<Item = (QueueId, KeyId, u64)> {
        let queues = self.store.queues.iter();
        queues.flat_map(|(queue, stored)| {
            stored.summary.keys.iter().map(|(key, messages)| (*queue, *key, *messages))
        })
    }

    /// The zone after this one, by queue and first id, with its ages.
    pub(crate) fn zone_after(
        &mut self,
        (mut queue, mut first): (QueueId, PartitionId),
    ) -> Option<((QueueId, PartitionId), Ages)> {
        loop {
            self.update_summary(queue);
            let zones = self
                .store
                .queues
                .get(&queue)
                .map(|stored| stored.summary.zones.range(PartitionId(first.0 + 1)..));
            if let Some((first, zone)) = zones.into_iter().flatten().next() {
                return Some(((queue, *first), zone.ages));
            }
            (queue, first) = (*self.store.queues.range(QueueId(queue.0 + 1)..).next()?.0, PartitionId(0));
        }
    }

    /// A sample of each queue's stored partitions that have failures.
    pub(crate) fn stored_failing(&self) -> impl Iterator<Item = PartitionId> {
        let sample = self.store.queues.values().flat_map(|stored| stored.failing.iter().take(FAILING_SAMPLE));
        sample.filter(|id| !self.store.is_unreadable(*id)).take(BATCH)
    }

    /// The stored partitions of a queue that may have messages from before this time.
    pub(crate) fn stored_older(&self, queue: QueueId, cutoff: LogTime) -> impl Iterator<Item = PartitionId> {
        self.store.queues.get(&queue).into_iter().flat_map(move |Stored { summary, .. }| {
            let zones = summary
                .zones
                .iter()
                .filter(move |(_, zone)| zone.ages.message.is_some_and(|age| age < cutoff));
            zones.flat_map(|(first, zone)| summary.nonempty.within(*first..PartitionId(zone.last.0 + 1)))
        })
    }

    /// The members of a zone. Its ages become exact again if each is passed to `note_swept` before `end_zone_sweep`.
    pub(crate) fn begin_zone_sweep(&mut self, (queue, first): (QueueId, PartitionId)) -> IdSet {
        let Some(stored) = self.store.queues.get_mut(&queue) else { return IdSet::default() };
        stored.sweep = Some((first, Ages::default()));
        let mut range = IdSet::default();
        stored.summary.zones.get(&first).inspect(|zone| range.insert_range(first..=zone.last));
        range.intersection(&stored.summary.stored)
    }

    /// Returns whether the partition is still stored.
    pub(crate) fn note_swept(&mut self, queue: QueueId, id: PartitionId) -> bool {
        self.update_summary(queue);
        let ages = self
            .resident(id)
            .filter(|partition| partition.is_stored)
            .map(|partition| self.share(partition).ages);
        let Some(stored) = self.store.queues.get_mut(&queue).filter(|it| it.summary.stored.contains(id))
        else {
            return false;
        };
        match (ages, &mut stored.sweep) {
            (Some(ages), Some((_, lowest))) => lower_ages(lowest, ages),
            // It could not be loaded.
            _ => stored.sweep = None,
        }
        true
    }

    pub(crate) fn end_zone_sweep(&mut self, queue: QueueId) {
        if let Some(stored) = self.store.queues.get_mut(&queue)
            && let Some((first, ages)) = stored.sweep.take()
            && let Some(zone) = stored.summary.zones.get_mut(&first)
        {
            zone.ages = ages;
        }
    }
}
