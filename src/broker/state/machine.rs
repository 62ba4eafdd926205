//! The state as the engine sees it: applying records and runs, verification and snapshots.

use super::{State, Touched, impossible, snapshot};
use crate::engine::machine::{Impossible, Machine, SnapshotCursor};
use crate::engine::reasons::{ReasonPlace, StoredReason};
use crate::format::attribute::AttributeRecord;
use crate::format::delta::Delta;
use crate::format::index::{IndexInfo, SpanRow};
use crate::format::row::{RowRecord, Space};
use crate::format::run::{RunForm, RunHeader};
use crate::index::runs::Place;
use crate::index::spans::{Span, Spans};
use crate::types::{DeadLetterId, FileNumber, IdHash, LogId, MessageId, Offset};

impl Machine for State {
    fn apply(&mut self, delta: &Delta<'_>) -> Result<(), Impossible> {
        match delta {
            Delta::Queue(def) => self.apply_queue(def)?,
            Delta::QueueDeleted(id) => self.apply_queue_deleted(*id),
            Delta::Partition(def) => self.apply_partition(def)?,
            Delta::Group(def) => self.apply_group(def)?,
            Delta::GroupDeleted(id) => self.apply_group_deleted(*id)?,
            Delta::Cursor(delta) => self.apply_cursor(delta)?,
            Delta::DeadLetter(def) => self.apply_dead_letter(def)?,
            Delta::DeadLetterRemoved(id) => self.remove_dead_letter(*id),
            Delta::Trace(def) => {
                self.note_stamp(def.created);
                self.traces.apply(def, self.catching_up)?;
            }
            Delta::TracesGone(until) => self.traces.remove_until(*until),
            Delta::Subscribed { subscription, since } => self.apply_subscribed(*subscription, *since),
            Delta::Unsubscribed { group, until } => self.apply_unsubscribed(*group, *until),
            Delta::SegmentsDropped { first, last } => self.apply_dropped(*first, *last),
            Delta::PartitionStart { partition, start } => self.apply_partition_start(*partition, *start)?,
            Delta::PartitionDeleted(partition) => self.apply_partition_deleted(*partition)?,
            Delta::Ledger(delta) => self.apply_ledger(delta)?,
            Delta::NextIds { queue, partition, group } => {
                self.next_queue = self.next_queue.max(*queue);
                self.next_partition = self.next_partition.max(*partition);
                self.next_group = self.next_group.max(*group);
            }
        }
        Ok(())
    }

    fn apply_attribute(&mut self, record: &AttributeRecord) -> Result<(), Impossible> {
        self.store_attribute(record)
    }

    fn attribute_after(&self, previous: Option<&AttributeRecord>) -> Option<AttributeRecord> {
        self.attributes.after(previous)
    }

    fn apply_row(&mut self, record: &RowRecord<'_>) {
        self.store_row_record(record);
    }

    fn place_reason(&mut self, id: DeadLetterId, place: ReasonPlace) {
        let failed = self.dead_letter_times.get(&id);
        if let Some(letter) = failed.and_then(|failed| self.dead_letters.get_mut(&(*failed, id))) {
            self.reasons.place(letter, place);
        }
    }

    fn stored_reason(&self, id: DeadLetterId) -> Option<StoredReason> {
        self.reasons.get(id).copied()
    }

    fn row_bytes(&self) -> u64 {
        Space::ALL.iter().map(|space| self.rows(*space).checkpoint_bytes()).sum()
    }

    fn rows_after<'a>(
        &'a self,
        previous: Option<(Space, &'a [u8])>,
    ) -> Box<dyn Iterator<Item = RowRecord<'a>> + 'a> {
        let (first, after) = previous.unzip();
        let spaces = Space::ALL.iter().copied().filter(move |space| Some(*space) >= first);
        Box::new(spaces.flat_map(move |space| {
            self.rows(space)
                .scan(b"", after.filter(|_| Some(space) == first))
                .map(move |row| row.record(space))
        }))
    }

    fn apply_run(
        &mut self,
        run: &RunHeader,
        ids: &[(IdHash, MessageId)],
        place: Place,
    ) -> Result<(), Impossible> {
        self.note_stamp(run.created);
        let Some(partition) = self.partitions.get_mut(&run.partition) else {
            if run.partition < self.next_partition {
                // Deleted since. The index of its segment has the run all the same: that follows from the segment alone.
                self.index.add(&mut Spans::default(), run, ids, place, false);
                return Ok(());
            }
            return Err(impossible(format!(
                "messages belong to partition {}, which was never created",
                run.partition
            )));
        };
        let end = Offset(run.base.0 + u64::from(run.count));
        if run.form != RunForm::Pushed {
            if end > partition.next {
                return Err(impossible(format!(
                    "compacted messages of partition {} end at offset {end}, after the partition's end at {}",
                    run.partition, partition.next
                )));
            }
        } else if run.base == partition.next {
            partition.next = end;
            partition.last_created = run.created;
            partition.last_logged = run.logged;
            self.touched.push(Touched::Partition(run.partition));
        } else if end > partition.next || !self.catching_up {
            return Err(impossible(format!(
                "messages of partition {} start at offset {}, but offset {} is expected",
                run.partition, run.base, partition.next
            )));
        }
        // Ids outlive the messages.
        let readable = run.form != RunForm::Bare && end > partition.start;
        self.index.add(&mut partition.spans, run, ids, place, readable);
        if readable && partition.dead_letters_of().is_some() {
            // Only the copies of existing dead letters count, and a tally finds out which those are.
            partition.spans.set_bytes(run.base, None);
            if self.catching_up {
                self.discount_copies(run.partition, place.segment, run.base, end);
            }
        }
        Ok(())
    }

    fn attach_segment(&mut self, info: &IndexInfo) {
        self.index.attach_segment(info);
    }

    fn is_dropped(&self, segment: FileNumber) -> bool {
        let before = self.dropped.range(..=segment).next_back();
        before.is_some_and(|(_, last)| segment <= *last)
    }

    fn attach_span(&mut self, segment: FileNumber, row: &SpanRow) {
        self.attach_sized_span(segment, row, &|_| None);
    }

    fn attach_sized_span(
        &mut self,
        segment: FileNumber,
        row: &SpanRow,
        bytes_from: &dyn Fn(Offset) -> Option<u64>,
    ) {
        let Some(partition) = self.partitions.get_mut(&row.partition) else { return };
        if row.bare || row.end <= partition.start {
            return;
        }
        let base = row.base.max(partition.start); // retention took what is in front
        let span = Span::cold(segment, base, row.end, row.first_created, row.last_logged);
        if partition.dead_letters_of().is_some() {
            self.index.attach(&mut partition.spans, span);
            self.discount_copies(row.partition, segment, base, row.end);
        } else {
            self.index.attach(&mut partition.spans, span.with_bytes(bytes_from(base)));
        }
    }

    fn forget_notes(&mut self) {
        self.touched.clear();
        self.free_some(usize::MAX); // recovery has nobody to wait for
    }

    fn verify(&self) -> Result<(), Impossible> {
        // Of internal partitions only the copies of dead letters count.
        for (partition, offset) in self.copies.keys() {
            let known = self.partitions.get(partition);
            if known.is_some_and(|known| known.spans.holding(*offset).is_none()) {
                return Err(impossible(format!(
                    "the copy of a dead letter at offset {offset} of partition {partition} is missing"
                )));
            }
        }
        for partition in self.partitions.values().filter(|known| known.dead_letters_of().is_none()) {
            if partition.start > partition.next {
                return Err(impossible(format!(
                    "partition {} starts at offset {}, after its end at {}",
                    partition.id, partition.start, partition.next
                )));
            }
            if let Some(gap) = partition.spans.gap(partition.start, partition.next) {
                return Err(impossible(format!(
                    "message {gap} of partition {} is missing, although the messages before offset {} were \
                     committed: a segment was truncated or removed",
                    partition.id, partition.next
                )));
            }
        }
        // A wrong size is no reason to refuse a start.
        debug_assert_eq!(self.verify_sizes(), Ok(()));
        Ok(())
    }

    fn format_version(&self) -> u16 {
        self.format_version
    }

    fn set_log(&mut self, log: LogId) {
        self.log = log;
        self.seed = (log.0 >> 64) as u64 ^ log.0 as u64;
        self.traces.set_log(log);
    }

    fn set_catching_up(&mut self, catching_up: bool) {
        self.catching_up = catching_up;
        if !catching_up {
            self.row_tables.finish_loading();
            self.queues.values_mut().for_each(|queue| queue.partitions.settle());
        }
    }

    fn snapshot_slice(
        &self,
        cursor: &mut SnapshotCursor,
        budget: usize,
        each: &mut dyn FnMut(&Delta<'_>),
    ) -> bool {
        snapshot::slice(self, cursor, budget, each)
    }
}
