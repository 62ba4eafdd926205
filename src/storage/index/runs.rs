//! A run and its place in the log.

use crate::format::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader};
use crate::types::{FileNumber, LogTime, Offset, PartitionId, WallTime};

/// The location of a run in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The segment that holds the run.
    pub segment: FileNumber,
    /// The byte position of the run's header in the segment.
    pub position: u64,
}

/// The description of a run: consecutive messages of one partition that are stored together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The offset of the first message.
    pub base: Offset,
    /// The number of messages.
    pub count: u32,
    /// The stored size of the messages, without the run's header.
    pub bytes: u32,
    /// Whether the messages are compressed, and if so their decompressed size.
    pub packing: Packing,
    /// The wall-clock time at which the messages were appended.
    pub created: WallTime,
    /// The log time at which the messages were appended.
    pub logged: LogTime,
    /// The segment and position at which the run is stored.
    pub place: Place,
}

impl Run {
    /// Returns the offset after the last message.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.count))
    }

    /// Returns whether the offsets `first..=last` make up at least half of the run.
    #[must_use]
    pub fn is_mostly(&self, first: Offset, last: Offset) -> bool {
        (last.0 + 1).saturating_sub(first.0) * 2 >= u64::from(self.count)
    }

    /// Returns the size of the messages after decompression.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.packing.read_bytes(self.bytes)
    }

    /// Returns the size of the run in its segment, including the header.
    pub fn stored_bytes(&self) -> u64 {
        RUN_HEADER_BYTES as u64 + u64::from(self.bytes)
    }

    /// Reconstructs the run's header. Its `form` is always `Pushed`, because `Run` does not record the form.
    #[must_use]
    pub fn header(&self, partition: PartitionId) -> RunHeader {
        let Run { base, count, bytes, packing, created, logged, .. } = *self;
        RunHeader { form: RunForm::Pushed, packing, partition, base, count, bytes, created, logged }
    }
}
