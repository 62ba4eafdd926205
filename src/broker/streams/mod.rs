//! Streams: registered queries, their state per source partition, and the cycle that commits state, output and ack together.
//!
//! The operators run in the client. Invariants:
//! - A cycle is a transaction, so the ack rules, backpressure and evidence contracts apply to it.
//! - State is unreachable from the moment that its query is reset or deleted, or its partition is deleted. `sweep` frees it later.

pub(crate) mod claim;
pub(crate) mod cycle;
mod gate;
pub(crate) mod queries;
pub(super) mod races;
pub(crate) mod read;
pub(super) mod sweep;

pub use self::claim::{ClaimIdle, ClaimStatus, Claims};
pub use self::cycle::{Change, Changes, Committed, Cycle, Progress, Rejection, SourceAck};
pub use self::queries::{
    DeleteStream, GATE_WARNING, LimitsStream, ListStreams, QUERIES_MAX, Register, Registration, Stream,
};
pub use self::read::{ListPartitions, PartitionState, ReadState, Selection};

use comb_storage::format::delta::Lease;
use comb_storage::types::{MessageId, PartitionId};
use xxhash_rust::xxh3::xxh3_128;

use crate::staging::Staging;
use crate::state::cursors::live_lease;
use crate::state::{Group, Partition, Queue};

/// Rows that one step examines.
const ROWS_PER_STEP: usize = 1024;

/// A partition that the caller can consume, with its queue.
fn source<'a>(cx: &'a Staging<'_>, id: PartitionId) -> Option<(&'a Partition, &'a Queue)> {
    let partition = cx.state.loaded(id).filter(|partition| partition.dead_letters_of().is_none())?;
    let queue = cx.state.queues().get(&partition.queue)?;
    (!queue.name.is_empty() && cx.sees(&queue.name)).then_some((partition, queue))
}

/// A consumer group of the partition's queue, with its live lease on the partition.
fn lease_of<'a>(cx: &'a Staging<'_>, partition: PartitionId, group: &str) -> Option<(&'a Group, Lease)> {
    let group = cx.state.groups().get(source(cx, partition)?.1.groups.get(group)?)?;
    Some((group, live_lease(&cx.state.cursor((partition, group.id))?, cx.now)?))
}

/// The associated data of an encrypted value, which binds it to its row.
pub fn cipher_id(row_key: &[u8]) -> MessageId {
    MessageId(xxh3_128(row_key))
}

#[cfg(test)]
mod tests;
