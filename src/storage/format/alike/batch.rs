//! Holds alike operations in memory as compactly as their record does: the shared fields once, and the differing fields
//! for each *member* of the batch (`docs/adr/0048`).

use std::sync::Arc;

use crate::format::delta::encode_record;
use crate::format::ledger::{Delivery, Evidence, LedgerDelta, Operation, kind};
use crate::types::{Offset, OperationId};

/// The fields in which alike operations differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AlikeMember {
    pub id: OperationId,
    pub fingerprint: [u8; 32],
    /// The offset of the operation's only message.
    pub offset: Offset,
    /// The start and end of the operation's result id in `Batch::results`.
    result: (u32, u32),
}

/// The content of a [`LedgerDelta::Alike`], without an [`Operation`] for each member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The first operation, which has exactly one message and supplies the shared fields.
    pub first: Operation,
    pub members: Vec<AlikeMember>,
    /// The concatenated result ids of the members' evidence.
    pub results: String,
}

impl Batch {
    /// Creates a batch that contains only `first`, with capacity for `members` members. A record needs at least two.
    pub fn new(first: Operation, members: usize) -> Batch {
        let (id, fingerprint, offset) = (first.id, first.fingerprint, super::offset(&first));
        let result = first.evidence.as_ref().map(|known| known.result.clone()).unwrap_or_default();
        let results = String::with_capacity(members * result.len());
        let mut batch = Batch { first, members: Vec::with_capacity(members), results };
        batch.push(id, fingerprint, offset, &result);
        batch
    }

    /// Adds a member, which must have a new id and a higher offset than the others. `result` must be empty unless the
    /// first operation has evidence.
    #[inline]
    pub fn push(&mut self, id: OperationId, fingerprint: [u8; 32], offset: Offset, result: &str) {
        let length =
            |results: &String| u32::try_from(results.len()).expect("a request is shorter than 4 GiB");
        let start = length(&self.results);
        self.results.push_str(result);
        self.members.push(AlikeMember { id, fingerprint, offset, result: (start, length(&self.results)) });
    }

    /// All members, including the first operation.
    pub fn members(&self) -> &[AlikeMember] {
        &self.members
    }

    #[inline]
    pub fn result(&self, &AlikeMember { result: (start, end), .. }: &AlikeMember) -> &str {
        self.results.get(start as usize..end as usize).expect("the member belongs to this batch")
    }

    /// Builds the complete operation of one member.
    pub fn operation(&self, member: &AlikeMember) -> Operation {
        let AlikeMember { id, fingerprint, offset, .. } = *member;
        let first = &self.first;
        let with_result = |Evidence { source, observed, recorded, .. }: &Evidence| Evidence {
            result: self.result(member).into(),
            source: source.clone(),
            observed: *observed,
            recorded: *recorded,
        };
        let only = first.deliveries.first().expect("the first operation has one message");
        let mut operation =
            first.copy_with(Delivery { offset, ..*only }, first.evidence.as_ref().map(with_result));
        (operation.id, operation.fingerprint) = (id, fingerprint);
        operation
    }

    pub fn operations(&self) -> impl Iterator<Item = Arc<Operation>> {
        self.members.iter().map(|member| Arc::new(self.operation(member)))
    }

    /// Builds the record that has the same content as this batch.
    pub fn record(&self) -> LedgerDelta {
        LedgerDelta::Alike(self.operations().collect())
    }

    /// Appends the encoding of the record that `record` returns, without building its operations.
    pub(crate) fn encode_record(&self, out: &mut Vec<u8>) {
        encode_record(kind::ALIKE, out, |out| {
            self.first.encode(out);
            for (before, member) in self.members.iter().zip(self.members.iter().skip(1)) {
                let result = self.first.evidence.as_ref().map(|_| self.result(member));
                let distance = member.offset.0 - before.offset.0;
                super::encode_next(member.id, &member.fingerprint, distance, result, out);
            }
        });
    }
}

/// A reference to an operation that is held either in full or as a member of a [`Batch`].
#[derive(Clone, Copy, Debug)]
pub enum OperationRef<'a> {
    Whole(&'a Operation),
    Member(&'a Batch, &'a AlikeMember),
}

impl<'a> OperationRef<'a> {
    /// Returns an operation from which the shared fields can be read. For a member this is the first operation of its
    /// batch, whose id, fingerprint, offset and result id may differ from the member's.
    pub fn shared(self) -> &'a Operation {
        match self {
            OperationRef::Whole(operation) => operation,
            OperationRef::Member(batch, _) => &batch.first,
        }
    }

    /// Returns the result id of the operation's evidence, or an empty string if it has no evidence.
    pub fn result(self) -> &'a str {
        match self {
            OperationRef::Whole(operation) => operation.evidence.as_ref().map_or("", |known| &known.result),
            OperationRef::Member(batch, member) => batch.result(member),
        }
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
            let result = "é".repeat(usize::from(number)).into();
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
    fn a_batch_is_encoded_like_its_operations() {
        let encoded = |encode: &dyn Fn(&mut Vec<u8>)| {
            let mut out = vec![7];
            encode(&mut out);
            out
        };
        for operations in [operations(2, false), operations(2, true), operations(200, true)] {
            let mut batch = Batch::new(Operation::clone(&operations[0]), 0);
            for next in &operations[1..] {
                batch.push(
                    next.id,
                    next.fingerprint,
                    next.deliveries[0].offset,
                    OperationRef::Whole(next).result(),
                );
            }
            assert_eq!(batch.record(), LedgerDelta::Alike(operations.clone()));
            assert_eq!(
                encoded(&|out| batch.encode_record(out)),
                encoded(&|out| Delta::Ledger(batch.record()).encode(out))
            );
        }
    }
}
