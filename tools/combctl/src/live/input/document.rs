//! One JSON value from an argument, a file or standard input.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::failure::{Failure, failure};
use crate::live::input;

#[derive(Debug, Args)]
pub(crate) struct Document {
    /// A JSON value; - reads standard input.
    #[arg(allow_negative_numbers = true, required_unless_present = "file")]
    value: Option<String>,
    /// Read the value from this file.
    #[arg(short, long, conflicts_with = "value", value_parser = crate::arguments::path())]
    file: Option<PathBuf>,
    /// Send the input as a JSON string.
    #[arg(long)]
    text: bool,
}

impl Document {
    /// For a command that does not require the value.
    pub(crate) fn read_optional(&self) -> Result<Option<String>, Failure> {
        (self.value.is_some() || self.file.is_some()).then(|| self.read()).transpose()
    }

    /// Whether the command line has this value.
    pub(crate) fn is_argument(&self, text: &str) -> bool {
        self.value.as_deref() == Some(text)
    }

    /// The value as JSON text, with its numbers and key order unchanged.
    pub(crate) fn read(&self) -> Result<String, Failure> {
        let text = match self.value.as_deref() {
            None | Some("-") => input::read(self.file.as_deref().unwrap_or(Path::new("-")))?,
            Some(text) => text.to_owned(),
        };
        if self.text {
            return Ok(Value::from(text).to_string());
        }
        serde_json::from_str::<&RawValue>(&text)
            .map(RawValue::to_string)
            .map_err(|error| failure!("expected one JSON value: {error}; for plain text, add --text"))
    }
}
