//! Parsers for command-line values, with the spellings that the daemon accepts.

pub(crate) mod headers;
pub(crate) mod range;
pub(crate) mod spellings;

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use comb_broker::config::parse::{self, ParseError};
use comb_storage::io::Clock;
use comb_storage::types::WallTime;

/// A date, a date and time, or an age such as `1h`.
pub(crate) fn time(text: &str) -> Result<WallTime, ParseError> {
    parse::time(text, WallTime(Clock::system().wall_us()))
}

/// A path in which a leading `~` is the home directory.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(parse::path)
}

/// The path of a data directory to write. A URL would become a directory named `http:`.
pub(crate) fn target_directory() -> impl TypedValueParser<Value = PathBuf> {
    path().try_map(|path| match path.starts_with("http:") || path.starts_with("https:") {
        true => Err("this is a URL; use --to for a running daemon"),
        false => Ok(path),
    })
}
