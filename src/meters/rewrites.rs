//! How much stored data compaction and compression write again.

use super::Number;

#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    pub(crate) moved_messages: Number,
    pub(crate) moved_ids: Number,
    pub(crate) written_bytes: Number,
    pub(crate) compacted_segments: Number,
    pub(crate) waiting_segments: Number,
    pub(crate) reclaimable_bytes: Number,
    /// The live messages of the segments that were compressed.
    pub(crate) compressed_messages: Number,
}

#[cfg(feature = "sim")]
impl super::Meters {
    /// The metric `queen_compaction_moved_messages_total`.
    #[must_use]
    pub fn moved_messages(&self) -> u64 {
        self.rewrites.moved_messages.get()
    }
}
