//! Comb's broker: the rules of queues, consumer groups, leases and the evidence ledger, on top of `comb_storage`.
//!
//! One storage thread owns all state. A request reaches it as a *task* through a [`runtime::Handle`]. The task decides
//! against the state, and stages its changes as records in the open commit. Its result is released when that commit is durable.
//!
//! Invariants:
//! - The state changes only by applying records and runs, with the same code in normal operation and in recovery.
//! - Every response waits for the last commit that was staged when it was decided.
//! - All messages of clients enter through `queue::append`, which checks the limits on them.
//! - Tasks get files, clocks and randomness from the storage layer, so the simulator runs them unchanged. They know no HTTP.
//!
//! | modules | own |
//! |---|---|
//! | [`runtime`] | the storage thread, its start, and the list of features |
//! | [`queue`], [`delivery`] | pushes and transactions; pops, leases, acks and groups |
//! | [`evidence`], [`operation`] | contracts and the ledger; the state machine of one operation |
//! | [`kv`], [`locks`], [`timers`], [`streams`], [`traces`], [`riders`] | the features beside queues, and transactions that include them |
//! | [`policies`], [`shards`], [`revisions`] | quotas, the shard map, and conditional changes |
//! | [`query`] | reads that change nothing |
//! | [`reclaim`], [`deletion`] | retention, compaction and erasure |
//! | [`rules`], [`staging`], [`state`] | decisions that features share, the context of a task, and the durable tables |
//! | [`protocol`] | requests, results and errors |
//! | [`config`], [`auth`], [`encryption`], [`memory`] | settings, tokens, payload encryption and the memory budget |
//! | [`ephemeral`] | queues in memory, which bypass the storage thread |
//!
//! `docs/internals/ARCHITECTURE.md` follows a push, a pop and an ack through these modules. This crate's API can change in
//! any release. Applications use the crate `comb`.

#![allow(
    missing_docs,
    reason = "only this workspace uses the API, and a comment that repeats a name adds nothing"
)]

pub mod auth;
pub mod config;
pub mod deletion;
pub mod delivery;
pub mod encryption;
pub mod ephemeral;
pub mod evidence;
pub mod kv;
pub mod locks;
pub mod memory;
pub mod operation;
pub mod policies;
pub mod protocol;
pub mod query;
pub mod queue;
pub mod reclaim;
pub mod revisions;
pub mod riders;
pub mod rules;
pub mod runtime;
pub mod shards;
pub mod staging;
pub mod state;
pub mod streams;
pub mod tasks;
pub mod timers;
pub mod traces;

#[cfg(feature = "sim")]
pub use runtime::sim;

#[cfg(test)]
mod tests;
