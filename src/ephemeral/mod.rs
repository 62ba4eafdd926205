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

use std::sync::Arc;

pub(crate) use self::queue::{Contents, Depth, Queue};
pub(crate) use self::store::Store;
pub(crate) use self::subscriptions::Signal;
pub(crate) use crate::format::attribute::ephemeral::Options;

/// The name of a queue, partition or consumer group.
pub(crate) type Name = Arc<str>;

/// Daemon-wide settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) memory_bytes: u64,
    pub(crate) idle_ms: u64,
    pub(crate) defaults: Options,
}

/// Why a request changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The push would exceed this option of the queue.
    Full { option: &'static str, limit: u64, slowest: Option<Slowest> },
    /// The queue has the maximum number of these.
    Quota { what: &'static str, limit: u64 },
    /// The memory for all ephemeral queues is used up.
    Memory,
}

/// A consumer group that still needs the oldest message of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Slowest {
    pub(crate) group: Name,
    /// The time since its last pop.
    pub(crate) idle_ms: u64,
}

/// What a consumer asks for.
#[derive(Clone, Debug)]
pub(crate) struct Pop {
    /// `None` reads all partitions.
    pub(crate) partition: Option<Name>,
    pub(crate) group: Name,
    pub(crate) batch: u64,
    /// Maximum payload bytes. The first message is exempt.
    pub(crate) bytes: u64,
    pub(crate) auto_ack: bool,
    /// Until this time, the window buffer may hold a partial batch back.
    pub(crate) deadline: u64,
}

pub(crate) struct Popped {
    pub(crate) messages: Vec<Delivery>,
    /// Notified when an empty pop should be repeated.
    pub(crate) signal: Signal,
    /// When to repeat it without a notification.
    pub(crate) retry_at: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) partition: Name,
    pub(crate) seq: u64,
    pub(crate) payload: Arc<str>,
    pub(crate) attempts: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack<'a> {
    pub(crate) partition: &'a str,
    pub(crate) seq: u64,
    pub(crate) completed: bool,
}

/// The result of an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acked,
    Redelivered,
    /// The id is from another process.
    Stale,
    /// The group holds no lease on the message.
    Unknown,
}

/// Numbers of events since the queue was created, or the daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) pushed: u64,
    pub(crate) popped: u64,
    pub(crate) acked: u64,
    pub(crate) dropped_bounds: u64,
    pub(crate) dropped_ttl: u64,
    pub(crate) dropped_retry: u64,
    pub(crate) expired_subscriptions: u64,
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
