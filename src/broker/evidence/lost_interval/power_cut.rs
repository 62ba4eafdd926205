//! Has workers look up the operations that were open at a power cut (`docs/adr/0109`).
//!
//! A disk that has lost its last writes in a power cut leaves no trace of them. Every attempt is in two commits, so this matters
//! only if it has lost both. A worker asks for an attempt only after the delivery of its operation is durable. Operations that
//! the ledger receives later are therefore not in doubt, and neither held nor delayed.

use comb_storage::format::attribute::{Owner, PowerCut};
use comb_storage::format::contract::Boundary;
use comb_storage::format::ledger::Operation;
use comb_storage::problems::Code;

use super::period::seconds_since_restore;
use crate::evidence::stage::ledger_room;
use crate::operation::steps::Standing;
use crate::protocol::evidence::Admitted;
use crate::protocol::step::Interrupt;
use crate::staging::task::tasks;
use crate::staging::{Staging, View};
use crate::state::journal::DELTA_BYTES;

/// The states from which one commit can lead to a new attempt.
const OPEN: [Standing; 4] =
    [Standing::Received, Standing::Reserved, Standing::PendingEffect, Standing::AttemptOpen];

/// Records a power cut, if an operation may be open.
pub(crate) struct ReportPowerCut;

tasks! {
    impl Task for ReportPowerCut => () {
        |_, cx| record(cx);
    }
}

fn record(cx: &mut Staging<'_>) -> Result<(), Interrupt> {
    let operations: u64 = OPEN.iter().map(|standing| cx.state.ledger().count(*standing)).sum();
    // A handoff is acknowledged before a relay attempts it, so the ledger has no count of the open ones.
    let has_handoffs = cx
        .state
        .ledger()
        .contracts
        .values()
        .flat_map(|bound| bound.versions.values())
        .any(|def| def.contract.boundary == Boundary::Handoff);
    if operations > 0 || has_handoffs {
        ledger_room(cx, DELTA_BYTES)?;
        cx.set_attribute(Owner::Log, PowerCut { since: cx.state.last_stamp(), resumed: cx.now });
    }
    if operations > 0 || !cx.state.ledger().contracts.is_empty() {
        cx.meters.all.problems.note_harm(Code::PowerCut.generic());
        tracing::warn!(
            "a power cut may have hidden damage to the last commit, so workers with a lookup first check the operations that were \
             open; if the disk has reported errors or does not honour flushes, run `combctl contracts declare-restore` before you \
             start the workers"
        );
    } else if !cx.state.queues().is_empty() {
        tracing::warn!(
            "a power cut may have hidden damage to the last commit; if the disk has reported errors, resend what was confirmed \
             just before it"
        );
    }
    Ok(())
}

fn latest(cx: View<'_>) -> Option<PowerCut> {
    (cx.state.attributes().count::<PowerCut>() > 0).then(|| cx.state.attributes().get(Owner::Log).copied())?
}

/// If a worker must look this operation up first, the whole seconds since the latest restore or power cut that affects it.
pub(crate) fn seconds_in_doubt(cx: View<'_>, operation: &Operation) -> Option<u64> {
    let is_affected = |cut: &PowerCut| {
        operation.times.received <= cut.since
            && operation.attempt.as_ref().is_none_or(|last| last.opened <= cut.since)
    };
    let since_cut =
        latest(cx).filter(is_affected).map(|cut| cx.now.0.saturating_sub(cut.resumed.0) / 1_000_000);
    since_cut.into_iter().chain(seconds_since_restore(cx)).min()
}

/// Adds the result of [`seconds_in_doubt`] to each of these operations.
pub(crate) fn with_doubts(cx: View<'_>, mut all: Vec<Admitted>) -> Vec<Admitted> {
    let since_restore = seconds_since_restore(cx);
    if since_restore.is_some() || latest(cx).is_some() {
        for admitted in &mut all {
            let known = cx.state.ledger().operations.get(&admitted.operation);
            let seconds = known.map_or(since_restore, |operation| seconds_in_doubt(cx, operation));
            admitted.seconds_since_restore =
                seconds.map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX));
        }
    }
    all
}
