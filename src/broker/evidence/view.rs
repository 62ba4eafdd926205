//! Operations as they are shown: with the names and times around them, one by one or listed.
//!
//! Must not: change anything.

use std::sync::Arc;

use comb_storage::format::alike::{Batch, OperationRef};
use comb_storage::format::ledger::{Evidence, Operation};
use comb_storage::types::{GroupId, QueueId, WallTime};

use super::owners::holds;
use crate::operation::history;
use crate::operation::steps::Standing;
use crate::protocol::evidence::{OperationPage, OperationQuery, OperationView, PageEnd};
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::ledger::unresolved_since;

/// Operations that one step looks at.
const LOOKED_AT_PER_STEP: usize = 2048;

/// Bytes that the record of an operation takes at most.
pub(crate) fn record_bytes(operation: &Operation) -> u64 {
    let texts = operation.reason.len()
        + operation.handoff.as_ref().map_or(0, |known| known.len())
        + operation.attempt.as_ref().map_or(0, |attempt| attempt.id.len());
    let known = operation.evidence.as_ref().map_or(0, Evidence::bytes) + operation.parts_bytes();
    (256 + texts + known + 48 * (operation.deliveries.len() + 1)) as u64
}

/// The sum of `record_bytes` over the operations of a batch.
pub(crate) fn batch_bytes(batch: &Batch) -> u64 {
    let shared = record_bytes(&batch.first) - OperationRef::Whole(&batch.first).result().len() as u64;
    batch.members().iter().map(|member| shared + batch.result(member).len() as u64).sum()
}

/// Operations of which it is asked whether they have been unknown for too long.
const OVERDUE_MAX: usize = 10_000;

/// What the ledger has in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LedgerCounts {
    /// Groups with a contract.
    pub contracts: u64,
    /// Operations by state, in the order of `Standing::ALL`.
    pub operations: [u64; Standing::ALL.len()],
    /// Since when the effect has been unknown of which that is true for longest.
    pub oldest_unknown: Option<WallTime>,
    /// Operations that have been unknown, or have awaited their local commit or failure step, for longer than their contract allows.
    /// At most 10,000 of each are looked at.
    pub overdue: u64,
}

/// Whether an operation has been unresolved for longer than its contract allows.
pub(crate) fn is_overdue(cx: &Staging<'_>, operation: &Operation) -> bool {
    unresolved_since(operation).zip(cx.state.ledger().contract_of(operation)).is_some_and(
        |(since, contract)| cx.view().age_us(since) > u64::from(contract.unknown_max_seconds) * 1_000_000,
    )
}

/// Counts what the ledger has in memory.
pub(crate) fn count_ledger(cx: &Staging<'_>) -> LedgerCounts {
    let ledger = cx.state.ledger();
    let is_overdue = |(_, operation): &(WallTime, &Arc<Operation>)| is_overdue(cx, operation);
    let uncommitted = ledger.uncommitted_after(Default::default()).take(OVERDUE_MAX);
    // A terminated operation outlives its group.
    let uncommitted = uncommitted.filter(|(_, known)| ledger.contract(known.group).is_some());
    LedgerCounts {
        contracts: ledger.contracts.len() as u64,
        operations: Standing::ALL.map(|standing| ledger.count(standing)),
        oldest_unknown: ledger.unknown().next().map(|(since, _)| cx.view().corrected(since)),
        overdue: ledger.unknown().take(OVERDUE_MAX).chain(uncommitted).filter(is_overdue).count() as u64,
    }
}

/// An operation with what is known around it. Its reasons are decrypted, so it must not be staged.
pub(crate) fn view_of(cx: &Staging<'_>, operation: &Arc<Operation>) -> OperationView {
    let owner = operation.owner;
    let lease = owner.and_then(|owner| owner.lease());
    let lease_ends = lease.and_then(|id| {
        let holders = cx.state.leased_cursors(id)?;
        let held = holders.iter().filter(|key| key.1 == operation.group && holds(cx, id, **key));
        held.filter_map(|key| Some(cx.state.cursor(*key)?.lease?.expires)).max()
    });
    let claim_ends = owner.and_then(|owner| owner.expires());
    let decrypt = |reason: &str| cx.encryption.keys().decrypt_text(operation.id.0, reason);
    let decrypted =
        cx.encryption.is_active().then(|| history::with_reasons(operation, decrypt)).flatten().map(Arc::new);
    OperationView {
        call_before: operation
            .attempt
            .as_ref()
            .filter(|attempt| !cx.state.age.has_passed(attempt.call_before.plus_us(1), cx.now))
            .map(|attempt| cx.wall_of(attempt.call_before)),
        owned_until: lease_ends.or(claim_ends).filter(|ends| *ends >= cx.now).map(|ends| cx.wall_of(ends)),
        ..cx.state.operation_view(decrypted.as_ref().unwrap_or(operation))
    }
}

/// Goes on with a page: operations in memory.
pub(crate) fn list_operations(
    cx: &Staging<'_>,
    query: &mut OperationQuery,
    page: &mut OperationPage,
    matches: impl Fn(&Operation) -> bool,
) -> Result<(), Wait> {
    let queue = match &query.queue {
        None => None,
        Some(name) => match cx.state.queue_named(name) {
            None => return Ok(()),
            Some(queue) => Some(queue.id),
        },
    };
    let is_meant = |queue_id: QueueId, group: GroupId| {
        let known = |name: &String| cx.state.groups().get(&group).is_some_and(|known| *known.name == **name);
        queue.is_none_or(|queue| queue == queue_id) && query.group.as_ref().is_none_or(known)
    };
    let mut left = LOOKED_AT_PER_STEP;
    let epoch = cx.epoch();
    let mut row = query.after.filter(|after| after.epoch == epoch).map_or(0, |after| after.row);
    for (next, operation) in cx.state.ledger().operations.from(row) {
        if page.operations.len() >= query.limit as usize {
            page.next = Some(PageEnd { epoch, row });
            return Ok(());
        }
        if left == 0 {
            query.after = Some(PageEnd { epoch, row });
            return Err(Wait::Yield);
        }
        left -= 1;
        row = next;
        let standing = query.standing.is_none_or(|standing| Standing::of(operation) == standing);
        if standing
            && matches(operation)
            && is_meant(operation.queue, operation.group)
            && sees_operation(cx, operation)
        {
            page.operations.push(view_of(cx, operation));
        }
    }
    Ok(())
}

pub(super) fn sees_operation(cx: &Staging<'_>, operation: &Arc<Operation>) -> bool {
    cx.scope().is_none() || cx.sees(&view_of(cx, operation).queue)
}
