//! Commits the acks that waited for the evidence of an earlier message.

use std::sync::Arc;

use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::format::ledger::{Operation, Place, Settlement};
use comb_storage::types::Offset;
use smallvec::SmallVec;

use super::gate::{self, Passage};
use super::lane::parks_in;
use super::owners::contract_for;
use super::stage::{Ahead, stage_operations};
use super::view::record_bytes;
use crate::operation::steps::Standing;
use crate::staging::Staging;
use crate::state::State;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::ledger::fanout::is_wide;

/// Bytes that a step may stage for one partition: a cursor that passes a message, and one that hands the rest back.
pub(super) const PASSING_BYTES: u64 = 2 * DELTA_BYTES;

/// Stages the acknowledgements that waited for changes of these operations, which were staged before. They change operations,
/// too, and cursors, so nothing may be staged behind it that was decided on those.
pub(crate) fn close_holes(cx: &mut Staging<'_>, operations: &[Arc<Operation>]) {
    for operation in operations {
        for key in keys(operation) {
            close_hole(cx, key);
            hand_unknown_back(cx, key);
        }
    }
}

/// Cursors with an acknowledgement that waits, and that one of these operations may have held up.
pub(super) fn held_up_by<'a>(
    state: &State,
    operations: impl IntoIterator<Item = &'a Arc<Operation>>,
) -> Vec<CursorKey> {
    let ledger = state.ledger();
    if ledger.places().intended().is_empty() {
        return Vec::new();
    }
    let mut all: Vec<CursorKey> = operations.into_iter().flat_map(|operation| keys(operation)).collect();
    all.sort();
    all.dedup();
    all.retain(|(partition, group)| ledger.last_intended(*group, *partition).is_some());
    all
}

/// What the gate is told about a message.
fn passage(state: &State, (partition, group): CursorKey, offset: Offset) -> Passage {
    let ledger = state.ledger();
    ledger.at(group, partition, offset).map_or(Passage::Unproven, |operation| {
        Passage::of(operation, ledger.place_of(operation, partition, offset), ledger.contract_of(operation))
    })
}

/// Commits acknowledgements that waited for a message below them, as far as they can be now.
pub(crate) fn close_hole(cx: &mut Staging<'_>, key: CursorKey) {
    let (partition, group) = key;
    let Some(target) = cx.state.ledger().last_intended(group, partition) else { return };
    let Some(cursor) = cx.state.cursor(key) else { return };
    let Some(lease) = live_lease(&cursor, cx.now) else { return };
    let next = gate::advance(cursor.next, target, |offset| passage(cx.state, key, offset));
    if next == cursor.next {
        return;
    }
    let state = if next > lease.end {
        CursorState { next, settled: Some(lease.id), ..CursorState::default() }
    } else {
        CursorState { next, ..cursor }
    };
    cx.stage_cursor(key, Cause::Ack, state);
}

/// Ends a lease that is left with nothing but a message for the lane: its worker can do no more, and others wait.
pub(crate) fn hand_unknown_back(cx: &mut Staging<'_>, key: CursorKey) {
    let (partition, group) = key;
    if cx.state.ledger().contract(group).is_none() {
        return;
    }
    let Some(cursor) = cx.state.cursor(key) else { return };
    let is_last = live_lease(&cursor, cx.now).is_some_and(|lease| lease.end == cursor.next);
    let last = cx.state.ledger().at(group, partition, cursor.next).filter(|_| is_last);
    let goes_aside = last.is_some_and(|operation| {
        Standing::of(operation) == Standing::Indeterminate
            && parks_in(cx.state, contract_for(cx.state, operation), partition)
    });
    if goes_aside {
        let state = CursorState { lease: None, ..cursor };
        cx.stage_cursor(key, Cause::Return, state);
    }
}

/// Stages some of the evidence that came with acknowledgements, more than a group commit holds, ahead of their cursor;
/// whether the rest is to be decided again. Nothing else may go ahead: a failure would count twice.
pub(crate) fn stage_evidence(cx: &mut Staging<'_>, operations: &Ahead) -> bool {
    let known = &cx.state.ledger().operations;
    let is_evidence = |operation: &&Arc<Operation>| {
        let failures = known.get(&operation.id).map_or(0, |known| known.failures);
        operation.settlement != Settlement::Terminal && operation.failures == failures
    };
    let (mut ahead, mut bytes, mut is_later) = (Vec::new(), 0, false);
    for operation in operations.values().filter(is_evidence) {
        bytes += record_bytes(operation) + held_up_by(cx.state, [operation]).len() as u64 * DELTA_BYTES;
        let fit = cx.journal.fits(0, bytes);
        if fit != Fit::Now {
            is_later = fit == Fit::Later;
            break;
        }
        ahead.push(Arc::clone(operation));
    }
    let held_up = held_up_by(cx.state, &ahead);
    let has_staged = !ahead.is_empty();
    stage_operations(cx, ahead);
    held_up.into_iter().for_each(|key| close_hole(cx, key));
    is_later || has_staged
}

/// Bytes that a step may stage, of which this operation comes: its record, and what waited for it.
pub(crate) fn step_bytes(operation: &Operation) -> u64 {
    record_bytes(operation) + PASSING_BYTES * keys(operation).len() as u64
}

/// The cursors that messages of an operation are in front of. Empty for a wide operation: `fanout` visits its cursors.
pub(super) fn keys(operation: &Operation) -> SmallVec<[CursorKey; 2]> {
    if is_wide(operation) {
        return SmallVec::new();
    }
    let waiting = operation.deliveries.iter().filter(|delivery| delivery.place == Place::Waiting);
    let mut keys: SmallVec<[CursorKey; 2]> =
        waiting.map(|delivery| (delivery.partition, operation.group)).collect();
    keys.sort();
    keys.dedup();
    keys
}
