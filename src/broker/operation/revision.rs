//! The revision of an operation: a digest of everything on which an operator bases a decision.
//!
//! The fence and the attempt do not suffice, because a decision, a late result or a compensation changes neither. Lookup
//! claims, heartbeats and deliveries are left out, so that running workers do not invalidate a decision.

use comb_storage::format::ledger::Operation;
use comb_storage::types::WallTime;

use super::decisions::digest;
use super::held;
use super::steps::Standing;

pub fn of(operation: &Operation) -> u64 {
    let Operation { times, termination, .. } = operation;
    let time = |time: Option<WallTime>| time.map_or(0, |time| time.0);
    let numbers = [
        Standing::of(operation) as u64,
        held::is_held(operation).into(),
        operation.fence,
        operation.attempts.into(),
        times.effect.0,
        times.settled.0,
        time(operation.commit.reported_at()),
        time(termination.concluded),
        termination.compensation_events().len() as u64,
    ];
    let results = || operation.evidence.iter().chain(operation.contrary_results());
    let numbers = numbers.into_iter().chain(results().map(|known| known.recorded.0));
    let numbers: Vec<u8> = numbers.flat_map(u64::to_le_bytes).chain(operation.id.0.to_le_bytes()).collect();
    let parts: Vec<&[u8]> = results().map(|known| known.result.as_bytes()).chain([&numbers[..]]).collect();
    digest(&parts)
}
