//! Runs index lookups on a separate thread, so that the storage thread never waits for a disk read or a page fault. The
//! same thread decompresses single messages out of compressed runs.
//!
//! The storage thread sends an [`Ask`] with a key of its choice, and later collects a [`LookedUp`] with the same key.
//! The lookup thread does not change the broker's state. A result is either complete or an error. If an index file is
//! corrupt or missing, the thread rebuilds it from its segment, at most once per batch, and retries the lookup.

mod files;
mod worker;

pub use worker::LookupWorker;

use std::io;
use std::sync::mpsc;

use bytes::{Buf as _, Bytes};

use crate::engine::ReadError;
use crate::engine::staging::Source;
use crate::format::run::{RUN_HEADER_BYTES, RunHeader};
use crate::index::{Found, Lookup};
use crate::types::{FileNumber, Offset};

/// The default maximum number of open index files.
const OPEN_MAX: usize = 64;

/// A request to the lookup thread.
#[derive(Debug)]
pub enum Ask {
    /// Run a batch of index lookups.
    Look {
        /// Identifies the request, and is returned with the results.
        key: u64,
        /// The lookups to run, in order.
        lookups: Vec<Lookup>,
    },
    /// Extract one message from a compressed run.
    Unpack {
        /// Identifies the request, and is returned with the result.
        key: u64,
        /// The message to extract.
        message: Unpack,
    },
    /// Close the index file of a segment, because it was dropped or replaced.
    Forget(FileNumber),
}

/// Identifies one message in a compressed run.
#[derive(Debug)]
pub struct Unpack {
    /// The header of the run.
    pub run: RunHeader,
    /// The location of the run's body, in memory or in a file.
    pub source: Source,
    /// The offset of the message in its partition.
    pub offset: Offset,
}

impl Unpack {
    /// Reads and decompresses the run, and returns the message encoded as an uncompressed entry.
    fn entry(self) -> io::Result<Bytes> {
        let place = format!("{:?}", self.source);
        let body = match self.source {
            Source::Memory(bytes) => bytes,
            Source::File { file, position, .. } => {
                let begins = position - RUN_HEADER_BYTES as u64;
                let mut read = file.read_at(begins, RUN_HEADER_BYTES + self.run.bytes as usize)?;
                let checked = self.run.check_identity(&read);
                checked.map_err(|error| io::Error::other(format!("{place}: {error}")))?;
                read.advance(RUN_HEADER_BYTES);
                read
            }
        };
        let mut out = Vec::new();
        self.run
            .messages(&body, self.offset, self.offset, |_, entry| entry.encode(&mut out))
            .map_err(|damage| io::Error::other(format!("{place}: {damage}")))?;
        Ok(out.into())
    }
}

/// A lookup together with its result.
pub type Answer = (Lookup, Result<Found, ReadError>);

/// A response from the lookup thread, with the key of its request.
#[derive(Debug)]
pub enum LookedUp {
    /// The results of an [`Ask::Look`].
    Index(u64, Vec<Answer>),
    /// The encoded message for an [`Ask::Unpack`].
    Entry(u64, io::Result<Bytes>),
}

/// The storage thread's ends of the channels to and from a [`LookupWorker`].
pub(super) type LookupChannels = (mpsc::Sender<Ask>, mpsc::Receiver<LookedUp>);
