//! The gate: how far a cursor may go under a contract, as a pure function.
//!
//! Purpose: from a live lease, what a call says about messages, and what the ledger says about each of them, where the
//! cursor goes and what each item is answered.
//!
//! Invariants:
//! - The cursor never passes a message whose operation the ledger does not let pass, whether it was mentioned or not.
//! - An explicit signal is never passed by a completed item of the same call, not even a signal that is refused.
//! - A failure is refused where the effect exists, may exist, or is being caused: then it would be untrue or come back as
//!   a second effect. The exception is a missing local commit, which the next worker makes without repeating the effect.
//! - Linear in the items and in the span that is passed.
//!
//! Must not: read the state, stage.

use std::sync::Arc;

use comb_storage::format::contract::{Boundary, Contract};
use comb_storage::format::ledger::{Effect, Operation, Place, Settlement};
use comb_storage::types::Offset;

use crate::operation::local_commit;
use crate::protocol::{AckRefusal, AckStatus};
use crate::rules::decide::Found;

/// What the ledger says about a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passage {
    /// Its effect is proven, as far as the contract asks.
    Proven,
    /// It went elsewhere: to the dead letters, or to the lane.
    Aside,
    /// Nothing is known of an effect, so it can fail.
    Unproven,
    /// Its effect is confirmed and its local commit is not, so it can only be given back.
    Uncommitted,
    /// An attempt is open.
    Attempted,
    /// Nobody knows.
    Unknown,
}

impl Passage {
    /// What an operation says about a message at this place.
    pub(super) fn of(operation: &Operation, place: Place, contract: Option<&Arc<Contract>>) -> Passage {
        let by_handoff = contract.is_some_and(|contract| contract.boundary == Boundary::Handoff);
        match (operation.settlement, operation.effect) {
            _ if place != Place::Waiting => Passage::Aside,
            (Settlement::Acknowledged | Settlement::ByLane, _) => Passage::Proven,
            // Nothing proves it, and it can go to the dead letters.
            (Settlement::Terminal, _) => Passage::Unproven,
            (_, Effect::Confirmed) if local_commit::is_missing(operation) => Passage::Uncommitted,
            (_, Effect::Confirmed) => Passage::Proven,
            (_, Effect::Pending) if by_handoff && operation.handoff.is_some() => Passage::Proven,
            (_, Effect::Attempted) => Passage::Attempted,
            (_, Effect::Unknown) => Passage::Unknown,
            (_, Effect::None | Effect::Owned | Effect::Pending) => Passage::Unproven,
        }
    }

    /// Whether a cursor may pass the message.
    pub(super) fn is_open(self) -> bool {
        matches!(self, Passage::Proven | Passage::Aside)
    }

    /// Why a message cannot be completed.
    fn completion(self) -> Option<AckRefusal> {
        match self {
            Passage::Proven | Passage::Aside => None,
            Passage::Unproven => Some(AckRefusal::NoEvidence),
            Passage::Uncommitted => Some(AckRefusal::LocalCommitMissing),
            Passage::Attempted => Some(AckRefusal::AttemptOpen),
            Passage::Unknown => Some(AckRefusal::EffectUnknown),
        }
    }

    /// Why a message cannot fail.
    fn failure(self) -> Option<AckRefusal> {
        match self {
            Passage::Unproven | Passage::Uncommitted => None,
            Passage::Proven => Some(AckRefusal::EffectExists),
            Passage::Aside => Some(AckRefusal::AlreadyCommitted),
            Passage::Attempted => Some(AckRefusal::AttemptOpen),
            Passage::Unknown => Some(AckRefusal::EffectUnknown),
        }
    }
}

/// One item of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    /// What the client says.
    pub(super) status: AckStatus,
    /// Where its message is.
    pub(super) found: Found,
    /// Why its own evidence was not taken; a completed item falls with it.
    pub(super) refusal: Option<AckRefusal>,
}

/// What an item is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Why not.
    pub(super) refusal: Option<AckRefusal>,
    /// Proven, and held up by a message below it.
    pub(super) pending: bool,
    /// Completed before.
    pub(super) noop: bool,
}

/// What happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    /// Next offset that the group wants.
    pub(super) next: Offset,
    /// The message that fails, and how.
    pub(super) head: Option<(Offset, AckStatus)>,
    /// Messages whose acknowledgement is remembered until the hole below them closes.
    pub(super) intended: Vec<Offset>,
    /// One per item.
    pub(super) verdicts: Vec<Verdict>,
}

/// Goes from `next` over every message that may be passed, up to `end` inclusive.
pub(super) fn advance(next: Offset, end: Offset, passage: impl Fn(Offset) -> Passage) -> Offset {
    let mut next = next;
    while next <= end && passage(next).is_open() {
        next = next.next();
    }
    next
}

fn signal_order(status: AckStatus) -> u8 {
    match status {
        AckStatus::DeadLetter => 0,
        AckStatus::Failed => 1,
        AckStatus::Retry => 2,
        AckStatus::Completed => 3,
    }
}

/// Decides the items of one call under the lease that they name, which is live. `waiting`: the last message whose
/// acknowledgement was asked for before and waits for one below it.
pub(super) fn decide(
    next: Offset,
    items: &[Item],
    waiting: Option<Offset>,
    passage: impl Fn(Offset) -> Passage,
) -> Decision {
    let signals = items.iter().filter_map(|item| match item.found {
        Found::In(offset) if item.status != AckStatus::Completed => Some((offset, item.status)),
        _ => None,
    });
    let lowest = signals.min_by_key(|(offset, status)| (*offset, signal_order(*status)));
    let head = lowest.filter(|(offset, _)| passage(*offset).failure().is_none());
    let is_below = |offset: Offset| lowest.is_none_or(|(lowest, _)| offset < lowest);
    let completes = |item: &Item| match item.found {
        Found::In(offset)
            if item.status == AckStatus::Completed
                && item.refusal.is_none()
                && is_below(offset)
                && passage(offset).is_open() =>
        {
            Some(offset)
        }
        _ => None,
    };
    let waiting = waiting.filter(|offset| is_below(*offset));
    let target = items.iter().filter_map(completes).chain(waiting).max();
    let reached = target.map_or(next, |target| advance(next, target, &passage));
    let mut intended = Vec::new();
    let verdicts = items
        .iter()
        .map(|item| {
            let mut verdict = Verdict::default();
            match (item.found, item.status) {
                (Found::Nowhere, _) => verdict.refusal = Some(AckRefusal::Unresolvable),
                (Found::Below, AckStatus::Completed) => verdict.noop = true,
                (Found::Below, _) => verdict.refusal = Some(AckRefusal::AlreadyCommitted),
                (Found::In(offset), AckStatus::Completed) => {
                    verdict.refusal = item.refusal.or_else(|| passage(offset).completion());
                    if verdict.refusal.is_none() && offset >= reached {
                        verdict.refusal = Some(AckRefusal::HeldUp);
                        // The lease goes with the head, and nothing waits without it.
                        if head.is_none() {
                            verdict.pending = true;
                            intended.push(offset);
                        }
                    }
                }
                (Found::In(offset), _) => {
                    let is_lowest = lowest.is_some_and(|(lowest, _)| lowest == offset);
                    verdict.refusal = passage(offset).failure();
                    if verdict.refusal.is_none() && !is_lowest && head.is_none() {
                        verdict.refusal = Some(AckRefusal::HeldUp);
                    }
                }
            }
            verdict
        })
        .collect();
    Decision { next: reached, head, intended, verdicts }
}
