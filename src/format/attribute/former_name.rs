//! The old name of a renamed consumer group, which no new group may take (ADR 87).

use std::ops::RangeInclusive;

use xxhash_rust::xxh3::xxh3_64;

use super::{Attribute, Key, Owner};
use crate::format::DecodeError;
use crate::format::wire::{Reader, put_varint_text};

/// The log owns it, because the subscriptions of the renamed group outlive the deletion of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FormerName {
    /// A queue's name, or [`FormerName::ALL_QUEUES`].
    pub(crate) queue: String,
    pub(crate) from: String,
    pub(crate) to: String,
}

impl FormerName {
    pub(crate) const SINCE_FORMAT: u16 = 5;
    pub(crate) const ALL_QUEUES: &str = "";

    pub(crate) fn key(queue: &str, group: &str) -> Key {
        Key::new(Owner::Log, FormerName::keys(group).start().id | u128::from(xxh3_64(queue.as_bytes())))
    }

    /// The keys of a group's name in every queue.
    pub(crate) fn keys(group: &str) -> RangeInclusive<Key> {
        let first = u128::from(xxh3_64(group.as_bytes())) << 64;
        Key::new(Owner::Log, first)..=Key::new(Owner::Log, first | u128::from(u64::MAX))
    }
}

impl Attribute for FormerName {
    const KIND: u8 = 104;
    const NAME: &'static str = "formerName";

    fn encode(&self, out: &mut Vec<u8>) {
        [&self.queue, &self.from, &self.to].into_iter().for_each(|name| put_varint_text(out, name));
    }

    fn decode(bytes: &[u8]) -> Result<FormerName, DecodeError> {
        let mut reader = Reader::new(Self::NAME, bytes);
        let mut text = |what| reader.varint_text(what).map(str::to_owned);
        let name = FormerName { queue: text("queue")?, from: text("old name")?, to: text("new name")? };
        reader.end().map(|()| name)
    }
}
