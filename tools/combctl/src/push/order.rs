//! Notices when an import or a replay stores a message behind one that follows it in the source.
//!
//! That happens if the target already has a later part of a partition, for example from a replay with `--since`.

use std::collections::HashMap;

use crate::destination::{Item, Status, Verdict};
use crate::output::warn;

/// Maximum partitions that are watched at once. A source in partition order needs only one.
const PARTITIONS_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct OrderCheck {
    /// By queue and partition: the first offset at which this run has stored a message, or `None` once it was counted.
    first_stored: HashMap<(String, String), Option<u64>>,
    reordered: u64,
    example: Option<(String, String)>,
}

impl OrderCheck {
    pub(super) fn note(&mut self, item: &Item, verdict: &Verdict) {
        // Only the lines of an export have an order to keep.
        let Some(offset) = verdict.offset.filter(|_| item.created.is_some()) else { return };
        if verdict.status == Status::Duplicate {
            return self.note_present(item, offset);
        }
        let key = (item.queue.clone(), item.partition.clone());
        if self.first_stored.len() >= PARTITIONS_MAX && !self.first_stored.contains_key(&key) {
            self.first_stored.clear();
        }
        self.first_stored.entry(key).or_insert(Some(offset));
    }

    /// Notes a message that an earlier run has copied.
    pub(super) fn note_copied(&mut self, item: &Item) {
        self.note_present(item, 0);
    }

    fn note_present(&mut self, item: &Item, offset: u64) {
        let key = (item.queue.clone(), item.partition.clone());
        if self.first_stored.get_mut(&key).and_then(|it| it.take_if(|first| offset < *first)).is_some() {
            self.reordered += 1;
            self.example.get_or_insert(key);
        }
    }

    pub(super) fn is_kept(&self) -> bool {
        self.reordered == 0
    }

    pub(super) fn report(&self) {
        if let Some((queue, partition)) = &self.example {
            warn(&format!(
                "partitions whose order differs from the source's: at least {}, such as {partition:?} of queue {queue:?}. The \
                 target already had later messages, so the earlier ones are stored behind them; if the order matters, repeat \
                 this with --into and a new queue",
                self.reordered
            ));
        }
    }
}
