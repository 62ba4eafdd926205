//! Why a step is not taken: a code for clients, and for people what to do.
//!
//! Must not: decide.

use thiserror::Error;

/// Why a step changes nothing. `code` is what clients compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Error)]
pub enum Refusal {
    /// Fence or token are not the owner's.
    #[error(
        "stale fence: another owner has the operation by now; nothing was changed, and what you know of the effect is recorded if you sent it"
    )]
    StaleFence,
    /// The lease that the owner lives with ended.
    #[error("the lease of the operation's owner ended; pop the message again, or claim the operation")]
    LeaseEnded,
    /// Nobody owns it.
    #[error(
        "the operation is not reserved; pop its message with reserve=true, or say reserve with its lease"
    )]
    NotReserved,
    /// Whoever wants to own it does not hold its message.
    #[error("no message of this operation is delivered under that lease, or the lease ended; pop it again")]
    NotDelivered,
    /// Somebody else owns it.
    #[error("the operation is reserved by another owner whose lease is live")]
    Reserved,
    /// Its key was used for another intent.
    #[error(
        "conflicting: the operation's key was used before with another fingerprint; it can only be given up"
    )]
    Conflicting,
    /// There is nothing to resume.
    #[error("there is nothing to resume: the operation has no pending effect")]
    NothingPending,
    /// Another handoff is recorded.
    #[error("a handoff is recorded already, with another reference")]
    HandoffExists,
    /// An attempt is open.
    #[error("an attempt is open: say confirm, deny or unknown first")]
    AttemptOpen,
    /// No attempt is open.
    #[error("no attempt is open")]
    NoAttempt,
    /// The contract wants an attempt before a confirmation.
    #[error(
        "the contract requires an attempt to be announced before it is made: your result is recorded, and somebody has to reconcile the operation"
    )]
    AttemptRequired,
    /// That attempt is over.
    #[error("an attempt of this id is over: a new attempt needs a new id")]
    AttemptOver,
    /// Nobody knows whether it happened.
    #[error("nobody knows whether the effect happened: reconcile the operation first")]
    EffectUnknown,
    /// It happened.
    #[error("the effect exists: acknowledge the message")]
    EffectExists,
    /// Its contract asks for the handoff and no more.
    #[error(
        "handed off: the contract asks for a durable handoff, and has it. Whoever took it over answers for the effect; the ledger does not follow it"
    )]
    HandedOff,
    /// Its effect is not unknown.
    #[error("there is nothing to reconcile: the effect is not unknown")]
    NotUnknown,
    /// The provider may still be called.
    #[error(
        "too early: until the end of callBefore the provider may still be called, so nobody can know that it was not"
    )]
    TooEarly,
    /// It was given up.
    #[error("the operation was given up: reopen it first")]
    Terminal,
    /// It was not given up.
    #[error("the operation was not given up")]
    NotTerminal,
    /// Nobody could carry it out.
    #[error(
        "the consumer group of this operation was deleted, so nobody could carry it out; where there is a new one, deliver a message of the operation to it first"
    )]
    GroupDeleted,
    /// Only the contract's reconciler may give up what is unknown.
    #[error("only the owner that the contract names for indeterminate operations may give this one up")]
    OwnerOnly,
    /// The evidence does not name a result.
    #[error("the contract requires a resultId as evidence")]
    ResultRequired,
    /// The evidence comes from somewhere else than the contract says.
    #[error("the contract names another system as authoritative: ask that one")]
    NotAuthoritative,
    /// The contract keeps such values out.
    #[error("{field} has a value that the contract keeps out of the ledger; send a reference to it")]
    ValueForbidden {
        /// The field.
        field: &'static str,
    },
    /// The contract keeps so long values out.
    #[error("{field} takes {bytes} bytes, and the contract lets {limit} into the ledger; send a reference")]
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
