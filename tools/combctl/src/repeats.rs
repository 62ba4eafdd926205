//! Recognizes messages that reuse the transaction id of an earlier message in their partition.
//!
//! The source stored both because they were further apart than its deduplication window. An import pushes them moments
//! apart, so the target would drop the second unless it is told that this is another message.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};

/// The first message seen with each transaction id, as hashes. A collision reports a false repeat, which is still
/// stored exactly once.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    hasher: RandomState,
    first: HashMap<u64, u64>,
}

impl Repeats {
    /// Records a message and returns whether a different message had its transaction id before.
    pub(crate) fn note(&mut self, partition: impl Hash, transaction_id: &str, message_id: &str) -> bool {
        // An id that the daemon generated is unique and needs no memory.
        if transaction_id == message_id {
            return false;
        }
        let message = self.hasher.hash_one(message_id);
        *self.first.entry(self.hasher.hash_one((partition, transaction_id))).or_insert(message) != message
    }
}
