//! A run and its place in the log.

use crate::format::run::{Packing, RUN_HEADER_BYTES, RunForm, RunHeader};
use crate::types::{FileNumber, LogTime, Offset, PartitionId, WallTime};

/// Where a run is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The segment.
    pub segment: FileNumber,
    /// Byte of the run's header in the segment.
    pub position: u64,
}

/// One run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Offset of its first message.
    pub base: Offset,
    /// Messages in it.
    pub count: u32,
    /// Bytes behind its header.
    pub bytes: u32,
    /// How its messages are written.
    pub packing: Packing,
    /// Wall time of the append.
    pub created: WallTime,
    /// Log time of the append.
    pub logged: LogTime,
    /// Where it is.
    pub place: Place,
}

impl Run {
    /// Offset after its last message.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.count))
    }

    /// Whether the messages from `first` to `last` are half of it or more.
    #[must_use]
    pub fn is_mostly(&self, first: Offset, last: Offset) -> bool {
        (last.0 + 1).saturating_sub(first.0) * 2 >= u64::from(self.count)
    }

    /// As `RunHeader::read_bytes`.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.packing.read_bytes(self.bytes)
    }

    /// Its size in the segment, with its header.
    pub(crate) fn stored_bytes(&self) -> u64 {
        RUN_HEADER_BYTES as u64 + u64::from(self.bytes)
    }

    /// Its header.
    #[must_use]
    pub fn header(&self, partition: PartitionId) -> RunHeader {
        RunHeader {
            form: RunForm::Pushed,
            packing: self.packing,
            partition,
            base: self.base,
            count: self.count,
            bytes: self.bytes,
            created: self.created,
            logged: self.logged,
        }
    }
}
