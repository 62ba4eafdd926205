//! Why a start is refused.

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

/// What to do about corrupt or missing files.
const REMEDY: &str = "nothing was changed. Run `combctl --data DIR verify` to list the damage, then \
                      `combctl --data DIR salvage NEW_DIR` to recover what is readable, or restore a backup";

/// Why a start is refused. Nothing was changed.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// The operating system said no. What it said names the file; nothing is known to be damaged.
    #[error(
        "{0}; check the disk and the directory's permissions, then start again. No acknowledged data was changed"
    )]
    Io(#[from] io::Error),
    /// The superblock cannot be used.
    #[error("SUPERBLOCK: {}; {}", .0, superblock_remedy(.0))]
    Superblock(DecodeError),
    /// There are files and no superblock.
    #[error(
        "{dir} holds {files} segment or cursor files and no SUPERBLOCK; nothing was changed. Run `combctl --data {dir} salvage NEW_DIR`, which rebuilds it from the other files, and check the result with `combctl verify`"
    )]
    MissingSuperblock {
        /// The data directory.
        dir: PathBuf,
        /// Files found.
        files: usize,
    },
    /// A file that must be there is not.
    #[error("{path} is missing: {why}; {REMEDY}")]
    MissingFile {
        /// The file.
        path: PathBuf,
        /// How that is known.
        why: String,
    },
    /// A file cannot be opened for what it is.
    #[error("{path}: {error}; {REMEDY}")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: OpenError,
    },
    /// A newer build wrote to the directory.
    #[error("{path}: {}; start a build that reads it, nothing was changed", newer_cause(.error))]
    Newer {
        /// The file.
        path: PathBuf,
        /// What is of a newer version.
        error: DecodeError,
    },
    /// No kept checkpoint can be used.
    #[error("{path}: {error}; {REMEDY}")]
    Checkpoint {
        /// The newest one.
        path: PathBuf,
        /// What is wrong with it.
        error: String,
    },
    /// An index file was built anew and still cannot be read.
    #[error("{path}: {error}; check the disk and run `combctl verify`. The log was not changed")]
    Index {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        error: String,
    },
    /// A segment cannot be read whole.
    #[error("{0}; {REMEDY}")]
    Segment(IndexFileError),
    /// What is there does not add up to what the records promise.
    #[error("{place}: {error}; {REMEDY}")]
    Incomplete {
        /// The data directory, or the segment that has probably lost its end, and where it ends.
        place: String,
        /// What is missing.
        error: Impossible,
    },
    /// A record that no writer writes.
    #[error("{path}: frame at byte {position}, seq {seq}: {}; {REMEDY}", replay_cause(.error))]
    Impossible {
        /// The file.
        path: PathBuf,
        /// Byte of the frame.
        position: u64,
        /// Its seq.
        seq: Seq,
        /// What is wrong.
        error: String,
    },
    /// The tail rule refuses.
    #[error(
        "{path}: damage at byte {position}, seq {seq}: {} ({detail}); the file was not truncated, because it may contain acknowledged data; {REMEDY}",
        describe_verdict(*.verdict)
    )]
    Refused {
        /// The file.
        path: PathBuf,
        /// Byte of the first frame that is not whole.
        position: u64,
        /// The first seq that is not whole.
        seq: Seq,
        /// The row of the table.
        verdict: Verdict,
        /// What was found behind it.
        detail: String,
    },
}

pub(super) fn impossible(path: &Path, found: &Found, error: &impl ToString) -> RecoveryError {
    RecoveryError::Impossible {
        path: path.to_owned(),
        position: found.position,
        seq: found.header.seq,
        error: error.to_string(),
    }
}

/// The frame's hash matches, so an unknown value in it is as it was written, and no copy would be different.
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
    /// Whether the files are damaged or missing, so that a cluster member may replace them with another member's.
    pub(crate) fn is_corruption(&self) -> bool {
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

/// A record also fails if its partition table cannot be read, which can be temporary.
fn replay_cause(error: &str) -> String {
    if error.contains(Impossible::NOT_LOADED) {
        format!(
            "{}; if the disk reported a read error, try to start again first",
            error.trim_start_matches("impossible record: ")
        )
    } else {
        format!("{error}; this is a bug or tampering")
    }
}
