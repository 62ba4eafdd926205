//! `combctl` on directories that a real daemon made: running, stopped, killed, and damaged afterwards.
//!
//! `ctl` runs the tool. The daemon and the words for it are those of the daemon's own tests.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

#[path = "../../../../tests/common/mod.rs"]
mod common;
#[allow(dead_code, reason = "the daemon's own tests use the rest")]
#[path = "../../../../tests/evidence/desk.rs"]
mod desk;
#[allow(dead_code, reason = "the daemon's own tests use the rest")]
#[path = "../../../../tests/evidence/provider.rs"]
mod provider;

mod copies;
mod ctl;
mod diagnosis;
mod evidence;
mod formats;
mod input;
mod inspect;
mod lost_work;
mod mutilated;
mod point_in_time;
mod salvage;
mod setups;
mod transfer;
mod verify;

/// Not a test: the daemon that `common` starts.
#[test]
#[ignore = "the other tests start this as a process of its own"]
fn is_the_daemon() {
    common::be_the_daemon();
}
