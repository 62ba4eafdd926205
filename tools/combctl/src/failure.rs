//! Why a command did not do what it was asked for.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use comb::format::DecodeError;
use comb::types::Seq;
use thiserror::Error;

/// An error that ends the command.
#[derive(Debug, Error)]
pub(crate) enum Failure {
    /// The operating system said no; what it said names the file.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// There is no superblock.
    #[error(
        "no data directory at {}: SUPERBLOCK is missing; set --data to the directory used by `combd --data`{}",
        .0.display(),
        suggestion(.0)
    )]
    NoDirectory(PathBuf),
    /// Bytes are not what they should be; nobody has said yet in which file.
    #[error("{0}")]
    Decode(#[from] DecodeError),
    /// A file is not what it should be.
    #[error("{}, byte {position}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The byte.
        position: u64,
        /// What is wrong.
        error: String,
    },
    /// A start would be refused.
    #[error("the daemon cannot start: {why}")]
    Refused {
        /// The text of the daemon.
        why: String,
        /// The first group that is not whole, where it is that.
        seq: Option<Seq>,
    },
    /// The archive has lost messages together with their index.
    #[error("{0}")]
    Lost(String),
    /// The archive cannot be read now. Its data may be intact.
    #[error("{0}")]
    Outage(String),
    /// What the text says.
    #[error("{0}")]
    Plain(String),
    /// The daemon does not have the named item.
    #[error("{0}")]
    NotFound(String),
    /// The daemon rejected a request because of its size, and changed nothing.
    #[error("{0}")]
    TooLarge(String),
    /// The daemon rejected the credentials.
    #[error("{0}")]
    Denied(String),
    /// The daemon is unreachable, or cannot serve the request now.
    #[error("{0}")]
    Unavailable(String),
}

impl Failure {
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Failure::NotFound(_) => 3,
            Failure::Denied(_) => 4,
            Failure::Unavailable(_) => 5,
            _ => 2,
        }
    }

    /// Appends a remark to the message, and keeps the exit status.
    pub(crate) fn note(self, remark: impl Display) -> Failure {
        self.reword(|text| format!("{text}; {remark}"))
    }

    /// Changes the message, and keeps the exit status.
    pub(crate) fn reword(mut self, change: impl FnOnce(&str) -> String) -> Failure {
        if let Failure::Plain(text)
        | Failure::NotFound(text)
        | Failure::TooLarge(text)
        | Failure::Denied(text)
        | Failure::Unavailable(text) = &mut self
        {
            *text = change(text);
        }
        self
    }

    /// A file is not what it should be.
    #[must_use]
    pub(crate) fn file(path: &Path, position: u64, error: impl Display) -> Failure {
        Failure::File { path: path.to_owned(), position, error: error.to_string() }
    }

    /// The same failure, with the file that it is about.
    #[must_use]
    pub(crate) fn within(self, path: &Path) -> Failure {
        match self {
            Failure::Decode(error) => Failure::file(path, 0, error),
            other => other,
        }
    }
}

/// The package keeps its log in `data`, one level below the directory that operators know.
fn suggestion(path: &Path) -> String {
    let inner = path.join("data");
    if inner.join("SUPERBLOCK").is_file() { format!(", probably {}", inner.display()) } else { String::new() }
}
