//! Writes changed partitions to a new table. They stay in memory until they are evicted.

use std::collections::BTreeMap;
use std::io;

use comb_storage::engine::{Rows, TableJob, TableWriter, Written};
use comb_storage::format::attribute::{Attribute, Audience, FailureHistory};
use comb_storage::format::delta::{Cause, CursorDelta, Delta};
use comb_storage::format::table::{IdSet, PartitionRow};
use comb_storage::index::Span;
use comb_storage::meters::Debt;
use comb_storage::types::{FileNumber, GroupId, LogTime, PartitionId, QueueId};

use super::{BATCH, OpenTable, RETRY_US, Store};
use crate::memory::buffer_bytes;
use crate::state::{Partition, State};

/// Maximum bytes of rows for one new table.
const TABLE_BYTES: u64 = 32 << 20;
/// A step ends after it has added this many bytes of rows.
const STEP_BYTES: usize = 128 * BATCH;
/// A partition with more attributes is not stored, because they could not be freed in one step.
const ATTRIBUTES_MAX: usize = 32;
/// The sums of a queue take about as much memory as half this many partitions, so smaller queues are not stored.
pub(in crate::state) const QUEUE_PARTITIONS_MIN: usize = 48;
/// The failing partitions of each queue that the list of problems can see even if memory is short.
pub(super) const FAILING_SAMPLE: usize = QUEUE_PARTITIONS_MIN / 2;
/// With enough memory, the first table is written at this multiple of `Limits::changed`. Below it a start takes about
/// a second anyway.
const FIRST_TABLE_FACTOR: u64 = 4;

/// A walk over the changed partitions.
#[derive(Clone, Copy, Debug)]
struct Pass {
    after: PartitionId,
    end: PartitionId,
    held: u64,
    failing: usize,
    is_complete: bool,
}

/// Why a partition cannot be stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// Only rows in memory locate some of its messages.
    Unindexed,
    /// Other state refers to it.
    Held,
    /// Diagnoses and the list of problems look for failures in memory.
    Failing,
}

#[derive(Debug, Default)]
pub(super) struct Flush {
    pass: Option<Pass>,
    /// The failing partitions of each queue that the pass has kept in memory.
    failing: BTreeMap<QueueId, usize>,
    rows: Rows,
    /// The partitions in `rows`, or in the table that is being written, that have not changed since.
    pub(super) live: IdSet,
    /// The number of that table and the memory of its rows.
    writing: Option<(u64, u64)>,
    has_failed: bool,
    /// When to try again after a failure, or after a pass that left too many partitions.
    pub(super) retry: Option<LogTime>,
    /// That time has passed. The pass may still have to wait for a checkpoint.
    pub(super) is_retry_due: bool,
    /// The changed partitions after the last pass, and those of them that were `Held`.
    left: u64,
    held: u64,
    /// The oldest segment without an index file when the last pass began.
    unindexed: Option<FileNumber>,
    /// Partitions that were stored, and stored ones that were pushed to, since the last pass began.
    stored: u64,
    repushed: u64,
    /// Storing active partitions gains nothing, so the threshold doubles while that happens.
    doublings: u32,
    /// Partitions that were stored since the newest checkpoint began, and those that it is the first to list.
    pub(super) unlisted: u64,
    pub(super) newly_listed: u64,
}

impl Flush {
    /// So many partitions may no longer be `Held`.
    pub(super) fn note_released(&mut self, partitions: u64) {
        (self.left, self.held) = (self.left.saturating_sub(partitions), self.held.saturating_sub(partitions));
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.rows.memory_bytes() + self.writing.map_or(0, |(_, bytes)| bytes)
    }
}

impl Store {
    /// Whether some stored partitions are not in a durable table yet. No checkpoint may begin then.
    pub(crate) fn is_flushing(&self) -> bool {
        self.flush.writing.is_some() || !self.flush.rows.is_empty() || !self.flush.live.is_empty()
    }

    /// Whether changed partitions grow faster than they are stored.
    pub(crate) fn is_behind(&self) -> bool {
        self.limits.is_tight
            && !self.flush.has_failed
            && self.changed.len().saturating_sub(self.flush.held) + self.flush.live.len()
                > self.limits.resident as u64 * 3 / 2
    }

    pub(in crate::state) fn note_push_to_stored(&mut self) {
        self.flush.repushed += 1;
    }

    /// Takes the result of a write if it belongs to the flush; otherwise returns it.
    pub(super) fn end_flush(
        &mut self,
        number: u64,
        result: io::Result<Written>,
        now: LogTime,
    ) -> Option<io::Result<Written>> {
        if self.flush.writing.take_if(|(writing, _)| *writing == number).is_none() {
            return Some(result);
        }
        self.flush.has_failed = result.is_err();
        match result {
            Ok((table, filter)) => {
                self.unlisted_bytes += table.file.bytes;
                self.tables.push(OpenTable {
                    table,
                    live: std::mem::take(&mut self.flush.live),
                    filter: Some(filter),
                });
            }
            Err(error) => {
                (self.flush.pass, self.flush.retry) = (None, Some(now.plus_us(RETRY_US)));
                self.fail(
                    format!("cannot write a partition table, so changed partitions stay in memory: {error}"),
                    now,
                );
            }
        }
        None
    }
}

impl State {
    /// Whether partitions can leave memory.
    pub(crate) fn can_page(&self) -> bool {
        self.store.directory.is_some()
    }

    /// The partitions that a start would load although they could be on disk. Each needs an index file, then a table, and
    /// then a checkpoint; `is_engine_busy` says whether the first or the last is in progress.
    pub(crate) fn table_debt(
        &self,
        active: FileNumber,
        is_checkpointing: bool,
        is_engine_busy: bool,
    ) -> Debt {
        let (store, flush, table) = (&self.store, &self.store.flush, self.store.limits.changed);
        let unlisted = flush.unlisted + if is_checkpointing { flush.newly_listed } else { 0 };
        // Those of one segment wait for its seal whatever the rate is. Held ones make passes and checkpoints longer.
        let segment =
            self.index.runs_of(active).max(self.index.runs_of(FileNumber(active.0.saturating_sub(1))));
        let is_busy = is_engine_busy || flush.pass.is_some() || store.is_flushing();
        // Before the first pass, it is unknown how many are held.
        let has_begun = flush.pass.is_some() || store.is_used();
        Debt {
            amount: store.changed.len().saturating_sub(flush.held) + unlisted,
            allowed: segment.max(3 * table) + (table << flush.doublings) - table / 2 + flush.held,
            is_being_paid: is_busy && has_begun && !flush.has_failed,
        }
    }

    /// Stores a bounded number of partitions if that is due. Returns whether the next step can continue.
    pub(crate) fn flush_partitions(&mut self, now: LogTime) -> bool {
        if self.store.flush.writing.is_some() {
            return false;
        }
        if self.store.flush.pass.is_none() {
            if !self.store.flush.live.is_empty() {
                // Their table could not be written.
                self.store
                    .flush
                    .live
                    .iter()
                    .take(BATCH)
                    .collect::<Vec<_>>()
                    .into_iter()
                    .for_each(|id| self.mark_changed(id));
                return true;
            }
            if !self.is_flush_due() {
                return false;
            }
            self.begin_pass();
        }
        if let Some(writer) = self.continue_pass(now) {
            self.store.jobs.push(TableJob::Write(Box::new(writer)));
        }
        true
    }

    fn is_flush_due(&mut self) -> bool {
        let (limits, changed) = (self.store.limits, self.store.changed.len());
        let threshold = match limits.is_tight {
            true => limits.changed.min(limits.resident as u64 / 2).max(1),
            false if self.store.is_used() => limits.changed << self.store.flush.doublings,
            false => limits.changed * FIRST_TABLE_FACTOR,
        };
        let is_retry = std::mem::take(&mut self.store.flush.is_retry_due);
        self.store.flush.left = self.store.flush.left.min(changed);
        let flush = &self.store.flush;
        if changed < threshold || !self.can_page() || (flush.has_failed && flush.retry.is_some()) {
            return false;
        }
        // Each pass visits the partitions that wait for a seal, so passes become rarer as those pile up.
        let growth = threshold.max(flush.left.saturating_sub(flush.held) / 2);
        is_retry || changed >= flush.left + growth || self.index.first_unindexed() != flush.unindexed
    }

    fn begin_pass(&mut self) {
        let flush = &mut self.store.flush;
        if flush.stored > 0 {
            let is_wasted = std::mem::take(&mut flush.repushed) * 2 > std::mem::take(&mut flush.stored);
            flush.doublings =
                if is_wasted { (flush.doublings + 1).min(4) } else { flush.doublings.saturating_sub(1) };
        }
        flush.failing.clear();
        flush.unindexed = self.index.first_unindexed();
        flush.pass = Some(Pass {
            after: PartitionId(0),
            end: self.next_partition,
            held: 0,
            failing: 0,
            is_complete: false,
        });
    }

    /// Returns the writer of a table when its rows are complete.
    fn continue_pass(&mut self, now: LogTime) -> Option<TableWriter> {
        let mut pass = self.store.flush.pass?;
        let ids: Vec<_> = self
            .store
            .changed
            .after(pass.after)
            .take_while(|id| *id < pass.end)
            .take(self.store.per_step())
            .collect();
        let step_end = self.store.flush.rows.bytes() + STEP_BYTES;
        pass.is_complete = ids.is_empty();
        for id in ids {
            pass.after = id;
            let keeps_failing =
                !self.store.limits.is_urgent || pass.failing <= self.store.limits.resident / 4;
            let obstacle = self.store_partition(id, now, keeps_failing).err();
            pass.held += u64::from(obstacle.is_some_and(|obstacle| obstacle != Obstacle::Unindexed));
            pass.failing += usize::from(obstacle == Some(Obstacle::Failing));
            if self.store.flush.rows.bytes() > step_end {
                break;
            }
        }
        let (is_crowded, store) = (self.is_crowded(), &mut self.store);
        store.flush.pass = Some(pass).filter(|pass| !pass.is_complete);
        if pass.is_complete {
            (store.flush.left, store.flush.held) = (store.changed.len(), pass.held);
            let may_free = is_crowded && pass.held > store.limits.resident as u64 / 2;
            store.flush.retry = may_free.then(|| now.plus_us(RETRY_US + 20 * pass.held));
        }
        let is_full = store.flush.rows.bytes() as u64 >= buffer_bytes(TABLE_BYTES) * 7 / 8;
        if store.flush.rows.is_empty() || !(is_full || pass.is_complete) {
            return None;
        }
        let number = store.new_number();
        store.flush.writing = Some((number, store.flush.memory_bytes()));
        Some(TableWriter::of_rows(store.directory.as_ref()?, number, std::mem::take(&mut store.flush.rows)))
    }

    /// Whether a partition may leave memory.
    fn can_store(&self, partition: &Partition, now: LogTime) -> Result<(), Obstacle> {
        let id = partition.id;
        let queue = self.queues.get(&partition.queue).filter(|queue| !queue.name.is_empty());
        let queue = queue
            .filter(|_| partition.dead_letters_of().or(partition.lane_of()).is_none())
            .ok_or(Obstacle::Held)?;
        if queue.partitions.len() < QUEUE_PARTITIONS_MIN && self.store.limits.fixed.is_none() {
            return Err(Obstacle::Held);
        }
        if !self.store.stores_unindexed
            && partition.spans.iter().rev().any(|span| !self.index.is_indexed(span.segment()))
        {
            return Err(Obstacle::Unindexed);
        }
        let holds = |group: &GroupId| {
            self.ledger.refers_to(id, *group)
                || self
                    .cursors
                    .get(&(id, *group))
                    .filter(|cursor| cursor.attempts > 0 || cursor.lease.is_some())
                    .is_some_and(|cursor| {
                        cursor.lease.is_some_and(|lease| {
                            lease.expires >= now || self.ledger.contract(*group).is_some()
                        }) || self
                            .groups
                            .get(group)
                            .is_some_and(|group| self.exhausted_message(id, group, &cursor).is_some())
                    })
        };
        let is_held = queue.groups.values().any(holds)
            || self.dead_letters.count_from(id) > 0
            || self.traces.mentions(id)
            || self.has_stream_state(id, &mut 0);
        if is_held { Err(Obstacle::Held) } else { Ok(()) }
    }

    fn store_partition(
        &mut self,
        id: PartitionId,
        now: LogTime,
        keeps_failing: bool,
    ) -> Result<(), Obstacle> {
        let partition = self.partitions.get(&id).ok_or(Obstacle::Held)?;
        self.can_store(partition, now)?;
        let attributes: Vec<_> = self.attributes.of_partition(id).take(ATTRIBUTES_MAX + 1).collect();
        if attributes.len() > ATTRIBUTES_MAX || attributes.iter().any(|record| record.kind == Audience::KIND)
        {
            return Err(Obstacle::Held);
        }
        let queue = partition.queue;
        let groups = self.queues.get(&queue).into_iter().flat_map(|queue| queue.groups.values());
        let has_failure = groups
            .filter_map(|group| self.cursors.get(&(id, *group)))
            .any(|cursor| cursor.attempts > 0 || cursor.lease.is_some());
        let has_history = attributes.iter().any(|record| record.kind == FailureHistory::KIND);
        if has_failure || has_history {
            // Each queue keeps some, so that the failures of one cannot hide that another is stuck.
            let kept = self.store.flush.failing.entry(queue).or_default();
            if keeps_failing
                || (has_history && self.store.limits.keeps_histories)
                || *kept < (self.store.limits.resident / 4).min(FAILING_SAMPLE)
            {
                *kept += 1;
                return Err(Obstacle::Failing);
            }
        }
        self.store.queues.entry(queue).or_default();
        self.update_summary(queue);
        let partition = self.partitions.get_mut(&id).ok_or(Obstacle::Held)?;
        partition.is_stored = true;
        if !std::mem::replace(&mut partition.is_queued, true) {
            self.store.cached.push_back(id);
        }
        partition.spans.join_moved();
        let partition = self.partitions.get(&id).ok_or(Obstacle::Held)?;
        let (share, cursors, store) = (self.share(partition), &self.cursors, &mut self.store);
        let (hash, zone_size) = (store.name_hash(queue, &partition.name), 4 * store.batch() as u64);
        let (stored, rows) = (store.queues.entry(queue).or_default(), &mut store.flush.rows);
        stored.add(partition, &share, zone_size);
        if has_history {
            stored.failing.insert(id);
        }
        rows.push(id, hash, |out| {
            PartitionRow::begin(&partition.def(), partition.spans.iter().map(Span::stored), out);
            PartitionRow::put_letters(store.letters.of_partition(id), out);
            for group in stored.summary.readers.iter().map(|reader| reader.group) {
                if let Some(state) = cursors.get(&(id, group)) {
                    Delta::Cursor(CursorDelta { partition: id, group, cause: Cause::Checkpoint, state })
                        .encode(out);
                }
            }
            attributes.iter().for_each(|record| record.encode(out));
        });
        store.flush.live.insert(id);
        store.flush.stored += 1;
        store.flush.unlisted += 1;
        store.changed.remove(id);
        if partition.start > partition.next || partition.spans.gap(partition.start, partition.next).is_some()
        {
            store.incomplete.insert(id);
        }
        Ok(())
    }

    /// Stores and evicts all that it can, on this thread. Recovery does this when memory is short.
    pub(crate) fn spill_partitions(&mut self) {
        let limits = self.store.limits;
        (self.store.limits.resident, self.store.limits.is_urgent) = (16 * BATCH, true);
        self.store.limits.keeps_histories = false;
        self.begin_pass();
        while self.store.flush.pass.is_some() {
            if let Some(mut writer) = self.continue_pass(LogTime(0))
                && let Some(result) = writer.step().transpose()
            {
                self.store.end_flush(writer.file.number, result, LogTime(0));
                self.store.tables.last_mut().into_iter().for_each(|open| open.filter = None);
            }
        }
        // Those of a table that could not be written.
        self.store.flush.live.clone().iter().for_each(|id| self.mark_changed(id));
        (self.store.limits.resident, self.store.limits.is_tight) = (0, true);
        while self.evict_partitions(|_, _| true) {}
        (self.store.limits, self.store.flush.doublings, self.store.checkpoints_owed) = (limits, 0, 1);
    }
}
