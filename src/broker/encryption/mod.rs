//! Encryption of payloads at rest; see `docs/ENCRYPTION.md` and ADR 29.
//!
//! Invariants:
//! - A subkey that encrypts has one owner at a time and is never stored, so no nonce is used twice.
//! - A running process never drops a key, so a message that a pop could claim can also be decrypted.
//! - No error or `Debug` output contains key material.
//!
//! Must not: know partitions, cursors or HTTP.

mod cipher;
mod keyring;
mod queues;
#[cfg(test)]
mod tests;
mod text;

pub use self::keyring::Keyring;
pub use self::queues::{Encryption, Encryptor};
pub use comb_storage::format::envelope::KeyId;

pub(crate) use self::queues::Mode;
pub(crate) use self::text::{is_encrypted_text, stored_text_bytes};

/// A payload cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionError {
    /// The key of a stored message is not configured.
    #[error(
        "a message is encrypted with key {0}, which is not configured; add that key to the file given as --encryption-key-file"
    )]
    MissingKey(KeyId),
    /// A queue must not store plaintext, and no key is configured.
    #[error(
        "the queue is encrypted and no key is configured; set --encryption-key-file, or configure only encryptionEnabled=false to store plaintext"
    )]
    NoKey,
    /// The authentication tag does not match.
    #[error(
        "a message does not decrypt with key {0}: it was modified after it was encrypted; restore it from a backup"
    )]
    Failed(KeyId),
}

impl EncryptionError {
    /// Every result of [`EncryptionError::code`].
    pub const CODES: [&str; 2] = ["encryption_key_missing", "decryption_failed"];

    /// The error code of the HTTP API.
    #[must_use]
    pub fn code(self) -> &'static str {
        let [missing, failed] = Self::CODES;
        if matches!(self, EncryptionError::Failed(_)) { failed } else { missing }
    }
}
