//! Retention of messages and compaction of segments.

mod batches;
mod compaction;
mod liveness;
pub(super) mod outlook;
pub(crate) mod retention;
pub(super) mod space;

#[cfg(test)]
mod tests;
