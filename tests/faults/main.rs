//! The real daemon in a world that fails: disks, memory, files, io_uring and clocks. It goes on with what it can, says
//! what is wrong, and loses nothing that it answered.
//!
//! Some of these tests need more than cargo, and say so where they are ignored. `cargo test --test faults -- --ignored`
//! runs them; one that misses something then fails and names it.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod disks;
mod filesystems;
mod letters;
mod limits;
mod machine;
mod orders;
