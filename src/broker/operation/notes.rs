//! Facts that the broker records about an operation.
//!
//! A note is an entry of `Operation::anomalies` whose source begins with a NUL character, which the source of a reported result
//! never does. It therefore commits, checkpoints and is archived together with its operation (ADR 22). An operation has at most
//! one note of each kind.

use smol_str::{SmolStr, format_smolstr};

use crate::format::ledger::{Delivery, Evidence, Operation, Place};
use crate::types::{LeaseId, Offset, PartitionId, WallTime};

/// A kind of note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// A `completed` ack arrived without evidence. Value: the lease whose end makes the effect indeterminate.
    UnprovenAck,
    /// Digests of the applied requests that allowed another attempt.
    Decisions,
    /// The terminal policy gave the operation up, and the broker routes its messages without waiting for a worker.
    Exhausted,
    /// The effect is indeterminate only because a restore lost part of the log.
    Restored,
    /// The delivery that the statement credits with the acknowledgement.
    Acknowledged,
    /// The latest delivery of a message that had already been acknowledged.
    Redelivered,
}

impl Note {
    fn source(self) -> &'static str {
        match self {
            Note::UnprovenAck => "\0unproven_ack",
            Note::Decisions => "\0decisions",
            Note::Exhausted => "\0exhausted",
            Note::Restored => "\0restored",
            Note::Acknowledged => "\0acknowledged",
            Note::Redelivered => "\0redelivered",
        }
    }

    /// The note's value and the time at which it was recorded.
    pub(crate) fn get(self, operation: &Operation) -> Option<(&str, WallTime)> {
        let entry = operation.anomalies.iter().find(|entry| entry.source == self.source())?;
        Some((&entry.result, entry.recorded))
    }

    pub(in crate::broker) fn is_on(self, operation: &Operation) -> bool {
        self.get(operation).is_some()
    }

    pub(in crate::broker) fn set(
        self,
        operation: &mut Operation,
        value: impl Into<SmolStr>,
        recorded: WallTime,
    ) {
        self.remove(operation);
        let entry =
            Evidence { result: value.into(), source: self.source().into(), observed: WallTime(0), recorded };
        operation.anomalies.insert(0, entry); // results stay at the end, in order of arrival
    }

    pub(in crate::broker) fn remove(self, operation: &mut Operation) {
        operation.anomalies.retain(|entry| entry.source != self.source());
    }

    pub(in crate::broker) fn set_delivery(
        self,
        operation: &mut Operation,
        delivery: Delivery,
        recorded: WallTime,
    ) {
        let Delivery { partition, offset, count, .. } = delivery;
        self.set(operation, format_smolstr!("{} {} {count}", partition.0, offset.0), recorded);
    }

    /// The value of a note that was written by `set_delivery`.
    pub(crate) fn delivery(self, operation: &Operation) -> Option<Delivery> {
        let mut numbers = self.get(operation)?.0.split(' ');
        Some(Delivery {
            partition: PartitionId(numbers.next()?.parse().ok()?),
            offset: Offset(numbers.next()?.parse().ok()?),
            count: numbers.next()?.parse().ok()?,
            lease: LeaseId(0),
            place: Place::Passed,
        })
    }
}

/// Whether a source is reserved for notes.
pub(super) fn is_reserved(source: &str) -> bool {
    source.starts_with('\0')
}

/// The reported results that contradict the record, oldest first.
pub(crate) fn contrary_results(operation: &Operation) -> impl Iterator<Item = &Evidence> {
    operation.anomalies.iter().filter(|entry| !is_reserved(&entry.source))
}

/// The delivery whose acknowledgement settled the operation.
pub(crate) fn acknowledged_delivery(operation: &Operation) -> Option<Delivery> {
    Note::Acknowledged.delivery(operation).or_else(|| {
        let passed = operation.deliveries.iter().rfind(|known| known.place == Place::Passed);
        passed.or(operation.deliveries.last()).copied()
    })
}
