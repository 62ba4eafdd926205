//! Parses the configured keys, and decrypts with them. Errors describe a line of the key list and never quote it.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use comb_storage::format::entry::Entry;
use comb_storage::format::envelope::{EnvelopeHeader, KeyId};
use comb_storage::types::MessageId;
use zeroize::Zeroizing;

use super::EncryptionError;
use super::cipher::{Key, Session, Subkey};
use crate::auth::KeyError;
use crate::auth::files::parse_file;
use crate::config::Config;

const REMEDY: &str = "create one with `openssl rand -hex 32`";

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
        let from_text = text.map(parse_keys).transpose();
        let from_text = from_text.map_err(|error| error.about("encryption.key (QUEEN_ENCRYPTION_KEY)"))?;
        let keys = from_file.into_iter().chain(from_text).flatten().map(Arc::new);
        Ok(Keyring(ArcSwap::from_pointee(distinct(keys)?)))
    }

    pub fn from_settings(settings: &Config) -> Result<Keyring, KeyError> {
        Keyring::load(settings.encryption_key_file(), settings.encryption_key())
    }

    /// The ids of the keys, in order.
    #[must_use]
    pub fn ids(&self) -> Vec<KeyId> {
        self.0.load().iter().map(|key| key.id).collect()
    }

    pub fn is_empty(&self) -> bool {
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

    pub(super) fn session_of(&self, id: KeyId) -> Option<Session> {
        self.0.load().iter().find(|key| key.id == id).cloned().map(Session::new)
    }

    /// Puts the keys of `newer` first. Calls must not overlap.
    pub fn prepend(&self, newer: &Keyring) -> Result<(), KeyError> {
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
    parse_file(path, parse_keys).map_err(|error| match parse_keys(&path.to_string_lossy()) {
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

/// Keys are separated by white space, commas or semicolons. Comments, quotes and a `NAME=` prefix are ignored.
fn parse_keys(text: &str) -> Result<Vec<Key>, KeyError> {
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default();
        let is_separator = |c: char| c.is_whitespace() || ",;\"'“”‘’\u{200b}\u{feff}\u{1a}".contains(c);
        for word in without_name(line).split(is_separator).filter(|word| !word.is_empty()) {
            let invalid = || {
                let length = word.chars().count();
                KeyError::new(format!(
                    "line {number} has an invalid key of {length} characters; a key is 32 bytes, written as \
                     64 hex digits or 44 Base64 characters: {REMEDY}"
                ))
            };
            keys.push(decode_key(word).ok_or_else(invalid)?);
        }
    }
    if keys.is_empty() { Err(KeyError::new(format!("contains no key; {REMEDY}"))) } else { Ok(keys) }
}

/// The value of an assignment such as `export QUEEN_ENCRYPTION_KEY=...`. Other variables are not taken for keys.
fn without_name(line: &str) -> &str {
    let is_name = |name: &str| name.len() < 43 && name.to_ascii_uppercase().ends_with("ENCRYPTION_KEY");
    line.split_once('=').filter(|(name, _)| is_name(name.trim())).map_or(line, |(_, value)| value)
}

fn decode_key(word: &str) -> Option<Key> {
    let mut bytes = Zeroizing::new([0; 32]);
    let length = if word.ends_with('=') {
        [STANDARD, URL_SAFE].iter().find_map(|engine| engine.decode_slice(word, &mut *bytes).ok())?
    } else {
        base16ct::mixed::decode(word.strip_prefix("0x").unwrap_or(word), &mut *bytes).ok()?.len()
    };
    (length == bytes.len()).then(|| Key::new(&bytes))
}
