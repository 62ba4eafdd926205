//! How much stored data compaction and compression write again.

use super::Number;

#[derive(Debug, Default)]
pub struct Rewrites {
    pub moved_messages: Number,
    pub moved_ids: Number,
    pub written_bytes: Number,
    pub compacted_segments: Number,
    pub waiting_segments: Number,
    pub reclaimable_bytes: Number,
    /// The live messages of the segments that were compressed.
    pub compressed_messages: Number,
}

#[cfg(feature = "sim")]
impl super::Meters {
    /// The metric `queen_compaction_moved_messages_total`.
    #[must_use]
    pub fn moved_messages(&self) -> u64 {
        self.rewrites.moved_messages.get()
    }
}
