//! Maps transaction ids to the partitions of `autoPartitions` (`docs/adr/0076`).
//!
//! The mapping is part of the stored format: deduplication finds a message only where an earlier build has put it.

use comb_storage::format::attribute::{EACH, FormerCounts};
use comb_storage::format::entry::peek_transaction_id;
use comb_storage::index::{IdHit, Lookup};
use comb_storage::types::{DEFAULT_PARTITION, IdHash, LogTime, PartitionId, QueueId};
use smallvec::SmallVec;
use smol_str::{SmolStr, format_smolstr};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::staging::Staging;
use crate::state::Queue;

/// A suspended request is stored as it was routed, so a former count is kept this much longer than the window.
const SLACK_SECONDS: u64 = 600;

/// The partitions that a message moves through as their number grows, in ascending order (jump consistent hashing).
/// With `count` partitions it belongs to the last one below `count`.
fn jumps(entry: &[u8], count: u32) -> impl Iterator<Item = u32> {
    let key = xxh3_64(peek_transaction_id(entry).unwrap_or_default()).to_le_bytes();
    let next = move |index: &u32| {
        let random = (xxh3_64_with_seed(&key, (*index).into()) >> 32) + 1;
        u32::try_from(((u64::from(*index) + 1) << 32) / random).ok().filter(|next| *next < count)
    };
    std::iter::successors(Some(0), next)
}

fn name(index: u32) -> SmolStr {
    format_smolstr!("{DEFAULT_PARTITION}-{index}")
}

/// The partition of a message under `"each"`. With 60 bits, the name needs no allocation.
fn own_name(entry: &[u8]) -> SmolStr {
    format_smolstr!(
        "{DEFAULT_PARTITION}-{:015x}",
        xxh3_64(peek_transaction_id(entry).unwrap_or_default()) >> 4
    )
}

/// Where an encoded message for `partition` is stored, if its queue has `count` automatic partitions.
pub(crate) fn destination(partition: &str, entry: &[u8], count: u32) -> SmolStr {
    match count > 0 && partition == DEFAULT_PARTITION {
        true if count == EACH => own_name(entry),
        true => name(jumps(entry, count).last().unwrap_or(0)),
        false => partition.into(),
    }
}

/// A queue's former counts, or its former `"each"`, while messages that they placed can be in its deduplication window.
fn former_counts(cx: &Staging<'_>, queue: &Queue, is_each: bool) -> Option<FormerCounts> {
    let seconds = u64::from(queue.options.dedup_window_seconds) + SLACK_SECONDS;
    let former = cx.state.attributes().get::<FormerCounts>(FormerCounts::key(queue.id, is_each));
    former.copied().filter(|former| former.replaced.plus_seconds(seconds) >= cx.now)
}

/// Records that messages were placed by `count`, unless the queue still has that value.
pub(crate) fn remember_count(cx: &mut Staging<'_>, queue: QueueId, count: u32) {
    if count == 0 || cx.state.queues().get(&queue).is_some_and(|queue| queue.options.auto_partitions == count)
    {
        return;
    }
    let former = cx.state.queues().get(&queue).and_then(|queue| former_counts(cx, queue, count == EACH));
    let (min, max) = former.map_or((count, count), |former| (former.min.min(count), former.max.max(count)));
    let replaced = cx.now;
    cx.set_attribute(FormerCounts::key(queue, count == EACH), FormerCounts { min, max, replaced });
}

/// The partitions that share their transaction ids with one partition: `Default`, the automatic ones of a range of
/// counts, and those of `"each"`.
#[derive(Clone, Copy)]
pub(crate) struct Siblings<'a> {
    queue: &'a Queue,
    partition: &'a str,
    /// Both are 0 if no count applies.
    min: u32,
    max: u32,
    has_each: bool,
}

impl<'a> Siblings<'a> {
    /// `None` if the partition deduplicates by itself.
    #[inline]
    pub(crate) fn of(cx: &Staging<'_>, queue: &'a Queue, partition: &'a str) -> Option<Siblings<'a>> {
        if !partition.starts_with(DEFAULT_PARTITION) || queue.options.dedup_window_seconds == 0 {
            return None;
        }
        let count = queue.options.auto_partitions;
        let has_each = count == EACH || former_counts(cx, queue, true).is_some();
        let (min, max) = match (former_counts(cx, queue, false), if count == EACH { 0 } else { count }) {
            (None, 0) if !has_each => return None,
            (None, count) => (count, count),
            (Some(former), 0) => (former.min, former.max),
            (Some(former), count) => (former.min.min(count), former.max.max(count)),
        };
        Some(Siblings { queue, partition, min, max, has_each })
    }

    /// The other partitions that can hold the transaction id of an encoded message. There are none if the message would
    /// never be routed to this one.
    pub(crate) fn names(self, entry: &[u8]) -> SmallVec<[SmolStr; 4]> {
        let indexes: SmallVec<[u32; 16]> = jumps(entry, self.max).filter(|_| self.max > 0).collect();
        let first = indexes.iter().rposition(|index| *index < self.min).unwrap_or(0);
        let mut names: SmallVec<[SmolStr; 4]> = indexes.into_iter().skip(first).map(name).collect();
        names.extend(self.has_each.then(|| own_name(entry)));
        names.push(SmolStr::new_static(DEFAULT_PARTITION));
        let is_routed_here = names.iter().any(|name| name == self.partition);
        names.retain(|name| is_routed_here && *name != self.partition);
        names
    }

    /// Like `find_named`, in those partitions. It also returns the partition's name.
    pub(crate) fn find(
        self,
        cx: &Staging<'_>,
        (entry, hash): (&[u8], IdHash),
        since: LogTime,
        asked: &mut Vec<Lookup>,
    ) -> Option<((PartitionId, IdHit), SmolStr)> {
        let mut names = self.names(entry).into_iter();
        names.find_map(|name| Some((cx.find_named((self.queue, &name), hash, since, asked)?, name)))
    }
}

#[cfg(test)]
mod tests {
    use comb_storage::format::entry::Entry;
    use comb_storage::types::MessageId;

    use super::*;

    fn place(message: u128, transaction_id: &str, count: u32) -> SmolStr {
        let (id, hash, mut entry) = (MessageId(message), IdHash(message), Vec::new());
        Entry { id, hash, transaction_id: transaction_id.into(), trace: None, producer: None, payload: b"1" }
            .encode(&mut entry);
        destination(DEFAULT_PARTITION, &entry, count)
    }

    #[test]
    fn the_mapping_is_stable_and_depends_only_on_the_transaction_id() {
        let places = [0, 1, 16, 1024, 65_536].map(|count| place(1, "order-1", count));
        assert_eq!(places, ["Default", "Default-0", "Default-4", "Default-82", "Default-40915"]);
        assert_eq!(place(1, "order-1", EACH), "Default-5fc46503368e287");
        let minted = MessageId(7).text();
        assert_eq!(place(7, &minted, 65_536), place(8, &minted, 65_536));
    }

    #[test]
    fn sequential_ids_are_spread_evenly() {
        let mut counts = std::collections::BTreeMap::new();
        (0..10_000).for_each(|id| *counts.entry(place(1, &id.to_string(), 10)).or_insert(0) += 1);
        assert!(counts.len() == 10 && counts.values().all(|count| (880..1120).contains(count)), "{counts:?}");
    }
}
