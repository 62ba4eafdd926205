//! The error of a read that another thread performs on a sealed segment or its index file.

use std::io;

use crate::io::Unavailable;
use crate::log::sealed::IndexError;
use crate::log::walk::OpenError;

/// Why a sealed segment or its index file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The data is in the archive and not available now. A later attempt may succeed.
    #[error("{0}")]
    Remote(Unavailable),
    /// The file is corrupt, missing or unreadable.
    #[error("{0}")]
    Failed(String),
}

impl ReadError {
    /// Whether the read only has to wait for a download that is in progress.
    pub fn is_pending(&self) -> bool {
        *self == ReadError::Remote(Unavailable::Pending)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> ReadError {
        Unavailable::of(&error)
            .cloned()
            .map_or_else(|| ReadError::Failed(error.to_string()), ReadError::Remote)
    }
}

impl From<IndexError> for ReadError {
    fn from(error: IndexError) -> ReadError {
        match error {
            IndexError::Io(error) => error.into(),
            error => ReadError::Failed(error.to_string()),
        }
    }
}

impl From<OpenError> for ReadError {
    fn from(error: OpenError) -> ReadError {
        match error {
            OpenError::Io(error) => error.into(),
            error => ReadError::Failed(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_download_is_recognized_by_its_type_and_not_by_its_text() {
        assert!(ReadError::from(IndexError::Io(Unavailable::Pending.into())).is_pending());
        assert!(!ReadError::from(io::Error::other(Unavailable::Pending.to_string())).is_pending());
    }
}
