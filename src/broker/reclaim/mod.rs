//! Retention of messages and compaction of segments.

pub(super) mod outlook;
pub(crate) mod retention;
pub(super) mod space;

#[cfg(test)]
mod tests;
