//! Errors of the library, and the failures that a handler reports.

use std::time::Duration;

use crate::message::{Message, PushResult};

/// Any error of the application.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error of a client or a worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An option is invalid, or does not match the contract, the token or the daemon's certificate or version.
    #[error("{0}")]
    Configuration(String),
    /// The daemon did not respond in time. The request may have been committed.
    #[error("{0}")]
    Unavailable(String),
    /// The daemon responded with an error.
    #[error("{message} (HTTP {status} {code})")]
    #[non_exhaustive]
    Rejected {
        /// The HTTP status.
        status: u16,
        /// A stable name for the cause.
        code: String,
        /// A description, which may change between versions.
        message: String,
        /// The most specific code of the response. It differs from `code` on the routes for keys, timers and locks.
        reason: String,
        /// The request is larger than a whole backlog limit or quota, so a resend cannot succeed.
        oversized: bool,
    },
    /// Only some messages of a call were stored, because a shard failed or an id was in use with other data.
    #[error("only {} of {} messages are known to be stored: {cause}", results.iter().flatten().count(), results.len())]
    #[non_exhaustive]
    Partial {
        /// The result of each message, or `None` if it failed. One whose shard did not respond may be stored.
        results: Vec<Option<PushResult>>,
        /// The first error.
        cause: Box<Error>,
    },
    /// A payload cannot be serialized.
    #[error("cannot serialize the request as JSON: {0}")]
    Serialize(#[source] serde_json::Error),
    /// The worker stopped with work in progress.
    #[error("the worker stopped before all work was reported; it is recovered when its leases end")]
    Interrupted,
    /// A handler, lookup or step blocked its thread beyond its timeout, so the worker stopped. End the process.
    #[error("{0}")]
    Stuck(String),
    /// A [test daemon](crate::testing::Daemon) did not start, its worker did not become idle, or a fault never fired.
    #[error("{0}")]
    Test(String),
}

impl Error {
    /// A rejection that the library itself has found.
    pub(crate) fn rejected(status: u16, code: &str, message: String) -> Error {
        Error::Rejected { status, code: code.to_owned(), message, reason: code.to_owned(), oversized: false }
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Error::Rejected { status, .. } => Some(*status),
            _ => None,
        }
    }

    pub(crate) fn has_code(&self, name: &str) -> bool {
        matches!(self, Error::Rejected { code, .. } if code == name)
    }

    /// Makes the sender of a request route it again. The application never gets this error.
    pub(crate) fn rerouted() -> Error {
        Error::rejected(0, "rerouted", "the shard map has changed".to_owned())
    }

    pub(crate) fn is_rerouted(&self) -> bool {
        self.status() == Some(0) && self.has_code("rerouted")
    }

    /// Whether a shard lacks a spread queue.
    pub(crate) fn lacks_queue(&self) -> bool {
        self.has_code("queue_not_configured")
    }

    /// The error to report after a failure to create the queue. This one has the remedy for a token that may not.
    pub(crate) fn or_cause(self, cause: Error) -> Error {
        if cause.status() == Some(403) { self } else { cause }
    }

    /// Whether another node might not have this error.
    pub(crate) fn is_node_failure(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::Rejected { status: 421 | 500.., .. })
    }

    pub(crate) fn may_be_committed(&self) -> bool {
        matches!(self, Error::Unavailable(_))
            || (self.status() >= Some(500) && !self.has_code("shard_inactive"))
    }

    pub(crate) fn has_reason(&self, name: &str) -> bool {
        matches!(self, Error::Rejected { reason, .. } if reason == name)
    }

    /// A copy of the error of a request, for each of its callers.
    pub(crate) fn duplicate(&self) -> Error {
        match self {
            Error::Rejected { status, code, message, reason, oversized } => Error::Rejected {
                status: *status,
                code: code.clone(),
                message: message.clone(),
                reason: reason.clone(),
                oversized: *oversized,
            },
            Error::Configuration(text) => Error::Configuration(text.clone()),
            other => Error::Unavailable(other.to_string()),
        }
    }

    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Error::Unavailable(_) | Error::Rejected { status: 408 | 421 | 429 | 500.., .. })
    }
}

/// The text of an application's error and of its causes. `Debug` could add a backtrace.
pub(crate) fn describe(error: &BoxError) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.take(8).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Fails a consumer's message. `?` converts any error into a failure that is retried.
#[derive(Clone, Debug)]
#[must_use]
pub struct Failure {
    pub(crate) reason: String,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) permanent: bool,
    /// The id of the message that a [`MessageFailed`] has named.
    pub(crate) message_id: Option<String>,
}

impl Failure {
    /// A failure that is retried with backoff. A dead letter shows `reason`.
    pub fn new(reason: impl Into<String>) -> Failure {
        Failure { reason: reason.into(), retry_after: None, permanent: false, message_id: None }
    }

    /// Postpones the message by up to seven days. That uses no retry if it ends within a day of the first postponement.
    pub fn retry_after(self, delay: Duration) -> Failure {
        Failure { retry_after: Some(delay), ..self }
    }

    /// Dead-letters the message without a retry.
    pub fn permanent(self) -> Failure {
        Failure { permanent: true, ..self }
    }
}

impl<E: Into<BoxError>> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure::new(error.into().to_string())
    }
}

/// Names the message at which a [batch handler](crate::Consumer::batch) has failed. `?` converts it into a [`Failure`].
#[derive(Clone, Debug)]
#[must_use]
pub struct MessageFailed(Failure);

impl MessageFailed {
    /// Completes the earlier messages of the list, and fails this one with `error`, which is any error or a [`Failure`].
    /// The later ones are delivered again without using a retry.
    pub fn new<T>(message: &Message<T>, error: impl Into<Failure>) -> MessageFailed {
        MessageFailed(Failure { message_id: Some(message.id.clone()), ..error.into() })
    }
}

impl From<MessageFailed> for Failure {
    fn from(MessageFailed(failure): MessageFailed) -> Failure {
        failure
    }
}

/// Reports that the provider certainly did nothing, which allows another attempt.
#[derive(Clone, Debug)]
#[must_use]
pub struct NoEffect(pub(crate) Failure);

impl NoEffect {
    /// `reason` is stored in the ledger, so keep payload data out of it.
    pub fn new(reason: impl Into<String>) -> NoEffect {
        NoEffect(Failure::new(reason))
    }

    /// Postpones the next attempt. A delay above zero does not count as a failure.
    pub fn retry_after(self, delay: Duration) -> NoEffect {
        NoEffect(self.0.retry_after(delay))
    }

    /// Terminates the operation without another attempt.
    pub fn permanent(self) -> NoEffect {
        NoEffect(self.0.permanent())
    }
}

/// Why an effect returned no result id. `?` converts every error except [`NoEffect`] into `Unknown`.
#[derive(Debug)]
#[non_exhaustive]
pub enum EffectError {
    /// The effect did not happen.
    NoEffect(NoEffect),
    /// The effect may have happened.
    Unknown(BoxError),
}

impl EffectError {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            EffectError::NoEffect(_) => "NoEffect",
            EffectError::Unknown(_) => "Unknown",
        }
    }
}

impl From<NoEffect> for EffectError {
    fn from(no_effect: NoEffect) -> EffectError {
        EffectError::NoEffect(no_effect)
    }
}

impl<E: Into<BoxError>> From<E> for EffectError {
    fn from(error: E) -> EffectError {
        EffectError::Unknown(error.into())
    }
}
