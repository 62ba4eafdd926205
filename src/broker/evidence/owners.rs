//! The contract that governs an operation, and the lease or claim under which a worker owns it.
//!
//! A contract limits how often and for how long a lease is extended, and can require progress. The effect of an
//! extension on cursors is decided elsewhere.

use std::sync::LazyLock;

use crate::broker::operation::steps::Standing;
use crate::broker::protocol::evidence::{ExtendRefusal, LeaseLeft};
use crate::broker::staging::Staging;
use crate::broker::state::State;
use crate::broker::state::cursors::{CursorKey, live_lease};
use crate::broker::state::ledger::fanout::is_wide;
use crate::format::contract::Contract;
use crate::format::ledger::{LeaseUse, Operation, Place};
use crate::format::note;
use crate::types::{LeaseId, Offset, WallTime};

/// The contract that an operation runs under. Where that is gone, so is whatever it asked for.
pub(super) fn contract_for<'a>(state: &'a State, operation: &Operation) -> &'a Contract {
    static NONE: LazyLock<Contract> = LazyLock::new(Contract::default);
    state.ledger.contract_of(operation).map_or(&NONE, |contract| contract)
}

/// Whether the owner's hold is live: its lease may go on over other messages.
pub(super) fn owner_lives(cx: &Staging<'_>, operation: &Operation) -> bool {
    let Some(owner) = operation.owner else { return false };
    let Some(lease) = owner.lease else { return owner.expires >= cx.now };
    is_delivered_under(cx, operation, lease)
}

/// Whether a message of an operation is under this lease, and the lease is live.
pub(super) fn is_delivered_under(cx: &Staging<'_>, operation: &Operation, lease: LeaseId) -> bool {
    if is_wide(operation) {
        // The lease covers fewer messages than the operation lists.
        let (ledger, mut held) = (&cx.state.ledger, cx.state.leases.get(&lease).into_iter().flatten());
        return held.any(|&(partition, group)| {
            holds(cx, lease, (partition, group))
                && ledger.within(group, partition, Offset(0)..Offset(u64::MAX)).any(|(offset, known)| {
                    known.id == operation.id
                        && ledger
                            .delivery(operation, partition, offset)
                            .is_some_and(|own| (own.lease, own.place) == (lease, Place::Waiting))
                })
        });
    }
    let mut waiting = operation.deliveries.iter().filter(|delivery| delivery.place == Place::Waiting);
    waiting.any(|delivery| delivery.lease == lease && holds(cx, lease, (delivery.partition, operation.group)))
}

/// Whether a cursor is held under this lease, and the lease is live.
pub(super) fn holds(cx: &Staging<'_>, lease: LeaseId, key: CursorKey) -> bool {
    let cursor = cx.state.resident_cursor(key);
    let live = cursor.and_then(|cursor| live_lease(&cursor, cx.now));
    live.is_some_and(|live| live.id == lease) && cx.state.groups.contains_key(&key.1)
}

/// Records the end of a cursor's lease, if it ran out and something hung on it. Takes `DELTA_BYTES`.
pub(super) fn end_lease(cx: &mut Staging<'_>, key: CursorKey) {
    let lease = cx.state.resident_cursor(key).and_then(|cursor| cursor.lease);
    let Some(lease) = lease.filter(|lease| lease.expires < cx.now) else { return };
    if cx.state.ledger.ends_with(key, lease.id) {
        cx.stage_lease_end(key, lease.id);
    }
}

/// When a lease was taken: its id says so, to the millisecond.
pub(in crate::broker) fn taken_at(lease: LeaseId) -> WallTime {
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
        .max(note::HEARTBEAT.time(operation).unwrap_or_default())
}

/// The smaller one, where nothing means no limit.
fn least<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    one.into_iter().chain(other).min()
}

/// What an extension of a lease leaves and records, if it holds something of contracted groups.
///
/// # Errors
/// What speaks against it.
pub(in crate::broker) fn judge_extension(
    cx: &Staging<'_>,
    lease: LeaseId,
    held: impl Iterator<Item = CursorKey>,
    seconds: u32,
) -> Result<Option<(LeaseUse, LeaseLeft)>, ExtendRefusal> {
    let known = cx.state.ledger.uses.get(&lease).copied();
    let used = known.unwrap_or(LeaseUse { lease, extensions: 0, extended: taken_at(lease) });
    let now = cx.moment();
    let lasted_seconds = cx.view().age_us(taken_at(lease)) / 1_000_000;
    let mut left = None;
    let (mut wants_progress, mut progressed) = (false, false);
    for (partition, group) in held {
        let Some(def) = cx.state.ledger.contract(group).and_then(|bound| bound.current()) else {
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
        let mut operations = cx.state.ledger.within(group, partition, Offset(0)..Offset(u64::MAX));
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
