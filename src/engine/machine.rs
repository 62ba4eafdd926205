//! What the engine asks of the state it makes durable.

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

/// A record that no writer writes: a bug or tampering. Recovery refuses.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("impossible record: {0}")]
pub struct Impossible(pub String);

impl Impossible {
    /// Marks a record that failed only because of a read. The type is released, so the text carries the kind.
    pub(crate) const NOT_LOADED: &str = "cannot be loaded";
}

/// State that is changed by records and by nothing else, live and in recovery alike.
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

    /// All rows, or those after `previous`, ordered by table and key.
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

    /// Records where the long reason of a dead letter is on disk. Only the daemon calls it. From then on, snapshots
    /// have only a prefix of that reason.
    #[doc(hidden)]
    fn place_reason(&mut self, _id: DeadLetterId, _place: ReasonPlace) {}

    /// The location of a reason that `place_reason` has truncated.
    #[doc(hidden)]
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

    /// Applies one run of a message frame. `ids` holds hash and id of each message. A run that the state covers
    /// already (it is below a checkpoint) is only indexed; one of a deleted partition is passed over.
    ///
    /// # Errors
    /// The run contradicts the state.
    fn apply_run(
        &mut self,
        run: &RunHeader,
        ids: &[(IdHash, MessageId)],
        place: Place,
    ) -> Result<(), Impossible>;

    /// Takes in that the index file of a segment is there.
    fn attach_segment(&mut self, info: &IndexInfo);

    /// Takes in what the index file of a segment says about a stretch of a partition, in place of its runs. One of a
    /// deleted partition is passed over.
    fn attach_span(&mut self, segment: FileNumber, span: &SpanRow);

    /// Like `attach_span`. `bytes_from` gives the size of the span's runs from the one that holds an offset, if it is known.
    fn attach_sized_span(
        &mut self,
        segment: FileNumber,
        span: &SpanRow,
        _bytes_from: &dyn Fn(Offset) -> Option<u64>,
    ) {
        self.attach_span(segment, span);
    }

    /// Whether a record said that a segment holds nothing that counts any more: its files may be gone.
    fn is_dropped(&self, segment: FileNumber) -> bool;

    /// The log that it is the state of, before anything is applied. Its id is a secret of the daemon, and the same at
    /// every start.
    fn set_log(&mut self, _log: LogId) {}

    /// The newest format version that its checkpoints may use. It is lower than this build's only in a cluster that
    /// still has older members.
    fn format_version(&self) -> u16 {
        FORMAT_VERSION
    }

    /// Forgets what `apply` noted for waiters: recovery has none, and calls this after each group.
    fn forget_notes(&mut self);

    /// Checks, once recovery is through, that what the records promise is there: every kept offset has its run.
    ///
    /// # Errors
    /// Messages are missing.
    fn verify(&self) -> Result<(), Impossible>;

    /// Recovery only: whether what is applied may be about things that the state knows from later, or not at all,
    /// because a checkpoint's records were taken while groups went on (`engine::checkpoint`). A state that nobody
    /// told otherwise is not catching up.
    fn set_catching_up(&mut self, catching_up: bool);

    /// Hands out the deltas of this state (`Snapshot` adds the attributes), from where `cursor` stands, at most `budget` of them, and moves
    /// it. Whether that was the last of them.
    ///
    /// The state may change between two calls. Everything that is there from the first call to the last is handed out,
    /// once at least, as it is at that moment; what comes or goes meanwhile may be or not. Applied in order to an empty
    /// state that is catching up, and with everything applied behind them that was applied here since the first call,
    /// the records rebuild this state.
    fn snapshot_slice(
        &self,
        cursor: &mut SnapshotCursor,
        budget: usize,
        each: &mut dyn FnMut(&Delta<'_>),
    ) -> bool;

    /// Hands out records that rebuild this state when they are applied to an empty one, runs and attributes excepted.
    fn snapshot(&self, each: &mut dyn FnMut(&Delta<'_>)) {
        self.snapshot_slice(&mut SnapshotCursor::default(), usize::MAX, each);
    }
}

/// Where a snapshot stands. What the parts mean is the machine's business.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCursor {
    /// Which of its tables.
    pub table: u8,
    /// In a table that is walked downwards: what lies below this position is yet to come. Unset: all of it.
    pub below: Option<usize>,
    /// In a table that is walked upwards by time and id: what lies above this is yet to come. Unset: all of it.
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
