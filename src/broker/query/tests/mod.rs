//! Tests of reads and counts.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod browse;
mod counters;
mod disk_use;
mod reads;
