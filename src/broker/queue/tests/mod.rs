//! Tasks run by a core whose journal is in memory.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod admission;
mod combined;
mod dead_letters;
mod encryption;
mod push;
mod queues;
mod transaction;
