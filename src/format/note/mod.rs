//! Notes: typed facts that the broker stores with a ledger operation. [`ledger`](super::ledger) defines the terms.
//!
//! `Operation` is a released type that cannot gain fields, so a note is stored as an element of `Operation::anomalies`
//! whose source begins with NUL. A note is thus committed, checkpointed and archived with its operation. Only this
//! module knows that encoding.

mod event;
#[cfg(test)]
mod tests;

use std::marker::PhantomData;

use smol_str::{SmolStr, format_smolstr};

pub(crate) use self::event::{Event, EventKind, Events};
use super::ledger::{Delivery, Evidence, Operation, Place, Settlement};
use crate::types::{LeaseId, Offset, OperationId, PartitionId, WallTime};

/// A `completed` ack arrived without evidence under this lease. When the lease ends, the outcome becomes unknown.
pub(crate) const UNPROVEN_ACK: Note<LeaseId> = Note::new("\0unproven_ack");
/// Digests of the decisions that allowed another attempt, newest first. They identify a repeated request.
pub(crate) const DECISIONS: Note<Vec<u64>> = Note::new("\0decisions");
/// The contract's rule for repeated failures terminated the operation. The broker moves its messages to the dead
/// letters or the review queue without waiting for a worker.
pub(crate) const EXHAUSTED: Note<()> = Note::new("\0exhausted");
/// The effect is indeterminate only because a restore lost part of the log.
pub(crate) const RESTORED: Note<()> = Note::new("\0restored");
/// The delivery that the operation's evidence statement reports as the acknowledged one.
pub(crate) const ACKNOWLEDGED: Note<Delivery> = Note::new("\0acknowledged");
/// The latest delivery of a message that had already been acknowledged.
pub(crate) const REDELIVERED: Note<Delivery> = Note::new("\0redelivered");
/// The operation's list of events. It is stored only when it can no longer be derived from the operation's fields.
pub(crate) const HISTORY: Note<Events> = Note::new("\0history");
/// The authenticated subject that took the operation's steps. It is stored while there is no `HISTORY` note.
pub(crate) const WORKER: Note<SmolStr> = Note::new("\0worker");
/// The time of this note is when the first `completed` ack arrived. It is stored if the settlement time does not show
/// that.
pub(crate) const ACK_ATTEMPT: Note<()> = Note::new("\0ack_attempt");
/// The payload schema version of the first of the operation's messages that stated one.
pub(crate) const SCHEMA_VERSION: Note<SmolStr> = Note::new("\0schema_version");
/// The queue and creation time that identify the operation's contract version, after another consumer group has taken
/// the operation over.
pub(crate) const CITED_VERSION: Note<Vec<u64>> = Note::new("\0cited_version");
/// The latest progress report from the operation's owner.
pub(crate) const HEARTBEAT: Note<Heartbeat> = Note::new("\0heartbeat");
/// Evidence of actions that compensated for the effect, such as a refund, oldest first.
pub(crate) const COMPENSATIONS: Note<Events> = Note::new("\0compensations");
/// The id of the operation that used this conflicting operation's key first.
pub(crate) const CONFLICTS_WITH: Note<OperationId> = Note::new("\0conflicts_with");

/// The format version that introduced the notes below, and the event `postponed`.
pub(crate) const WORKFLOW_FORMAT: u16 = 4;
/// The worker must report a commit in its own database before it can ack. The value counts the failures of that commit.
pub(crate) const COMMIT_REQUIRED: Note<[u64; 1]> = Note::new("\0commit_required");
/// The worker has reported the commit in its own database. The value has an event only if the report had a name, reason
/// or subject.
pub(crate) const LOCAL_COMMIT: Note<Events> = Note::new("\0local_commit");
/// An attempt has more time to call the provider than the contract gives. The value is the attempt's number and that
/// time in seconds.
pub(crate) const ATTEMPT_WINDOW: Note<[u64; 2]> = Note::new("\0attempt_window");
/// An owner reported, without an open attempt, that its work had no effect. The value is the operation's fence and
/// number of attempts at the latest such report.
pub(crate) const NO_EFFECT: Note<[u64; 2]> = Note::new("\0no_effect");
/// The operation was postponed. The value is the log time of the first postponement, the number of postponements, and
/// the operation's fence and number of attempts at the latest one.
pub(crate) const POSTPONED: Note<[u64; 4]> = Note::new("\0postponed");
/// Another call to the provider may follow one whose outcome was unknown. The value is the wall time of the first such
/// call, and 1 if it was reconciled or else 0.
pub(crate) const UNRESOLVED_CALL: Note<[u64; 2]> = Note::new("\0unresolved_call");
/// A worker has claimed the right to look up the outcome at the provider. The value is the digest of the lookup's id,
/// the log times of the claim's start and end, and the wall time of its end.
pub(crate) const LOOKUP: Note<[u64; 4]> = Note::new("\0lookup");
/// The message was acknowledged after a handoff, and a relay's attempt has since reopened the operation. The time of
/// the note is that of the ack. The value is 1 if the message was in the review queue then, or else 0.
pub(crate) const HANDOFF_ACK: Note<[u64; 1]> = Note::new("\0handoff_ack");
/// A lookup at the provider found no effect. The value is the operation's number of attempts at that time.
pub(crate) const RECHECK: Note<[u64; 1]> = Note::new("\0recheck");

/// The format version that introduced the notes below, the event `concluded` and the contract field `failureStep`.
pub(crate) const FAILURE_STEP_FORMAT: u16 = 5;
/// The worker must report a *failure step*, which concludes a failed operation. The value is the number of failures of
/// that step, and 1 if a message was delivered for it or else 0.
pub(crate) const FAILURE_STEP_REQUIRED: Note<[u64; 2]> = Note::new("\0failure_step_required");
/// The worker has reported the failure step for the operation's latest termination.
pub(crate) const FAILURE_STEP: Note<()> = Note::new("\0failure_step");

/// The operation is on hold after a restore. The value is 0 if its outcome was unknown, and 1 if it was waiting for its
/// failure step. Since format version 6.
pub(crate) const HELD: Note<[u64; 1]> = Note::new("\0held");

/// A worker may report a local commit whose record was lost in a restore. `broker::operation::stale_commit` defines the
/// values. Since format version 6.
pub(crate) const COMMIT_IN_DOUBT: Note<[u64; 1]> = Note::new("\0commit_in_doubt");

/// A type that can be stored as the text of a note.
pub(crate) trait NoteValue: Sized {
    fn encode(&self) -> SmolStr;
    fn decode(text: &str) -> Option<Self>;
}

/// A kind of note with values of type `T`. An operation has at most one note of each kind.
pub(crate) struct Note<T> {
    source: &'static str,
    value: PhantomData<T>,
}

impl<T: NoteValue> Note<T> {
    const fn new(source: &'static str) -> Note<T> {
        Note { source, value: PhantomData }
    }

    fn entry<'a>(&self, operation: &'a Operation) -> Option<&'a Evidence> {
        operation.anomalies.iter().find(|entry| entry.source == self.source)
    }

    pub(crate) fn get(&self, operation: &Operation) -> Option<T> {
        T::decode(&self.entry(operation)?.result)
    }

    /// When the note was last set.
    pub(crate) fn time(&self, operation: &Operation) -> Option<WallTime> {
        self.entry(operation).map(|entry| entry.recorded)
    }

    pub(crate) fn is_on(&self, operation: &Operation) -> bool {
        self.entry(operation).is_some()
    }

    /// Returns whether the note was added or changed between two versions of an operation.
    pub(crate) fn is_new(&self, before: Option<&Operation>, after: &Operation) -> bool {
        self.entry(after).is_some_and(|entry| Some(entry) != before.and_then(|before| self.entry(before)))
    }

    pub(crate) fn set(&self, operation: &mut Operation, value: &T, recorded: WallTime) {
        self.remove(operation);
        let (result, source) = (value.encode(), SmolStr::new_static(self.source));
        operation.anomalies.reserve_exact(1);
        // Notes go to the front, so that real evidence stays at the end in order of arrival.
        operation.anomalies.insert(0, Evidence { result, source, observed: WallTime(0), recorded });
    }

    pub(crate) fn remove(&self, operation: &mut Operation) {
        operation.anomalies.retain(|entry| entry.source != self.source);
    }
}

/// Returns whether an evidence source is reserved for notes, because it begins with NUL.
pub(crate) fn is_reserved(source: &str) -> bool {
    source.starts_with('\0')
}

/// Returns the reported results that contradict the operation's recorded outcome, oldest first, without the notes.
pub(crate) fn contrary_results(operation: &Operation) -> impl Iterator<Item = &Evidence> {
    operation.anomalies.iter().filter(|entry| !is_reserved(&entry.source))
}

/// Returns when the message of an acknowledged operation was acknowledged. After a handoff this differs from
/// `times.settled`, because the relay settles the operation again later.
pub(crate) fn acknowledged_at(operation: &Operation) -> WallTime {
    HANDOFF_ACK.time(operation).unwrap_or(operation.times.settled)
}

/// Returns the settlement that the operation had before a relay's attempt reopened it, if that has happened.
pub(crate) fn handoff_settlement(operation: &Operation) -> Option<Settlement> {
    HANDOFF_ACK
        .get(operation)
        .map(|[by_lane]| if by_lane == 0 { Settlement::Acknowledged } else { Settlement::ByLane })
}

/// The delivery whose acknowledgement settled the operation.
pub(crate) fn acknowledged_delivery(operation: &Operation) -> Option<Delivery> {
    ACKNOWLEDGED.get(operation).or_else(|| {
        let passed = operation.deliveries.iter().rfind(|known| known.place == Place::Passed);
        passed.or(operation.deliveries.last()).copied()
    })
}

/// An owner's report that its work is advancing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    /// The number of heartbeats from all owners of the operation so far.
    pub(crate) count: u64,
    pub(crate) progress: SmolStr,
}

impl NoteValue for Heartbeat {
    fn encode(&self) -> SmolStr {
        format_smolstr!("{} {}", self.count, self.progress)
    }

    fn decode(text: &str) -> Option<Heartbeat> {
        let (count, progress) = text.split_once(' ')?;
        Some(Heartbeat { count: count.parse().ok()?, progress: progress.into() })
    }
}

impl NoteValue for () {
    fn encode(&self) -> SmolStr {
        SmolStr::default()
    }

    fn decode(_: &str) -> Option<()> {
        Some(())
    }
}

impl NoteValue for SmolStr {
    fn encode(&self) -> SmolStr {
        self.clone()
    }

    fn decode(text: &str) -> Option<SmolStr> {
        Some(text.into())
    }
}

impl NoteValue for LeaseId {
    fn encode(&self) -> SmolStr {
        format_smolstr!("{:x}", self.0)
    }

    fn decode(text: &str) -> Option<LeaseId> {
        u128::from_str_radix(text, 16).ok().map(LeaseId)
    }
}

impl NoteValue for OperationId {
    fn encode(&self) -> SmolStr {
        format_smolstr!("{:x}", self.0)
    }

    fn decode(text: &str) -> Option<OperationId> {
        u128::from_str_radix(text, 16).ok().map(OperationId)
    }
}

impl NoteValue for Vec<u64> {
    fn encode(&self) -> SmolStr {
        self.iter().map(|digest| format!("{digest:016x}")).collect::<Vec<_>>().join(" ").into()
    }

    fn decode(text: &str) -> Option<Vec<u64>> {
        text.split(' ').map(|digest| u64::from_str_radix(digest, 16).ok()).collect()
    }
}

impl<const N: usize> NoteValue for [u64; N] {
    fn encode(&self) -> SmolStr {
        self.map(|number| number.to_string()).join(" ").into()
    }

    fn decode(text: &str) -> Option<[u64; N]> {
        let (mut words, mut numbers) = (text.split(' '), [0; N]);
        for number in &mut numbers {
            *number = words.next()?.parse().ok()?;
        }
        Some(numbers)
    }
}

/// A note does not store the delivery's `lease` and `place`; decoding fills in fixed values.
impl NoteValue for Delivery {
    fn encode(&self) -> SmolStr {
        format_smolstr!("{} {} {}", self.partition.0, self.offset.0, self.count)
    }

    fn decode(text: &str) -> Option<Delivery> {
        let mut numbers = text.split(' ');
        Some(Delivery {
            partition: PartitionId(numbers.next()?.parse().ok()?),
            offset: Offset(numbers.next()?.parse().ok()?),
            count: numbers.next()?.parse().ok()?,
            lease: LeaseId(0),
            place: Place::Passed,
        })
    }
}
