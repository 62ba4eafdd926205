//! The state as the engine sees it: applying records and runs, verification and snapshots.

use comb_storage::engine::{Impossible, Machine, ReasonPlace, SnapshotCursor, StoredReason};
use comb_storage::format::attribute::AttributeRecord;
use comb_storage::format::delta::Delta;
use comb_storage::format::index::{IndexInfo, SpanRow};
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::run::{RunForm, RunHeader};
use comb_storage::format::table::{SpanList, StoredSpan, TableFile};
use comb_storage::index::{Place, Span, Spans};
use comb_storage::types::{DeadLetterId, FileNumber, IdHash, LogId, MessageId, Offset, PartitionId};

use super::{State, Touched, impossible, snapshot};

impl Machine for State {
    fn apply(&mut self, delta: &Delta<'_>) -> Result<(), Impossible> {
        if self.store.focus.is_some() && self.skips(delta) {
            return Ok(());
        }
        if let Err(error) = self.before_delta(delta)
            && !self.defer_delta(delta, error)?
        {
            return Ok(());
        }
        match delta {
            Delta::Queue(def) => self.apply_queue(def)?,
            Delta::QueueDeleted(id) => self.apply_queue_deleted(*id),
            Delta::Partition(def) => self.apply_partition(def)?,
            Delta::Group(def) => self.apply_group(def)?,
            Delta::GroupDeleted(id) => self.apply_group_deleted(*id)?,
            Delta::Cursor(delta) => self.apply_cursor(delta)?,
            Delta::DeadLetter(def) => self.apply_dead_letter(def)?,
            Delta::DeadLetterRemoved(id) => self.remove_dead_letter(*id)?,
            Delta::Trace(def) => {
                self.note_stamp(def.created);
                self.traces.apply(def, self.catching_up)?;
            }
            Delta::TracesGone(until) => self.traces.remove_until(*until),
            Delta::Subscribed { subscription, since } => self.apply_subscribed(*subscription, *since),
            Delta::Unsubscribed { group, until } => self.apply_unsubscribed(*group, *until),
            Delta::SegmentsDropped { first, last } => {
                self.index.drop_segments(*first, *last);
                self.dropped.add(*first, *last);
            }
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
        if let Some(SpanList(spans)) = record.value() {
            spans.iter().for_each(|(id, span)| {
                self.attach_kept(*id, span, &|from| span.bytes.filter(|_| from == span.base))
            });
            return Ok(());
        }
        if record.value::<TableFile>().is_some() {
            return Err(impossible(
                "this checkpoint needs its partition tables; load it with `recover`".to_owned(),
            ));
        }
        self.store_attribute(record)
    }

    fn attribute_after(&self, previous: Option<&AttributeRecord>) -> Option<AttributeRecord> {
        if self.store.frozen.is_some() {
            self.unstored_attribute_after(previous)
        } else {
            self.attributes.after(previous)
        }
    }

    fn apply_row(&mut self, record: &RowRecord<'_>) {
        self.before_row(record);
        self.store_row_record(record);
    }

    fn place_reason(&mut self, id: DeadLetterId, place: ReasonPlace) {
        self.dead_letters.place_reason(id, place);
    }

    fn stored_reason(&self, id: DeadLetterId) -> Option<StoredReason> {
        self.dead_letters.reasons().get(id).copied()
    }

    fn row_bytes(&self) -> u64 {
        Space::ALL.iter().map(|space| self.rows(*space).checkpoint_bytes()).sum::<u64>()
            + self.store.live_bytes()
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
        let has_spans = place.segment < self.store.spans_before;
        if has_spans {
            self.index.reopen(place.segment);
        }
        let Some(partition) = self.partitions.get_mut(&run.partition).filter(|known| !known.is_stored) else {
            let is_resident = self.resident(run.partition).is_some();
            // Ids without messages change no partition.
            if run.form != RunForm::Bare && (is_resident || self.is_cold(run.partition)) {
                self.will_change(run.partition).or_else(|error| self.defer(run.partition, error))?;
                // Deferred partitions stay on disk, and so do the others of a state with a focus.
                if self.resident(run.partition).is_some() {
                    self.store.note_push_to_stored();
                    self.mark_changed(run.partition);
                    return self.apply_run(run, ids, place);
                }
            }
            if run.partition < self.next_partition && self.store.focus.is_some() && run.form != RunForm::Bare
            {
                self.index.add_unlisted(run, place.segment);
                return Ok(());
            }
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
        let mut follows_sealed = None;
        if run.form != RunForm::Pushed {
            if end > partition.next {
                return Err(impossible(format!(
                    "compacted messages of partition {} end at offset {end}, after the partition's end at {}",
                    run.partition, partition.next
                )));
            }
        } else if run.base == partition.next {
            let last = partition.spans.iter().next_back();
            follows_sealed = last
                .filter(|span| span.segment() != place.segment && span.end() == run.base)
                .map(|_| partition.last_created);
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
        let readable = run.form != RunForm::Bare
            && end > partition.start
            && (!has_spans || partition.spans.overlap(place.segment, run.base, end) > 0);
        self.index.add(&mut partition.spans, run, ids, place, readable);
        if readable && run.base < partition.start {
            self.index.trim(run.partition, &mut partition.spans, run.base, partition.start);
        }
        if readable && partition.dead_letters_of().is_some() {
            // Only the copies of existing dead letters count, and a tally finds out which those are.
            partition.spans.set_bytes(run.base, None);
            if self.catching_up {
                self.discount_copies(run.partition, place.segment, run.base, end);
            }
        }
        if let Some(previous) = follows_sealed.filter(|_| !self.catching_up) {
            self.seed_at_push(run, previous);
        }
        Ok(())
    }

    fn attach_segment(&mut self, info: &IndexInfo) {
        self.index.attach_segment(info);
    }

    fn is_dropped(&self, segment: FileNumber) -> bool {
        self.dropped.contains(segment)
    }

    fn attach_span(
        &mut self,
        segment: FileNumber,
        row: &SpanRow,
        bytes_from: &dyn Fn(Offset) -> Option<u64>,
    ) {
        let SpanRow { partition, base, end, first_created, last_logged, bare: false, .. } = *row else {
            return;
        };
        self.attach_kept(
            partition,
            &StoredSpan { segment, base, end, first_created, last_logged, bytes: None },
            bytes_from,
        );
    }

    fn forget_notes(&mut self) {
        self.touched.clear();
        self.free_some(usize::MAX); // recovery has nobody to wait for
    }

    fn verify(&self) -> Result<(), Impossible> {
        self.verify_stored()?;
        // Of internal partitions only the copies of dead letters count.
        for (partition, offset) in self.dead_letters.copies() {
            let known = self.resident(partition);
            if known.is_some_and(|known| known.spans.holding(offset).is_none()) {
                return Err(impossible(format!(
                    "the copy of a dead letter at offset {offset} of partition {partition} is missing"
                )));
            }
        }
        for partition in self.residents().filter(|known| known.dead_letters_of().is_none()) {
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

impl State {
    /// Adds the part of a span that retention has left.
    fn attach_kept(
        &mut self,
        id: PartitionId,
        span: &StoredSpan,
        bytes_from: &dyn Fn(Offset) -> Option<u64>,
    ) {
        // After a failure, `verify` reports the partition.
        let is_loaded = self.will_change(id).is_ok();
        let Some(partition) = self.partitions.get_mut(&id).filter(|it| is_loaded && span.end > it.start)
        else {
            return;
        };
        let (base, is_copies) = (span.base.max(partition.start), partition.dead_letters_of().is_some());
        let bytes = bytes_from(base).filter(|_| !is_copies);
        self.index.attach(&mut partition.spans, Span::of_stored(&StoredSpan { base, bytes, ..*span }));
        if is_copies {
            self.discount_copies(id, span.segment, base, span.end);
        }
    }
}
