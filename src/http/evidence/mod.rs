//! Contracts and operations on the wire: what the ledger is asked, and what it says, as JSON.
//!
//! Purpose: find out what a message asks for, and let nothing into the ledger that does not belong there.
//!
//! Invariants:
//! - Of a payload nothing but hashes leaves this module downwards, and nothing at all upwards.
//! - A message of a contracted group is delivered only after the ledger knows that it was.
//!
//! Must not: judge a step; that is the broker's.

pub(super) mod admission;
mod canonical;
mod contract;
pub(super) mod contracts;
pub(super) mod differing;
pub(super) mod ended;
mod identity;
pub(super) mod late;
pub(super) mod operations;
pub(super) mod proof;
mod record;
mod statement;
pub(super) mod steps;

pub use contract::show as contract;
pub use record::record;
pub use statement::statement;
