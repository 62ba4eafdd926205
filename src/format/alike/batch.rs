//! Alike operations in the form of their record: what they share once, and what differs for each.

use std::sync::Arc;

use smol_str::SmolStr;

use crate::format::delta::encode_record;
use crate::format::ledger::{Delivery, Evidence, LedgerDelta, Operation, kind};
use crate::types::{Offset, OperationId};

/// The fields in which alike operations differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: OperationId,
    pub(crate) fingerprint: [u8; 32],
    /// The offset of its only message.
    pub(crate) offset: Offset,
    /// The result that its evidence names; empty without evidence.
    pub(crate) result: SmolStr,
}

impl Member {
    pub(crate) fn of(operation: &Operation) -> Member {
        let result = operation.evidence.as_ref().map(|known| known.result.clone()).unwrap_or_default();
        Member {
            id: operation.id,
            fingerprint: operation.fingerprint,
            offset: super::offset(operation),
            result,
        }
    }
}

/// The content of a [`LedgerDelta::Alike`], without an [`Operation`] for each member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The first operation. It has exactly one message.
    pub(crate) first: Operation,
    /// At least two, including the first, with distinct ids and ascending offsets.
    pub(crate) members: Vec<Member>,
}

impl Batch {
    /// The operation of one member.
    pub(crate) fn operation(&self, member: &Member) -> Operation {
        let Member { id, fingerprint, offset, ref result } = *member;
        let first = &self.first;
        let with_result = |Evidence { source, observed, recorded, .. }: &Evidence| Evidence {
            result: result.clone(),
            source: source.clone(),
            observed: *observed,
            recorded: *recorded,
        };
        Operation {
            id,
            fingerprint,
            deliveries: first.deliveries.iter().map(|delivery| Delivery { offset, ..*delivery }).collect(),
            evidence: first.evidence.as_ref().map(with_result),
            anomalies: first.anomalies.clone(),
            attempt: first.attempt.clone(),
            handoff: first.handoff.clone(),
            reason: first.reason.clone(),
            decided_by: first.decided_by.clone(),
            ..*first
        }
    }

    pub(crate) fn operations(&self) -> impl Iterator<Item = Arc<Operation>> {
        self.members.iter().map(|member| Arc::new(self.operation(member)))
    }

    /// The record that it stands for.
    pub(crate) fn record(&self) -> LedgerDelta {
        LedgerDelta::Alike(self.operations().collect())
    }

    /// Appends the same bytes as `record` would.
    pub(crate) fn encode_record(&self, out: &mut Vec<u8>) {
        encode_record(kind::ALIKE, out, |out| {
            self.first.encode(out);
            for (before, member) in self.members.iter().zip(self.members.iter().skip(1)) {
                let result = self.first.evidence.as_ref().map(|_| member.result.as_str());
                super::encode_next(
                    member.id,
                    &member.fingerprint,
                    member.offset.0 - before.offset.0,
                    result,
                    out,
                );
            }
        });
    }
}

/// An operation, or a member of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored<'a> {
    /// For a member, this is the first operation of its batch, so the fields of [`Member`] do not apply.
    pub(crate) shared: &'a Operation,
    pub(crate) member: Option<&'a Member>,
}

impl<'a> Stored<'a> {
    pub(crate) fn of(operation: &'a Operation) -> Stored<'a> {
        Stored { shared: operation, member: None }
    }

    /// Appends the same bytes as `Operation::encode`.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        self.shared.encode_as(self.member, out);
    }

    /// The result that its evidence names.
    pub(crate) fn result(self) -> Option<&'a str> {
        self.shared
            .evidence
            .as_ref()
            .map(|known| self.member.map_or(&known.result, |member| &member.result).as_str())
    }
}

#[cfg(test)]
#[expect(clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;
    use crate::format::delta::Delta;
    use crate::format::ledger::Place;
    use crate::types::{LeaseId, PartitionId, WallTime};

    fn operations(count: u8, has_evidence: bool) -> Vec<Arc<Operation>> {
        let operation = |number: u8| {
            let (offset, place) = (Offset(u64::from(number).pow(2)), Place::Waiting);
            let result = "r".repeat(usize::from(number)).into();
            let evidence =
                Evidence { result, source: "bank".into(), observed: WallTime(1), recorded: WallTime(2) };
            Arc::new(Operation {
                id: OperationId(u128::from(number) << 70),
                fingerprint: [number; 32],
                deliveries: [Delivery {
                    partition: PartitionId(3),
                    offset,
                    count: 1,
                    lease: LeaseId(4),
                    place,
                }]
                .into(),
                evidence: has_evidence.then_some(evidence),
                reason: "shared".into(),
                ..Operation::default()
            })
        };
        (0..count).map(operation).collect()
    }

    #[test]
    fn a_batch_and_its_members_are_encoded_like_their_operations() {
        let encoded = |encode: &dyn Fn(&mut Vec<u8>)| {
            let mut out = vec![7];
            encode(&mut out);
            out
        };
        for operations in [operations(2, false), operations(2, true), operations(200, true)] {
            let members = operations.iter().map(|operation| Member::of(operation)).collect();
            let batch = Batch { first: Operation::clone(&operations[0]), members };
            assert_eq!(batch.record(), LedgerDelta::Alike(operations.clone()));
            assert_eq!(
                encoded(&|out| batch.encode_record(out)),
                encoded(&|out| Delta::Ledger(batch.record()).encode(out))
            );
            for (member, operation) in batch.members.iter().zip(&operations) {
                let stored = Stored { shared: &batch.first, member: Some(member) };
                assert_eq!(encoded(&|out| stored.encode(out)), encoded(&|out| operation.encode(out)));
            }
        }
    }
}
