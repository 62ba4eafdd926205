//! The envelope of an encrypted payload: a header, the ciphertext and an authentication tag.
//!
//! Code that copies or verifies entries treats an envelope as an ordinary payload, and needs no key.

use std::fmt;

/// The first bytes of an envelope. `FF` does not occur in UTF-8, so no JSON payload starts like this. The last byte is
/// the version of the encryption scheme.
const MAGIC: [u8; 4] = *b"\xFFEN\x01";

pub const HEADER_BYTES: usize = 24;
pub const TAG_BYTES: usize = 16;

/// The random value from which, together with the configured key, the subkey for a payload is derived.
pub type Salt = [u8; 12];

/// Identifies a key without revealing it. It is displayed as eight hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 4]);

impl KeyId {
    /// Returns the id of the key that a stored payload is encrypted with, or `None` for plaintext.
    #[must_use]
    pub fn of_payload(payload: &[u8]) -> Option<KeyId> {
        EnvelopeHeader::split(payload).map(|(header, _)| header.key)
    }

    /// Returns the id of the key that the first of these encoded entries is encrypted with. All entries of a pushed run
    /// use the same key.
    pub fn of_entries(entries: &[u8]) -> Option<KeyId> {
        KeyId::of_payload(super::entry::peek_payload(entries).ok()?)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The header of an encrypted payload. `counter` is unique for the subkey, and is part of the nonce.
#[derive(Clone, Copy, Debug)]
pub struct EnvelopeHeader {
    pub key: KeyId,
    pub salt: Salt,
    pub counter: u32,
}

impl EnvelopeHeader {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&self.key.0);
        out.extend_from_slice(&self.salt);
        out.extend_from_slice(&self.counter.to_le_bytes());
    }

    /// Splits a stored payload into its header and the bytes after it. Returns `None` for plaintext.
    pub fn split(payload: &[u8]) -> Option<(EnvelopeHeader, &[u8])> {
        let (key, rest) = payload.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let (counter, rest) = rest.split_first_chunk()?;
        Some((EnvelopeHeader { key: KeyId(*key), salt: *salt, counter: u32::from_le_bytes(*counter) }, rest))
    }
}
