//! The special values of `autoPartitions`, and the attribute that remembers a queue's earlier values.

use super::{Key, Owner, attribute};
use crate::types::{LogTime, QueueId};

/// The value of `auto_partitions` that stands for the setting `"each"`.
pub const EACH: u32 = u32::MAX;

/// The highest count that `autoPartitions` accepts.
pub const AUTO_PARTITIONS_MAX: u32 = 65_536;

/// The range of the earlier nonzero values of a queue's `autoPartitions`, and when the last of them was replaced. An
/// earlier value of `"each"` is recorded in a second attribute, whose key has the id 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerCounts {
    pub min: u32,
    pub max: u32,
    pub replaced: LogTime,
}

impl FormerCounts {
    pub fn key(queue: QueueId, is_each: bool) -> Key {
        Key::new(Owner::Queue(queue), is_each.into())
    }
}

attribute!(FormerCounts = 102, "formerCounts" {
    min: varint32("minimum"),
    max: varint32("maximum"),
    replaced,
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn former_counts_have_a_stable_encoding() {
        check(FormerCounts { min: 1, max: 2, replaced: LogTime(3) }, &[1, 2, 3]);
    }
}
