//! Shared code of the black-box tests: a real daemon, HTTP clients for it, and a workload with its history checker.
//!
//! This crate does not depend on `comb`. It sees what a client or an operator sees, and is not rebuilt with the daemon.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]
#![expect(missing_docs, reason = "unpublished; most fields mirror the protocol")]

pub mod api;
pub mod chance;
pub mod cluster;
mod daemon;
pub mod desk;
pub mod effort;
mod executable;
pub mod fences;
mod fetch;
pub mod fixtures;
pub mod frames;
pub mod history;
pub mod keys;
pub mod lane;
pub mod letters;
pub mod openapi;
pub mod problems;
pub mod provider;
pub mod storm;
pub mod wait;

pub use daemon::{Daemon, ReservedPort, SHARED, SMALL_FILES, run, unique};
pub use executable::{combd_path, combload_path};
