//! The steps that workers, relays and operators can take on an operation. [`steps`](super::steps) applies them.

use comb_storage::format::ledger::{Event, EventKind, Evidence};
use comb_storage::types::{LeaseId, WallTime};
use smol_str::SmolStr;

use super::steps::Context;

/// A step of an operation. A text is empty if the client did not give it.
///
/// `id` is the client's name for an attempt unless stated otherwise, and `by` names who made a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Step {
    /// A worker becomes the owner, with the live lease of the operation's message.
    Reserve { lease: LeaseId },
    /// A relay or reconciler becomes the owner for this time, without a message.
    Claim { seconds: u32 },
    /// The data that is needed to resume the work is durable at `reference`.
    Handoff { reference: String },
    /// The owner is about to call the provider.
    Attempt { id: String },
    /// An authoritative system shows the result. The broker sets `evidence.recorded`.
    Confirm { evidence: Evidence },
    /// The attempt had no effect. Without `id`, the owner's run had none.
    Deny { id: String, reason: String },
    /// The outcome of the attempt is unknown.
    Unknown { id: String, reason: String },
    /// A message lease has ended, or without one the claim of a relay.
    LeaseEnd { lease: Option<LeaseId> },
    /// A reconciler has found the evidence of the effect, or that it did not happen.
    Reconcile { happened: Option<Evidence>, by: String, reason: String },
    /// The effect will not be attempted again. `by` is empty for the contract's own policy.
    Terminate { reason: String, by: String },
    /// A terminated operation may be attempted again.
    Reopen { reason: String, by: String },
    /// Like `Deny`, but the failure does not count towards `terminal.afterAttempts`.
    Postpone { id: String, reason: String },
    /// The owner reports that its work is advancing.
    Heartbeat { attempt: SmolStr, progress: SmolStr },
    /// The worker with this lookup id claims the lookup for `seconds`, or without them finishes it.
    Lookup { id: SmolStr, seconds: Option<u32> },
    /// A lookup has found a result.
    Found { evidence: Evidence, by: String },
    /// The application has stored the confirmed result in its own database.
    Commit(Report),
    /// The application has run its failure step.
    Conclude(Report),
    /// An action such as a refund has compensated for the effect.
    Compensate(Report),
}

/// A [`Step`] without its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are those of Step")]
pub enum StepKind {
    Reserve,
    Claim,
    Handoff,
    Attempt,
    Confirm,
    Deny,
    Unknown,
    LeaseEnd,
    Reconcile,
    Terminate,
    Reopen,
    Postpone,
    Heartbeat,
    Lookup,
    Found,
    Commit,
    Conclude,
    Compensate,
}

impl Step {
    /// Returns which step this is.
    #[must_use]
    pub fn kind(&self) -> StepKind {
        match self {
            Step::Reserve { .. } => StepKind::Reserve,
            Step::Claim { .. } => StepKind::Claim,
            Step::Handoff { .. } => StepKind::Handoff,
            Step::Attempt { .. } => StepKind::Attempt,
            Step::Confirm { .. } => StepKind::Confirm,
            Step::Deny { .. } => StepKind::Deny,
            Step::Unknown { .. } => StepKind::Unknown,
            Step::LeaseEnd { .. } => StepKind::LeaseEnd,
            Step::Reconcile { .. } => StepKind::Reconcile,
            Step::Terminate { .. } => StepKind::Terminate,
            Step::Reopen { .. } => StepKind::Reopen,
            Step::Postpone { .. } => StepKind::Postpone,
            Step::Heartbeat { .. } => StepKind::Heartbeat,
            Step::Lookup { .. } => StepKind::Lookup,
            Step::Found { .. } => StepKind::Found,
            Step::Commit(_) => StepKind::Commit,
            Step::Conclude(_) => StepKind::Conclude,
            Step::Compensate(_) => StepKind::Compensate,
        }
    }
}

impl StepKind {
    /// The steps that [`rule`](super::steps::rule) allows or rejects by the state of the operation.
    pub const BY_STATE: [StepKind; 11] = {
        use StepKind::*;
        [Reserve, Claim, Handoff, Attempt, Confirm, Deny, Unknown, LeaseEnd, Reconcile, Terminate, Reopen]
    };

    /// Whether the step decides about one attempt, so that it must not apply to a later one.
    pub fn is_decision(self) -> bool {
        matches!(self, StepKind::Reconcile | StepKind::Reopen | StepKind::Terminate)
    }

    /// Whether the step needs the reconcile permission.
    pub fn needs_reconciler(self) -> bool {
        self.is_decision() || matches!(self, StepKind::Lookup | StepKind::Found | StepKind::Compensate)
    }
}

/// What a client reports about an action of the application.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub result: SmolStr,
    pub source: SmolStr,
    pub observed: WallTime,
    pub by: SmolStr,
    pub reason: SmolStr,
}

impl Report {
    /// The report as an event, with the time and the authenticated subject of its request.
    pub(super) fn event(&self, kind: EventKind, context: &Context<'_>) -> Event {
        let Report { result, source, observed, by, reason } = self.clone();
        let subject = context.subject.unwrap_or_default().into();
        Event { result, source, observed, by, reason, subject, ..Event::new(kind, context.stamp) }
    }
}
