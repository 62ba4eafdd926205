//! Marks a contracted consumer group whose history is incomplete after a restore or salvage.

use xxhash_rust::xxh3::xxh3_128;

use super::{Key, Owner, attribute};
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

attribute!(LostInterval = 72, "lost_interval" { 0 });

/// The offset after a partition's last message from a timer that was pending when a lost interval began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoredTimers(pub(crate) Offset);

attribute!(RestoredTimers = 110, "restoredTimers" { 0 });
