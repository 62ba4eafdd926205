//! The error type of the service layer and the embedded API.

use std::time::Duration;

use comb_broker::encryption::EncryptionError;
use comb_broker::protocol::BrokerError;
use comb_storage::io::Unavailable;
use serde_json::{Value, json};

pub(crate) const WRONG_SHARD: &str = "wrong_shard";
pub(crate) const PRECONDITION_FAILED: &str = "precondition_failed";
pub(crate) const CROSS_SHARD: &str = "cross_shard";

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument is malformed or out of range.
    InvalidInput,
    /// A contract or an evidence value is well formed but not allowed.
    Unprocessable,
    /// The caller lacks permission.
    Forbidden,
    /// The named object does not exist.
    NotFound,
    /// The current state does not allow the change.
    Conflict,
    /// A name, message or batch exceeds a size limit.
    TooLarge,
    /// Backpressure: a memory, queue or backlog limit is reached. Retry later.
    Overloaded,
    /// Storage is not running or did not respond, or an encryption key is missing.
    /// With the codes `timeout` and `outcome_unknown`, the change may be durable.
    Unavailable,
    /// The disk has no space for new messages.
    StorageFull,
    /// Stored data is unreadable, or Comb has a bug.
    Internal,
}

/// Why a call failed. Codes and messages are those of the HTTP API.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", .0.message)]
pub struct Error(Box<Cause>);

/// Boxed, so that results and futures stay small.
#[derive(Clone, Debug)]
struct Cause {
    kind: ErrorKind,
    code: &'static str,
    message: String,
    retry_after: Option<Duration>,
    details: Vec<(&'static str, Value)>,
}

impl Error {
    /// The category.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// A stable identifier, such as `backlog_full`.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.0.code
    }

    /// How long to wait before a retry, if the condition may be temporary.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Structured context, such as `invalid` for the name of a rejected field.
    pub fn details(&self) -> impl Iterator<Item = (&'static str, &Value)> {
        self.0.details.iter().map(|(key, value)| (*key, value))
    }

    pub(crate) fn new(kind: ErrorKind, code: &'static str, message: impl Into<String>) -> Error {
        Error(Box::new(Cause { kind, code, message: message.into(), retry_after: None, details: Vec::new() }))
    }

    /// Adds a detail.
    pub(crate) fn with(mut self, key: &'static str, value: impl Into<Value>) -> Error {
        self.0.details.push((key, value.into()));
        self
    }

    pub(crate) fn without(mut self, key: &str) -> Error {
        self.0.details.retain(|(name, _)| *name != key);
        self
    }

    /// Appends to the message.
    pub(crate) fn followed_by(mut self, text: &str) -> Error {
        self.0.message.push_str(text);
        self
    }

    pub(crate) fn retry_in(mut self, seconds: Option<u32>) -> Error {
        self.0.retry_after = seconds.map(|seconds| Duration::from_secs(seconds.into()));
        self
    }

    /// The body does not parse.
    pub(crate) fn bad_body(text: impl Into<String>) -> Error {
        Error::new(ErrorKind::InvalidInput, "bad_body", text)
    }

    /// The request parses and cannot be done.
    pub(crate) fn bad_request(text: impl Into<String>) -> Error {
        Error::new(ErrorKind::InvalidInput, "bad_request", text)
    }

    /// A queue option is refused; the answer names it.
    pub(crate) fn bad_option(option: &'static str, text: impl Into<String>) -> Error {
        Error::bad_request(text).with("invalid", option)
    }

    /// A field of a contract holds what means nothing; the answer names it.
    pub(crate) fn invalid_contract(field: &'static str, text: impl Into<String>) -> Error {
        Error::unprocessable("invalid_contract", text).with("invalid", field)
    }

    /// The request can be read, and what it says may not be.
    pub(crate) fn unprocessable(code: &'static str, text: impl Into<String>) -> Error {
        Error::new(ErrorKind::Unprocessable, code, text)
    }

    /// What is there does not allow it.
    pub(crate) fn conflict(code: &'static str, text: impl Into<String>) -> Error {
        Error::new(ErrorKind::Conflict, code, text)
    }

    /// The caller may not make this request.
    pub(crate) fn forbidden(code: &'static str, text: String) -> Error {
        Error::new(ErrorKind::Forbidden, code, text)
    }

    /// The named object does not exist.
    pub(crate) fn not_found(text: &str) -> Error {
        Error::missing("not_found", text)
    }

    /// The same, by a code of its own.
    pub(crate) fn missing(code: &'static str, text: &str) -> Error {
        Error::new(ErrorKind::NotFound, code, text)
    }

    /// The broker has a fault, or its storage does.
    pub(crate) fn internal(text: impl Into<String>) -> Error {
        Error::new(ErrorKind::Internal, "internal", text)
    }

    /// A limit on concurrent work is reached.
    pub(crate) fn overloaded(text: String) -> Error {
        Error::new(ErrorKind::Overloaded, "overloaded", text).retry_in(Some(1))
    }

    pub(crate) fn is_internal(&self) -> bool {
        self.kind() == ErrorKind::Internal
    }

    /// Whether a payload could not be encrypted or decrypted. This is not corruption.
    pub(crate) fn is_encryption(&self) -> bool {
        EncryptionError::CODES.contains(&self.code())
    }

    /// Whether offloaded messages could not be fetched. This is not corruption.
    pub(crate) fn is_remote(&self) -> bool {
        self.code() == "remote_unavailable"
    }

    /// Whether storage did not respond in time.
    pub(crate) fn is_timeout(&self) -> bool {
        self.code() == "timeout"
    }

    pub(crate) fn into_text(self) -> String {
        self.0.message
    }
}

impl From<EncryptionError> for Error {
    fn from(error: EncryptionError) -> Error {
        Error::new(ErrorKind::Unavailable, error.code(), error.to_string()).retry_in(Some(5))
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Error {
        let (kind, code, retry_seconds) = match error {
            BrokerError::Starting(_) | BrokerError::Stopping => (ErrorKind::Unavailable, "retry", Some(1)),
            BrokerError::OutcomeUnknown(_) => (ErrorKind::Unavailable, "outcome_unknown", Some(1)),
            BrokerError::PageTooCostly { .. } | BrokerError::InvalidOptions(_) => {
                (ErrorKind::InvalidInput, "bad_request", None)
            }
            BrokerError::IndexUnreadable(_) => (ErrorKind::Internal, "unreadable", None),
            BrokerError::Timeout { .. } => (ErrorKind::Unavailable, "timeout", Some(1)),
            BrokerError::Overloaded { retry_seconds } => {
                (ErrorKind::Overloaded, "overloaded", Some(retry_seconds.clamp(1, 5)))
            }
            BrokerError::ContractedCommit { .. } => (ErrorKind::Conflict, "contracted_group", None),
            BrokerError::OperationsOpen { .. } => (ErrorKind::Conflict, "operations_open", None),
            BrokerError::SkipsMessages { .. } | BrokerError::BeginsLater { .. } => {
                (ErrorKind::Conflict, "skips_messages", None)
            }
            BrokerError::ConflatingCommit { .. } => (ErrorKind::InvalidInput, "bad_request", None),
            BrokerError::TooManyPolls { .. } => (ErrorKind::Overloaded, "overloaded", Some(1)),
            BrokerError::StorageFull { .. } => (ErrorKind::StorageFull, "storage_full", None),
            BrokerError::GroupTooLarge { .. } | BrokerError::OperationTooLarge { .. } => {
                (ErrorKind::TooLarge, "group_too_large", None)
            }
            BrokerError::NameTooLong { .. } => (ErrorKind::TooLarge, "name_too_long", None),
            BrokerError::Encryption(error) => return error.into(),
            BrokerError::NotContractOwner { has_reconcile_claim: false, .. } => {
                return Error::not_reconciler();
            }
            BrokerError::NotContractOwner { owner, .. } => return Error::not_owner(&owner),
            BrokerError::BacklogFull(full) => {
                let error = Error::new(ErrorKind::Overloaded, "backlog_full", full.to_string());
                let error =
                    error.with("oversized", full.is_too_large()).with("queue", full.queue).retry_in(Some(1));
                return full.group.into_iter().fold(error, |error, group| error.with("group", &*group));
            }
            BrokerError::QuotaExceeded(full) => {
                return Error::new(ErrorKind::Overloaded, "quota_exceeded", full.to_string())
                    .with("oversized", full.incoming > full.limit)
                    .with("policy", full.policy)
                    .with("quota", full.quota.name())
                    .with("used", full.used)
                    .with("limit", full.limit)
                    .retry_in(Some(5));
            }
            BrokerError::MemoryFull { text, is_oversized } => {
                let error = Error::new(ErrorKind::Overloaded, "memory_full", text);
                return error.with("oversized", is_oversized).retry_in(Some(1));
            }
            BrokerError::WrongShard(wrong) => {
                let error = Error::conflict(WRONG_SHARD, wrong.text);
                let Some(own) = wrong.own else { return error };
                let owner = wrong.owner.and_then(|shard| {
                    Some(json!({"shard": shard, "urls": own.map.shards.get(usize::from(shard))?.urls}))
                });
                let error = error.with("shard", own.shard).with("map", json!(own.map));
                return owner.into_iter().fold(error, |error, owner| error.with("owner", owner));
            }
            BrokerError::NotConfigured(ref queue) => {
                return Error::conflict("queue_not_configured", error.to_string()).with("queue", &**queue);
            }
            BrokerError::CrossShard(_) => (ErrorKind::Unprocessable, CROSS_SHARD, None),
            BrokerError::MapRejected(_) => (ErrorKind::Conflict, "shard_map_rejected", None),
            BrokerError::RemoteUnavailable(Unavailable::Lost(_)) => {
                let lost = Error::new(ErrorKind::Unavailable, "remote_unavailable", error.to_string());
                return lost.with("reason", "object_lost").retry_in(Some(1));
            }
            BrokerError::RemoteUnavailable(_) => (ErrorKind::Unavailable, "remote_unavailable", Some(1)),
            BrokerError::LimitReached(_) => (ErrorKind::Overloaded, "limit_reached", Some(5)),
            BrokerError::UpgradePending(_) => (ErrorKind::Conflict, "cluster_upgrade_pending", None),
            BrokerError::MissedLoad(_) => (ErrorKind::Internal, "internal", None),
            BrokerError::InvalidStart(text) => {
                return Error::bad_request(text).with("reason", "invalid_start");
            }
            BrokerError::Ambiguous(_) => (ErrorKind::InvalidInput, "ambiguous", None),
            BrokerError::PayloadDiffers(_) => (ErrorKind::Conflict, "payload_differs", None),
            BrokerError::TimerConflict(_) => (ErrorKind::Conflict, "timer_conflict", None),
            BrokerError::StaleRegistration { cause, .. } => (ErrorKind::Conflict, cause.code(), None),
            BrokerError::CopyConflict(_) => (ErrorKind::Conflict, "copy_conflict", None),
            BrokerError::Changed(_) => (ErrorKind::Conflict, PRECONDITION_FAILED, None),
            BrokerError::GroupRenamed(_) => (ErrorKind::Conflict, "group_renamed", None),
        };
        Error::new(kind, code, error.to_string()).retry_in(retry_seconds)
    }
}

/// The beginning of a text, at most so many bytes, cut between characters.
pub(crate) fn clip(text: &str, bytes: usize) -> &str {
    let mut end = text.len().min(bytes);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.split_at(end).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_failure_is_forbidden() {
        for (has_reconcile_claim, reason) in [(true, "owner"), (false, "reconcile")] {
            let cause = BrokerError::NotContractOwner { owner: "payments".into(), has_reconcile_claim };
            let error = Error::from(cause);
            assert_eq!((error.kind(), error.retry_after()), (ErrorKind::Forbidden, None));
            assert!(error.details().any(|(key, value)| key == "reason" && *value == reason));
        }
    }

    #[test]
    fn clip_cuts_between_characters() {
        assert_eq!(clip("aé", 2), "a");
        assert_eq!(clip("aé", 3), "aé");
        assert_eq!(clip("", 3), "");
    }
}
