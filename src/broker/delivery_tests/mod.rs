//! Tests of pops, long polls and leases, through the core's commands.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod age;
mod autopilot;
pub(super) mod bench;
mod browse;
mod claims;
mod conflation;
mod consumers;
mod counters;
mod groups;
mod leases;
mod policies;
mod polls;
mod reads;
mod repeated_ids;
mod retention;
mod settled;
mod slices;
mod subscriptions;
mod visibility;
mod wakes;
