//! Extensions of leases under a contract: so many, for so long, and only while something happens.
//!
//! Must not: know what an extension does to cursors.

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{LeaseUse, Operation};
use comb_storage::types::{LeaseId, Offset, WallTime};

use crate::operation::steps::Standing;
use crate::protocol::evidence::{ExtendRefusal, LeaseLeft};
use crate::staging::Staging;
use crate::state::cursors::CursorKey;

/// When a lease was taken: its id says so, to the millisecond.
pub(crate) fn taken_at(lease: LeaseId) -> WallTime {
    WallTime(u64::try_from(lease.0 >> 80).unwrap_or(u64::MAX).saturating_mul(1000))
}

/// When somebody said something about an operation last.
fn last_step(operation: &Operation) -> WallTime {
    let opened = operation.attempt.as_ref().map_or(WallTime(0), |attempt| attempt.opened);
    operation
        .times
        .reserved
        .max(operation.times.effect)
        .max(opened)
        .max(operation.progress.heartbeat.as_ref().map_or(WallTime(0), |heartbeat| heartbeat.at))
}

/// The smaller one, where nothing means no limit.
fn least<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    one.into_iter().chain(other).min()
}

/// What an extension of a lease leaves and records, if it holds something of contracted groups.
///
/// # Errors
/// What speaks against it.
pub(crate) fn judge_extension(
    cx: &Staging<'_>,
    lease: LeaseId,
    held: impl Iterator<Item = CursorKey>,
    seconds: u32,
) -> Result<Option<(LeaseUse, LeaseLeft)>, ExtendRefusal> {
    let known = cx.state.ledger().uses.get(&lease).copied();
    let used = known.unwrap_or(LeaseUse { lease, extensions: 0, extended: taken_at(lease) });
    let now = cx.moment();
    let lasted_seconds = cx.view().age_us(taken_at(lease)) / 1_000_000;
    let mut left = None;
    let (mut wants_progress, mut progressed) = (false, false);
    for (partition, group) in held {
        let Some(def) = cx.state.ledger().current(group) else {
            continue;
        };
        let Contract { lease_extensions_max, lease_total_seconds_max, require_progress, .. } = *def.contract;
        if let Some(limit) = lease_extensions_max.filter(|limit| used.extensions >= *limit) {
            return Err(ExtendRefusal::Extensions { limit });
        }
        let until_seconds = lasted_seconds + u64::from(seconds);
        if let Some(limit) = lease_total_seconds_max.filter(|limit| until_seconds > u64::from(*limit)) {
            return Err(ExtendRefusal::TotalSeconds { limit });
        }
        wants_progress |= require_progress;
        let mut operations = cx.state.ledger().within(group, partition, Offset(0)..Offset(u64::MAX));
        progressed |= require_progress
            && operations.any(|(_, operation)| {
                Standing::of(operation) != Standing::Received && last_step(operation) > used.extended
            });
        let before: LeaseLeft = left.unwrap_or_default();
        left = Some(LeaseLeft {
            extensions: least(before.extensions, lease_extensions_max.map(|most| most - used.extensions - 1)),
            seconds: least(
                before.seconds,
                lease_total_seconds_max.map(|most| u64::from(most) - until_seconds),
            ),
        });
    }
    if wants_progress && !progressed {
        return Err(ExtendRefusal::NoProgress);
    }
    let next = LeaseUse { extensions: used.extensions + 1, extended: now, ..used };
    Ok(left.map(|left| (next, left)))
}
