//! The attribute that dates group commits for point-in-time restore.

use super::Attribute;
use crate::format::DecodeError;
use crate::format::wire::{Reader, put_varint};
use crate::types::{LogTime, WallTime};

/// Maps log time to wall time, from the commit that contains this record until the next such record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timeline {
    /// The log time at which the wall clock was read.
    pub log_time: LogTime,
    /// The reading of the wall clock.
    pub wall_time: WallTime,
    /// The daemon's `log.recovery_window_seconds`.
    pub window_seconds: u64,
}

impl Timeline {
    /// The wall time of a frame with this log time.
    #[must_use]
    pub fn wall_time_at(&self, log_time: LogTime) -> WallTime {
        WallTime(self.wall_time.0.saturating_add(log_time.0).saturating_sub(self.log_time.0))
    }
}

impl Attribute for Timeline {
    const KIND: u8 = 88;
    const NAME: &'static str = "timeline";

    fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.log_time.0, self.wall_time.0, self.window_seconds] {
            put_varint(out, number);
        }
    }

    fn decode(bytes: &[u8]) -> Result<Timeline, DecodeError> {
        let mut reader = Reader::new(Self::NAME, bytes);
        let (log_time, wall_time) = (LogTime(reader.varint()?), WallTime(reader.varint()?));
        let timeline = Timeline { log_time, wall_time, window_seconds: reader.varint()? };
        reader.end().map(|()| timeline)
    }
}
