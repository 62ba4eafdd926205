//! Copies a data directory from one node to another, outside Raft.
//!
//! Every member's directory is a committed prefix of the same log, so any member can serve, and an image that is newer
//! than required is as good. The receiver asks for several chunks at a time and repeats a request that gets no response.

mod donor;
mod download;
mod fetcher;
pub(super) mod incoming;
mod plan;

pub(super) use self::donor::Donor;
pub(super) use self::fetcher::Fetcher;

/// Size of a chunk, in every release.
const CHUNK_BYTES: usize = 1 << 20;

/// Election timeouts without progress after which either side gives up a transfer.
const IDLE_TIMEOUTS: u64 = 10;
