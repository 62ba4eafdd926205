//! Reuses the buffers of pushes that spread over many partitions.
//!
//! Such a push needs four allocations per partition, all live at once, which is more than the allocator caches per
//! thread. Like the allocator's caches, this one belongs to the process, is bounded, and is emptied when the heap is
//! trimmed.

use comb_storage::sync::Mutex;

use crate::protocol::PushGroup;

/// The minimum number of partitions in a push for which reusing buffers is worthwhile.
pub const WIDE: usize = 4;

/// The maximum number of pushes whose buffers are kept.
const REQUESTS_MAX: usize = 32;

/// The buffers of a push with more partitions than this are freed.
const PARTITIONS_MAX: usize = 256;

/// A batch whose buffer of entries is larger than this is freed.
const ENTRY_BYTES_MAX: usize = 1024;

static SPARE: Mutex<Vec<Vec<PushGroup>>> = Mutex::new(Vec::new());

/// Returns the emptied batches of one earlier push, or an empty list if none are kept.
pub fn take() -> Vec<PushGroup> {
    SPARE.lock().pop().unwrap_or_default()
}

/// Returns up to `count` emptied batches, or an empty list if `count` is below [`WIDE`].
pub fn take_for(count: usize) -> Vec<PushGroup> {
    if count < WIDE {
        return Vec::new();
    }
    let (mut batches, mut spare) = (Vec::with_capacity(count), SPARE.lock());
    while let Some(list) = spare.last_mut().filter(|_| batches.len() < count) {
        batches.extend(list.drain(list.len().saturating_sub(count - batches.len())..));
        spare.pop_if(|list| list.is_empty());
    }
    batches
}

/// Keeps the buffers of a finished push.
pub fn give(mut batches: Vec<PushGroup>) {
    if !(WIDE..=PARTITIONS_MAX).contains(&batches.len()) {
        return;
    }
    batches.retain_mut(|PushGroup { queue, partition, entries, items, packed }| {
        queue.clear();
        partition.clear();
        entries.clear();
        items.clear();
        *packed = None;
        entries.capacity() <= ENTRY_BYTES_MAX && items.capacity() <= WIDE
    });
    let mut spare = SPARE.lock();
    if spare.len() < REQUESTS_MAX {
        spare.push(batches);
    }
}

/// Frees all buffers.
pub fn clear() {
    *SPARE.lock() = Vec::new();
}
