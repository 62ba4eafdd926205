//! Retention of messages and compaction of segments.

pub(crate) mod retention;
pub(super) mod space;

#[cfg(test)]
mod tests;
