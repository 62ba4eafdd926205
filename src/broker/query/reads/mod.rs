//! Reads for those who keep their own position: messages by offset, offsets by time, partitions that changed.
//!
//! Purpose: say what is in the log without taking part in its consumption.
//!
//! Invariants:
//! - Reading changes no lease, cursor or group. Only the first fetch of a queue is recorded.
//! - What is answered is durable, as every answer is: it waits for what was staged when it was decided.
//! - Steps are bounded, whatever is asked. What is not in memory is looked up while the task waits.
//!
//! Must not: read payloads; look at delays, which are about delivery.

pub(crate) mod changed;
pub(crate) mod fetch;
pub(crate) mod times;

use comb_storage::types::Offset;

use crate::state::{Partition, Queue, State};

/// Why one element of an answer is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFault {
    /// No such queue.
    UnknownQueue,
    /// Below the first kept message, or above the end.
    OffsetOutOfRange,
    /// The place to go on from is none.
    BadCursor,
}

/// Where a partition begins and ends; both 0 for one that was never written to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// First kept offset.
    pub start: Offset,
    /// Offset of the next message.
    pub next: Offset,
}

impl Bounds {
    fn of(partition: Option<&Partition>) -> Bounds {
        partition.map_or_else(Bounds::default, |known| Bounds { start: known.start, next: known.next })
    }
}

/// A queue, and its partition of that name if there is one.
fn find_partition<'a>(
    state: &'a State,
    queue: &str,
    partition: &str,
) -> Option<(&'a Queue, Option<&'a Partition>)> {
    let queue = state.queue_named(queue)?;
    let partition = state.loaded_named(queue, partition);
    Some((queue, partition.and_then(|id| state.loaded(id))))
}
