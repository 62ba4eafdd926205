//! The continuous archive: copies commits and snapshots to a directory or an S3 bucket, and reads them back.
//!
//! `docs/storage/ARCHIVE.md` describes its use, `docs/internals/FORMAT.md` its objects, and ADR 42 the design.
//!
//! Invariants:
//! - The archiver reads only commits up to the published watermark, from the log files. The storage thread never waits for it.
//! - Objects are immutable. Log objects are numbered and created conditionally, so writers cannot overwrite each other.
//! - A writer extends the log only after it has checked that the last archived commit is in its own history. If it can no
//!   longer check that, it records a gap, which no restore crosses.
//!
//! Must not: change log files, except through `engine::tier`, or depend on how one node lays out its cursor files.

mod archiver;
mod batch;
mod block_sums;
mod copies;
mod frames;
mod home;
mod image;
mod inventory;
mod location;
mod memo;
mod object;
mod panics;
pub(crate) mod reader;
mod remains;
mod retention;
mod segment;
mod shipper;
mod snapshots;
mod store;
mod tail;
#[cfg(test)]
mod tests;
pub mod tiering;
mod transport;

pub use self::archiver::{Archiver, Options, start};
pub use self::location::Location;
pub use self::reader::{Archive, Audit, Contents, Downloaded, Point, Tolerance};
pub use self::segment::fetch_segment;
pub use self::store::Store;
pub use self::tiering::offline::{CheckOptions, CopyCheck, Dependency, RemoteSegments, reencode_stub};
#[cfg(feature = "sim")]
pub use self::tiering::sim::{SimStore, SimTiering};
pub use self::tiering::start_tiering;
pub use self::tiering::stubs::repair_for_start;
pub use comb_broker::config::Access;

use thiserror::Error;

/// Why the archive cannot be read or written.
#[derive(Debug, Error)]
pub enum ArchiveError {
    /// The location or the credentials are invalid, or the archive does not contain what was asked for.
    #[error("{0}")]
    Invalid(String),
    /// The store is unreachable or rejected a request.
    #[error("{0}")]
    Store(String),
    /// An object that should exist does not.
    #[error("the archive object {0} is missing")]
    Missing(String),
    /// An object is not as it was written.
    #[error("the archive object {name} is corrupt: {problem}")]
    Corrupt {
        /// The object.
        name: String,
        /// What is wrong with it.
        problem: String,
    },
    /// A newer build wrote this object.
    #[error("the archive object {name} has format version {version}; use a newer version of Comb")]
    Newer {
        /// The object.
        name: String,
        /// Its format version.
        version: u16,
    },
    /// The commits after this seq were never archived.
    #[error("the archive has a gap after seq {0}, because the daemon could not upload the next commits")]
    Gap(u64),
    /// Another writer created this object first.
    #[error("the archive object {0} already exists")]
    Exists(String),
    /// A local file cannot be read or written.
    #[error("{0}")]
    Local(#[from] std::io::Error),
}

impl ArchiveError {
    /// The object, if it is missing or corrupt.
    #[must_use]
    pub fn damaged_object(&self) -> Option<&str> {
        match self {
            ArchiveError::Missing(name) | ArchiveError::Corrupt { name, .. } => Some(name),
            _ => None,
        }
    }

    fn unexpected_response() -> ArchiveError {
        let text = "cannot access the archive: the store sent an unexpected response; check that the endpoint is S3-compatible";
        ArchiveError::Store(text.to_owned())
    }

    fn corrupt(name: &str, problem: impl ToString) -> ArchiveError {
        ArchiveError::Corrupt { name: name.to_owned(), problem: problem.to_string() }
    }
}

type Result<T, E = ArchiveError> = std::result::Result<T, E>;
