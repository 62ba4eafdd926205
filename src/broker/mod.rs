//! Queues, partitions, groups, leases, acknowledgements, retries, dead letters, transactions, long polls.
//!
//! Purpose: decide commands against the state and stage what they change.
//!
//! Invariants:
//! - State changes in one place, `state::State::apply`, by the live path and by recovery alike.
//! - Every answer waits for the last group commit that was staged when it was decided.
//!
//! All messages of clients enter through `queue::append`, which checks the limits on them.
//! The folders form no import cycle; `docs/internals/ARCHITECTURE.md` lists them in order.
//!
//! Must not: touch files, sockets, clocks; know HTTP or JSON.

pub(crate) mod deletion;
pub mod delivery;
pub mod evidence;
pub(crate) mod kv;
pub(crate) mod locks;
pub mod operation;
pub(crate) mod policies;
pub mod protocol;
pub mod query;
pub mod queue;
pub(crate) mod reclaim;
pub(crate) mod revisions;
pub(crate) mod riders;
pub(crate) mod rules;
pub mod runtime;
pub(crate) mod shards;
pub mod staging;
pub mod state;
pub(crate) mod streams;
pub(crate) mod timers;
pub mod traces;

#[cfg(feature = "sim")]
pub use runtime::sim;

#[cfg(test)]
mod tests;
