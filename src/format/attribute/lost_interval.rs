//! Marks a contracted consumer group whose history is incomplete after a restore or salvage.

use xxhash_rust::xxh3::xxh3_128;

use super::{Attribute, Key, Owner};
use crate::format::DecodeError;
use crate::format::wire::{Reader, put_varint};
use crate::types::{Offset, QueueId, WallTime};

/// The log does not say what the group did after this time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostInterval(pub(crate) WallTime);

impl LostInterval {
    /// Like an operation's identity, the key uses the group's name, so deleting the group does not clear the mark.
    pub(crate) fn key(queue: QueueId, group: &str) -> Key {
        Key::new(Owner::Queue(queue), xxh3_128(group.as_bytes()))
    }
}

impl Attribute for LostInterval {
    const KIND: u8 = 72;
    const NAME: &'static str = "lost_interval";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.0);
    }

    fn decode(bytes: &[u8]) -> Result<LostInterval, DecodeError> {
        let mut reader = Reader::new(Self::NAME, bytes);
        let start = WallTime(reader.varint()?);
        reader.end().map(|()| LostInterval(start))
    }
}

/// The offset after a partition's last message from a timer that was pending when a lost interval began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoredTimers(pub(crate) Offset);

impl Attribute for RestoredTimers {
    const KIND: u8 = 110;
    const NAME: &'static str = "restoredTimers";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.0);
    }

    fn decode(bytes: &[u8]) -> Result<RestoredTimers, DecodeError> {
        let mut reader = Reader::new(Self::NAME, bytes);
        let end = Offset(reader.varint()?);
        reader.end().map(|()| RestoredTimers(end))
    }
}
