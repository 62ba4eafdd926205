//! Why a command did not do what it was asked for.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use comb_storage::format::DecodeError;
use comb_storage::types::Seq;
use thiserror::Error;

/// A [`Failure::Plain`] with a formatted text.
macro_rules! failure {
    ($($text:tt)+) => { $crate::failure::Failure::Plain(format!($($text)+)) };
}

/// Returns such a failure from the enclosing function or closure.
macro_rules! bail {
    ($($text:tt)+) => { return Err($crate::failure::failure!($($text)+)) };
}

pub(crate) use bail;
pub(crate) use failure;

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
        /// The file that recovery has rejected or missed.
        file: Option<PathBuf>,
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
    /// The daemon rejected the request for another reason.
    #[error("{text}")]
    Rejected { code: Code, text: String },
    /// The daemon is unreachable, or cannot serve the request now.
    #[error("{text}")]
    Unavailable { code: Code, text: String },
    /// A daemon runs an older release, so the request was not sent.
    #[error("{0}")]
    OlderDaemon(String),
}

/// The causes of a failed request that a command treats specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    WrongShard,
    /// A shard lacks a spread queue.
    QueueNotConfigured,
    GroupRenamed,
    QuotaExceeded,
    /// The start of a pop cannot be used to register its group.
    InvalidStart,
    /// The archive responds, but lacks an object or has a corrupt one.
    ObjectLost,
    /// The request timed out, so the daemon may only hang.
    NoResponse,
    Other,
}

impl Code {
    /// The cause of an error response, from its `code` and its more specific `reason`.
    pub(crate) fn of(code: &str, reason: &str) -> Code {
        match (code, reason) {
            ("wrong_shard", _) => Code::WrongShard,
            ("queue_not_configured", _) => Code::QueueNotConfigured,
            ("group_renamed", _) => Code::GroupRenamed,
            ("quota_exceeded" | "timers_quota_exceeded", _) => Code::QuotaExceeded,
            (_, "invalid_start") => Code::InvalidStart,
            (_, "object_lost") => Code::ObjectLost,
            _ => Code::Other,
        }
    }
}

impl Failure {
    pub(crate) fn unavailable(text: String) -> Failure {
        Failure::Unavailable { code: Code::Other, text }
    }

    pub(crate) fn code(&self) -> Code {
        match self {
            Failure::Rejected { code, .. } | Failure::Unavailable { code, .. } => *code,
            _ => Code::Other,
        }
    }

    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Failure::NotFound(_) => 3,
            Failure::Denied(_) => 4,
            Failure::Unavailable { .. } => 5,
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
        | Failure::Rejected { text, .. }
        | Failure::Unavailable { text, .. }
        | Failure::OlderDaemon(text) = &mut self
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
