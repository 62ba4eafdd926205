//! Recognizes messages that reuse the transaction id of an earlier message in their partition.
//!
//! The source stored both because they were further apart than its deduplication window. An import pushes them moments
//! apart, so the target would drop the second unless it is told that this is another message.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, Hash, RandomState};

/// The first message seen with each transaction id, as hashes. A collision reports a false repeat, which is still
/// stored exactly once.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    hasher: RandomState,
    first: HashMap<u64, u64>,
    /// The transaction ids that equal their message id, as those that the daemon generates do.
    generated: HashSet<u64>,
}

impl Repeats {
    /// Records a message and returns whether a different message had its transaction id before.
    pub(crate) fn note(&mut self, partition: impl Hash, transaction_id: &str, message_id: &str) -> bool {
        let id = self.hasher.hash_one((partition, transaction_id));
        if transaction_id == message_id {
            self.generated.insert(id);
            return self.first.contains_key(&id);
        }
        let message = self.hasher.hash_one(message_id);
        self.generated.contains(&id) || *self.first.entry(id).or_insert(message) != message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_id_that_a_producer_reuses_is_a_repeat() {
        let mut repeats = Repeats::default();
        let noted =
            [("p", "1"), ("p", "2"), ("p", "1"), ("other", "2")].map(|(at, id)| repeats.note(at, "1", id));
        assert_eq!(noted, [false, true, false, false]);
    }
}
