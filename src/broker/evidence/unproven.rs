//! `completed` acks without evidence.
//!
//! The gate rejects such an ack, but it shows that a handler ran, so the effect may exist. The worker can still supply evidence
//! while its lease lives. If the lease ends first, the effect is indeterminate and the message is not delivered again.

use std::sync::Arc;

use smol_str::format_smolstr;

use super::notes::Note;
use super::steps::Standing;
use super::view::record_bytes;
use crate::broker::ack::{AckGroup, AckOutcome, Unit};
use crate::broker::command::{AckItem, AckStatus, Reference, Transaction};
use crate::broker::core::{Block, Core};
use crate::broker::journal::Journal;
use crate::format::ledger::{Effect, Operation};
use crate::types::{LeaseId, WallTime};

pub(super) const REASON: &str =
    "ack_without_evidence: a worker acknowledged the message as completed without evidence";

/// Whether the record says that nothing happened. A handoff is exempt: it explains why the worker reports completion.
pub(super) fn contradicts_completion(operation: &Operation) -> bool {
    matches!(Standing::of(operation), Standing::Received | Standing::Reserved | Standing::PendingEffect)
        && operation.handoff.is_none()
}

/// Whether the holder of this lease already reported that its attempt had no effect.
pub(super) fn was_denied_under(operation: &Operation, lease: Reference<LeaseId>) -> bool {
    operation.owner.and_then(|owner| owner.lease).map(Reference::Id) == Some(lease)
        && operation.attempt.as_ref().is_some_and(|attempt| attempt.fence == operation.fence)
}

/// The lease during which evidence for a rejected ack can still arrive.
pub(super) fn lease(operation: &Operation) -> Option<LeaseId> {
    let (lease, _) = Note::UnprovenAck.get(operation).filter(|_| contradicts_completion(operation))?;
    u128::from_str_radix(lease, 16).ok().map(LeaseId)
}

/// Records a rejected ack. Without a lease to wait for, the effect is indeterminate at once.
pub(super) fn record(operation: &mut Operation, lease: Option<LeaseId>, time: WallTime) {
    match lease {
        Some(lease) => Note::UnprovenAck.set(operation, format_smolstr!("{:x}", lease.0), time),
        None => make_indeterminate(operation, time),
    }
}

pub(super) fn make_indeterminate(operation: &mut Operation, time: WallTime) {
    Note::UnprovenAck.remove(operation);
    // No owner raised the fence since the last decision, and the next decision has to be able to name this run.
    if operation.owner.is_none() && Note::Decisions.is_on(operation) {
        operation.fence += 1;
    }
    operation.reason = REASON.into();
    (operation.effect, operation.times.effect) = (Effect::Unknown, time);
}

impl<J: Journal> Core<J> {
    /// Records the `completed` acks of a rolled-back transaction that carried no evidence at all: its handler ran regardless.
    /// Call again after a block.
    pub(in crate::broker) fn record_rolled_back_acks(
        &mut self,
        transaction: &Transaction,
        groups: &[AckGroup],
    ) -> Result<(), Block> {
        let has_evidence = || transaction.acks.iter().any(|ack| ack.item.evidence.is_some());
        if self.state.ledger.contracts.is_empty() || !transaction.steps.is_empty() || has_evidence() {
            return Ok(());
        }
        for group in groups {
            let acks = || group.items.iter().filter_map(|index| transaction.acks.get(*index));
            let items = acks().map(|ack| &ack.item).filter(|item| item.status == AckStatus::Completed);
            let items: Vec<&AckItem> = items.collect();
            let consumer = acks().next().map_or("", |ack| ack.group.as_str());
            let plan = match self.plan_ack(consumer, group, &items, &Unit::default(), false) {
                AckOutcome::Plan(plan) => plan,
                AckOutcome::Load(block) => return Err(block),
                AckOutcome::Refused(_) => continue,
            };
            let changed = plan.operations().values();
            for operation in changed.filter(|known| lease(known).is_some() || known.effect == Effect::Unknown)
            {
                self.ledger_room(record_bytes(operation))?;
                self.stage_operation(Arc::clone(operation));
            }
        }
        Ok(())
    }
}
