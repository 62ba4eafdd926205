//! The reasons for which a step is rejected.

use thiserror::Error;

/// Why a step was not taken. The message tells the user what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Rejection {
    #[error(
        "stale fence: the fence or token is not that of the operation's current owner; stop working on it. \
         Its state is unchanged, but any result that you sent is recorded"
    )]
    StaleFence,
    #[error("the lease of the operation's owner ended; pop the message again, or claim the operation")]
    LeaseEnded,
    #[error(
        "the operation is not reserved; pop its message with reserve=true, or send the step reserve with the message's leaseId"
    )]
    NotReserved,
    #[error("no message of this operation is delivered under that lease, or the lease ended; pop it again")]
    NotDelivered,
    #[error("the operation is reserved by another owner whose lease is live; retry after that lease ends")]
    Reserved,
    #[error(
        "conflicting: the operation's key was used before with another fingerprint; terminate it, and push \
         the message with a new key"
    )]
    Conflicting,
    #[error(
        "there is nothing to resume: the operation has no pending effect; pop its message and reserve it instead"
    )]
    NothingPending,
    #[error(
        "a handoff with another reference is already recorded; read the operation and use that reference"
    )]
    HandoffExists,
    #[error("an attempt is open: report its outcome with confirm, deny or unknown first")]
    AttemptOpen,
    #[error("no attempt is open; send the step attempt before you report an outcome")]
    NoAttempt,
    #[error(
        "the contract requires the step attempt before the provider is called; the result is recorded, and \
         an operator must reconcile the operation"
    )]
    AttemptRequired,
    #[error("the attempt with this id has ended; use a new attemptId")]
    AttemptOver,
    #[error(
        "it is unknown whether the effect happened: check with the provider, then reconcile the operation"
    )]
    EffectUnknown,
    #[error("the effect is already confirmed: do not repeat it, and acknowledge the message")]
    EffectExists,
    #[error(
        "handed off: the recorded handoff satisfies the contract, so acknowledge the message; \
         only a relay can continue, after a claim and while the contract exists"
    )]
    HandedOff,
    #[error(
        "there is nothing to reconcile: the operation is not indeterminate; read it to see its current state"
    )]
    NotUnknown,
    #[error(
        "too early: the worker may still call the provider until callBefore; check again after that time"
    )]
    TooEarly,
    #[error("the operation was terminated: reopen it first")]
    Terminal,
    #[error("the operation is not terminated, so it cannot be reopened; read it to see its current state")]
    NotTerminal,
    #[error(
        "the consumer group of this operation was deleted, so no worker can run it; create the group and \
         its contract again, and deliver a message of the operation to it first"
    )]
    GroupDeleted,
    #[error(
        "the effect may have happened, so only the contract's indeterminate.owner may terminate this \
         operation; name that owner in `by`, or reconcile it first"
    )]
    OwnerOnly,
    #[error("the contract requires a resultId as evidence; send the provider's id for the result")]
    ResultRequired,
    #[error(
        "the evidence's source is not the contract's evidence.source; get the result from that \
         authoritative system, and name it as source"
    )]
    NotAuthoritative,
    #[error(
        "{field} contains a value that the contract's privacy rules forbid in the ledger; send a reference to it"
    )]
    ValueForbidden { field: &'static str },
    #[error("{field} takes {bytes} bytes, and the contract allows at most {limit}; send a reference")]
    ValueTooLong { field: &'static str, bytes: u32, limit: u32 },
    #[error(
        "{field} is a failure status, a missing value or a document, and was not recorded; send the provider's id, or \
         report a failure or an unknown outcome. If the value really is an id, add a prefix such as `id-`"
    )]
    InvalidResult { field: &'static str },
    #[error(
        "resultId is a status or a row count, and not the id of a compensation; repeat the step without it. If the value \
         really is an id, add a prefix such as `id-` and remove any whitespace"
    )]
    InvalidCompensation,
    #[error(
        "attemptId is not the operation's latest attempt; read the operation and check the outcome of that attempt"
    )]
    StaleAttempt,
    #[error(
        "fence is not the operation's current fence; read the operation and check the outcome of its latest attempt"
    )]
    StaleDecision,
    #[error(
        "this request cannot be told apart from one that was already applied, and the effect may have happened since; \
         check the latest attempt and name it with attemptId and fence, or give a new reason if neither has changed"
    )]
    RepeatedDecision,
    #[error(
        "the operation has changed since you read it, so nothing was recorded; read it again, and then decide"
    )]
    StaleRevision,
    #[error(
        "the held work has changed since you listed it, so nothing was released; check it again, and then release it"
    )]
    StalePreview,
    #[error(
        "the operation has another result, is terminated or has an open attempt, so nothing was recorded; if the provider \
         really has this result, record it with the step found, as `combctl operations reconcile --contrary` does"
    )]
    ContraryResult,
    #[error(
        "the record showed no effect, so the result was kept as an anomaly and the operation is now indeterminate; \
         reconcile it again to confirm the result"
    )]
    ResultContested,
    #[error("only a terminated operation or a double effect can be compensated")]
    NothingToCompensate,
    #[error("the operation's list of compensations is full; record further ones in your own system")]
    TooManyCompensations,
    #[error("the effect is not confirmed; confirm or reconcile it before you record the local commit")]
    NotConfirmed,
    #[error("resultId is not the confirmed result; commit the one in the operation's evidence")]
    ResultDiffers,
    #[error(
        "the operation awaits no failure step: it is not terminated, or none was required; read it to see its current state"
    )]
    NoFailureStep,
    #[error(
        "this lookupId does not hold the claim on the operation; take the step lookup when lookupUntil has passed"
    )]
    LookupClaimed,
    #[error(
        "the provider no longer deduplicates an earlier call whose outcome was unknown (providerDedupSeconds); \
         an operator has to reconcile the operation"
    )]
    ProviderWindowExpired,
    #[error(
        "the operation is held after a restore, and a lookup cannot tell whether it was cancelled in the lost interval; \
         an operator has to reconcile it, or run `combctl contracts release`"
    )]
    HeldAfterRestore,
    #[error(
        "this commit may be from before a restore, which has lost what it pushed; repeat it when the message is delivered \
         again, or name an operator in `by`"
    )]
    CommitBeforeRestore,
    #[error(
        "the consumer group is paused; do not call the provider, and return the message with a `retry` ack"
    )]
    GroupPaused,
    #[error(
        "the consumer group is at its rate limit; do not call the provider, and repeat the attempt in {wait_ms} ms or \
         return the message with a `retry` ack"
    )]
    RateLimited { wait_ms: u32 },
}

impl Rejection {
    /// The stable code that clients compare.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Rejection::StaleFence => "stale_fence",
            Rejection::LeaseEnded => "lease_ended",
            Rejection::NotReserved => "not_reserved",
            Rejection::NotDelivered => "not_delivered",
            Rejection::Reserved => "reserved",
            Rejection::Conflicting => "conflicting",
            Rejection::NothingPending => "nothing_pending",
            Rejection::HandoffExists => "handoff_exists",
            Rejection::AttemptOpen => "attempt_open",
            Rejection::NoAttempt => "no_attempt",
            Rejection::AttemptRequired => "attempt_required",
            Rejection::AttemptOver => "attempt_over",
            Rejection::EffectUnknown => "effect_unknown",
            Rejection::EffectExists => "effect_exists",
            Rejection::HandedOff => "handed_off",
            Rejection::NotUnknown => "not_unknown",
            Rejection::TooEarly => "too_early",
            Rejection::Terminal => "terminal",
            Rejection::NotTerminal => "not_terminal",
            Rejection::GroupDeleted => "group_deleted",
            Rejection::OwnerOnly => "owner_only",
            Rejection::ResultRequired => "result_required",
            Rejection::NotAuthoritative => "not_authoritative",
            Rejection::ValueForbidden { .. } => "value_forbidden",
            Rejection::ValueTooLong { .. } => "value_too_long",
            Rejection::InvalidResult { .. } | Rejection::InvalidCompensation => "invalid_result",
            Rejection::StaleAttempt => "stale_attempt",
            Rejection::StaleDecision => "stale_fence",
            Rejection::RepeatedDecision => "repeated_decision",
            Rejection::StaleRevision | Rejection::StalePreview => "precondition_failed",
            Rejection::ContraryResult => "contrary_result",
            Rejection::ResultContested => "effect_unknown",
            Rejection::NothingToCompensate => "not_terminal",
            Rejection::TooManyCompensations => "too_many_compensations",
            Rejection::NotConfirmed => "not_confirmed",
            Rejection::ResultDiffers => "result_differs",
            Rejection::NoFailureStep => "no_failure_step",
            Rejection::LookupClaimed => "lookup_claimed",
            Rejection::ProviderWindowExpired => "provider_window_expired",
            Rejection::HeldAfterRestore => "held_after_restore",
            Rejection::CommitBeforeRestore => "commit_before_restore",
            Rejection::GroupPaused => "group_paused",
            Rejection::RateLimited { .. } => "rate_limited",
        }
    }
}
