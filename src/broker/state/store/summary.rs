//! Keeps the summary of a queue's stored partitions.
//!
//! A partition's share depends only on its row and on `Summary::readers`, so the same share is added and later removed.
//! When a change of the groups makes the sums of a zone unknown, its members become *uncounted*. Walks then visit them
//! one by one, and each is counted again when it is evicted.

use std::collections::BTreeMap;

use comb_storage::format::delta::StartPolicy;
use comb_storage::format::envelope::KeyId;
use comb_storage::format::table::{Ages, GroupWork, IdSet, Summary, Unread, Zone};
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId};
use smallvec::SmallVec;

use crate::state::{Partition, State};

/// A summary and what is derived from it.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) summary: Summary,
    groups_version: Option<u64>,
    /// The sums over all zones; see `Stored::total`.
    total: Option<Zone>,
    /// Partitions that entered or left the sums, once `maxBacklog` has asked for them.
    pub(super) recounted: Option<IdSet>,
    /// The members that were stored with a `FailureHistory` since the start.
    pub(super) failing: IdSet,
    /// The zone that retention is visiting, and the ages that it will have afterwards.
    pub(super) sweep: Option<(PartitionId, Ages)>,
    /// The highest group that was removed. Replay can bring back one that a checkpoint lacks, and rows have its cursors.
    last_removed: GroupId,
}

/// What one partition adds to a summary.
pub(super) struct Share {
    is_countable: bool,
    spans: u64,
    retained: Unread,
    slowest: Unread,
    readers: SmallVec<[Unread; 2]>,
    pub(super) ages: Ages,
    keys: SmallVec<[(KeyId, u64); 1]>,
}

pub(super) fn earlier<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    one.into_iter().chain(other).min()
}

pub(super) fn lower_ages(ages: &mut Ages, other: Ages) {
    ages.message = earlier(ages.message, other.message);
    ages.consumed = earlier(ages.consumed, other.consumed);
    ages.empty = earlier(ages.empty, other.empty);
}

fn add_unread(sum: &mut Unread, part: &Unread) {
    sum.messages += part.messages;
    sum.bytes += part.bytes;
    sum.partitions += part.partitions;
    sum.cursors += part.cursors;
    sum.advanced += part.advanced;
    if part.most > sum.most {
        (sum.most, sum.at_most) = (part.most, 0);
    }
    sum.at_most += if part.most == sum.most { part.at_most } else { 0 };
    if part.oldest.is_some() && earlier(sum.oldest, part.oldest) == part.oldest {
        (sum.oldest, sum.is_oldest_exact) = (part.oldest, part.is_oldest_exact);
    }
}

fn remove_unread(sum: &mut Unread, part: &Unread) {
    sum.messages -= part.messages;
    sum.bytes -= part.bytes;
    sum.partitions -= part.partitions;
    sum.cursors -= part.cursors;
    sum.advanced -= part.advanced;
    sum.at_most = sum.at_most.saturating_sub(if part.most == sum.most { part.at_most } else { 0 });
    sum.is_oldest_exact &= part.oldest != sum.oldest;
    if sum.messages == 0 {
        *sum = Unread { cursors: sum.cursors, advanced: sum.advanced, ..Unread::default() };
    }
}

fn apply(
    zone: &mut Zone,
    [retained, slowest]: [&Unread; 2],
    readers: &[Unread],
    change: fn(&mut Unread, &Unread),
) {
    change(&mut zone.retained, retained);
    change(&mut zone.slowest, slowest);
    zone.readers.iter_mut().zip(readers).for_each(|(sum, part)| change(sum, part));
}

fn subtract<K: Ord>(counts: &mut BTreeMap<K, u64>, key: K, amount: u64) {
    if let Some(count) = counts.get_mut(&key) {
        *count -= amount;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

/// The messages of a partition from an offset on. The bytes of a span that is read in part are estimated.
fn unread(partition: &Partition, next: Offset) -> Unread {
    let messages = partition.next.0.saturating_sub(next.0);
    let bytes = partition.spans.from(next).map(|span| {
        let bytes = span.stored_bytes().unwrap_or(0);
        if next <= span.base { bytes } else { bytes - bytes * (next.0 - span.base.0) / span.messages() }
    });
    let first = partition.spans.holding(next);
    Unread {
        messages,
        bytes: bytes.sum(),
        partitions: (messages > 0).into(),
        most: messages,
        at_most: (messages > 0).into(),
        oldest: if messages == 1 {
            Some(partition.last_created)
        } else {
            first.map(|span| span.first_created)
        },
        // A span that retention has cut keeps its time.
        is_oldest_exact: messages == 1 || next == Offset(0),
        ..Unread::default()
    }
}

impl State {
    /// The share of a resident partition in the summary of its queue, whose readers must be current.
    pub(super) fn share(&self, partition: &Partition) -> Share {
        let readers =
            self.store.queues.get(&partition.queue).map_or(&[][..], |stored| &stored.summary.readers);
        let (first, mut lowest) = (partition.spans.iter().next(), partition.next);
        let mut is_countable = partition.spans.iter().all(|span| span.stored_bytes().is_some());
        let readers = readers.iter().map(|reader| {
            let cursor = self.cursors.get(&(partition.id, reader.group));
            let due = cursor.and_then(|cursor| self.postponed_until(partition, reader.group, &cursor));
            let cursor = cursor.map(|cursor| cursor.next);
            let next = match (cursor, reader.start) {
                (Some(next), _) => next.max(partition.start),
                (None, StartPolicy::All) => partition.start,
                (None, StartPolicy::From(time)) if time > partition.last_created => partition.next,
                (None, StartPolicy::From(time)) => {
                    // Only an index file knows a position in the middle.
                    is_countable &= first.is_none_or(|span| time <= span.first_created)
                        || partition.next == partition.start.next();
                    partition.start
                }
            };
            lowest = lowest.min(next);
            let unread = unread(partition, next);
            Unread {
                cursors: cursor.is_some().into(),
                advanced: (cursor.is_some() && next > Offset(0)).into(),
                oldest: unread.oldest.map(|pushed| due.unwrap_or(pushed)),
                ..unread
            }
        });
        let readers: SmallVec<[Unread; 2]> = readers.collect();
        // Log time advances no faster than wall time.
        let message = first.map(|span| match span.messages() {
            1 => span.last_logged,
            _ => {
                let since_first = partition.last_created.0.saturating_sub(span.first_created.0);
                span.last_logged.min(LogTime(partition.last_logged.0.saturating_sub(since_first)))
            }
        });
        let consumed = message.filter(|_| !readers.is_empty() && (lowest > partition.start || !is_countable));
        let keys = self.key_ranges(partition.id, partition.start..partition.next);
        Share {
            is_countable,
            spans: partition.spans.iter().len() as u64,
            retained: unread(partition, partition.start),
            slowest: unread(partition, lowest),
            readers,
            ages: Ages { message, consumed, empty: first.is_none().then_some(partition.last_logged) },
            keys: keys.map(|(range, key)| (key, range.end.0 - range.start.0)).collect(),
        }
    }

    /// Makes the readers of a queue's summary those of the queue.
    pub(crate) fn update_summary(&mut self, id: QueueId) {
        let version = Some(self.store.groups_version);
        let is_current = self.store.queues.get(&id).is_none_or(|stored| stored.groups_version == version);
        let Some(queue) = (!is_current).then(|| self.queues.get(&id)).flatten() else { return };
        let describe = |consumer| Some((self.describe(consumer)?.1, consumer));
        let mut wanted: Vec<_> = self.consumers(queue).filter_map(describe).collect();
        wanted.sort_by_key(|(_, consumer)| *consumer);
        let wanted: Vec<_> =
            wanted.into_iter().map(|(start, consumer)| (consumer.id().unwrap_or_default(), start)).collect();
        let Some(stored) = self.store.queues.get_mut(&id) else { return };
        stored.groups_version = version;
        wanted.iter().for_each(|(group, start)| stored.add_reader(*group, *start));
        while let Some(at) =
            stored.summary.readers.iter().position(|reader| !wanted.contains(&(reader.group, reader.start)))
        {
            stored.remove_reader(at);
        }
    }
}

impl Stored {
    pub(super) fn of(summary: Summary) -> Stored {
        Stored { summary, ..Stored::default() }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let Summary { stored, nonempty, uncounted, readers, zones, segments, .. } = &self.summary;
        // Each ready list has a copy of its group's set.
        let sets = 2 * stored.bytes() + nonempty.bytes() + uncounted.bytes() + self.failing.bytes();
        let work: u64 = readers.iter().map(|reader| 2 * reader.partitions.bytes()).sum();
        let zone = 2 * size_of::<Zone>() + readers.len() * size_of::<Unread>();
        sets + work + (8192 + zones.len() * zone + segments.len() * 32) as u64
    }

    /// The sums over all zones. Its bounds, such as `Unread::oldest`, can be looser than theirs.
    pub(super) fn total(&mut self) -> &Zone {
        self.total.get_or_insert_with(|| {
            let mut total =
                Zone { readers: vec![Unread::default(); self.summary.readers.len()], ..Zone::default() };
            for zone in self.summary.zones.values() {
                (total.counted, total.spans) = (total.counted + zone.counted, total.spans + zone.spans);
                apply(&mut total, [&zone.retained, &zone.slowest], &zone.readers, add_unread);
            }
            total
        })
    }

    /// Adds a partition. A zone is closed at `zone_size` members.
    pub(super) fn add(&mut self, partition: &Partition, share: &Share, zone_size: u64) {
        let (summary, id) = (&mut self.summary, partition.id);
        summary.stored.insert(id);
        if share.retained.messages > 0 {
            summary.nonempty.insert(id);
        }
        partition
            .spans
            .iter()
            .for_each(|span| *summary.segments.entry(span.segment()).or_default() += span.messages());
        share.keys.iter().for_each(|(key, messages)| *summary.keys.entry(*key).or_default() += messages);
        for (reader, _) in
            summary.readers.iter_mut().zip(&share.readers).filter(|(_, unread)| unread.messages > 0)
        {
            reader.partitions.insert(id);
        }
        let open = summary
            .zones
            .range(..=id)
            .next_back()
            .filter(|(_, zone)| id <= zone.last || zone.members < zone_size);
        let (first, readers) = (open.map_or(id, |(first, _)| *first), summary.readers.len());
        let zone = summary
            .zones
            .entry(first)
            .or_insert_with(|| Zone { readers: vec![Unread::default(); readers], ..Zone::default() });
        (zone.last, zone.members) = (zone.last.max(id), zone.members + 1);
        zone.newest = zone.newest.max(partition.last_created);
        lower_ages(&mut zone.ages, share.ages);
        self.sweep
            .iter_mut()
            .filter(|(swept, _)| *swept == first)
            .for_each(|(_, ages)| lower_ages(ages, share.ages));
        if share.is_countable {
            self.count(id, share);
        } else {
            summary.uncounted.insert(id);
        }
    }

    fn count(&mut self, id: PartitionId, share: &Share) {
        for zone in self
            .summary
            .zones
            .range_mut(..=id)
            .next_back()
            .map(|(_, zone)| zone)
            .into_iter()
            .chain(&mut self.total)
        {
            (zone.counted, zone.spans) = (zone.counted + 1, zone.spans + share.spans);
            apply(zone, [&share.retained, &share.slowest], &share.readers, add_unread);
        }
        self.recounted.iter_mut().for_each(|recounted| _ = recounted.insert(id));
    }

    /// Counts an uncounted member if that is possible.
    pub(super) fn recount(&mut self, id: PartitionId, share: &Share) {
        for (reader, _) in
            self.summary.readers.iter_mut().zip(&share.readers).filter(|(_, unread)| unread.messages == 0)
        {
            reader.partitions.remove(id);
        }
        if share.is_countable && self.summary.uncounted.remove(id) {
            self.count(id, share);
        }
    }

    pub(super) fn remove(&mut self, partition: &Partition, share: &Share) {
        let (summary, id) = (&mut self.summary, partition.id);
        self.failing.remove(id);
        summary.stored.remove(id);
        summary.nonempty.remove(id);
        summary.readers.iter_mut().for_each(|reader| _ = reader.partitions.remove(id));
        partition
            .spans
            .iter()
            .for_each(|span| subtract(&mut summary.segments, span.segment(), span.messages()));
        share.keys.iter().for_each(|(key, messages)| subtract(&mut summary.keys, *key, *messages));
        let (&first, zone) =
            summary.zones.range_mut(..=id).next_back().expect("a stored partition is in a zone");
        zone.members -= 1;
        let is_last = zone.members == 0;
        if !summary.uncounted.remove(id) {
            for zone in [zone].into_iter().chain(&mut self.total) {
                (zone.counted, zone.spans) = (zone.counted - 1, zone.spans - share.spans);
                apply(zone, [&share.retained, &share.slowest], &share.readers, remove_unread);
            }
            self.recounted.iter_mut().for_each(|recounted| _ = recounted.insert(id));
        }
        if is_last {
            summary.zones.remove(&first);
        }
    }

    /// Makes the members of these zones uncounted.
    pub(super) fn reset(&mut self, zones: impl IntoIterator<Item = PartitionId>) {
        let mut ranges = IdSet::default();
        for first in zones {
            let Some(zone) = self.summary.zones.get_mut(&first) else { continue };
            ranges.insert_range(first..=zone.last);
            (zone.counted, zone.spans, zone.retained, zone.slowest) = Default::default();
            zone.readers.fill(Unread::default());
        }
        let members = ranges.intersection(&self.summary.stored);
        self.summary.uncounted.add_all(&members);
        self.recounted.iter_mut().for_each(|recounted| recounted.add_all(&members));
        self.total = None;
    }

    fn add_reader(&mut self, group: GroupId, start: StartPolicy) {
        let readers = &self.summary.readers;
        if readers.iter().any(|reader| (reader.group, reader.start) == (group, start)) {
            return;
        }
        // Otherwise the group is newer than every row.
        let has_cursors = group != GroupId(0)
            && (group <= self.last_removed || readers.iter().any(|reader| reader.group == group));
        let (mut partitions, mut unknown) = (self.summary.nonempty.clone(), Vec::new());
        for (first, zone) in &mut self.summary.zones {
            let mut unread = Unread::default();
            match start {
                _ if has_cursors => unknown.push(*first),
                StartPolicy::From(time) if time > zone.newest => partitions.remove_range(*first..=zone.last),
                StartPolicy::From(time) if zone.retained.oldest.is_some_and(|oldest| oldest < time) => {
                    unknown.push(*first)
                }
                _ => (unread, zone.slowest) = (zone.retained, zone.retained),
            }
            if readers.is_empty() && start != StartPolicy::All {
                zone.ages.consumed = zone.ages.message;
            }
            zone.readers.push(unread);
        }
        self.summary.readers.push(GroupWork { group, start, partitions });
        self.sweep = None;
        self.reset(unknown);
    }

    fn remove_reader(&mut self, at: usize) {
        self.last_removed = self.last_removed.max(self.summary.readers.remove(at).group);
        let mut unknown = Vec::new();
        for (first, zone) in &mut self.summary.zones {
            let removed = zone.readers.remove(at);
            let is_same = removed.messages == 0
                || zone.readers.iter().any(|reader| reader.messages == zone.slowest.messages);
            let mut lagging = zone.readers.iter().filter(|reader| reader.messages > 0);
            match (lagging.next(), lagging.next()) {
                _ if is_same => {}
                (only, None) => {
                    zone.slowest = Unread { cursors: 0, advanced: 0, ..only.copied().unwrap_or_default() }
                }
                _ => unknown.push(*first),
            }
            if !is_same || zone.counted < zone.members {
                zone.ages.consumed = zone.ages.message;
            }
        }
        self.sweep = None;
        self.reset(unknown);
    }
}
