//! Tests of pops, long polls and leases, through the core's commands.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

pub(crate) mod ack;
mod autopilot;
mod claims;
mod conflation;
pub(crate) mod consumers;
mod excuses;
mod groups;
mod leases;
mod policies;
mod polls;
mod rename;
mod repeated_ids;
mod slices;
mod starts;
mod subscriptions;
mod visibility;
mod wakes;
mod workers;
