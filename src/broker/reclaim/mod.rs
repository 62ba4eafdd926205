//! Retention of messages and compaction of segments.

mod batches;
mod compaction;
mod garbage;
mod liveness;
pub(super) mod outlook;
pub(crate) mod retention;
pub(crate) mod rounds;
pub(super) mod space;

#[cfg(test)]
mod tests;

pub use self::retention::forecast::{CountExpiring, Forecast};
pub use self::rounds::RequestCompaction;
