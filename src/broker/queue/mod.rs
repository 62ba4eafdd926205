//! Writes to queues: configuration, pushes, transactions, and the removal and replay of dead letters.

pub(super) mod append;
pub(super) mod backpressure;
pub(crate) mod dead_letters;
pub(crate) mod ephemeral;
mod growth;
pub(crate) mod import;
mod metering;
pub(crate) mod push;
pub(crate) mod queues;
mod quotas;
pub(crate) mod recreation;
pub(crate) mod tasks;
pub(crate) mod transaction;

#[cfg(test)]
mod tests;
