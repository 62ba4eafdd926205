//! Keeps large runs of compressed segments decoded, because each pop that takes a part of a run reads it from its start.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::types::FileNumber;

/// Smaller reads are decoded again.
pub(super) const READ_BYTES_MIN: usize = 8 << 10;

/// Segment, position and size.
type Key = (FileNumber, u64, usize);

/// The oldest read is evicted first.
#[derive(Debug, Default)]
pub(super) struct Decoded {
    reads: BTreeMap<Key, Bytes>,
    order: VecDeque<Key>,
    bytes: usize,
}

impl Decoded {
    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        self.reads.get(&key).cloned()
    }

    pub(super) fn insert(&mut self, key: Key, data: Bytes, bytes_max: usize) {
        if key.2 <= bytes_max && self.reads.insert(key, data).is_none() {
            self.order.push_back(key);
            self.bytes += key.2;
        }
        while self.bytes > bytes_max
            && let Some(oldest) = self.order.pop_front()
        {
            self.reads.remove(&oldest);
            self.bytes -= oldest.2;
        }
    }

    pub(super) fn forget(&mut self, segment: FileNumber) {
        self.reads.retain(|key, _| key.0 != segment);
        self.order.retain(|key| key.0 != segment);
        self.bytes = self.order.iter().map(|key| key.2).sum();
    }
}
