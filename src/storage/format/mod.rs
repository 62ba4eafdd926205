//! Encodes and decodes everything that Comb stores on disk. This module does no I/O, reads no clock and holds no state.
//! `docs/internals/FORMAT.md` specifies every byte, and golden tests compare the encodings with fixtures.
//!
//! # Frames, runs, entries and records
//!
//! The log consists of *segments*, which hold the messages, and *cursor files*, which hold all other changes of state.
//! A *group commit* is one durable write shared by concurrent requests, and its *seq* is its sequence number. It
//! appends one frame to the active cursor file and, if it has messages, one to the active segment.
//!
//! ```text
//! segment        file header | message frame | message frame | ... | seal frame
//! message frame  frame header | run | run | ... | padding
//! run            run header | entry | entry | ...
//! cursor file    file header | cursor frame | cursor frame | ... | seal frame
//! cursor frame   frame header | message reference | record | record | ... | padding
//! ```
//!
//! - A [frame] is the checksummed part of one group commit in one file. It starts at a multiple of 4096 bytes.
//! - A [run] holds consecutive messages of one partition.
//! - An [entry] is one message: its ids and its payload.
//! - A [record] is one change of state, such as the new position of a cursor.
//!
//! A [checkpoint] is a snapshot of the state, written as records, and the [superblock] names the two latest
//! checkpoints. A full segment is *sealed* and gets an [index] file. *Log time* is a clock that stops while the daemon
//! is down; *wall time* is the time since 1970. Both count microseconds. An *epoch* is the number of a process start,
//! and the *log id* is a random number that is chosen when the data directory is created.
//!
//! # Checksums
//!
//! | checksum | covers | also depends on |
//! |---|---|---|
//! | CRC-32 of a file header, index header or superblock slot | its 4096 bytes | |
//! | CRC-32 of a frame header | its 128 bytes | |
//! | chain value in a frame header | the previous header in the file | |
//! | body hash in a frame header | the frame's body, without the padding | log id, file number, seq |
//! | CRC-32 of a run header | its 48 bytes, but not the entries | |
//! | CRC-32 of an entry | the whole entry | partition, offset |
//! | CRC-32 of a packed (compressed) run | its ids and its compressed messages | |
//! | hash of a checkpoint chunk | the chunk's header and records | log id, seq |
//! | hash of an index page | the page's rows | log id, segment, page number |
//!
//! A record has no checksum of its own: the hash of its frame or chunk covers it. Recovery verifies whole frames,
//! whereas a pop reads only part of a frame and relies on the checksums of runs and entries. The inputs in the last
//! column make valid data fail its check if the disk writes it to the wrong place. No checksum is cryptographic.
//!
//! # Torn writes and corruption
//!
//! A checksum shows that a frame is invalid, but not why. Every frame header therefore carries a *watermark*: the seq
//! up to which all commits were durable when the frame was written. If a valid watermark reaches the seq of an invalid
//! commit, that commit is corrupt. Otherwise it may be a write that a crash interrupted. [frame] has the details.
//!
//! # Rules for decoders
//!
//! Numbers are little-endian unless stated otherwise. A decoder never panics, and it checks every length and count
//! against the available bytes before it allocates. An unknown kind or flag is an error, so an older build cannot
//! misread newer data.

pub mod alike;
pub mod attribute;
pub mod checkpoint;
pub(crate) mod compressed;
pub mod contract;
pub mod delta;
pub mod digest;
pub mod entry;
pub mod envelope;
mod field;
pub mod file_header;
pub mod frame;
pub mod headers;
pub(crate) mod id_map;
pub mod index;
pub mod ledger;
pub mod lost;
pub mod options;
pub mod packed;
pub mod reason;
pub mod record;
pub mod recurrence;
pub mod row;
pub mod run;
pub mod stream;
pub mod stub;
pub mod subscription;
pub mod superblock;
pub mod table;
pub mod timer;
pub mod trace;
pub mod uuid_text;
mod wire;
pub mod zstd_frame;

pub use self::digest::sha256;
pub use crate::types::BLOCK_BYTES;

use thiserror::Error;

use crate::types::{IdHash, LogId, Offset, PartitionId};

/// The newest format version that this build reads and writes. The superblock stores the version of a data directory.
/// Startup rejects a directory with a newer version and writes nothing to it.
pub const FORMAT_VERSION: u16 = 7;

/// The oldest format version that a cluster member writes. A feature checks the committed version only for later ones.
pub const OLDEST_CLUSTER_VERSION: u16 = 6;

/// The format version of the first release with clusters. Its packets and Raft logs state no version.
pub const FIRST_CLUSTER_VERSION: u16 = 3;

#[cfg(any(test, feature = "sim"))]
thread_local!(static SIMULATED_VERSION: std::cell::Cell<u16> = const { std::cell::Cell::new(FORMAT_VERSION) });

/// The newest format version that a node reads: [`FORMAT_VERSION`], unless the simulator imitates another build.
pub fn newest_version() -> u16 {
    #[cfg(any(test, feature = "sim"))]
    return SIMULATED_VERSION.get();
    #[cfg(not(any(test, feature = "sim")))]
    FORMAT_VERSION
}

/// Makes the cluster nodes that `run` steps on this thread act like a build whose newest format version is `version`.
#[cfg(any(test, feature = "sim"))]
pub fn with_newest_version<T>(version: u16, run: impl FnOnce() -> T) -> T {
    let (outer, result) = (SIMULATED_VERSION.replace(version), run());
    SIMULATED_VERSION.set(outer);
    result
}

/// The version that file, index and frame headers store: the last format version that changed their layout.
const LAYOUT_VERSION: u16 = 1;

/// The reason why stored bytes cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The input ends before the structure does.
    #[error("{what}: {got} bytes where {need} are needed")]
    Short {
        /// The name of the structure that was being decoded.
        what: &'static str,
        /// The number of bytes required.
        need: usize,
        /// The number of bytes available.
        got: usize,
    },
    /// The input does not start with the structure's magic number.
    #[error("{what}: wrong magic number")]
    Magic {
        /// The name of the structure that was being decoded.
        what: &'static str,
    },
    /// The structure has a newer format version than this build reads.
    #[error("{what}: format version {got}, this build reads up to {FORMAT_VERSION}")]
    Version {
        /// The name of the structure that was being decoded.
        what: &'static str,
        /// The format version that the structure states.
        got: u16,
    },
    /// The stored checksum does not match the data.
    #[error("{what}: checksum mismatch")]
    Checksum {
        /// The name of the structure that was being decoded.
        what: &'static str,
    },
    /// A field has a value that the format does not allow.
    #[error("{what}: {field} is {got}, which is invalid")]
    Field {
        /// The name of the structure that was being decoded.
        what: &'static str,
        /// The name of the invalid field.
        field: &'static str,
        /// The invalid value.
        got: u64,
    },
    /// A text field is not valid UTF-8.
    #[error("{what}: {field} is not UTF-8")]
    Text {
        /// The name of the structure that was being decoded.
        what: &'static str,
        /// The name of the invalid field.
        field: &'static str,
    },
    /// Compressed data is not a valid zstd frame, or does not decompress to its declared size.
    #[error("{what} {detail}")]
    Compressed {
        /// The name of the structure that was being decoded.
        what: &'static str,
        /// A description of the defect.
        detail: String,
    },
    /// The file has a valid run at this position, but not the expected one. A write was misdirected or lost.
    #[error(
        "found messages of partition {partition} from offset {offset} instead of the expected ones: a write \
         went to the wrong place or was lost"
    )]
    Misplaced {
        /// The partition of the run that was found.
        partition: PartitionId,
        /// The first offset of the run that was found.
        offset: Offset,
    },
    /// Neither slot of the superblock is valid.
    #[error("superblock: neither slot is valid (first: {first}; second: {second})")]
    BothSlots {
        /// The error of the first slot.
        first: Box<DecodeError>,
        /// The error of the second slot.
        second: Box<DecodeError>,
    },
}

/// Hashes a transaction id for the index: XXH3-128 of its bytes, seeded with the low 64 bits of the log id.
#[must_use]
pub fn id_hash(log: LogId, transaction_id: &str) -> IdHash {
    IdHash(xxhash_rust::xxh3::xxh3_128_with_seed(transaction_id.as_bytes(), log.0 as u64))
}
