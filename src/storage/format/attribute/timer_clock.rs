//! The attribute that relates the timer clock to wall time and log time, so that it can resume after a restart.

use super::Attribute;
use crate::format::DecodeError;
use crate::format::wire::FieldReader;
use crate::types::{LogTime, WallTime};

/// Simultaneous readings of the timer clock, the wall clock and log time. The timer clock resumes from the one with the id 0.
/// Release 0.5.0 also wrote the ids 1 to 32, which are ignored.
#[derive(Clone, Copy, Debug)]
pub struct ClockAnchor {
    pub timer_us: u64,
    pub wall: WallTime,
    pub log: LogTime,
}

impl Attribute for ClockAnchor {
    const KIND: u8 = 108;
    const NAME: &'static str = "timerClock";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.timer_us, self.wall.0, self.log.0].into_iter().flat_map(u64::to_le_bytes));
    }

    fn decode(bytes: &[u8]) -> Result<ClockAnchor, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let (timer_us, wall, log) = (reader.u64()?, WallTime(reader.u64()?), LogTime(reader.u64()?));
        reader.end().map(|()| ClockAnchor { timer_us, wall, log })
    }
}
