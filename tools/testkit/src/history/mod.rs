//! Histories: what concurrent clients asked a daemon, what they were answered and when, and whether that can be right.
//!
//! Purpose: tests that kill, starve or cheat a daemon share one load and one judge. `load` is clients that push, pop,
//! acknowledge, pause and write down every call. `judge` decides about written histories and nothing else; it has unit
//! tests of its own. `check` looks at the daemon when it is quiet, writes that down as well, and calls the judge.
//!
//! Must not: know what was done to the daemon meanwhile.

pub mod check;
pub mod judge;
pub mod load;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

/// The partition that transactions push to; they push nowhere else, and nobody else pushes there.
pub const SINK_PARTITION: &str = "Default";

/// One call of one client.
#[derive(Clone, Debug)]
pub struct Call {
    /// Just before the request was sent.
    pub asked_us: u64,
    /// Just after the answer was read. Without one nobody knows whether it happened.
    pub answered_us: Option<u64>,
    pub what: What,
}

/// What was asked, and what is known from the answer. Partitions are called by their names, which are unique here.
#[derive(Clone, Debug)]
pub enum What {
    /// Messages for one partition. `places` holds what the answer says of each, in their order.
    Push { partition: String, ids: Vec<String>, places: Vec<Place> },
    /// Messages delivered to a group, by partition. A group that had got everything was given none.
    Pop { group: String, lease: String, lease_us: u64, spans: Vec<Span> },
    /// A group asks to be through with what was leased to it, up to `next`.
    Ack(Ack),
    /// A group got nothing more although nobody of it held a lease: it is through with all of these partitions.
    Drained { group: String, partitions: Vec<String> },
    /// All dead letters of a group.
    Letters { group: String, ids: Vec<String> },
    /// How many messages the daemon counts in a partition, or as open to a group.
    Count { group: Option<String>, partition: String, messages: u64 },
}

/// Where an answer says that a message is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub offset: u64,
    pub message_id: String,
    /// Whether it had been there before.
    pub duplicate: bool,
}

/// Delivered messages of one partition.
#[derive(Clone, Debug)]
pub struct Span {
    pub partition: String,
    /// Offset, transaction id and message id.
    pub messages: Vec<(u64, String, String)>,
}

impl Span {
    /// Its first offset.
    pub fn first(&self) -> u64 {
        self.messages[0].0
    }
}

/// An acknowledgement, alone or in a transaction.
#[derive(Clone, Debug)]
pub struct Ack {
    pub group: String,
    pub partition: String,
    pub lease: String,
    /// The first offset that was leased.
    pub from: u64,
    /// Where the group goes on if this counts.
    pub next: u64,
    pub outcome: Outcome,
    /// The message just below `next` becomes a dead letter.
    pub letter: Option<String>,
    /// The message that is pushed in the same transaction.
    pub bundle: Option<String>,
}

/// What the answer to an acknowledgement says of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It counts and the lease goes on.
    Kept,
    /// It counts and the lease is over.
    Released,
    /// It does not count.
    Refused,
    /// There was no answer.
    Unknown,
}

/// Shared by all clients of a run.
#[derive(Clone, Debug)]
pub struct History {
    begun: Instant,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Default for History {
    fn default() -> History {
        History::new()
    }
}

impl History {
    pub fn new() -> History {
        History { begun: Instant::now(), calls: Arc::default() }
    }

    /// The time in a history.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap()
    }

    /// Writes down a call that was answered just now.
    pub fn answered(&self, asked_us: u64, what: What) {
        self.note(Call { asked_us, answered_us: Some(self.now_us()), what });
    }

    /// Writes down a call that got no answer.
    pub fn unanswered(&self, asked_us: u64, what: What) {
        self.note(Call { asked_us, answered_us: None, what });
    }

    fn note(&self, call: Call) {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).push(call);
    }

    /// Everything since the last time.
    pub fn take(&self) -> Vec<Call> {
        std::mem::take(&mut *self.calls.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The payload of the message with this id: it can be recomputed from it.
pub fn payload(id: &str) -> Value {
    let sum = xxh3_64(id.as_bytes());
    let fill = char::from(b'a' + u8::try_from(sum % 26).unwrap()).to_string();
    json!({"id": id, "sum": sum, "fill": fill.repeat(usize::try_from(sum / 26 % 700).unwrap())})
}

/// Producer and number of an id `partition/producer/number`.
pub fn producer_and_number(id: &str) -> Option<(&str, u64)> {
    let mut parts = id.split('/').skip(1);
    Some((parts.next()?, parts.next()?.parse().ok()?))
}
