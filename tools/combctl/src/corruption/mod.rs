//! Finds out what corruption has cost, and makes the rest readable. `verify` and `salvage` share it, so their counts agree.

pub(crate) mod frame_repair;
pub(crate) mod losses;
pub(crate) mod mend;
pub(crate) mod stray_blocks;
pub(crate) mod unreadable;
