//! Steps of the wall clock.

use super::Number;

#[derive(Debug, Default)]
pub struct ClockMeters {
    pub jumps: Number,
    /// By how much new timestamps are ahead of the wall clock.
    pub ahead_us: Number,
}
