//! A request allocates at most the memory that it is charged.
//!
//! The daemon runs inside the test process, under an allocator that counts. For one request at a time, the peak of the
//! heap is compared with the peak of the charges. What is still allocated after the response is stored state, which has
//! limits of its own.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod bodies;
mod harness;
mod history;
mod id_sets;
mod responses;

#[global_allocator]
static HEAP: peak_alloc::PeakAlloc = peak_alloc::PeakAlloc;
