//! Reads that take no lease: browsing, fetching by offset, dead-letter lists and counts.

pub(crate) mod browse;
pub(crate) mod catalog;
pub(crate) mod dead_letters;
pub(crate) mod disk_use;
pub(crate) mod evidence_bytes;
pub(crate) mod links;
pub(crate) mod reads;
pub(crate) mod scoped_traces;
pub(crate) mod segments;
pub(crate) mod survey;
pub(crate) mod survey_slice;
mod tasks;

#[cfg(test)]
mod tests;
