//! Encrypts texts that can quote a payload, such as a worker's error, into a form that fits any text field.
//!
//! An encrypted text is one or two parts, each a mark and an envelope in Base64. The first part holds only the start of
//! the text. Code that keeps a prefix of a stored text therefore needs no key, and what it keeps can still be read.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use comb_storage::format::envelope::{HEADER_BYTES, TAG_BYTES};
use comb_storage::format::reason::PREFIX_CHARACTERS;
use comb_storage::types::MessageId;

use super::{EncryptionError, KeyId, Keyring};

const MARK: &str = "\u{1}EN\u{1}";

/// Maximum plaintext of the first part.
const START_BYTES: usize = 100;
const _: () = assert!(part_bytes(START_BYTES) <= PREFIX_CHARACTERS);

const fn part_bytes(plaintext_bytes: usize) -> usize {
    MARK.len() + ((HEADER_BYTES + plaintext_bytes + TAG_BYTES) * 4).div_ceil(3)
}

/// An upper bound on the stored size of a text.
pub(crate) fn stored_text_bytes(text: &str, may_encrypt: bool) -> u64 {
    let bytes = if may_encrypt { part_bytes(0) + part_bytes(text.len()) + 1 } else { text.len() };
    bytes as u64
}

pub(crate) fn is_encrypted_text(stored: &str) -> bool {
    stored.contains(MARK)
}

impl Keyring {
    /// Encrypts with `key` if that is configured, and otherwise with the active key. Decryption needs the same `id`.
    pub(crate) fn encrypt_text(
        &self,
        key: Option<KeyId>,
        id: u128,
        text: &str,
    ) -> Result<String, EncryptionError> {
        let session = key.and_then(|key| self.session_of(key)).or_else(|| self.session());
        let mut session = session.ok_or(EncryptionError::NoKey)?;
        let split = (0..=START_BYTES.min(text.len())).rev().find_map(|end| text.split_at_checked(end));
        let (parts, mut stored) = (<[&str; 2]>::from(split.unwrap_or_default()), String::new());
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            stored.push_str(MARK);
            STANDARD_NO_PAD.encode_string(session.encrypt(MessageId(id), part.as_bytes()), &mut stored);
        }
        Ok(stored)
    }

    /// The plaintext of a stored text. The error is its readable start, followed by a note about the rest.
    pub fn try_decrypt_text(&self, id: u128, stored: &str) -> Result<String, String> {
        let (mut parts, mut decryptor) = (stored.split(MARK), self.decryptor());
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let envelope = STANDARD_NO_PAD.decode(part).ok().filter(|it| KeyId::of_payload(it).is_some());
            match envelope.as_deref().map(|envelope| decryptor.payload(MessageId(id), envelope)) {
                Some(Ok(plaintext)) => text.push_str(&String::from_utf8_lossy(plaintext)),
                Some(Err(EncryptionError::MissingKey(key))) => {
                    return Err(format!("{text}[encrypted with key {key}, which is not configured]"));
                }
                _ => return Err(text + "…"),
            }
        }
        Ok(text)
    }

    /// What can be shown of a stored text, or `None` if it is plaintext.
    pub(crate) fn decrypt_text(&self, id: u128, stored: &str) -> Option<String> {
        is_encrypted_text(stored).then(|| self.try_decrypt_text(id, stored).unwrap_or_else(|start| start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(digits: &[u8]) -> Keyring {
        let text: String = digits.iter().map(|digit| format!("{digit:064}\n")).collect();
        Keyring::load(None, Some(&text)).expect("valid keys")
    }

    #[test]
    fn a_text_is_read_back_whole_and_a_prefix_of_it_in_part() {
        let keys = keys(&[1]);
        for text in
            ["", "x", "語"].into_iter().flat_map(|unit| [1, 34, 100, 101, 3000].map(|n| unit.repeat(n)))
        {
            let stored = keys.encrypt_text(None, 7, &text).expect("a key");
            assert!(stored.len() as u64 <= stored_text_bytes(&text, true));
            assert_eq!(keys.try_decrypt_text(7, &stored).as_ref(), Ok(&text));
            if let Some(prefix) = stored.get(..PREFIX_CHARACTERS) {
                let shown = keys.decrypt_text(7, prefix).expect("encrypted");
                assert!(shown.len() >= START_BYTES && text.starts_with(shown.trim_end_matches('…')));
            }
        }
    }

    #[test]
    fn a_text_needs_its_own_id_and_the_key_that_was_asked_for() {
        let both = keys(&[2, 1]);
        let stored = both.encrypt_text(both.ids().last().copied(), 7, "secret").expect("a key");
        assert_eq!(keys(&[1]).decrypt_text(7, &stored).as_deref(), Some("secret"));
        assert_eq!(keys(&[1]).decrypt_text(8, &stored).as_deref(), Some("…"));
        assert!(keys(&[2]).try_decrypt_text(7, &stored).is_err_and(|note| note.contains("not configured")));
    }
}
