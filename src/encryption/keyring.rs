//! The configured keys, and decryption with them.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;

use super::cipher::{Key, Session, Subkey};
use super::{EncryptionError, key_text};
use crate::auth::KeyError;
use crate::auth::files::parse_file;
use crate::config::Settings;
use crate::format::entry::Entry;
use crate::format::envelope::{EnvelopeHeader, KeyId};
use crate::types::MessageId;

/// A list of keys, possibly empty. The first one encrypts, and all of them decrypt.
#[derive(Default)]
pub struct Keyring(ArcSwap<Vec<Arc<Key>>>);

impl Keyring {
    /// The keys in `file`, followed by those in `text`.
    ///
    /// # Errors
    /// The file is unreadable, or a key is invalid.
    pub fn load(file: Option<&Path>, text: Option<&str>) -> Result<Keyring, KeyError> {
        let from_file =
            file.map(read_file).transpose().map_err(|error| error.about("encryption.key_file"))?;
        let from_text = text.map(key_text::parse).transpose();
        let from_text = from_text.map_err(|error| error.about("encryption.key (QUEEN_ENCRYPTION_KEY)"))?;
        let keys = from_file.into_iter().chain(from_text).flatten().map(Arc::new);
        Ok(Keyring(ArcSwap::from_pointee(distinct(keys)?)))
    }

    pub(crate) fn from_settings(settings: &Settings) -> Result<Keyring, KeyError> {
        Keyring::load(settings.encryption_key_file(), settings.encryption_key())
    }

    /// The ids of the keys, in order.
    #[must_use]
    pub fn ids(&self) -> Vec<KeyId> {
        self.0.load().iter().map(|key| key.id).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.load().is_empty()
    }

    pub(crate) fn contains(&self, id: KeyId) -> bool {
        self.0.load().iter().any(|key| key.id == id)
    }

    /// A decryptor for any number of messages.
    #[must_use]
    pub fn decryptor(&self) -> Decryptor<'_> {
        Decryptor { keys: self, last: None, buffer: Vec::new() }
    }

    pub(super) fn session(&self) -> Option<Session> {
        self.0.load().first().cloned().map(Session::new)
    }

    /// Puts the keys of `newer` first. Calls must not overlap.
    pub(crate) fn prepend(&self, newer: &Keyring) -> Result<(), KeyError> {
        let keys = distinct(newer.0.load().iter().chain(self.0.load().iter()).cloned())?;
        self.0.store(Arc::new(keys));
        Ok(())
    }

    /// The stored form of a value that is not a message. [`Decryptor::payload`] reads it with the same `id`.
    pub(crate) fn encrypt(&self, id: MessageId, value: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        Ok(self.session().ok_or(EncryptionError::NoKey)?.encrypt(id, value).to_vec())
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ids().fmt(f)
    }
}

fn read_file(path: &Path) -> Result<Vec<Key>, KeyError> {
    parse_file(path, key_text::parse).map_err(|error| match key_text::parse(&path.to_string_lossy()) {
        // The usual message would print the key.
        Ok(_) => KeyError::new("this is a key, not a path; save it in a file"),
        Err(_) => error,
    })
}

fn distinct(keys: impl Iterator<Item = Arc<Key>>) -> Result<Vec<Arc<Key>>, KeyError> {
    let mut kept: Vec<Arc<Key>> = Vec::new();
    for key in keys {
        match kept.iter().find(|other| other.id == key.id) {
            None => kept.push(key),
            Some(other) if other.fingerprint == key.fingerprint => {}
            Some(_) => {
                return Err(KeyError::new(format!("two keys have the id {}; replace the new one", key.id)));
            }
        }
    }
    Ok(kept)
}

/// Decrypts payloads into a buffer that it reuses.
pub struct Decryptor<'a> {
    keys: &'a Keyring,
    last: Option<Arc<Subkey>>,
    buffer: Vec<u8>,
}

impl Decryptor<'_> {
    /// The payload that was pushed as message `id`. Plaintext is returned unchanged.
    ///
    /// # Errors
    /// Its key is missing, or it was modified.
    pub fn payload<'a>(&'a mut self, id: MessageId, stored: &'a [u8]) -> Result<&'a [u8], EncryptionError> {
        let Some((header, ciphertext)) = EnvelopeHeader::split(stored) else { return Ok(stored) };
        if !self.last.as_ref().is_some_and(|subkey| subkey.matches(&header)) {
            let keys = self.keys.0.load();
            self.last = keys.iter().find(|key| key.id == header.key).map(|key| key.subkey(header.salt));
        }
        let subkey = self.last.as_ref().ok_or(EncryptionError::MissingKey(header.key))?;
        self.buffer.clear();
        self.buffer.extend_from_slice(ciphertext);
        subkey.open(header.counter, id, &mut self.buffer).ok_or(EncryptionError::Failed(header.key))
    }

    /// The entry with its payload decrypted.
    ///
    /// # Errors
    /// See [`Decryptor::payload`].
    pub fn entry<'a>(&'a mut self, entry: &Entry<'a>) -> Result<Entry<'a>, EncryptionError> {
        Ok(Entry { payload: self.payload(entry.id, entry.payload)?, ..entry.clone() })
    }
}
