//! The contract that governs an operation, and the lease or claim under which a worker owns it.

use std::sync::LazyLock;

use comb_storage::format::contract::Contract;
use comb_storage::format::ledger::{Operation, Place};
use comb_storage::types::{LeaseId, Offset};

use crate::staging::Staging;
use crate::state::State;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::ledger::fanout::is_wide;

/// The contract that an operation runs under. Where that is gone, so is whatever it asked for.
pub(super) fn contract_for<'a>(state: &'a State, operation: &Operation) -> &'a Contract {
    static NONE: LazyLock<Contract> = LazyLock::new(Contract::default);
    state.ledger().contract_of(operation).map_or(&NONE, |contract| contract)
}

/// Whether the owner's hold is live: its lease may go on over other messages.
pub(super) fn owner_lives(cx: &Staging<'_>, operation: &Operation) -> bool {
    let Some(owner) = operation.owner else { return false };
    let Some(lease) = owner.lease() else { return owner.expires() >= Some(cx.now) };
    is_delivered_under(cx, operation, lease)
}

/// Whether a message of an operation is under this lease, and the lease is live.
pub(super) fn is_delivered_under(cx: &Staging<'_>, operation: &Operation, lease: LeaseId) -> bool {
    if is_wide(operation) {
        // The lease covers fewer messages than the operation lists.
        let (ledger, mut held) = (cx.state.ledger(), cx.state.leased_cursors(lease).into_iter().flatten());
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
    live.is_some_and(|live| live.id == lease) && cx.state.groups().contains_key(&key.1)
}

/// Records the end of a cursor's lease, if it ran out and something hung on it. Takes `DELTA_BYTES`.
pub(super) fn end_lease(cx: &mut Staging<'_>, key: CursorKey) {
    let lease = cx.state.resident_cursor(key).and_then(|cursor| cursor.lease);
    let Some(lease) = lease.filter(|lease| lease.expires < cx.now) else { return };
    if cx.state.ledger().ends_with(key, lease.id) {
        cx.stage_lease_end(key, lease.id);
    }
}
