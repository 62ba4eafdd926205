//! Steps of the wall clock.

use super::Number;

#[derive(Debug, Default)]
pub(crate) struct ClockMeters {
    pub(crate) jumps: Number,
    /// By how much new timestamps are ahead of the wall clock.
    pub(crate) ahead_us: Number,
}
