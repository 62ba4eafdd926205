//! Tests of retention.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod age;
mod idle;
mod retention;
mod settled;
