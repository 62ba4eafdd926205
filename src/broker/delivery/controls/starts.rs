//! Applies a consumer group's pause and rate limit when a worker starts on a message that was delivered earlier (ADR
//! 89).

use hashbrown::HashSet;

use super::has_controls;
use crate::broker::delivery::Dispatcher;
use crate::broker::delivery::lease::held_by;
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::evidence::request::{Action, AnyStep, Outcome};
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::rejection::Rejection;
use crate::broker::operation::steps::Step;
use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::Staging;
use crate::broker::staging::task::tasks;
use crate::sorted::SharedSort as _;
use crate::types::{GroupId, LeaseId, OperationId};

/// Applies steps to ledger operations, and rejects the attempts that the group's pause or rate limit does not allow.
/// The result includes the steps, so that the caller can retry them.
pub(crate) struct ControlledSteps(pub(crate) TakeSteps);

/// Asks whether the group's pause and rate limit allow the holder of a lease to start processing one message.
pub(crate) struct TakePermit(pub(crate) LeaseId);

tasks! {
    impl Task for ControlledSteps => (Vec<Outcome>, Vec<AnyStep>) {
        |ControlledSteps(work), cx, dispatcher: Dispatcher, keeper: EvidenceKeeper|
            Ok((dispatcher.take_controlled(cx, keeper, work)?, std::mem::take(&mut work.steps)));
    }
    impl Task for TakePermit => Result<bool, Rejection> {
        |TakePermit(lease), cx, dispatcher: Dispatcher| Ok(dispatcher.take_permit(cx, *lease));
    }
}

impl Dispatcher {
    fn start(&mut self, cx: &Staging<'_>, group: GroupId) -> Result<bool, Rejection> {
        self.controls.throttle(cx, group).map_or(Ok(false), |throttle| throttle.start(cx))
    }

    /// Counts the start of one message in every consumer group that the lease covers, or rejects it. Returns whether
    /// any of these groups has a rate limit.
    fn take_permit(&mut self, cx: &Staging<'_>, lease: LeaseId) -> Result<bool, Rejection> {
        let mut groups: Vec<GroupId> = held_by(cx, lease).iter().map(|(key, ..)| key.1).collect();
        if groups.is_empty() {
            return Err(Refusal::NotDelivered.into());
        }
        groups.shared_sort();
        groups.dedup();
        groups.into_iter().try_fold(false, |is_limited, group| Ok(self.start(cx, group)? || is_limited))
    }

    /// Applies the steps, and checks each new attempt against its group's pause and rate limit.
    ///
    /// Two kinds of attempt are exempt. An attempt that arrives together with its outcome has already been made, so a
    /// rejection would lose evidence. An attempt by a relay has no message to return, and the expiry of the relay's
    /// claim would count as a failure.
    fn take_controlled(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &EvidenceKeeper,
        work: &mut TakeSteps,
    ) -> Result<Vec<Outcome>, Interrupt> {
        let mut made = HashSet::<OperationId>::new();
        if has_controls(cx.state) {
            let outcomes = work.steps.iter().filter(|step| {
                matches!(step.action, Action::Transition(Step::Confirm { .. } | Step::Unknown { .. }))
            });
            made.extend(outcomes.map(|step| step.operation));
        }
        work.take(cx, keeper, |cx, operation| {
            if operation.owner.is_some_and(|owner| owner.lease.is_some()) && !made.contains(&operation.id) {
                self.start(cx, operation.group)?;
            }
            Ok(())
        })
    }
}
