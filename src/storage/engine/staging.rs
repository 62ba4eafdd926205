//! The results with which the engine tells the broker whether a request fits, and where a message can be read.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::io::ReadAt;

/// Whether the runs and records of a request can be staged now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// They fit the open commit.
    Now,
    /// They do not fit the open commit or the active segment. Try again after `Engine::submit` has returned `true`.
    Later,
    /// The disk has no space for messages.
    Full {
        /// The free bytes on the file system.
        free_bytes: u64,
        /// Whether the runs fit the end of the last segment, which is kept for copies of dead letters.
        copies: bool,
    },
    /// They exceed the maximum size of a commit.
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
}

/// The location of a run's body, which follows its header.
#[derive(Clone)]
pub enum Source {
    /// The body is in memory.
    Memory(Bytes),
    /// The body must be read from a file.
    File {
        /// The segment. It stays readable while this is held.
        file: Arc<dyn ReadAt>,
        /// The position of the body.
        position: u64,
        /// The length of the body.
        bytes: u32,
    },
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Memory(bytes) => write!(f, "{} bytes in memory", bytes.len()),
            Source::File { file, position, .. } => {
                write!(f, "{} at position {position}", file.path().display())
            }
        }
    }
}
