//! The interface between the engine and the state that it makes durable.
//!
//! The engine does not know about queues or consumer groups. It stores records and runs, and the broker's state
//! implements [`Machine`] to apply them. The same methods run in a live daemon and in recovery, so replay reproduces
//! the state. [`Snapshot`] does the reverse, and turns the state into the records of a checkpoint.

use thiserror::Error;

use super::reasons::{ReasonPlace, StoredReason};
use crate::format::FORMAT_VERSION;
use crate::format::attribute::AttributeRecord;
use crate::format::delta::Delta;
use crate::format::index::{IndexInfo, SpanRow};
use crate::format::record::Record;
use crate::format::row::{RowRecord, Space};
use crate::format::run::RunHeader;
use crate::index::runs::Place;
use crate::types::{DeadLetterId, FileNumber, IdHash, LogId, MessageId, Offset, WallTime};

/// Why the state cannot apply a record, or fails its check at the end of recovery.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Impossible {
    /// The record contradicts the state, which indicates a bug or tampering.
    #[error("impossible record: {0}")]
    Record(String),
    /// A partition or dead letter could not be read from its table. The failure may be temporary.
    #[error("{0}")]
    NotLoaded(String),
}

/// A state machine that changes only by applying records and runs, both in a running daemon and in recovery.
pub trait Machine {
    /// Applies one record of a cursor frame or checkpoint.
    ///
    /// # Errors
    /// The record contradicts the state.
    fn apply(&mut self, delta: &Delta<'_>) -> Result<(), Impossible>;

    /// Sets or removes an attribute. The default is for machines that keep no attributes.
    ///
    /// # Errors
    /// The record contradicts the state.
    fn apply_attribute(&mut self, _record: &AttributeRecord) -> Result<(), Impossible> {
        Ok(())
    }

    /// Sets or removes a row. The default is for machines that keep no rows.
    fn apply_row(&mut self, _record: &RowRecord<'_>) {}

    /// Iterates over all rows, or those after `previous`, ordered by table and key.
    fn rows_after<'a>(
        &'a self,
        _previous: Option<(Space, &'a [u8])>,
    ) -> Box<dyn Iterator<Item = RowRecord<'a>> + 'a> {
        Box::new(std::iter::empty())
    }

    /// The approximate size of all rows in a checkpoint.
    fn row_bytes(&self) -> u64 {
        0
    }

    /// Records where the long reason of a dead letter is on disk. From then on, snapshots have only
    /// a prefix of that reason.
    fn place_reason(&mut self, _id: DeadLetterId, _place: ReasonPlace) {}

    /// Returns the location of a dead letter's reason, if `place_reason` has left only its prefix in memory.
    fn stored_reason(&self, _id: DeadLetterId) -> Option<StoredReason> {
        None
    }

    /// Applies a record of any kind.
    ///
    /// # Errors
    /// The record contradicts the state.
    fn apply_record(&mut self, record: &Record<'_>) -> Result<(), Impossible> {
        match record {
            Record::Delta(delta) => self.apply(delta),
            Record::Attribute(attribute) => self.apply_attribute(attribute),
            Record::Row(row) => {
                self.apply_row(row);
                Ok(())
            }
        }
    }

    /// The first attribute, or the one after `previous`, ordered by kind and key.
    fn attribute_after(&self, _previous: Option<&AttributeRecord>) -> Option<AttributeRecord> {
        None
    }

    /// Applies one run of a message frame. `ids` holds the transaction id hash and message id of each message. A run
    /// that the loaded checkpoint already includes is only indexed, and a run of a deleted partition is skipped.
    ///
    /// # Errors
    /// The run contradicts the state.
    fn apply_run(
        &mut self,
        run: &RunHeader,
        ids: &[(IdHash, MessageId)],
        place: Place,
    ) -> Result<(), Impossible>;

    /// Registers a segment from the header of its index file.
    fn attach_segment(&mut self, info: &IndexInfo);

    /// Adds a span from a segment's index file, instead of applying its runs. A span of a deleted partition is skipped.
    /// Given an offset, `bytes_from` returns the size of the span's runs from the one that contains it, if that is known.
    fn attach_span(
        &mut self,
        segment: FileNumber,
        span: &SpanRow,
        bytes_from: &dyn Fn(Offset) -> Option<u64>,
    );

    /// Returns whether a record has dropped the segment, in which case its files may already be removed.
    fn is_dropped(&self, segment: FileNumber) -> bool;

    /// Sets the id of the log, before any record is applied. The id is secret and stays the same across restarts.
    fn set_log(&mut self, _log: LogId) {}

    /// Returns the newest format version that checkpoints may use. It is lower than this build's only in a cluster
    /// whose members do not all support that version.
    fn format_version(&self) -> u16 {
        FORMAT_VERSION
    }

    /// Clears the notifications that `apply` has queued for waiting requests. Recovery has no such requests, and calls
    /// this after each commit.
    fn forget_notes(&mut self);

    /// Checks at the end of recovery that every retained offset has a run in a segment.
    ///
    /// # Errors
    /// Messages are missing.
    fn verify(&self) -> Result<(), Impossible>;

    /// Turns catch-up mode on or off; it is off by default, and only recovery uses it. A checkpoint is captured while
    /// commits continue (`engine::checkpoint`), so its records reflect different times. In this mode, the machine must
    /// accept records that concern objects which it knows in a later state or not at all.
    fn set_catching_up(&mut self, catching_up: bool);

    /// Passes up to `budget` deltas of this state to `each`, starting at `cursor` and advancing it. Returns whether the
    /// scan is complete. [`Snapshot`] adds the attributes and rows.
    ///
    /// The state may change between calls. Every object that exists throughout the scan is emitted at least once, with
    /// its value at that moment. Objects that are created or deleted during the scan may or may not be emitted.
    /// Applying the emitted records to an empty state in catch-up mode, followed by all commits since the first call,
    /// rebuilds this state.
    fn snapshot_slice(
        &self,
        cursor: &mut SnapshotCursor,
        budget: usize,
        each: &mut dyn FnMut(&Delta<'_>),
    ) -> bool;

    /// Passes all deltas of this state to `each` in one call. Runs, attributes and rows are not included.
    fn snapshot(&self, each: &mut dyn FnMut(&Delta<'_>)) {
        self.snapshot_slice(&mut SnapshotCursor::default(), usize::MAX, each);
    }
}

/// The position of an incremental snapshot. The machine defines the meaning of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCursor {
    /// The machine's collection that is being scanned.
    pub table: u8,
    /// For a collection that is scanned downwards: the positions below this one remain. `None` means that all remain.
    pub below: Option<usize>,
    /// For a collection that is scanned upwards by time and id: the keys above this one remain. `None` means that all
    /// remain.
    pub after: Option<(WallTime, u128)>,
}

/// An incremental scan of all records of a machine: its deltas, its attributes and then its rows.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    deltas: SnapshotCursor,
    deltas_done: bool,
    last_attribute: Option<AttributeRecord>,
    last_row: Option<(Space, Vec<u8>)>,
}

impl Snapshot {
    /// Yields up to `budget` records and returns whether the scan is complete. The machine may change between calls,
    /// as for `Machine::snapshot_slice`.
    pub fn slice(
        &mut self,
        machine: &impl Machine,
        budget: usize,
        each: &mut dyn FnMut(&Record<'_>),
    ) -> bool {
        let mut left = budget;
        if !self.deltas_done {
            self.deltas_done = machine.snapshot_slice(&mut self.deltas, budget, &mut |delta| {
                left = left.saturating_sub(1);
                each(&Record::Delta(delta.clone()));
            });
        }
        if !self.deltas_done {
            return false;
        }
        while self.last_row.is_none()
            && let Some(attribute) = machine.attribute_after(self.last_attribute.as_ref())
        {
            if left == 0 {
                return false;
            }
            left -= 1;
            each(&Record::Attribute(attribute.clone()));
            self.last_attribute = Some(attribute);
        }
        let mut rows =
            machine.rows_after(self.last_row.as_ref().map(|(space, key)| (*space, key.as_slice())));
        let last = rows.by_ref().take(left).inspect(|row| each(&Record::Row(*row))).last();
        let (last, is_done) = (last.map(|row| (row.space, row.key.to_vec())), rows.next().is_none());
        drop(rows);
        self.last_row = last.or(self.last_row.take());
        is_done
    }
}
