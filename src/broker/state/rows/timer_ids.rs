//! Finds pending timers by the transaction id of their message.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use comb_storage::format::entry;
use comb_storage::format::timer::Timer;
use comb_storage::types::{DEFAULT_PARTITION, IdHash, is_automatic};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Row;

/// The bits of an identity that depend only on the queue, so that the timers of a queue are adjacent.
const QUEUE_BITS: u64 = u64::MAX << 40;

/// A hash of what deduplication compares: queue, partition and transaction id. `Default` and the automatic partitions
/// count as one, because a timer is routed only when it fires.
pub(crate) fn identity(queue: &str, partition: &str, id: IdHash) -> u64 {
    let partition = if is_automatic(partition) { DEFAULT_PARTITION } else { partition };
    (xxh3_64(queue.as_bytes()) & QUEUE_BITS)
        | (xxh3_64_with_seed(partition.as_bytes(), id.0 as u64) & !QUEUE_BITS)
}

/// The timers by identity and row version. Schedules are left out. Hashes can collide, so callers verify what they find.
#[derive(Debug, Default)]
pub(crate) struct TimerIds(BTreeMap<(u64, u64), Row>);

impl TimerIds {
    fn key(row: &Row) -> Option<(u64, u64)> {
        let timer = Timer::decode(row.key(), row.value()).ok().filter(|it| it.recurrence.is_none())?;
        Some((identity(timer.queue, timer.partition, entry::peek(timer.entry).ok()?.0), row.version()))
    }

    pub(super) fn insert(&mut self, row: &Row) {
        self.0.extend(TimerIds::key(row).map(|key| (key, row.clone())));
    }

    pub(super) fn remove(&mut self, row: &Row) {
        if let Some(key) = TimerIds::key(row) {
            self.0.remove(&key);
        }
    }

    fn within(&self, identities: RangeInclusive<u64>) -> impl Iterator<Item = &Row> {
        self.0.range((*identities.start(), 0)..=(*identities.end(), u64::MAX)).map(|(_, row)| row)
    }

    /// The timers with this identity, oldest first.
    pub(crate) fn get(&self, identity: u64) -> impl Iterator<Item = &Row> {
        self.within(identity..=identity)
    }

    /// False if the queue certainly has no timer.
    #[inline]
    pub(crate) fn may_have(&self, queue: &str) -> bool {
        !self.0.is_empty() && {
            let first = xxh3_64(queue.as_bytes()) & QUEUE_BITS;
            self.within(first..=(first | !QUEUE_BITS)).next().is_some()
        }
    }
}
