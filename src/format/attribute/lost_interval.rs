//! Records that the history of the log is incomplete after a restore, a salvage or a rollback.

use xxhash_rust::xxh3::xxh3_128;

use super::{AttributeRecord, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::field::Field;
use crate::format::wire::FieldReader;
use crate::types::{LogTime, Offset, QueueId, Seq, WallTime, enum_table};

/// The format version that introduced `LookupPeriod`, `Undelivered`, `Runs` and the notes `held` and `commit_in_doubt`.
pub(crate) const SINCE_FORMAT: u16 = 6;

/// The log does not say what the group did after this time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostInterval(pub(crate) WallTime);

impl LostInterval {
    /// Like an operation's identity, the key uses the group's name, so deleting the group does not clear the mark.
    pub(crate) fn key(queue: QueueId, group: &str) -> Key {
        Key::new(Owner::Queue(queue), xxh3_128(group.as_bytes()))
    }
}

attribute!(LostInterval = 72, "lost_interval" { 0 });

/// The offset after a partition's last message from a timer that was pending when a lost interval began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoredTimers(pub(crate) Offset);

attribute!(RestoredTimers = 110, "restoredTimers" { 0 });

/// The messages and timers of a group that are in doubt and have no operation yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Undelivered {
    pub(crate) messages: u64,
    /// The count includes every waiting message that was created up to this time.
    pub(crate) counted_at: WallTime,
}

attribute!(Undelivered = 78, "undelivered" { messages, counted_at });

enum_table! {
    /// What showed that the log has lost an interval. The order is that of the stored numbers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum LossCause {
        Restore => "restore",
        Copy => "copy",
        Archive => "archive",
        Worker => "worker",
        Declared => "declared",
    }

    pub(crate) const ALL;
    pub(crate) fn name(self) -> &'static str;
}

impl LossCause {
    pub(crate) fn text(self) -> &'static str {
        match self {
            LossCause::Restore => "the data was restored",
            LossCause::Copy => "the data directory is a copy",
            LossCause::Archive => "the archive has commits that this log lacks",
            LossCause::Worker => "a worker has seen commits that this log lacks",
            LossCause::Declared => "an operator has declared a restore",
        }
    }
}

enum_table! {
    /// The order is that of the stored numbers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum PeriodPhase {
        /// No broker has begun the period yet.
        Recorded,
        /// The broker is holding the earlier work.
        Holding,
        /// The period lasts until `ends`.
        Running,
        /// An operator has ended it.
        Ended,
    }

    pub(crate) const ALL;
}

impl PeriodPhase {
    /// Whether some of the earlier work may not be held yet.
    pub(crate) fn is_unfinished(self) -> bool {
        matches!(self, PeriodPhase::Recorded | PeriodPhase::Holding)
    }
}

/// Implements `Field` for an enum that is stored as its position in `ALL`.
macro_rules! numbered {
    ($($type:ident $label:literal),*) => {$(
        impl Field for $type {
            fn put(&self, out: &mut Vec<u8>) {
                (*self as u64).put(out);
            }

            fn get(reader: &mut FieldReader<'_>) -> Result<$type, DecodeError> {
                let number = reader.varint()?;
                $type::ALL.into_iter().find(|it| *it as u64 == number).ok_or_else(|| reader.field($label, number))
            }
        }
    )*};
}

pub(super) use numbered;

numbered!(LossCause "cause", PeriodPhase "phase");

/// The latest loss of the log, and the period after it in which workers look up every effect first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LookupPeriod {
    pub(crate) phase: PeriodPhase,
    pub(crate) cause: LossCause,
    /// False for a copy that may only have been moved.
    pub(crate) is_certain: bool,
    /// Work up to this time is in doubt.
    pub(crate) since: WallTime,
    pub(crate) began: LogTime,
    pub(crate) began_at: WallTime,
    pub(crate) ends: LogTime,
    /// The hash of the URL of the last archive that showed a loss, or 0.
    pub(crate) archive: u64,
    /// The `since` of the first of several losses within a day of each other, such as a restore that is declared again.
    pub(crate) first_since: WallTime,
}

attribute!(LookupPeriod = 77, "lookupPeriod" { phase, cause, is_certain, since, began, began_at, ends, archive, first_since });

/// Maximum number of listed runs.
const RUNS_MAX: usize = 32;

/// Maximum size of their record.
pub(crate) const RUNS_BYTES: u64 = 64 + 20 * RUNS_MAX as u64;

/// One start of a single node, or one term of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) started: WallTime,
    /// The last seq before it.
    pub(crate) first_seq: Seq,
}

impl Field for Run {
    fn put(&self, out: &mut Vec<u8>) {
        self.started.put(out);
        self.first_seq.0.put(out);
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<Run, DecodeError> {
        Ok(Run { started: WallTime::get(reader)?, first_seq: Seq(reader.varint()?) })
    }
}

/// The latest runs of the log, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Runs {
    /// Runs that served up to this time may be missing from the list.
    pub(crate) forgotten: WallTime,
    pub(crate) list: Vec<Run>,
}

attribute!(Runs = 79, "runs" { forgotten, list });

impl Runs {
    /// Appends a run, and forgets the oldest one if the list is full.
    pub(crate) fn push(&mut self, run: Run) {
        if self.list.len() >= RUNS_MAX {
            self.list.remove(0);
            self.forgotten = self.forgotten.max(self.list.first().map_or(run.started, |next| next.started));
        }
        self.list.push(run);
    }

    /// Whether the log lacks a position. `last` is the latest seq of the current run.
    pub(crate) fn lacks(&self, position: Position, last: Seq) -> bool {
        let mut from_it = self.list.iter().skip_while(|run| run.started != position.run);
        match from_it.next() {
            Some(_) => position.seq > from_it.next().map_or(last, |next| next.first_seq),
            None => position.issued > self.forgotten,
        }
    }
}

impl Field for Runs {
    fn put(&self, out: &mut Vec<u8>) {
        self.forgotten.put(out);
        self.list.put(out);
    }

    fn get(reader: &mut FieldReader<'_>) -> Result<Runs, DecodeError> {
        Ok(Runs { forgotten: WallTime::get(reader)?, list: Field::get(reader)? })
    }
}

/// A point in the history of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The start of the run, which identifies it.
    pub(crate) run: WallTime,
    pub(crate) seq: Seq,
    pub(crate) issued: WallTime,
}

impl Position {
    /// Reads what `Display` writes.
    pub(crate) fn parse(text: &str) -> Option<Position> {
        let mut numbers = text.split('.').map(|number| u64::from_str_radix(number, 16).ok());
        let [run, seq, issued] = [(); 3].map(|()| numbers.next().flatten());
        Some(Position { run: WallTime(run?), seq: Seq(seq?), issued: WallTime(issued?) })
    }
}

impl std::fmt::Display for Position {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:x}.{:x}.{:x}", self.run.0, self.seq.0, self.issued.0)
    }
}

/// Whether a record is one of those that begin a lookup period and mark the groups.
pub(crate) fn records_loss(record: &AttributeRecord) -> bool {
    record.value::<LookupPeriod>().is_some()
        || record.value::<LostInterval>().is_some()
        || record.value::<Undelivered>().is_some()
        || record.value::<Runs>().is_some()
}
