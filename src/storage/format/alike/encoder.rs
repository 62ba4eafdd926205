//! Encodes operations one after the other. A further member of the same batch only overwrites the fields that differ.

use super::{AlikeMember, Batch, OperationRef};
use crate::format::wire::{put_varint, put_varint_text};

/// The positions of the fields in which alike operations differ, in an encoded operation.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::format) struct FieldStarts {
    pub(in crate::format) id: usize,
    pub(in crate::format) fingerprint: usize,
    /// `None` without evidence.
    pub(in crate::format) result: Option<usize>,
    pub(in crate::format) offset: usize,
}

#[derive(Default)]
pub struct OperationEncoder<'a> {
    bytes: Vec<u8>,
    /// The member that `bytes` was laid out for.
    model: Option<(&'a Batch, &'a AlikeMember, FieldStarts)>,
    field: Vec<u8>,
}

impl<'a> OperationEncoder<'a> {
    /// Returns the bytes that `Operation::encode` would append.
    pub fn encode(&mut self, operation: OperationRef<'a>) -> &[u8] {
        match operation {
            OperationRef::Member(batch, member) if self.overwrite(batch, member) => {}
            OperationRef::Member(batch, member) => {
                self.bytes.clear();
                let starts = batch.first.encode_as(Some((member, batch.result(member))), &mut self.bytes);
                self.model = Some((batch, member, starts));
            }
            OperationRef::Whole(operation) => {
                self.bytes.clear();
                self.model = None;
                operation.encode(&mut self.bytes);
            }
        }
        &self.bytes
    }

    /// Turns `bytes` into this member, if its fields have the same lengths as those of the model.
    fn overwrite(&mut self, batch: &Batch, member: &AlikeMember) -> bool {
        let lengths = |it: &AlikeMember| (batch.result(it).len(), it.offset.0.max(1).ilog2() / 7);
        let fits = |(known, model, _): &(&Batch, &AlikeMember, _)| {
            std::ptr::eq(*known, batch) && lengths(model) == lengths(member)
        };
        let Some((.., starts)) = self.model.filter(fits) else { return false };
        let (bytes, field) = (&mut self.bytes, &mut self.field);
        write_at(bytes, starts.id, &member.id.0.to_le_bytes());
        write_at(bytes, starts.fingerprint, &member.fingerprint);
        field.clear();
        put_varint(field, member.offset.0);
        write_at(bytes, starts.offset, field);
        if let Some(start) = starts.result {
            field.clear();
            put_varint_text(field, batch.result(member));
            write_at(bytes, start, field);
        }
        true
    }
}

#[inline]
fn write_at(bytes: &mut [u8], start: usize, field: &[u8]) {
    bytes
        .get_mut(start..start + field.len())
        .expect("the model has a field of this length")
        .copy_from_slice(field);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::ledger::{Delivery, Evidence, Operation, Place};
    use crate::types::{LeaseId, Offset, OperationId, PartitionId, WallTime};

    fn batch(fence: u64, has_evidence: bool) -> Batch {
        let (partition, lease, place) = (PartitionId(3), LeaseId(4), Place::Passed);
        let evidence = Evidence {
            result: "r".into(),
            source: "bank".into(),
            observed: WallTime(1),
            recorded: WallTime(2),
        };
        let first = Operation {
            fence,
            deliveries: [Delivery { partition, offset: Offset(0), count: 1, lease, place }].into(),
            evidence: has_evidence.then_some(evidence),
            ..Operation::default()
        };
        let mut batch = Batch::new(first, 0);
        let offsets = [
            1,
            2,
            127,
            128,
            129,
            130,
            16_383,
            16_384,
            16_385,
            (1 << 56) - 1,
            1 << 56,
            u64::MAX - 1,
            u64::MAX,
        ];
        for (number, offset) in (1_u8..).zip(offsets) {
            let length = usize::from(has_evidence) * if number < 5 { 1 } else { 200 };
            let result = char::from(b'a' + number).to_string().repeat(length);
            batch.push(OperationId(u128::from(number) << 70), [number; 32], Offset(offset), &result);
        }
        batch
    }

    #[test]
    fn members_are_encoded_like_their_operations_in_any_order() {
        let batches = [batch(1, true), batch(2, true), batch(1, false)];
        let members =
            batches.iter().flat_map(|batch| batch.members().iter().map(move |member| (batch, member)));
        let mut order: Vec<_> = members.clone().collect();
        order.sort_by_key(|(_, member)| member.offset);
        let (mut encoder, whole) = (OperationEncoder::default(), Operation::default());
        for (index, (batch, member)) in members.chain(order).enumerate() {
            let mut expected = Vec::new();
            batch.operation(member).encode(&mut expected);
            assert_eq!(encoder.encode(OperationRef::Member(batch, member)), expected);
            if index % 5 == 0 {
                encoder.encode(OperationRef::Whole(&whole));
            }
        }
    }
}
