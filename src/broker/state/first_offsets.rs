//! Keeps the offsets of a partition name ascending when an idle partition is removed and created again (ADR 88).

use super::{Queue, State};
use crate::format::attribute::Owner;
use crate::format::attribute::partitions::FirstOffset;
use crate::types::{Offset, QueueId};

impl State {
    /// Whether a client may have stored offsets of this queue.
    pub(in crate::broker) fn is_fetched(&self, queue: &Queue) -> bool {
        queue.is_read_by_offset || self.attributes.get::<FirstOffset>(Owner::Queue(queue.id)).is_some()
    }

    /// The offset at which a partition starts if it is created now.
    pub(in crate::broker) fn first_offset(&self, queue: QueueId, partition: &str) -> Offset {
        self.attributes
            .get::<FirstOffset>(FirstOffset::key(queue, partition))
            .map_or(Offset(0), |first| first.0)
    }
}
