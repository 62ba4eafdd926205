//! Why a step is not taken: a code for clients, and for people what to do.
//!
//! Must not: decide.

use thiserror::Error;

/// Why a step changes nothing. `code` is what clients compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Error)]
pub enum Refusal {
    /// Fence or token are not the owner's.
    #[error(
        "stale fence: the fence or token is not that of the operation's current owner; stop working on it. \
         Its state is unchanged, but any result that you sent is recorded"
    )]
    StaleFence,
    /// The lease that the owner lives with ended.
    #[error("the lease of the operation's owner ended; pop the message again, or claim the operation")]
    LeaseEnded,
    /// Nobody owns it.
    #[error(
        "the operation is not reserved; pop its message with reserve=true, or send the step reserve with the message's leaseId"
    )]
    NotReserved,
    /// Whoever wants to own it does not hold its message.
    #[error("no message of this operation is delivered under that lease, or the lease ended; pop it again")]
    NotDelivered,
    /// Somebody else owns it.
    #[error("the operation is reserved by another owner whose lease is live; retry after that lease ends")]
    Reserved,
    /// Its key was used for another intent.
    #[error(
        "conflicting: the operation's key was used before with another fingerprint; terminate it, and push \
         the message with a new key"
    )]
    Conflicting,
    /// There is nothing to resume.
    #[error(
        "there is nothing to resume: the operation has no pending effect; pop its message and reserve it instead"
    )]
    NothingPending,
    /// Another handoff is recorded.
    #[error(
        "a handoff with another reference is already recorded; read the operation and use that reference"
    )]
    HandoffExists,
    /// An attempt is open.
    #[error("an attempt is open: report its outcome with confirm, deny or unknown first")]
    AttemptOpen,
    /// No attempt is open.
    #[error("no attempt is open; send the step attempt before you report an outcome")]
    NoAttempt,
    /// The contract wants an attempt before a confirmation.
    #[error(
        "the contract requires the step attempt before the provider is called; the result is recorded, and \
         an operator must reconcile the operation"
    )]
    AttemptRequired,
    /// That attempt is over.
    #[error("the attempt with this id has ended; use a new attemptId")]
    AttemptOver,
    /// Nobody knows whether it happened.
    #[error(
        "it is unknown whether the effect happened: check with the provider, then reconcile the operation"
    )]
    EffectUnknown,
    /// It happened.
    #[error("the effect is already confirmed: do not repeat it, and acknowledge the message")]
    EffectExists,
    /// Its contract asks for the handoff and no more.
    #[error(
        "handed off: the recorded handoff satisfies the contract, so acknowledge the message; \
         only a relay can continue, after a claim and while the contract exists"
    )]
    HandedOff,
    /// Its effect is not unknown.
    #[error(
        "there is nothing to reconcile: the operation is not indeterminate; read it to see its current state"
    )]
    NotUnknown,
    /// The provider may still be called.
    #[error(
        "too early: the worker may still call the provider until callBefore; check again after that time"
    )]
    TooEarly,
    /// It was given up.
    #[error("the operation was terminated: reopen it first")]
    Terminal,
    /// It was not given up.
    #[error("the operation is not terminated, so it cannot be reopened; read it to see its current state")]
    NotTerminal,
    /// Nobody could carry it out.
    #[error(
        "the consumer group of this operation was deleted, so no worker can run it; create the group and \
         its contract again, and deliver a message of the operation to it first"
    )]
    GroupDeleted,
    /// Only the contract's reconciler may give up what is unknown.
    #[error(
        "the effect may have happened, so only the contract's indeterminate.owner may terminate this \
         operation; name that owner in `by`, or reconcile it first"
    )]
    OwnerOnly,
    /// The evidence does not name a result.
    #[error("the contract requires a resultId as evidence; send the provider's id for the result")]
    ResultRequired,
    /// The evidence comes from somewhere else than the contract says.
    #[error(
        "the evidence's source is not the contract's evidence.source; get the result from that \
         authoritative system, and name it as source"
    )]
    NotAuthoritative,
    /// The contract keeps such values out.
    #[error(
        "{field} contains a value that the contract's privacy rules forbid in the ledger; send a reference to it"
    )]
    ValueForbidden {
        /// The field.
        field: &'static str,
    },
    /// The contract keeps so long values out.
    #[error("{field} takes {bytes} bytes, and the contract allows at most {limit}; send a reference")]
    ValueTooLong {
        /// The field.
        field: &'static str,
        /// What it takes.
        bytes: u32,
        /// What the contract allows.
        limit: u32,
    },
}

impl Refusal {
    /// What clients compare.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Refusal::StaleFence => "stale_fence",
            Refusal::LeaseEnded => "lease_ended",
            Refusal::NotReserved => "not_reserved",
            Refusal::NotDelivered => "not_delivered",
            Refusal::Reserved => "reserved",
            Refusal::Conflicting => "conflicting",
            Refusal::NothingPending => "nothing_pending",
            Refusal::HandoffExists => "handoff_exists",
            Refusal::AttemptOpen => "attempt_open",
            Refusal::NoAttempt => "no_attempt",
            Refusal::AttemptRequired => "attempt_required",
            Refusal::AttemptOver => "attempt_over",
            Refusal::EffectUnknown => "effect_unknown",
            Refusal::EffectExists => "effect_exists",
            Refusal::HandedOff => "handed_off",
            Refusal::NotUnknown => "not_unknown",
            Refusal::TooEarly => "too_early",
            Refusal::Terminal => "terminal",
            Refusal::NotTerminal => "not_terminal",
            Refusal::GroupDeleted => "group_deleted",
            Refusal::OwnerOnly => "owner_only",
            Refusal::ResultRequired => "result_required",
            Refusal::NotAuthoritative => "not_authoritative",
            Refusal::ValueForbidden { .. } => "value_forbidden",
            Refusal::ValueTooLong { .. } => "value_too_long",
        }
    }
}
