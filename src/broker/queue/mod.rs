//! Writes to queues: configuration, pushes, transactions, and the removal and replay of dead letters.
//!
//! Every request that adds messages does so through `append`, which checks the limits, deduplicates and stages them.

pub(super) mod append;
pub(crate) mod copy;
pub mod dead_letters;
pub(crate) mod ephemeral;
mod metering;
pub mod push;
pub mod queues;
pub mod recreation;
pub mod tasks;
pub mod transaction;

#[cfg(test)]
mod tests;
