//! Parses a list of keys. Errors describe a line and never quote it.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use zeroize::Zeroizing;

use super::cipher::Key;
use crate::auth::KeyError;

const REMEDY: &str = "create one with `openssl rand -hex 32`";

/// Keys are separated by white space, commas or semicolons. Comments, quotes and a `NAME=` prefix are ignored.
pub(super) fn parse(text: &str) -> Result<Vec<Key>, KeyError> {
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
            keys.push(decode(word).ok_or_else(invalid)?);
        }
    }
    if keys.is_empty() { Err(KeyError::new(format!("contains no key; {REMEDY}"))) } else { Ok(keys) }
}

/// The value of an assignment such as `export QUEEN_ENCRYPTION_KEY=...`. Other variables are not taken for keys.
fn without_name(line: &str) -> &str {
    let is_name = |name: &str| name.len() < 43 && name.to_ascii_uppercase().ends_with("ENCRYPTION_KEY");
    line.split_once('=').filter(|(name, _)| is_name(name.trim())).map_or(line, |(_, value)| value)
}

fn decode(word: &str) -> Option<Key> {
    let mut bytes = Zeroizing::new([0; 32]);
    let length = if word.ends_with('=') {
        [STANDARD, URL_SAFE].iter().find_map(|engine| engine.decode_slice(word, &mut *bytes).ok())?
    } else {
        base16ct::mixed::decode(word.strip_prefix("0x").unwrap_or(word), &mut *bytes).ok()?.len()
    };
    (length == bytes.len()).then(|| Key::new(&bytes))
}
