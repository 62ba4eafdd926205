//! The attribute that converts the broker's timestamps to elapsed time, for ages and TTLs (`docs/adr/0060`).
//!
//! Timestamps never decrease. After the wall clock is set back, they advance at a quarter of the real rate until it has
//! caught up. The *steady clock* measures elapsed time regardless of such steps.

use super::Attribute;
use crate::format::DecodeError;
use crate::format::wire::FieldReader;
use crate::types::WallTime;

/// The maximum number of `Stretch`es that the attribute keeps.
pub const STRETCHES_MAX: usize = 32;

/// An upper bound on the encoded size of the `SteadyAnchor` record.
pub const RECORD_BYTES: u64 = 64 + 17 * STRETCHES_MAX as u64;

/// A period in which timestamps advanced at a constant rate. It lasts until the next `Stretch` begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    pub steady_us: u64,
    pub stamp: WallTime,
    /// Whether timestamps were ahead of the wall clock, and therefore advanced at a quarter of the real rate.
    pub is_slow: bool,
}

/// Simultaneous readings of the boot, timer, steady and wall clocks, and the latest `Stretch`es, oldest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SteadyAnchor {
    pub boot_id: u64,
    pub boot_us: u64,
    pub timer_us: u64,
    pub steady_us: u64,
    pub wall: WallTime,
    pub stretches: Vec<Stretch>,
}

impl Attribute for SteadyAnchor {
    const KIND: u8 = 89;
    const NAME: &'static str = "steadyClock";

    fn encode(&self, out: &mut Vec<u8>) {
        let readings = [self.boot_id, self.boot_us, self.timer_us, self.steady_us, self.wall.0];
        out.extend(readings.into_iter().flat_map(u64::to_le_bytes));
        for stretch in &self.stretches {
            out.extend([stretch.steady_us, stretch.stamp.0].into_iter().flat_map(u64::to_le_bytes));
            out.push(stretch.is_slow.into());
        }
    }

    fn decode(bytes: &[u8]) -> Result<SteadyAnchor, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let mut anchor = SteadyAnchor {
            boot_id: reader.u64()?,
            boot_us: reader.u64()?,
            timer_us: reader.u64()?,
            steady_us: reader.u64()?,
            wall: WallTime(reader.u64()?),
            stretches: Vec::new(),
        };
        while anchor.stretches.is_empty()
            || (!reader.rest().is_empty() && anchor.stretches.len() < STRETCHES_MAX)
        {
            let (steady_us, stamp, is_slow) = (reader.u64()?, WallTime(reader.u64()?), reader.flag("rate")?);
            anchor.stretches.push(Stretch { steady_us, stamp, is_slow });
        }
        reader.end().map(|()| anchor)
    }
}
