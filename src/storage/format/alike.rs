//! Stores several similar ledger operations in one record.
//!
//! Operations that are delivered or confirmed together are *alike*: each has one message, and they differ only in their
//! id, their fingerprint, the offset of that message and the result id of their evidence. The record holds the first
//! operation in full, and only those four fields of each further one. Decoding restores every operation exactly.

mod batch;
mod encoder;

pub use self::batch::{AlikeMember, Batch, OperationRef};
pub use self::encoder::OperationEncoder;

use std::sync::Arc;

use smol_str::SmolStr;

pub(super) use self::encoder::FieldStarts;
use super::DecodeError;
use super::ledger::{Evidence, LedgerDelta, Operation};
use super::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{Offset, OperationId};

const WHAT: &str = "operations alike";

/// Returns the fewest records that store these operations in this order. Adjacent alike operations share a record.
pub fn records(operations: &[Arc<Operation>]) -> impl Iterator<Item = LedgerDelta> {
    operations.chunk_by(|one, next| follows(one, next)).map(|alike| match alike {
        [alone] => LedgerDelta::Operation(Arc::clone(alone)),
        alike => LedgerDelta::Alike(alike.to_vec()),
    })
}

/// Like `records`, but reuses the vector if all operations are alike, which avoids cloning each `Arc`.
pub fn into_records(operations: Vec<Arc<Operation>>) -> Vec<LedgerDelta> {
    match operations.len() > 1 && operations.is_sorted_by(|one, next| follows(one, next)) {
        true => vec![LedgerDelta::Alike(operations)],
        false => records(&operations).collect(),
    }
}

/// Returns whether `next` can follow `one` in a shared record: they are alike, and `next` has the higher offset.
fn follows(one: &Operation, next: &Operation) -> bool {
    // The pattern has no `..`, so a new field fails to compile until it is compared here.
    let Operation {
        id: _,
        fingerprint: _,
        queue,
        group,
        version,
        conflicting,
        fence,
        effect,
        settlement,
        owner,
        attempt,
        attempts,
        failures,
        handoff,
        evidence,
        deliveries,
        lane,
        horizon_seconds,
        reason,
        times,
        trail,
        origin,
        progress,
        runs,
        commit,
        termination,
        acks,
        doubt,
    } = next;
    let ([before], [delivery]) = (one.deliveries.as_slice(), deliveries.as_slice()) else { return false };
    let is_proven_alike = match (&one.evidence, evidence) {
        (None, None) => true,
        (Some(one), Some(Evidence { result: _, source, observed, recorded })) => {
            (one.observed, one.recorded) == (*observed, *recorded) && is_same_text(&one.source, source)
        }
        _ => false,
    };
    // These fields are nearly always equal, so `&` is used instead of `&&` to avoid a branch for each.
    let has_same_numbers = (before.offset < delivery.offset)
        & (before.partition == delivery.partition)
        & (before.count == delivery.count)
        & (before.lease == delivery.lease)
        & (before.place == delivery.place)
        & (one.queue == *queue)
        & (one.group == *group)
        & (one.version == *version)
        & (one.conflicting == *conflicting)
        & (one.fence == *fence)
        & (one.effect == *effect)
        & (one.settlement == *settlement)
        & (one.attempts == *attempts)
        & (one.failures == *failures)
        & (one.horizon_seconds == *horizon_seconds);
    has_same_numbers
        && is_proven_alike
        && (one.owner, one.lane, one.times) == (*owner, *lane, *times)
        && (&one.attempt, &one.handoff) == (attempt, handoff)
        && is_same_text(&one.reason, reason)
        && (&one.trail, &one.origin, &one.progress, &one.runs) == (trail, origin, progress, runs)
        && (&one.commit, &one.termination, &one.acks, &one.doubt) == (commit, termination, acks, doubt)
}

#[inline(always)]
fn is_same_text(one: &SmolStr, other: &SmolStr) -> bool {
    (one.is_empty() && other.is_empty()) || one == other
}

fn offset(operation: &Operation) -> Offset {
    operation.deliveries.first().map_or(Offset(0), |delivery| delivery.offset)
}

/// Appends the fields of a record of alike operations, without its kind and length.
pub(super) fn encode(operations: &[Arc<Operation>], out: &mut Vec<u8>) {
    let Some(first) = operations.first() else { return };
    first.encode(out);
    for pair in operations.windows(2) {
        let [one, next] = pair else { return };
        let result = next.evidence.as_ref().map(|evidence| evidence.result.as_str());
        encode_next(next.id, &next.fingerprint, offset(next).0 - offset(one).0, result, out);
    }
}

/// Appends an operation other than the first. `distance` is its message's offset minus that of the previous operation.
#[inline]
fn encode_next(
    id: OperationId,
    fingerprint: &[u8; 32],
    distance: u64,
    result: Option<&str>,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(&id.0.to_le_bytes());
    out.extend_from_slice(fingerprint);
    put_varint(out, distance);
    if let Some(result) = result {
        put_varint_text(out, result);
    }
}

/// Decodes the fields of a record of two or more alike operations. They must fill `body` exactly.
pub(super) fn decode(body: &[u8]) -> Result<Vec<Arc<Operation>>, DecodeError> {
    let mut reader = FieldReader::new(WHAT, body);
    let mut last = Operation::read(&mut reader)?;
    if last.deliveries.len() != 1 {
        return Err(reader.field("messages of the first", last.deliveries.len() as u64));
    }
    let mut operations = Vec::new();
    while operations.is_empty() || !reader.rest().is_empty() {
        let mut next = last.clone();
        operations.push(Arc::new(last));
        (next.id, next.fingerprint) = (OperationId(reader.u128()?), reader.take()?);
        let distance = reader.varint()?;
        let offset = offset(&next).0.checked_add(distance).filter(|_| distance > 0);
        let offset = offset.ok_or_else(|| reader.field("distance", distance))?;
        next.deliveries.iter_mut().for_each(|delivery| delivery.offset = Offset(offset));
        if let Some(evidence) = &mut next.evidence {
            evidence.result = reader.varint_text("result id")?.into();
        }
        last = next;
    }
    operations.push(Arc::new(last));
    Ok(operations)
}
