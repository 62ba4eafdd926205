//! Carries a missing encryption key in `BrokerError`, which is released and cannot get another variant.

use super::BrokerError;
use crate::encryption::EncryptionError;

const PREFIX: &str = "waiting for an encryption key: ";

impl BrokerError {
    /// As during startup, nothing was done and the same request can succeed later.
    pub(in crate::broker) fn missing_key(error: EncryptionError) -> BrokerError {
        BrokerError::Starting(format!("{PREFIX}{error}"))
    }

    /// The cause, if [`BrokerError::missing_key`] made this error.
    pub(crate) fn as_missing_key(&self) -> Option<&str> {
        if let BrokerError::Starting(text) = self { text.strip_prefix(PREFIX) } else { None }
    }
}
