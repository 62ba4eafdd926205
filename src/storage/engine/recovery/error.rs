//! The errors that stop a start, with messages that tell the operator what to do.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::engine::index_file::IndexFileError;
use crate::engine::machine::Impossible;
use crate::engine::superblock::SuperblockError;
use crate::format::DecodeError;
use crate::log::sealed::IndexError;
use crate::log::tail::Verdict;
use crate::log::walk::{Found, OpenError};
use crate::types::Seq;

/// The advice that ends the messages about corrupt or missing files.
const REMEDY: &str = "nothing was changed. Run `combctl --data DIR verify` to list the damage, then \
                      `combctl --data DIR salvage NEW_DIR` to recover what is readable, or restore a backup";

/// Why recovery failed. No acknowledged data was changed.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// An I/O operation failed. The error names the file, and does not imply corruption.
    #[error(
        "{0}; check the disk and the directory's permissions, then start again. No acknowledged data was changed"
    )]
    Io(#[from] io::Error),
    /// The superblock is corrupt, or has a newer format version.
    #[error("SUPERBLOCK: {}; {}", .0, superblock_remedy(.0))]
    Superblock(DecodeError),
    /// The directory has log files but no superblock.
    #[error(
        "{dir} holds {files} segment or cursor files and no SUPERBLOCK; nothing was changed. Run `combctl --data {dir} salvage NEW_DIR`, which rebuilds it from the other files, and check the result with `combctl verify`"
    )]
    MissingSuperblock {
        /// The data directory.
        dir: PathBuf,
        /// The number of segments, cursor files and checkpoints that were found.
        files: usize,
    },
    /// A file that recovery needs is missing.
    #[error("{path} is missing: {why}; {REMEDY}")]
    MissingFile {
        /// The path of the missing file.
        path: PathBuf,
        /// The evidence that the file must exist.
        why: String,
    },
    /// A segment or cursor file has an invalid header or the wrong size.
    #[error("{path}: {error}; {REMEDY}")]
    File {
        /// The path of the invalid file.
        path: PathBuf,
        /// Why the file cannot be opened.
        error: OpenError,
    },
    /// A file has a format that only a newer version can read.
    #[error("{path}: {}; start a build that reads it, nothing was changed", newer_cause(.error))]
    Newer {
        /// The path of that file.
        path: PathBuf,
        /// The version or field that this build does not know.
        error: DecodeError,
    },
    /// Neither of the retained checkpoints can be used.
    #[error("{path}: {error}; {REMEDY}")]
    Checkpoint {
        /// The path of the newest checkpoint that was tried.
        path: PathBuf,
        /// Why that checkpoint is unusable.
        error: String,
    },
    /// An index file cannot be read, and rebuilding it did not help or was not possible.
    #[error("{path}: {error}; check the disk and run `combctl verify`. The log was not changed")]
    Index {
        /// The path of the index file.
        path: PathBuf,
        /// Why the file cannot be read.
        error: String,
    },
    /// A segment is corrupt, so its index file cannot be rebuilt.
    #[error("{0}; {REMEDY}")]
    Segment(IndexFileError),
    /// Messages that the recovered state refers to are missing from the segments.
    #[error("{place}: {error}; {REMEDY}")]
    Incomplete {
        /// The segment that was probably truncated and the position at which it ends, or else the data directory.
        place: String,
        /// Which messages are missing.
        error: Impossible,
    },
    /// A frame has valid checksums but contents that the engine never writes, which indicates a bug or tampering.
    #[error("{path}: frame at byte {position}, seq {seq}: {error}; {REMEDY}")]
    Impossible {
        /// The file that contains the frame.
        path: PathBuf,
        /// The byte position of the frame.
        position: u64,
        /// The seq in the frame's header.
        seq: Seq,
        /// What is wrong with the contents, and the likely cause.
        error: String,
    },
    /// The log has an invalid frame that a torn write cannot explain; see `log/tail.rs`.
    #[error(
        "{path}: damage at byte {position}, seq {seq}: {} ({detail}); the file was not truncated, because it may contain acknowledged data; {REMEDY}",
        describe_verdict(*.verdict)
    )]
    Refused {
        /// The file that contains the invalid frame.
        path: PathBuf,
        /// The byte position of the first invalid frame.
        position: u64,
        /// The seq of the first commit that cannot be recovered.
        seq: Seq,
        /// The rule that ruled out a torn write.
        verdict: Verdict,
        /// The evidence for the verdict, such as the highest seq known to be durable.
        detail: String,
    },
}

pub(super) fn impossible(path: &Path, found: &Found, error: &impl std::fmt::Display) -> RecoveryError {
    frame_error(path, found, format!("{error}; this is a bug or tampering"))
}

/// Converts an error from applying a record or a run. A failed read of a partition table may be temporary.
pub(super) fn not_applied(path: &Path, found: &Found, error: &Impossible) -> RecoveryError {
    match error {
        Impossible::Record(_) => impossible(path, found, error),
        Impossible::NotLoaded(cause) => frame_error(
            path,
            found,
            format!("{cause}; if the disk reported a read error, try to start again first"),
        ),
    }
}

fn frame_error(path: &Path, found: &Found, error: String) -> RecoveryError {
    RecoveryError::Impossible {
        path: path.to_owned(),
        position: found.position,
        seq: found.header.seq,
        error,
    }
}

/// Converts an error from decoding a frame's body. The body matched its hash, so an unknown field value is not
/// corruption: a newer version wrote it.
pub(super) fn undecodable(path: &Path, found: &Found, error: DecodeError) -> RecoveryError {
    match error {
        DecodeError::Field { .. } => RecoveryError::Newer { path: path.to_owned(), error },
        error => impossible(path, found, &error),
    }
}

fn describe_verdict(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Corruption => "committed data is corrupt or missing",
        Verdict::Impossible => "the frames that follow cannot be the result of a crash",
        Verdict::NotATornWrite => "more data is invalid than an interrupted write can explain",
        Verdict::CutInFlight | Verdict::TornTail | Verdict::CleanEnd => "the log ends here",
    }
}

fn newer_cause(error: &DecodeError) -> String {
    match error {
        DecodeError::Field { what, field, got } => {
            format!("it contains a record that this build does not know ({what}: {field} is {got})")
        }
        error => error.to_string(),
    }
}

fn superblock_remedy(error: &DecodeError) -> &'static str {
    match error {
        DecodeError::Version { .. } => "start a build that reads it, nothing was changed",
        _ => {
            "nothing was changed. Run `combctl --data DIR salvage NEW_DIR`, which rebuilds it from the other files, \
              and check the result with `combctl verify`"
        }
    }
}

impl RecoveryError {
    /// Returns whether files are corrupt or missing, so that a cluster member may replace them with another member's.
    pub fn is_corruption(&self) -> bool {
        !matches!(
            self,
            RecoveryError::Io(_)
                | RecoveryError::Newer { .. }
                | RecoveryError::Superblock(DecodeError::Version { .. })
        )
    }

    pub(super) fn file(path: &Path, error: OpenError) -> RecoveryError {
        match error {
            OpenError::Io(error) => RecoveryError::Io(error),
            OpenError::Header(error @ DecodeError::Version { .. }) => {
                RecoveryError::Newer { path: path.to_owned(), error }
            }
            error => RecoveryError::File { path: path.to_owned(), error },
        }
    }

    pub(super) fn index(path: PathBuf, error: IndexError) -> RecoveryError {
        match error {
            IndexError::Io(error) => RecoveryError::Io(error),
            IndexError::Header(error @ DecodeError::Version { .. }) => RecoveryError::Newer { path, error },
            error => RecoveryError::Index { path, error: error.to_string() },
        }
    }
}

impl From<SuperblockError> for RecoveryError {
    fn from(error: SuperblockError) -> RecoveryError {
        match error {
            SuperblockError::Io(error) => RecoveryError::Io(error),
            SuperblockError::Decode(error) => RecoveryError::Superblock(error),
        }
    }
}

impl From<IndexFileError> for RecoveryError {
    fn from(error: IndexFileError) -> RecoveryError {
        match error {
            IndexFileError::Io(error) => RecoveryError::Io(error),
            IndexFileError::Segment {
                path,
                error: error @ OpenError::Header(DecodeError::Version { .. }),
            } => RecoveryError::file(&path, error),
            error => RecoveryError::Segment(error),
        }
    }
}

/// Why a checkpoint cannot be used.
#[derive(Debug, Error)]
pub(super) enum LoadError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Impossible(#[from] Impossible),
}
