//! Carries further rejections in `BrokerError`, which is released and cannot get another variant.

use std::fmt::Display;

use super::BrokerError;
use crate::encryption::EncryptionError;

/// Why a request was rejected. As during startup, nothing was done and the same request can succeed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// An encryption key is not loaded.
    MissingKey,
    /// The request would grow the state beyond `memory.limit`.
    MemoryFull,
    /// A table has its maximum number of entries.
    LimitReached,
    /// The request needs a record that some member of the cluster cannot read yet.
    UpgradePending,
    /// A contract would share its operations with that of a renamed consumer group.
    GroupRenamed,
}

const PREFIXES: [(Rejection, &str); 5] = [
    (Rejection::MissingKey, "waiting for an encryption key: "),
    (Rejection::MemoryFull, "waiting for memory: "),
    (Rejection::LimitReached, "waiting for capacity: "),
    (Rejection::UpgradePending, "waiting for the cluster upgrade: "),
    (Rejection::GroupRenamed, "waiting for a renamed group's contract to end: "),
];

impl Rejection {
    /// `text` names the cause and the remedy. Clients receive it unchanged.
    pub(crate) fn because(self, text: impl Display) -> BrokerError {
        let prefix = PREFIXES.iter().find(|(kind, _)| *kind == self).map_or("", |(_, prefix)| prefix);
        BrokerError::Starting(format!("{prefix}{text}"))
    }
}

impl BrokerError {
    /// The kind and the text, if [`Rejection::because`] made this error.
    pub(crate) fn as_rejection(&self) -> Option<(Rejection, &str)> {
        let BrokerError::Starting(text) = self else { return None };
        PREFIXES.iter().find_map(|(kind, prefix)| Some((*kind, text.strip_prefix(prefix)?)))
    }

    pub(in crate::broker) fn missing_key(error: EncryptionError) -> BrokerError {
        Rejection::MissingKey.because(error)
    }

    /// The cause, if [`BrokerError::missing_key`] made this error.
    #[cfg(test)]
    pub(crate) fn as_missing_key(&self) -> Option<&str> {
        self.as_rejection().filter(|(kind, _)| *kind == Rejection::MissingKey).map(|(_, text)| text)
    }
}
