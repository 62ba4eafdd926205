//! The files of the log: their names, creation, appending and reading. This layer does not interpret records.
//!
//! The log consists of two sequences of numbered, preallocated files. *Segments* hold messages, and *cursor files* hold
//! state changes. Each file is a header block followed by *frames*. A frame is a header and a body, padded to whole
//! blocks. A commit writes one frame to the cursor file and, if it has messages, one to the segment. A *no-op* frame
//! only records the watermark, and a *seal* frame ends a file.
//!
//! A frame header contains a hash of its body and a hash of the previous header, called the *chain* value. A reader
//! therefore detects a frame that is incomplete, corrupt or left over from an earlier write. `appender.rs` builds frames
//! and [`walk`] reads them back. When a walk stops at an invalid frame, `tail.rs` decides whether that is a torn write
//! or corruption. `sealed.rs` reads the index file of a sealed segment.
//!
//! Invariants:
//! - Frames start at block boundaries, and an append never rewrites an earlier block. An interrupted write therefore
//!   cannot corrupt an earlier commit.
//! - A file gets its final name only after its header is durable.
//! - A walk follows frame lengths and the chain from the file header, and never skips an invalid frame. Only
//!   `Walk::later_frames` examines every block, and the frames that it finds are never replayed.

pub(crate) mod appender;
pub(crate) mod cache;
pub(crate) mod content;
pub mod files;
pub(crate) mod offloaded;

pub use self::appender::{Appender, Resume, Stamp, empty_body};
pub use self::content::{CORRUPT, Content, compress_segment};
pub use self::offloaded::{copy_of, read_stub};
pub use self::sealed::{IndexError, Sealed};
pub use self::tail::Verdict;
pub(crate) mod sealed;
pub(crate) mod tail;
pub mod walk;
