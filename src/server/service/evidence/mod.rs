//! Contracts and operations: their identity, their admission to the ledger, and their JSON forms.
//!
//! Purpose: find out what a message asks for, and let nothing into the ledger that does not belong there.
//!
//! Invariants:
//! - Of a payload, only hashes and the schema version reach the ledger. A key is read from its message, and only on request.
//! - A message of a contracted group is delivered only after the ledger knows that it was.
//!
//! Must not: judge a step; that is the broker's.

pub(crate) mod admission;
pub(crate) mod canonical;
pub(crate) mod contract;
pub(crate) mod contracts;
pub(crate) mod declaration;
pub(crate) mod differing;
mod identity;
pub(super) mod late;
pub(crate) mod links;
pub(crate) mod lookup;
pub(crate) mod lost_interval;
pub(crate) mod model;
pub(crate) mod proof;
pub(crate) mod reader;
pub(crate) mod record;
pub(crate) mod statement;
pub(crate) mod steps;
