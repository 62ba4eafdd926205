//! Admits the memory that pushes add to the state.

use hashbrown::HashSet;

use super::push::plan_push;
use crate::broker::protocol::PushGroup;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::staging::Staging;
use crate::broker::state::memory::{PAIR_BYTES, partition_bytes, queue_bytes, run_bytes};

/// Admits the pushes without a lookup, as if each created its queue and partition, if there is plenty of memory.
#[inline]
pub(super) fn admit_if_ample(cx: &Staging<'_>, pushes: &[PushGroup]) -> Option<u64> {
    cx.admit_if_ample(|groups| {
        let each = |push: &PushGroup| {
            queue_bytes(2 * push.queue.len())
                + partition_bytes(&push.partition)
                + run_bytes(push.items.len() as u64)
        };
        // A table that is nearly full is in the reserve, so only a large push can fill it unnoticed.
        let resize = if pushes.len() > 1 { resize_bytes(cx, pushes.len()) } else { 0 };
        pushes.iter().map(each).sum::<u64>() + pushes.len() as u64 * (groups + 2) * PAIR_BYTES + resize
    })
}

/// Admits all pushes of a request or none, and returns the admitted bytes. The resend of a stored push always succeeds.
pub(super) fn admit_growth(cx: &Staging<'_>, pushes: &[PushGroup]) -> Result<u64, Interrupt> {
    if let Some(bytes) = admit_if_ample(cx, pushes) {
        return Ok(bytes);
    }
    let (mut bytes, mut partitions, mut lookups) = (0, 0, Vec::new());
    let mut new_queues = HashSet::new();
    for push in pushes {
        let mut plan = plan_push(cx, push);
        lookups.append(&mut plan.asked);
        if plan.idle() {
            continue;
        }
        let queue = cx.state.queue_named(&push.queue);
        if queue.is_none() && new_queues.insert(&push.queue) {
            bytes += queue_bytes(2 * push.queue.len());
        }
        let groups = queue.map_or(0, |queue| queue.groups.len() as u64);
        bytes += run_bytes(plan.size().messages) + groups * PAIR_BYTES;
        if plan.creates_partition() {
            partitions += 1;
            // As in the reserve: one more group, and a first one.
            bytes += partition_bytes(&push.partition) + (1 + u64::from(groups == 0)) * PAIR_BYTES;
        }
    }
    if !lookups.is_empty() {
        return Err(Wait::Index(lookups).into());
    }
    cx.admit_copy(bytes, resize_bytes(cx, partitions))?;
    cx.admit_memory(bytes)?;
    Ok(bytes)
}

/// What so many new partitions add to the reserve for growing the table.
fn resize_bytes(cx: &Staging<'_>, partitions: usize) -> u64 {
    cx.state.resize_bytes(partitions) - cx.state.resize_bytes(0)
}
