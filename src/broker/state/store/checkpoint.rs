//! Stored partitions in a checkpoint and in recovery.
//!
//! The manifest is taken in one step when the checkpoint begins, so its sums are exact for that seq. A partition that
//! changes later is left to the replay, which loads its row and subtracts it as the first run did.

use comb_storage::engine::{Impossible, Machine, Table};
use comb_storage::format::attribute::{Attribute, AttributeRecord, Key, Owner};
use comb_storage::format::table::{
    EncodedManifest, IdSet, Manifest, PartitionRow, SpanList, StoredSpan, is_letter,
};
use comb_storage::index::Index;
use comb_storage::types::{FileNumber, GroupId, Offset, PartitionId, QueueId};

use super::summary::Stored;
use super::{OpenTable, Store};
use crate::state::State;

/// Partitions and spans that one `SpanList` covers.
const LIST_UNITS: usize = 16;

/// The bytes that a checkpoint takes for a changed partition, roughly.
const CHANGED_BYTES: u64 = 100;

impl Store {
    /// Whether the tables that no checkpoint lists are worth a new one. `last_bytes` is the size of the last.
    ///
    /// Storing partitions makes the next checkpoint smaller. Storing dead letters does not, so their small, frequent
    /// tables must add up to what it would write for the changed partitions.
    pub(crate) fn justifies_checkpoint(&self, last_bytes: u64) -> bool {
        8 * self.unlisted_bytes >= last_bytes
            && (self.flush.unlisted > 0
                || self.letters.is_empty()
                || self.unlisted_bytes >= CHANGED_BYTES * self.changed.len())
    }

    /// Begins a checkpoint. Without stored partitions it has no manifest, and holds everything itself.
    fn freeze(&mut self, index: &Index, active_segment: FileNumber) -> EncodedManifest {
        assert!(!self.is_flushing(), "a checkpoint would refer to a table that is not durable");
        assert!(!self.has_deferred(), "invariant violated: a checkpoint would lose deferred records");
        (self.unlisted_bytes, self.checkpoints_owed) = (0, self.checkpoints_owed.saturating_sub(1));
        self.flush.newly_listed = std::mem::take(&mut self.flush.unlisted);
        self.queues.retain(|_, stored| !stored.summary.stored.is_empty());
        if !self.is_used() {
            return EncodedManifest::default();
        }
        self.frozen = Some((self.changed.clone(), active_segment));
        self.tables.iter_mut().for_each(|open| open.live.compact());
        for summary in self.queues.values_mut().map(|stored| &mut stored.summary) {
            let work = summary.readers.iter_mut().map(|reader| &mut reader.partitions);
            work.chain([&mut summary.stored, &mut summary.nonempty, &mut summary.uncounted])
                .for_each(IdSet::compact);
        }
        let tables =
            self.tables.iter().filter(|open| !open.live.is_empty()).map(|open| (open.table.file, &open.live));
        let sealed = index
            .segments()
            .filter(|(number, _)| *number < active_segment)
            .map(|(number, segment)| (number, segment.messages()));
        EncodedManifest::new(
            tables,
            self.seed,
            self.queues.iter().map(|(queue, stored)| (queue, &stored.summary)),
        )
        .with_letters_and_segments(
            &self.letters.summary,
            self.letters.origins_in(&self.changed),
            &sealed.collect(),
        )
    }

    /// All records of the checkpoint are taken.
    pub(crate) fn thaw(&mut self) {
        self.frozen = None;
    }

    pub(in crate::state) fn stored_in(&self, queue: QueueId) -> IdSet {
        self.queues.get(&queue).map(|stored| stored.summary.stored.clone()).unwrap_or_default()
    }
}

impl State {
    /// Returns the manifest of a checkpoint that begins now.
    pub(crate) fn freeze_tables(&mut self, active_segment: FileNumber) -> EncodedManifest {
        self.store.freeze(&self.index, active_segment)
    }

    /// Whether the tables wait for a checkpoint.
    pub fn owes_checkpoint(&self) -> bool {
        self.store.checkpoints_owed > 0
    }

    /// Takes the manifest of a checkpoint, before its other records. `segment` was active at its start.
    pub(crate) fn open_tables(&mut self, manifest: Manifest, segment: FileNumber) {
        let directory = self.store.directory.as_ref().expect("the state is attached to its directory");
        let tables = manifest.tables.into_iter().map(|(file, live)| OpenTable {
            table: Table::new(directory, file),
            live,
            filter: None,
        });
        self.store.tables = tables.collect();
        (self.store.seed, self.store.spans_before) = (manifest.seed, segment);
        self.note_stamp(manifest.letters.newest);
        self.store.letters.summary = manifest.letters;
        self.store.sealed = manifest.sealed;
        manifest.origins.into_iter().for_each(|(id, origin)| self.store.letters.load_origin(id, origin));
        for (queue, summary) in manifest.summaries {
            summary.segments.iter().for_each(|(segment, messages)| self.index.add_live(*segment, *messages));
            self.store.queues.insert(queue, Stored::of(summary));
        }
    }

    /// The spans of all partitions. It scans the tables, so only recovery may use it. Unreadable rows are skipped.
    pub(crate) fn all_spans(&self) -> impl Iterator<Item = (PartitionId, StoredSpan)> {
        let rows = self.store.tables.iter().flat_map(|open| {
            let rows = open.table.rows().flatten().map(|(id, bytes)| (PartitionId(id), bytes));
            rows.filter(|(id, _)| open.live.contains(*id) && !is_letter(*id))
        });
        let stored = rows.flat_map(|(id, bytes)| {
            let spans = PartitionRow::decode(id, &bytes).map(|row| row.spans).unwrap_or_default();
            spans.into_iter().map(move |span| (id, span))
        });
        self.residents().flat_map(|it| it.spans.iter().map(|span| (it.id, span.stored()))).chain(stored)
    }

    /// Checks what recovery can know of the stored partitions without reading them.
    pub(in crate::state) fn verify_stored(&self) -> Result<(), Impossible> {
        if let Some((failure, _)) =
            self.store.failure.as_ref().filter(|_| !self.store.loads.unreadable.is_empty())
        {
            return Err(Impossible::NotLoaded(failure.clone()));
        }
        self.verify_deferred()?;
        self.verify_stored_letters()?;
        let incomplete =
            self.store.incomplete.first().map(|id| format!("messages of partition {id} are missing"));
        let mut segments = self.store.queues.values().flat_map(|stored| stored.summary.segments.keys());
        // The sums of a partition with deferred records still have the segments that it has left since.
        let short = segments.find(|number| {
            !(self.store.has_deferred() && self.is_dropped(**number))
                && self.index.segment(**number).is_none_or(|it| it.live() > it.messages())
        });
        let truncated = self.store.sealed.iter().find(|(number, messages)| {
            !self.is_dropped(**number)
                && self.index.segment(**number).map_or(0, |it| it.messages()) < **messages
        });
        let short = short.or(truncated.map(|(number, _)| number));
        match incomplete.or(short.map(|number| format!("messages of segment {number} are missing"))) {
            Some(problem) => {
                Err(Impossible::Record(format!("{problem}: a segment was truncated or removed")))
            }
            None => Ok(()),
        }
    }

    /// The next attribute of a checkpoint that has a manifest: those that are not in a table, and then the spans.
    pub(in crate::state) fn unstored_attribute_after(
        &self,
        previous: Option<&AttributeRecord>,
    ) -> Option<AttributeRecord> {
        if let Some(list) = previous.filter(|record| record.kind == SpanList::KIND) {
            return self.spans_from(PartitionId((list.key.id >> 64) as u64), Offset(list.key.id as u64));
        }
        let mut next = self.attributes.after(previous);
        while let Some(record) = &mut next
            && let Some(id) = record.key.owner.partition().filter(|id| !self.store.changed.contains(*id))
        {
            let skipped =
                PartitionId(self.store.changed.after(id).next().map_or(u64::MAX, |changed| changed.0 - 1));
            let is_cursor = matches!(record.key.owner, Owner::Cursor(..));
            let owner =
                if is_cursor { Owner::Cursor(skipped, GroupId(u64::MAX)) } else { Owner::Partition(skipped) };
            record.key = Key::new(owner, u128::MAX);
            next = self.attributes.after(Some(record));
        }
        next.or_else(|| self.spans_from(PartitionId(1), Offset(0)))
    }

    /// The next list of spans. Its id says where the following one starts.
    fn spans_from(&self, mut id: PartitionId, mut offset: Offset) -> Option<AttributeRecord> {
        let ((frozen, active), mut list, mut units) = (self.store.frozen.as_ref()?, SpanList::default(), 0);
        'list: for next in frozen.after(PartitionId(id.0 - 1)).take(LIST_UNITS) {
            (id, units) = (next, units + 1);
            for span in self.resident(id).map(|partition| partition.spans.from(offset)).unwrap_or_default() {
                if list.0.len() == LIST_UNITS {
                    offset = span.base;
                    break 'list;
                }
                // Recovery reads the frames of later segments.
                list.0.extend(
                    (span.segment() < *active && !self.is_dropped(span.segment()))
                        .then(|| (id, span.stored())),
                );
            }
            (id, offset) = (PartitionId(id.0 + 1), Offset(0));
        }
        (units > 0).then(|| {
            AttributeRecord::set(Key::new(Owner::Log, u128::from(id.0) << 64 | u128::from(offset.0)), list)
        })
    }
}
