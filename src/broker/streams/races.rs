//! Detects a cycle that is based on outdated state, although its runner sends no versions.
//!
//! Leases order the cycles that have an ack. A flush, which is a cycle without one, can interleave with them in two
//! ways that leave no trace in the rows:
//!
//! 1. The flush reads a window, a cycle adds events to it, and the flush deletes it. Those events are lost.
//! 2. A cycle reads a window, the flush emits and deletes it, and the cycle writes it back. Its events count twice.
//!
//! Reads are anonymous, so a new read is taken to be that of the next cycle. A runner that reads before each cycle is
//! therefore never rejected. The records are hints: they are bounded, and a restart forgets them.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::types::{LeaseId, PartitionId};
use xxhash_rust::xxh3::xxh3_64;

use super::cycle::Changes;
use crate::staging::View;
use crate::staging::feature::Feature;

/// Maximum size of all records in units of about 16 bytes, which is 2 MiB. A key takes one unit.
const UNITS_MAX: usize = 1 << 17;
const RECORD_UNITS: usize = 24;
/// Maximum keys in each set of a record.
const KEYS_MAX: usize = 4096;

/// A query and a partition.
pub(super) type Scope = (u128, PartitionId);

/// Hashes of state keys.
#[derive(Default)]
struct Keys(BTreeSet<u64>);

impl Keys {
    fn add<'a>(&mut self, keys: impl Iterator<Item = &'a String>) {
        self.0.extend(keys.take(KEYS_MAX - self.0.len()).map(|key| xxh3_64(key.as_bytes())));
    }

    fn find<'a>(&self, mut keys: impl Iterator<Item = &'a String>) -> Option<&'a String> {
        keys.find(|key| !self.0.is_empty() && self.0.contains(&xxh3_64(key.as_bytes())))
    }
}

fn deleted(changes: &Changes) -> impl Iterator<Item = &String> {
    changes.iter().filter(|(_, change)| change.value.is_none()).map(|(key, _)| key)
}

fn written(changes: &Changes) -> impl Iterator<Item = &String> {
    changes.iter().filter(|(_, change)| change.value.is_some()).map(|(key, _)| key)
}

/// The reads of one partition that no cycle has used yet, and what has changed since.
#[derive(Default)]
struct Record {
    /// A read of ripe windows, which only a flush makes.
    has_flush_read: bool,
    other_reads: u32,
    /// Keys that were written after a flush may have read them.
    written: Keys,
    /// Keys that were flushed after the holder of `lease` may have read them.
    flushed: Keys,
    lease: Option<LeaseId>,
}

impl Record {
    fn units(&self) -> usize {
        RECORD_UNITS + self.written.0.len() + self.flushed.0.len()
    }

    fn is_empty(&self) -> bool {
        !self.has_flush_read && self.other_reads == 0 && self.units() == RECORD_UNITS
    }
}

#[derive(Default)]
pub struct Races {
    records: BTreeMap<Scope, Record>,
    units: usize,
}

impl Feature for Races {
    type Uses<'a> = ();

    fn open(_: View<'_>) -> Races {
        Races::default()
    }
}

impl Races {
    fn update(&mut self, scope: Scope, change: impl FnOnce(&mut Record)) {
        let stored = self.records.remove(&scope).inspect(|record| self.units -= record.units());
        let mut record = stored.unwrap_or_default();
        change(&mut record);
        if record.is_empty() {
            return;
        }
        self.units += record.units();
        // Ids grow, so these are the oldest queries and partitions.
        while self.units > UNITS_MAX
            && let Some((_, oldest)) = self.records.pop_first()
        {
            self.units -= oldest.units();
        }
        self.records.insert(scope, record);
    }

    pub(super) fn note_read(&mut self, scope: Scope, is_flush: bool, has_rows: bool) {
        self.update(scope, |record| {
            if is_flush || !record.has_flush_read {
                record.written = Keys::default();
            }
            if is_flush {
                record.has_flush_read = has_rows;
            } else {
                record.other_reads = if has_rows { record.other_reads.saturating_add(1) } else { 0 };
                record.flushed = Keys::default();
            }
        });
    }

    /// A key that the cycle changes on the basis of an outdated read. `ack` is its lease, or `None` for a flush.
    pub(super) fn outdated<'a>(
        &self,
        scope: Scope,
        ack: Option<LeaseId>,
        changes: &'a Changes,
    ) -> Option<&'a String> {
        let record = self.records.get(&scope)?;
        let is_unchecked = |key: &&String| changes.get(*key).is_some_and(|change| change.expect.is_none());
        match ack {
            None => record.written.find(deleted(changes).filter(is_unchecked)),
            Some(_) if ack == record.lease => record.flushed.find(written(changes).filter(is_unchecked)),
            Some(_) => None,
        }
    }

    /// After a rejected flush, any read counts as that of its next attempt.
    pub(super) fn note_rejected_flush(&mut self, scope: Scope) {
        self.update(scope, |record| record.has_flush_read = false);
    }

    /// Notes a committed cycle with an ack, which has used one of the reads.
    pub(super) fn note_cycle(&mut self, scope: Scope, changes: &Changes) {
        self.update(scope, |record| {
            if record.has_flush_read || record.other_reads > 1 {
                record.written.add(written(changes));
            }
            (record.other_reads, record.flushed) = (0, Keys::default());
        });
    }

    /// Notes a committed flush, and the lease that was live at the time.
    pub(super) fn note_flush(&mut self, scope: Scope, lease: Option<LeaseId>, changes: &Changes) {
        self.update(scope, |record| {
            (record.has_flush_read, record.written) = (false, Keys::default());
            if record.lease != lease {
                (record.lease, record.flushed) = (lease, Keys::default());
            }
            match lease {
                Some(_) if record.other_reads > 0 => record.flushed.add(deleted(changes)),
                _ => record.other_reads = 0,
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_are_bounded_and_keep_the_newest_partitions() {
        let mut races = Races::default();
        (0..20_000).for_each(|partition| races.note_read((1, PartitionId(partition)), true, true));
        assert_eq!((races.records.len(), races.units <= UNITS_MAX), (UNITS_MAX / RECORD_UNITS, true));
        assert!(races.records.contains_key(&(1, PartitionId(19_999))));
        (0..20_000).for_each(|partition| races.note_read((1, PartitionId(partition)), true, false));
        assert_eq!((races.records.len(), races.units), (0, 0));
    }
}
