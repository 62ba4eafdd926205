//! Index lookups, and single messages out of packed runs: answered on a thread of their own, so that
//! the storage thread never waits for a disk or a page fault and never inflates anything.
//!
//! Invariant: an answer is whole or an error. A damaged or missing index file is built anew from its segment, once per
//! batch, before anything is answered from it.
//!
//! Must not: change the state.

mod files;
mod worker;

pub use worker::LookupWorker;

use std::io;
use std::sync::mpsc;

use bytes::{Buf as _, Bytes};

use crate::engine::staging::Bytesource;
use crate::format::run::{RUN_HEADER_BYTES, RunHeader};
use crate::index::{Found, Lookup};
use crate::io::Unavailable;
use crate::types::{FileNumber, Offset};

/// Default maximum of open index files.
const OPEN_MAX: usize = 64;

/// Questions under one key.
#[derive(Debug)]
pub enum Ask {
    /// Answer these.
    Look {
        /// Names the asker.
        key: u64,
        /// The questions.
        lookups: Vec<Lookup>,
    },
    /// Read a message of a packed run.
    Unpack {
        /// Names the asker.
        key: u64,
        /// The message.
        message: Unpack,
    },
    /// A segment is gone: close its index.
    Forget(FileNumber),
}

/// A message of a packed run.
#[derive(Debug)]
pub struct Unpack {
    /// The run.
    pub run: RunHeader,
    /// Where what stands behind its header is.
    pub source: Bytesource,
    /// The message.
    pub offset: Offset,
}

impl Unpack {
    /// Its entry.
    fn entry(self) -> io::Result<Bytes> {
        let place = format!("{:?}", self.source);
        let body = match self.source {
            Bytesource::Memory(bytes) => bytes,
            Bytesource::File(file, position) => {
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

/// A question and its answer, or why there is none.
pub type Answer = (Lookup, Result<Found, String>);

/// Starts the error of an answer that needs the archive. `Answer` is a released type, so the text carries the kind.
const REMOTE: &str = "remote: ";

/// Why a lookup failed, if the archive is the cause.
pub(crate) fn remote_cause(error: &str) -> Option<Unavailable> {
    error.strip_prefix(REMOTE).map(Unavailable::from_text)
}

/// What was asked for under a key.
#[derive(Debug)]
pub enum LookedUp {
    /// What index files say.
    Index(u64, Vec<Answer>),
    /// The entry of a message.
    Entry(u64, io::Result<Bytes>),
}

/// The engine's end.
#[derive(Debug)]
pub struct Lookups {
    asks: mpsc::Sender<Ask>,
    answers: mpsc::Receiver<LookedUp>,
    /// Answers that were not taken yet.
    indexes: Vec<(u64, Vec<Answer>)>,
    entries: Vec<(u64, io::Result<Bytes>)>,
    unanswered: usize,
}

const GONE: &str = "the index lookup thread has stopped; restart the daemon";

impl Lookups {
    /// The engine's end of these channels.
    #[must_use]
    pub fn new(asks: mpsc::Sender<Ask>, answers: mpsc::Receiver<LookedUp>) -> Lookups {
        Lookups { asks, answers, indexes: Vec::new(), entries: Vec::new(), unanswered: 0 }
    }

    pub(super) fn ask(&mut self, key: u64, lookups: Vec<Lookup>) {
        self.unanswered += 1;
        if let Err(mpsc::SendError(Ask::Look { key, lookups })) = self.asks.send(Ask::Look { key, lookups }) {
            self.unanswered -= 1;
            let refused = lookups.into_iter().map(|lookup| (lookup, Err(GONE.to_owned())));
            self.indexes.push((key, refused.collect()));
        }
    }

    pub(super) fn unpack(&mut self, key: u64, message: Unpack) {
        self.unanswered += 1;
        if self.asks.send(Ask::Unpack { key, message }).is_err() {
            self.unanswered -= 1;
            self.entries.push((key, Err(io::Error::other(GONE))));
        }
    }

    pub(super) fn forget(&mut self, segment: FileNumber) {
        // A thread that is gone has no file open.
        let _ = self.asks.send(Ask::Forget(segment));
    }

    /// Like `forget`, for other threads. The lookup thread runs until the function is dropped.
    pub(super) fn closer(&self) -> impl Fn(FileNumber) + Send + Sync + use<> {
        let asks = self.asks.clone();
        move |segment| drop(asks.send(Ask::Forget(segment)))
    }

    fn receive(&mut self) {
        while self.unanswered > 0
            && let Ok(answer) = self.answers.try_recv()
        {
            self.unanswered -= 1;
            match answer {
                LookedUp::Index(key, answers) => self.indexes.push((key, answers)),
                LookedUp::Entry(key, entry) => self.entries.push((key, entry)),
            }
        }
    }

    pub(super) fn take_indexes(&mut self) -> Vec<(u64, Vec<Answer>)> {
        self.receive();
        std::mem::take(&mut self.indexes)
    }

    pub(super) fn take_entries(&mut self) -> Vec<(u64, io::Result<Bytes>)> {
        self.receive();
        std::mem::take(&mut self.entries)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unanswered == 0 && self.indexes.is_empty() && self.entries.is_empty()
    }
}
