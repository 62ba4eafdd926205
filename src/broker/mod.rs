//! Queues, partitions, groups, leases, acknowledgements, retries, dead letters, transactions, long polls.
//!
//! Purpose: decide commands against the state and stage what they change.
//!
//! Invariants:
//! - State changes in one place, `state::State::apply`, by the live path and by recovery alike.
//! - Every answer waits for the last group commit that was staged when it was decided.
//!
//! Must not: touch files, sockets, clocks; know HTTP or JSON.

pub mod ack;
mod age;
mod autopilot;
pub mod browse;
mod claim;
pub mod command;
pub mod core;
pub mod cursors;
pub mod dead_letters;
pub mod deliveries;
pub mod evidence;
mod graveyard;
mod groups;
pub mod handle;
mod id_search;
pub(crate) mod import;
mod inflated;
pub mod journal;
mod lease;
mod matching;
mod metering;
pub mod names;
mod parked;
pub mod policy;
mod pop;
pub mod push;
mod queues;
mod read_ahead;
pub mod reads;
mod ready;
pub(crate) mod registration;
pub mod retention;
mod settled;
mod slack;
mod snapshot;
mod space;
mod span;
pub mod start;
pub mod state;
pub mod status;
pub mod storage;
mod subscriptions;
pub mod survey;
pub(crate) mod task;
mod timeline;
pub mod traces;
pub mod transaction;
pub(crate) mod unreadable;

#[cfg(test)]
mod command_tests;
#[cfg(test)]
mod delivery_tests;
#[cfg(test)]
mod evidence_tests;
#[cfg(test)]
mod snapshot_tests;
