//! Ephemeral queues: messages that exist only in memory.
//!
//! Invariants:
//! - A rejected push stores nothing and drops nothing.
//! - A sequence number is used once per process, so a late ack never matches a newer message.
//! - The caller runs [`Store::expire`] until it is done before it uses a queue.
//!
//! Must not: read a clock, wait, or know the broker or HTTP. Times are monotonic milliseconds.

mod partition;
mod queue;
mod store;
mod subscriptions;
#[cfg(test)]
mod tests;

pub use self::queue::{Depth, Queue};
pub use self::store::Store;
pub use self::subscriptions::Signal;
pub use comb_storage::format::attribute::Options;

use std::sync::Arc;

pub(crate) use self::queue::Contents;

/// The name of a queue, partition or consumer group.
pub type Name = Arc<str>;

/// Daemon-wide settings.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub memory_bytes: u64,
    pub idle_ms: u64,
    pub defaults: Options,
}

/// Why a request changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The push would exceed this option of the queue.
    Full { option: &'static str, limit: u64, slowest: Option<Slowest> },
    /// The queue has the maximum number of these.
    Quota { what: &'static str, limit: u64 },
    /// The memory for all ephemeral queues is used up.
    Memory,
}

/// A consumer group that still needs the oldest message of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slowest {
    pub group: Name,
    /// The time since its last pop.
    pub idle_ms: u64,
}

/// What a consumer asks for.
#[derive(Clone, Debug)]
pub struct Pop {
    /// `None` reads all partitions.
    pub partition: Option<Name>,
    pub group: Name,
    pub batch: u64,
    /// Maximum payload bytes. The first message is exempt.
    pub bytes: u64,
    pub auto_ack: bool,
    /// Until this time, the window buffer may hold a partial batch back.
    pub deadline: u64,
}

pub struct Popped {
    pub messages: Vec<Delivery>,
    /// Notified when an empty pop should be repeated.
    pub signal: Signal,
    /// When to repeat it without a notification.
    pub retry_at: u64,
}

#[derive(Clone, Debug)]
pub struct Delivery {
    pub partition: Name,
    pub seq: u64,
    pub payload: Arc<str>,
    pub attempts: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Ack<'a> {
    pub partition: &'a str,
    pub seq: u64,
    pub completed: bool,
}

/// The result of an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Acked,
    Redelivered,
    /// The id is from another process.
    Stale,
    /// The group holds no lease on the message.
    Unknown,
}

/// Numbers of events since the queue was created, or the daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub pushed: u64,
    pub popped: u64,
    pub acked: u64,
    pub dropped_bounds: u64,
    pub dropped_ttl: u64,
    pub dropped_retry: u64,
    pub expired_subscriptions: u64,
}

impl Counters {
    fn add_change(&mut self, before: Counters, after: Counters) {
        self.pushed += after.pushed - before.pushed;
        self.popped += after.popped - before.popped;
        self.acked += after.acked - before.acked;
        self.dropped_bounds += after.dropped_bounds - before.dropped_bounds;
        self.dropped_ttl += after.dropped_ttl - before.dropped_ttl;
        self.dropped_retry += after.dropped_retry - before.dropped_retry;
        self.expired_subscriptions += after.expired_subscriptions - before.expired_subscriptions;
    }
}

fn after_seconds(time: u64, seconds: u64) -> u64 {
    time.saturating_add(seconds.saturating_mul(1000))
}
