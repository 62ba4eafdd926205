//! Parses names, times and text files as users type and save them.

pub(crate) mod document;
pub(crate) mod edits;

use std::fmt::Display;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use encoding_rs::{Encoding, UTF_8};
use jiff::Timestamp;

use crate::failure::{Failure, failure};

/// Rejects an empty value, such as an unset shell variable, which as a filter would match everything.
pub(super) fn name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("the value must not be empty") } else { Ok(text.to_owned()) }
}

pub(super) fn time(text: &str) -> Result<Timestamp, comb_broker::config::parse::ParseError> {
    crate::arguments::time(text).map(timestamp)
}

/// Elsewhere `1h` means an hour ago, which here would fire at once.
pub(super) fn future_time(text: &str) -> Result<Timestamp, String> {
    let time = time(text).map_err(|error| error.to_string())?;
    if time > Timestamp::now() {
        Ok(time)
    } else {
        Err(format!("{time} is in the past; for a delay, use --in or --delay"))
    }
}

pub(super) fn timestamp(time: comb_storage::types::WallTime) -> Timestamp {
    Timestamp::from_microsecond(i64::try_from(time.0).unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

/// A duration with units, or a number of seconds.
pub(super) fn duration(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let duration = seconds.or_else(|| comb_broker::config::parse::duration(text).ok());
    duration
        .filter(|duration| !duration.is_zero())
        .ok_or("expected a positive duration such as 500ms, 1.5s or 2m, without a thousands separator")
}

/// A failure that names the file.
pub(super) fn invalid(path: &Path, cause: impl Display) -> Failure {
    let name = if path == Path::new("-") { Path::new("standard input") } else { path };
    failure!("{}: {cause}", name.display())
}

/// Reads a file, or standard input for `-`. The text is UTF-8, or UTF-16 with a byte order mark.
pub(super) fn read(path: &Path) -> Result<String, Failure> {
    decode(&read_bytes(path)?, UTF_8)
        .ok_or_else(|| invalid(path, "invalid text encoding; save it as uncompressed UTF-8"))
}

pub(super) fn read_bytes(path: &Path) -> Result<Vec<u8>, Failure> {
    let bytes = if path == Path::new("-") {
        let mut bytes = Vec::new();
        io::stdin().read_to_end(&mut bytes).map(|_| bytes)
    } else {
        std::fs::read(path)
    };
    bytes.map_err(|error| invalid(path, error))
}

/// Decodes text without replacing a character. A byte order mark overrides the encoding.
pub(super) fn decode(bytes: &[u8], encoding: &'static Encoding) -> Option<String> {
    let (text, _, has_errors) = encoding.decode(bytes);
    // Concatenated files have a byte order mark in later lines too.
    (!has_errors && !text.contains('\0')).then(|| text.replace("\n\u{feff}", "\n"))
}
