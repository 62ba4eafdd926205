//! Applies `terminal.afterAttempts` to failures that no worker reports: expired leases and claims, and attempts that were
//! reconciled as not having happened.
//!
//! An expired lease counts against the first unfinished message of its partition only, because the worker may never have
//! reached the others. When the budget is used up the broker itself sends the message along the terminal route.

use std::sync::Arc;

use super::extend::taken_at;
use super::gate::Passage;
use super::notes::Note;
use super::steps::{self, Standing};
use crate::broker::ack::CursorKey;
use crate::broker::core::Core;
use crate::broker::journal::Journal;
use crate::format::contract::Contract;
use crate::format::delta::Lease;
use crate::format::ledger::{Delivery, Effect, Operation, Place, Settlement};
use crate::types::{LogTime, Offset, WallTime};

/// Counts a failure, and gives the operation up if the contract allows no more.
pub(super) fn charge(operation: &mut Operation, contract: &Contract, cause: &str, time: WallTime) {
    operation.failures = operation.failures.saturating_add(1);
    operation.owner = None;
    if (1..=operation.failures).contains(&contract.terminal_after) {
        let reason = format!(
            "attempts_exhausted: failure {} reached terminal.afterAttempts: {cause}",
            operation.failures
        );
        steps::give_up(operation, &reason, "", time);
        Note::Exhausted.set(operation, "", time);
    }
}

/// Whether a reconciler already counted the failure that a worker now reports for this delivery.
pub(super) fn is_counted(operation: &Operation, delivery: &Delivery) -> bool {
    let decided = Note::Decisions.get(operation).map(|(_, time)| time);
    operation.effect == Effect::Pending
        && operation.owner.is_none()
        && decided == Some(operation.times.effect)
        && operation.failures >= delivery.count
}

/// Whether the broker has to send this message along the terminal route. A replayed dead letter is delivered once first.
pub(super) fn awaits_routing(operation: &Operation, delivery: &Delivery) -> bool {
    operation.settlement == Settlement::Terminal
        && Note::Exhausted.is_on(operation)
        && delivery.place == Place::Waiting
        && (delivery.count > 0 || Some(delivery.partition) == operation.lane)
}

impl<J: Journal> Core<J> {
    /// The operation that an expired lease counts against, with the failure applied.
    pub(super) fn charged_for_expiry(
        &self,
        (partition, group): CursorKey,
        lease: &Lease,
    ) -> Option<Arc<Operation>> {
        if lease.expires == LogTime(0) {
            return None; // ended by a restore, not by its worker
        }
        let ledger = &self.state.ledger;
        let mut leased = ledger.within(group, partition, Offset(0)..lease.end.next());
        let (known, delivery) = leased.find_map(|(offset, known)| {
            let delivery = ledger.delivery(known, partition, offset)?;
            let is_finished = Passage::of(known, delivery.place, ledger.contract_of(known)).is_open();
            (!is_finished).then_some((known, delivery))
        })?;
        if delivery.lease != lease.id || Note::UnprovenAck.is_on(known) || self.owner_lives(known) {
            return None;
        }
        // Reopened, reconciled or released during the lease: its worker was not allowed to act.
        if known.effect == Effect::Pending && known.owner.is_none() && known.times.effect > taken_at(lease.id)
        {
            return None;
        }
        // Duplicates that expire together are one failure.
        let is_new_failure =
            known.owner.is_some_and(|owner| owner.lease == Some(lease.id)) || delivery.count > known.failures;
        let (contract, time, mut next) = (self.contract_for(known), self.moment(), Arc::clone(known));
        match Standing::of(known) {
            Standing::Received | Standing::Reserved | Standing::PendingEffect if is_new_failure => {
                charge(Arc::make_mut(&mut next), &contract, "the lease expired", time);
            }
            Standing::Conflicting if is_new_failure => {
                charge(Arc::make_mut(&mut next), &contract, &known.reason, time)
            }
            Standing::Terminal
                if (1..=delivery.count).contains(&contract.terminal_after)
                    && !Note::Exhausted.is_on(known) =>
            {
                Note::Exhausted.set(Arc::make_mut(&mut next), "", time);
            }
            _ => return None,
        }
        Some(next)
    }
}
