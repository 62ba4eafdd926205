//! The HTTP layer against a scripted broker: what reaches it, what its answers become, and what never gets that far.
//!
//! Requests are written as raw bytes, so that the malformed ones can be, too.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod binary;
mod browsers;
mod delivery;
mod framing;
mod harness;
mod hostile;
mod json;
mod limits;
mod lists;
mod memory;
mod metrics;
mod parameters;
mod reads;
mod routes;
mod shapes;
mod slow;
mod stalls;
