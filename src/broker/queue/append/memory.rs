//! Checks the memory that an append adds to the state against `memory.limit`.
//!
//! The cost consists of index rows, new queues and partitions, and the cursors that consumer groups will need for them.
//! While memory is ample, an upper bound that needs no lookup is charged. Near the limit, the batches are deduplicated,
//! and only what they really add is charged.

use hashbrown::HashSet;

use super::plan::plan_append;
use crate::protocol::PushGroup;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::state::memory::{PAIR_BYTES, partition_bytes, queue_bytes, run_bytes};

/// Charges each batch as if it created its queue and partition, and returns the bytes. Returns `None` and charges
/// nothing unless memory is ample.
#[inline]
pub(super) fn admit_if_ample(cx: &Staging<'_>, batches: &[PushGroup]) -> Option<u64> {
    cx.admit_if_ample(|groups| {
        let each = |batch: &PushGroup| {
            queue_bytes(2 * batch.queue.len())
                + partition_bytes(&batch.partition)
                + run_bytes(batch.items.len() as u64)
        };
        batches.iter().map(each).sum::<u64>() + batches.len() as u64 * (groups + 2) * PAIR_BYTES
    })
}

/// Admits all batches of a request or none, and returns the admitted bytes. The resend of a stored push always
/// succeeds.
pub(super) fn admit_growth(cx: &Staging<'_>, batches: &[PushGroup]) -> Result<u64, Interrupt> {
    if let Some(bytes) = admit_if_ample(cx, batches) {
        return Ok(bytes);
    }
    let (mut bytes, mut lookups) = (0, Vec::new());
    let mut new_queues = HashSet::new();
    for batch in batches {
        let mut plan = plan_append(cx, batch);
        lookups.append(&mut plan.lookups);
        if plan.stores_nothing() {
            continue;
        }
        let queue = cx.state.queue_named(&batch.queue);
        if queue.is_none() && new_queues.insert(&batch.queue) {
            bytes += queue_bytes(2 * batch.queue.len());
        }
        let groups = queue.map_or(0, |queue| queue.groups.len() as u64);
        bytes += run_bytes(plan.added.messages) + groups * PAIR_BYTES;
        if plan.partition.is_none() {
            // Like the budget's reserve, count a cursor for one more group, and another if the queue has no group yet.
            bytes += partition_bytes(&batch.partition) + (1 + u64::from(groups == 0)) * PAIR_BYTES;
        }
    }
    if !lookups.is_empty() {
        return Err(Wait::Index(lookups).into());
    }
    cx.admit_memory(bytes)?;
    Ok(bytes)
}
