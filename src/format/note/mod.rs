//! Notes: typed facts that the broker keeps with an operation.
//!
//! `Operation` is a released type that cannot gain fields, so a note is carried as an entry of `Operation::anomalies` whose source
//! begins with NUL. It commits, checkpoints and is archived with its operation. Only this module knows that encoding.

mod event;
#[cfg(test)]
mod tests;

use std::marker::PhantomData;

use smol_str::{SmolStr, format_smolstr};

pub(crate) use self::event::{Event, EventKind, Events};
use super::ledger::{Delivery, Evidence, Operation, Place, Settlement};
use crate::types::{LeaseId, Offset, OperationId, PartitionId, WallTime};

/// A `completed` ack arrived without evidence. The end of this lease makes the effect indeterminate.
pub(crate) const UNPROVEN_ACK: Note<LeaseId> = Note::new("\0unproven_ack");
/// Digests of the applied requests that allowed another attempt, newest first.
pub(crate) const DECISIONS: Note<Vec<u64>> = Note::new("\0decisions");
/// The terminal policy ended the operation, and the broker routes its messages without waiting for a worker.
pub(crate) const EXHAUSTED: Note<()> = Note::new("\0exhausted");
/// The effect is indeterminate only because a restore lost part of the log.
pub(crate) const RESTORED: Note<()> = Note::new("\0restored");
/// The delivery that the statement credits with the acknowledgement.
pub(crate) const ACKNOWLEDGED: Note<Delivery> = Note::new("\0acknowledged");
/// The latest delivery of a message that had already been acknowledged.
pub(crate) const REDELIVERED: Note<Delivery> = Note::new("\0redelivered");
/// The history, once it can no longer be derived from the operation's fields.
pub(crate) const HISTORY: Note<Events> = Note::new("\0history");
/// The authenticated subject of the steps in a derived history.
pub(crate) const WORKER: Note<SmolStr> = Note::new("\0worker");
/// The first `completed` ack, if the settlement time does not tell when it arrived.
pub(crate) const ACK_ATTEMPT: Note<()> = Note::new("\0ack_attempt");
/// The schema version of the first message that had one.
pub(crate) const SCHEMA_VERSION: Note<SmolStr> = Note::new("\0schema_version");
/// The queue and creation time of the contract version that the operation cites, once another group has taken it over.
pub(crate) const CITED_VERSION: Note<Vec<u64>> = Note::new("\0cited_version");
/// The latest heartbeat.
pub(crate) const HEARTBEAT: Note<Heartbeat> = Note::new("\0heartbeat");
/// Evidence of compensation, oldest first.
pub(crate) const COMPENSATIONS: Note<Events> = Note::new("\0compensations");
/// On a conflicting operation: the operation that used its key first.
pub(crate) const CONFLICTS_WITH: Note<OperationId> = Note::new("\0conflicts_with");

/// The format version that introduced the notes below, and the event `postponed`.
pub(crate) const WORKFLOW_FORMAT: u16 = 4;
/// A local commit is required. The value is the number of its failures.
pub(crate) const COMMIT_REQUIRED: Note<[u64; 1]> = Note::new("\0commit_required");
/// The local commit. It has an event only if there is a name, reason or subject to keep.
pub(crate) const LOCAL_COMMIT: Note<Events> = Note::new("\0local_commit");
/// An attempt with a longer window than the contract's: its number, and the seconds.
pub(crate) const ATTEMPT_WINDOW: Note<[u64; 2]> = Note::new("\0attempt_window");
/// The latest run that was denied without an attempt: its fence, and the number of attempts.
pub(crate) const NO_EFFECT: Note<[u64; 2]> = Note::new("\0no_effect");
/// Postponements: the log time of the first, their count, and the fence and number of attempts of the latest.
pub(crate) const POSTPONED: Note<[u64; 4]> = Note::new("\0postponed");
/// The first call with an unknown outcome that another may follow: its time, and 1 if it was reconciled.
pub(crate) const UNRESOLVED_CALL: Note<[u64; 2]> = Note::new("\0unresolved_call");
/// The claim of a lookup: the digest of its id, the log times of its start and end, and the wall time of its end.
pub(crate) const LOOKUP: Note<[u64; 4]> = Note::new("\0lookup");
/// When the message was acknowledged on its handoff, if a relay's attempt has reopened the operation since. The value is 1 if
/// that happened in the review queue.
pub(crate) const HANDOFF_ACK: Note<[u64; 1]> = Note::new("\0handoff_ack");
/// A lookup found nothing after this many attempts.
pub(crate) const RECHECK: Note<[u64; 1]> = Note::new("\0recheck");

/// The format version that introduced the notes below, the event `concluded` and the contract field `failureStep`.
pub(crate) const FAILURE_STEP_FORMAT: u16 = 5;
/// A failure step is required: the number of its failures, and 1 if a message was delivered for it.
pub(crate) const FAILURE_STEP_REQUIRED: Note<[u64; 2]> = Note::new("\0failure_step_required");
/// The failure step of the latest termination is done.
pub(crate) const FAILURE_STEP: Note<()> = Note::new("\0failure_step");

/// Since format version 6: a restore holds an operation whose outcome was unknown (0) or that awaited its failure step (1).
pub(crate) const HELD: Note<[u64; 1]> = Note::new("\0held");

/// Since format version 6: a worker may report a local commit from a lost interval. See `stale_commit` for the values.
pub(crate) const COMMIT_IN_DOUBT: Note<[u64; 1]> = Note::new("\0commit_in_doubt");

/// The value of a note.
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

    /// Whether the note was set between two versions of an operation.
    pub(crate) fn is_new(&self, before: Option<&Operation>, after: &Operation) -> bool {
        self.entry(after).is_some_and(|entry| Some(entry) != before.and_then(|before| self.entry(before)))
    }

    pub(crate) fn set(&self, operation: &mut Operation, value: &T, recorded: WallTime) {
        self.remove(operation);
        let (result, source) = (value.encode(), SmolStr::new_static(self.source));
        operation.anomalies.reserve_exact(1);
        // Results stay at the end, in order of arrival.
        operation.anomalies.insert(0, Evidence { result, source, observed: WallTime(0), recorded });
    }

    pub(crate) fn remove(&self, operation: &mut Operation) {
        operation.anomalies.retain(|entry| entry.source != self.source);
    }
}

/// Whether a source is reserved for notes.
pub(crate) fn is_reserved(source: &str) -> bool {
    source.starts_with('\0')
}

/// The reported results that contradict the record, oldest first.
pub(crate) fn contrary_results(operation: &Operation) -> impl Iterator<Item = &Evidence> {
    operation.anomalies.iter().filter(|entry| !is_reserved(&entry.source))
}

/// When the message of an acknowledged operation was acknowledged. A relay settles the operation again later.
pub(crate) fn acknowledged_at(operation: &Operation) -> WallTime {
    HANDOFF_ACK.time(operation).unwrap_or(operation.times.settled)
}

/// The settlement that a relay's attempt has suspended, now or earlier.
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
    /// Heartbeats of all owners so far.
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

/// Lease and place are not stored.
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
