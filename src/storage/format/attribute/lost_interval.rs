//! Attributes that record a *lost interval*: commits that the log lacks after a restore, a salvage or a rollback.
//!
//! Workers may have caused effects in that interval, so the work of consumer groups with a contract is *in doubt*. The
//! broker *holds* such work until its outcome has been looked up or an operator releases it.
//!
//! In this file, a *run* is one process start of a single node or one term of a leader, not a run of messages.

use xxhash_rust::xxh3::xxh3_128;

use super::{AttributeRecord, Key, Owner, attribute};
use crate::enum_table;
use crate::format::DecodeError;
use crate::format::field::Field;
use crate::format::wire::FieldReader;
use crate::types::{LogTime, Offset, QueueId, Seq, WallTime};

/// Marks a consumer group whose activity after this time may be missing from the log.
#[derive(Clone, Copy, Debug)]
pub struct LostInterval(pub WallTime);

impl LostInterval {
    /// Returns the attribute key for a group. Like an operation's id, it uses the group's name, so deleting the group
    /// does not remove the attribute.
    pub fn key(queue: QueueId, group: &str) -> Key {
        Key::new(Owner::Queue(queue), xxh3_128(group.as_bytes()))
    }
}

attribute!(LostInterval = 72, "lost_interval" { 0 });

/// The offset after the last message that a restored timer pushed to a partition. Such a timer was pending when a lost
/// interval began, so it may already have fired in that interval.
#[derive(Clone, Copy, Debug)]
pub struct RestoredTimers(pub Offset);

attribute!(RestoredTimers = 110, "restoredTimers" { 0 });

/// The number of a group's messages and timers that are in doubt, but have no ledger operation yet.
///
/// A release leaves a count of 0 with its own time, which shows the imported messages that it has released.
#[derive(Clone, Copy, Debug)]
pub struct Undelivered {
    pub messages: u64,
    /// The count includes every waiting message that was created up to this time.
    pub counted_at: WallTime,
}

attribute!(Undelivered = 78, "undelivered" { messages, counted_at });

enum_table! {
    /// How the daemon learned that the log has lost commits. The variants are stored by position, so keep their order.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum LossCause {
        Restore => "restore",
        Copy => "copy",
        Archive => "archive",
        Worker => "worker",
        Declared => "declared",
        Corruption => "corruption",
    }

    pub const ALL;
    pub fn name(self) -> &'static str;
}

impl LossCause {
    pub fn text(self) -> &'static str {
        match self {
            LossCause::Restore => "the data was restored",
            LossCause::Copy => "the data directory is a copy",
            LossCause::Archive => "the archive has commits that this log lacks",
            LossCause::Worker => "a worker has seen commits that this log lacks",
            LossCause::Declared => "an operator has declared a restore",
            LossCause::Corruption => "the last commit before a crash was corrupt",
        }
    }
}

enum_table! {
    /// The progress of a [`LookupPeriod`]. The variants are stored by position, so keep their order.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum PeriodPhase {
        /// The loss is recorded, but no broker has started the period yet.
        Recorded,
        /// The broker is putting the work from before the loss on hold.
        Holding,
        /// The work is on hold, and the period lasts until `LookupPeriod::ends`.
        Running,
        /// An operator has ended the period.
        Ended,
    }

    pub(crate) const ALL;
}

impl PeriodPhase {
    /// Returns whether some of the work from before the loss may not be on hold yet.
    pub fn is_unfinished(self) -> bool {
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

/// The latest loss of commits, and the period after it in which workers must look up each effect at the provider before
/// they attempt it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookupPeriod {
    pub phase: PeriodPhase,
    pub cause: LossCause,
    /// Whether commits were certainly lost. It is false for a copied data directory, which may only have been moved.
    pub is_certain: bool,
    /// Work that began up to this time may have had effects that the log does not record.
    pub since: WallTime,
    pub began: LogTime,
    pub began_at: WallTime,
    pub ends: LogTime,
    /// The hash of the URL of the last archive that showed a loss, or 0.
    pub archive: u64,
    /// The `since` of the first loss in a series of losses within a day of each other, as when a restore is declared
    /// twice.
    pub first_since: WallTime,
}

attribute!(LookupPeriod = 77, "lookupPeriod" { phase, cause, is_certain, since, began, began_at, ends, archive, first_since });

/// The latest power cut at which operations were open. The disk may have erased the commit with one of their attempts.
#[derive(Clone, Copy, Debug)]
pub struct PowerCut {
    /// The time of the last record before it.
    pub since: WallTime,
    /// When the broker continued.
    pub resumed: LogTime,
}

attribute!(PowerCut = 117, "powerCut" { since, resumed });

/// The maximum number of runs that `Runs` lists.
const RUNS_MAX: usize = 32;

/// An upper bound on the encoded size of the `Runs` record.
pub const RUNS_BYTES: u64 = 64 + 20 * RUNS_MAX as u64;

/// A period in which one broker served the log: one process start of a single node, or one term of a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub started: WallTime,
    /// The seq of the last commit before this run started.
    pub first_seq: Seq,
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

/// The latest process starts or leader terms of the log, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Runs {
    /// The list may lack process starts or terms that served up to this time, because its oldest elements are dropped.
    pub forgotten: WallTime,
    pub list: Vec<Run>,
}

attribute!(Runs = 79, "runs" { forgotten, list });

impl Runs {
    /// Appends a run, and forgets the oldest one if the list is full.
    pub fn push(&mut self, run: Run) {
        if self.list.len() >= RUNS_MAX {
            self.list.remove(0);
            self.forgotten = self.forgotten.max(self.list.first().map_or(run.started, |next| next.started));
        }
        self.list.push(run);
    }

    /// Returns whether the log lacks the commit at `position`, which a worker or another shard has seen. `last` is the
    /// latest seq of the current run.
    ///
    /// The commit is lost if its seq is beyond the end of its run, or if its run is not listed although it is too
    /// recent to have been dropped from the list.
    pub fn lacks(&self, position: Position, last: Seq) -> bool {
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

/// A point in the history of the log. It includes the run, because new commits reuse the seqs of lost ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The start time of the run, which identifies that run.
    pub run: WallTime,
    pub seq: Seq,
    pub issued: WallTime,
}

impl Position {
    /// Parses the text that `Display` writes: three hexadecimal numbers separated by dots.
    pub fn parse(text: &str) -> Option<Position> {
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

/// Returns whether a record sets one of the attributes that are written when a loss of commits is recorded.
pub fn records_loss(record: &AttributeRecord) -> bool {
    record.value::<LookupPeriod>().is_some()
        || record.value::<LostInterval>().is_some()
        || record.value::<Undelivered>().is_some()
        || record.value::<Runs>().is_some()
}
