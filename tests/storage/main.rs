//! The storage layers through the library.
//!
//! Do not start processes here: between fork and exec, a child holds the directory locks of the other tests.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod engine;
mod format;
