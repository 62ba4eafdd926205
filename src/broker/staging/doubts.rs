//! Tells a request that it was accepted, but has probably not done what its sender intended. The released results of acks
//! and pushes cannot gain a field, so the request shares this cell with its task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::broker::protocol::{AckItem, PushGroup, Reference};

#[derive(Clone, Copy)]
pub(crate) enum Doubt {
    /// An ack went to the default group, but was probably meant for another.
    Group = 1,
    /// An ack has passed a message that its group has not received, or that has failed.
    Delivery = 2,
    /// A push has removed a delayed push with its id and other data.
    ReplacedDelay = 4,
    /// Under a contract, such a delayed push stays, and will be delivered as a conflict.
    ConflictingDelay = 8,
    /// A timer with the id of a push fires after the deduplication window, so both are delivered.
    RepeatingTimer = 16,
    /// A timer with the id of a push fires within the window, so it stores nothing.
    DroppedTimer = 32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Doubts(Arc<AtomicU8>);

impl Doubts {
    /// Returns a cell if an ack names no lease.
    #[inline]
    pub(crate) fn for_acks<'a>(mut acks: impl Iterator<Item = &'a AckItem>) -> Option<Doubts> {
        acks.any(|item| item.lease == Reference::Absent).then(Self::default)
    }

    /// Returns a cell if the client has chosen the id of a message.
    #[inline]
    pub(crate) fn for_pushes(batches: &[PushGroup]) -> Option<Doubts> {
        batches.iter().flat_map(|batch| &batch.items).any(|item| !item.minted).then(Self::default)
    }

    pub(in crate::broker) fn note(&self, doubt: Doubt) {
        self.0.fetch_or(doubt as u8, Ordering::Relaxed);
    }

    pub(crate) fn has(&self, doubt: Doubt) -> bool {
        self.0.load(Ordering::Relaxed) & doubt as u8 != 0
    }
}

/// New messages of a queue that has timers. `Timers` compares their ids with those of its timers.
pub(in crate::broker) struct PushedIds {
    pub(in crate::broker) queue: String,
    /// The `message_identity` of each message.
    pub(in crate::broker) identities: Vec<u64>,
    pub(in crate::broker) doubts: Doubts,
}
