//! The old name of a renamed consumer group, which no new group may take (ADR 87).

use std::ops::RangeInclusive;

use xxhash_rust::xxh3::xxh3_64;

use super::{Key, Owner, attribute};

/// Records that a consumer group was renamed. The attribute belongs to the log instead of the queue, because the
/// group's subscriptions outlive the deletion of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerName {
    /// The queue in which the group was renamed, or [`FormerName::ALL_QUEUES`].
    pub queue: String,
    pub from: String,
    pub to: String,
}

impl FormerName {
    pub const ALL_QUEUES: &str = "";

    pub fn key(queue: &str, group: &str) -> Key {
        Key::new(Owner::Log, FormerName::keys(group).start().id | u128::from(xxh3_64(queue.as_bytes())))
    }

    /// Returns the range of attribute keys that covers this former group name in all queues.
    pub fn keys(group: &str) -> RangeInclusive<Key> {
        let first = u128::from(xxh3_64(group.as_bytes())) << 64;
        Key::new(Owner::Log, first)..=Key::new(Owner::Log, first | u128::from(u64::MAX))
    }
}

attribute!(FormerName = 104, "formerName" {
    queue: varint_text("queue"),
    from: varint_text("old name"),
    to: varint_text("new name"),
});
