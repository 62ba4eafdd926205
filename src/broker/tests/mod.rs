//! Test benches that the features share.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

pub(super) mod bench;
pub(super) mod harness;
mod journal;
pub(super) mod scripted;
