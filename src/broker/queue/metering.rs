//! Updates the metrics of pushes and transactions, for the daemon and for each queue.

use comb_storage::meters::Event;

use crate::protocol::{PushGroup, PushVerdict};
use crate::staging::Staging;

/// Counts one push request, and the messages of those batches that have verdicts.
pub(super) fn count_push(cx: &mut Staging<'_>, batches: &[PushGroup], verdicts: &[Vec<PushVerdict>]) {
    cx.meters.begin(Event::PushRequests);
    for (batch, verdicts) in batches.iter().zip(verdicts) {
        count_batch(cx, batch, verdicts, Some(Event::PushRequests));
    }
}

/// Counts the stored messages and the duplicates of a batch, and returns the number of duplicates. `request` is the
/// kind of request that the batch belongs to, which is counted once for each queue.
#[inline]
pub(super) fn count_batch(
    cx: &mut Staging<'_>,
    batch: &PushGroup,
    verdicts: &[PushVerdict],
    request: Option<Event>,
) -> u64 {
    let queue = cx.state.queue_named(&batch.queue).map(|queue| queue.id);
    let duplicates = verdicts.iter().filter(|verdict| verdict.duplicate).count() as u64;
    let stored = verdicts.len() as u64 - duplicates;
    let events = [(Event::PushMessages, stored), (Event::PushDuplicates, duplicates)];
    cx.meters.count_part(cx.state, queue, request, &events);
    duplicates
}
