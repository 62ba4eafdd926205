//! Encryption keys for tests, and a search for plaintext.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::fixtures::children;

/// A payload that must not reach the disk.
pub const SECRET: &str = "card-4111-secret";
/// The id of `key(1)`.
pub const FIRST_KEY_ID: &str = "1f94a2a1";

pub fn key(digit: u8) -> String {
    digit.to_string().repeat(64)
}

/// A temporary key file.
pub struct KeyFile(NamedTempFile);

impl KeyFile {
    pub fn new(digits: &[u8]) -> KeyFile {
        let file = KeyFile(NamedTempFile::new().unwrap());
        file.write(digits);
        file
    }

    pub fn write(&self, digits: &[u8]) {
        fs::write(&self.0, digits.iter().map(|digit| key(*digit) + "\n").collect::<String>()).unwrap();
    }

    /// The flag for `combd` and `combctl`.
    pub fn flag(&self) -> String {
        format!("--encryption-key-file={}", self.0.path().display())
    }
}

/// The files below a directory that contain a text. No daemon may be using it.
pub fn files_containing(path: &Path, text: &str) -> Vec<PathBuf> {
    if path.is_dir() {
        return children(path).iter().flat_map(|child| files_containing(child, text)).collect();
    }
    let found = memchr::memmem::find(&fs::read(path).unwrap(), text.as_bytes());
    found.map(|_| path.to_owned()).into_iter().collect()
}
