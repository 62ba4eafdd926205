//! `combload` against a mock server and the real daemon.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

mod abuse;
mod ack_and_pop;
mod against_a_server;
mod bench;
mod keyed;
mod reserve;
