//! Estimates the memory that a data directory needs, by counting its records instead of applying them.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use comb_storage::engine::{Impossible, Machine, MemoryGuard, SnapshotCursor};
use comb_storage::format::attribute::AttributeRecord;
use comb_storage::format::delta::{CursorDelta, Delta};
use comb_storage::format::index::{IndexInfo, SpanRow};
use comb_storage::format::ledger::LedgerDelta;
use comb_storage::format::row::RowRecord;
use comb_storage::format::run::RunHeader;
use comb_storage::format::table::{Manifest, SpanList};
use comb_storage::index::{Place, Span, unindexed_bytes};
use comb_storage::types::{FileNumber, IdHash, MessageId, Offset, QueueId};
use hashbrown::{HashMap, HashSet};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ATTRIBUTE_BYTES, LETTER_BYTES, OPERATION_BYTES, PAIR_BYTES, PARTITION_BYTES, PARTITION_ENTRY_BYTES,
    group_bytes, partition_bytes, queue_bytes,
};
use crate::state::store::QUEUE_PARTITIONS_MIN;
use crate::state::{letters, rows};

/// Keys that are remembered, so that an entry that is written repeatedly counts once.
const KEYS_MAX: usize = 400_000;

/// The memory of a partition in a table: its share of the block index, the sums and the bitmaps.
const STORED_BYTES: u64 = 1;

/// Lets a `Sizer` count the partitions in tables without reading them.
pub(crate) struct CountTables;

impl MemoryGuard<Sizer> for CountTables {
    fn prepare(&mut self, _: &mut Sizer) -> bool {
        true
    }

    fn open_tables(&mut self, sizer: &mut Sizer, manifest: Manifest, _: FileNumber) -> std::io::Result<()> {
        sizer.stored = manifest.tables.iter().map(|(_, live)| live.len()).sum();
        Ok(())
    }
}

/// A machine that only counts. Where a record does not show what it replaces, the estimate is too high.
#[derive(Default)]
pub(crate) struct Sizer {
    bytes: u64,
    peak: u64,
    /// The same for partitions, which can stay on disk.
    pageable: u64,
    pageable_peak: u64,
    /// The partitions in tables.
    stored: u64,
    /// Records that can keep a partition in memory.
    holders: u64,
    /// The most runs in one replayed segment. Its partitions stay in memory until it has an index file.
    runs_max: u64,
    /// Partitions and groups.
    queues: HashMap<QueueId, (u64, u64)>,
    keys: HashSet<u64>,
    partitions: u64,
    spans: u64,
    /// The segment that is being replayed, with its runs and messages.
    segment: (FileNumber, u64, u64),
    /// The most that the rows of one segment take.
    rows_max: u64,
    dropped: Vec<(FileNumber, FileNumber)>,
}

impl Sizer {
    /// The peak of the state, and the reserve for draining it.
    pub(crate) fn needed_bytes(&self) -> u64 {
        let spans = self.spans.saturating_sub(self.partitions) * 2 * size_of::<Span>() as u64;
        let listed = self.pageable_peak + spans + self.partitions * PARTITION_ENTRY_BYTES;
        let fixed = self.peak + self.rows_max;
        let all = self.partitions + self.stored;
        let each = (self.pageable_peak / self.partitions.max(1)).max(PARTITION_BYTES + PAIR_BYTES)
            + PARTITION_ENTRY_BYTES;
        let sizes = self.queues.values().map(|(partitions, _)| *partitions);
        let in_small_queues: u64 = sizes.map(|partitions| partitions.min(QUEUE_PARTITIONS_MIN as u64)).sum();
        let least =
            fixed + all * STORED_BYTES + (self.runs_max + self.holders + in_small_queues).min(all) * each;
        // Recovery lets partitions take a share of the limit before it moves them out.
        least + listed.min(least / 4)
    }

    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.peak = self.peak.max(self.bytes);
    }

    fn add_pageable(&mut self, bytes: u64) {
        self.pageable += bytes;
        self.pageable_peak = self.pageable_peak.max(self.pageable);
    }

    fn remove(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Counts an entry unless its key is known to have been counted.
    fn add_once(&mut self, key: u64, bytes: u64) {
        if !self.keys.contains(&key) {
            self.keys.extend((self.keys.len() < KEYS_MAX).then_some(key));
            self.add(bytes);
        }
    }

    fn count_lease(&mut self, cursor: &CursorDelta) {
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((cursor.partition, cursor.group));
        if cursor.state.lease.is_none() {
            self.holders -= u64::from(self.keys.remove(&key));
        } else {
            self.holders += u64::from(!self.keys.contains(&key));
            self.add_once(key, 0);
        }
    }

    fn count_ledger(&mut self, delta: &LedgerDelta) {
        for operation in delta.operations() {
            self.add_once(operation.id.0 as u64, OPERATION_BYTES);
        }
        if let LedgerDelta::Forgotten(id) = delta {
            self.keys.remove(&(id.0 as u64));
            self.remove(OPERATION_BYTES);
        }
    }
}

impl Machine for Sizer {
    fn apply(&mut self, delta: &Delta<'_>) -> Result<(), Impossible> {
        self.holders += u64::from(matches!(delta, Delta::DeadLetter(_) | Delta::Trace(_) | Delta::Ledger(_)));
        match delta {
            Delta::Queue(def) if !self.queues.contains_key(&def.queue) => {
                self.queues.insert(def.queue, (0, 0));
                self.add(queue_bytes(def.name.len() + def.namespace.len() + def.task.len()));
            }
            Delta::QueueDeleted(queue) => {
                let (partitions, groups) = self.queues.remove(queue).unwrap_or_default();
                self.remove(queue_bytes(0));
                self.pageable =
                    self.pageable.saturating_sub(partitions * (PARTITION_BYTES + groups.max(1) * PAIR_BYTES));
            }
            Delta::Partition(def) => {
                let (partitions, groups) = self.queues.entry(def.queue).or_default();
                *partitions += 1;
                let pairs = (*groups).max(1);
                self.partitions += 1;
                self.add_pageable(partition_bytes(def.name) + pairs * PAIR_BYTES);
            }
            Delta::PartitionDeleted(_) => {
                self.partitions = self.partitions.saturating_sub(1);
                self.pageable = self.pageable.saturating_sub(PARTITION_BYTES + PAIR_BYTES);
            }
            Delta::Group(def) => {
                let (partitions, groups) = self.queues.entry(def.queue).or_default();
                let pairs = if *groups == 0 { 0 } else { *partitions };
                *groups += 1;
                self.add(group_bytes(def.name));
                self.add_pageable(pairs * PAIR_BYTES);
            }
            Delta::DeadLetter(def) => self.add(LETTER_BYTES + letters::long_reason_bytes(def.error)),
            Delta::Cursor(cursor) => self.count_lease(cursor),
            Delta::DeadLetterRemoved(_) => self.remove(LETTER_BYTES),
            Delta::SegmentsDropped { first, last } => self.dropped.push((*first, *last)),
            Delta::Ledger(delta) => self.count_ledger(delta),
            _ => {}
        }
        Ok(())
    }

    fn apply_attribute(&mut self, record: &AttributeRecord) -> Result<(), Impossible> {
        if let Some(SpanList(spans)) = record.value() {
            self.spans += spans.len() as u64;
            return Ok(());
        }
        let (hasher, mut text) = (BuildHasherDefault::<DefaultHasher>::default(), Vec::new());
        record.value.iter().for_each(|value| value.append_to(&mut text));
        self.add_once(hasher.hash_one((record.kind, record.key)), ATTRIBUTE_BYTES + text.len() as u64);
        Ok(())
    }

    fn apply_row(&mut self, record: &RowRecord<'_>) {
        if let Some(value) = record.value {
            self.add_once(xxh3_64(record.key), rows::memory_bytes(record.key.len(), value.len()));
        }
    }

    fn apply_run(
        &mut self,
        _: &RunHeader,
        ids: &[(IdHash, MessageId)],
        place: Place,
    ) -> Result<(), Impossible> {
        let (segment, runs, messages) = self.segment;
        let (runs, messages) = if segment == place.segment { (runs, messages) } else { (0, 0) };
        self.segment = (place.segment, runs + 1, messages + ids.len() as u64);
        self.rows_max = self.rows_max.max(unindexed_bytes(self.segment.1, self.segment.2));
        self.spans += u64::from(runs < self.partitions);
        self.runs_max = self.runs_max.max(runs + 1);
        Ok(())
    }

    fn attach_segment(&mut self, _: &IndexInfo) {}

    fn attach_span(&mut self, _: FileNumber, _: &SpanRow, _: &dyn Fn(Offset) -> Option<u64>) {
        self.spans += 1;
    }

    fn is_dropped(&self, segment: FileNumber) -> bool {
        self.dropped.iter().any(|(first, last)| (*first..=*last).contains(&segment))
    }

    fn forget_notes(&mut self) {}

    fn verify(&self) -> Result<(), Impossible> {
        Ok(())
    }

    fn set_catching_up(&mut self, _: bool) {}

    fn snapshot_slice(&self, _: &mut SnapshotCursor, _: usize, _: &mut dyn FnMut(&Delta<'_>)) -> bool {
        true
    }
}
