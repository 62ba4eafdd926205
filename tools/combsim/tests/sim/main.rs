//! The broker and the engine on the simulated disk.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod audit;
mod cluster;
mod coverage;
mod daemon;
mod equivalence;
mod mutilation;
mod paging;
mod power;
mod restores;
mod short;
mod spares;
