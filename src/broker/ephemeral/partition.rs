//! One partition: a ring of messages, and a cursor for each consumer group that reads it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::Name;

pub(super) struct Message {
    pub(super) seq: u64,
    pub(super) pushed_at: u64,
    pub(super) payload: Arc<str>,
}

/// Messages in push order.
#[derive(Default)]
pub(super) struct Ring {
    messages: VecDeque<Message>,
    bytes: u64,
}

impl Ring {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn oldest(&self) -> Option<&Message> {
        self.messages.front()
    }

    /// The messages from `seq` on.
    pub(super) fn since(&self, seq: u64) -> impl ExactSizeIterator<Item = &Message> {
        self.messages.range(self.messages.partition_point(|message| message.seq < seq)..)
    }

    pub(super) fn push(&mut self, message: Message) {
        self.bytes += message.payload.len() as u64;
        self.messages.push_back(message);
    }

    /// Removes the messages before `seq`. Returns their number and their payload bytes.
    pub(super) fn remove_before(&mut self, seq: u64) -> (u64, u64) {
        let count = self.messages.partition_point(|message| message.seq < seq);
        let bytes = self.messages.drain(..count).map(|message| message.payload.len() as u64).sum();
        self.bytes -= bytes;
        if self.messages.len() < self.messages.capacity() / 3 {
            self.messages.shrink_to_fit();
        }
        (count as u64, bytes)
    }
}

#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) attempts: u64,
    pub(super) deadline: u64,
}

/// A group's progress in one partition. A message before `next` is settled unless it is in one of the maps.
#[derive(Default)]
pub(super) struct Cursor {
    pub(super) next: u64,
    pub(super) leased: BTreeMap<u64, Lease>,
    /// Messages that await redelivery, with their attempts so far.
    pub(super) returned: BTreeMap<u64, u64>,
}

impl Cursor {
    /// The message to deliver next.
    pub(super) fn peek<'a>(&self, ring: &'a Ring) -> Option<&'a Message> {
        ring.since(*self.returned.keys().next().unwrap_or(&self.next)).next()
    }

    /// The number of messages that a pop can deliver.
    pub(super) fn available(&self, ring: &Ring) -> u64 {
        (ring.since(self.next).len() + self.returned.len()) as u64
    }

    /// All messages before this one are settled.
    pub(super) fn floor(&self) -> u64 {
        self.leased.keys().take(1).chain(self.returned.keys().take(1)).copied().fold(self.next, u64::min)
    }
}

#[derive(Default)]
pub(super) struct Partition {
    pub(super) ring: Ring,
    pub(super) cursors: BTreeMap<Name, Cursor>,
}

impl Partition {
    /// No group needs the messages before this one. Without a group, all are kept.
    pub(super) fn floor(&self) -> u64 {
        self.cursors.values().map(Cursor::floor).min().unwrap_or(0)
    }
}
