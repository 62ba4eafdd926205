//! Predicts whether segments stay long enough for their compression to pay.

use comb_storage::engine::Machine;
use comb_storage::engine::compression::{Outlook, Outlooks};
use comb_storage::types::{FileNumber, LogTime, QueueOptions};

use crate::state::State;

/// Messages that expire within this many seconds are not worth compressing.
const SOON_SECONDS: u64 = 120;

pub(crate) fn outlooks(state: &State, now: LogTime, segments: &[FileNumber]) -> Outlooks {
    // Nothing in memory says which queues a segment has, so the longest retention counts.
    let retention = state
        .queues()
        .values()
        .try_fold(0, |longest, queue| Some(retention_seconds(&queue.options)?.max(longest)));
    let outlook = |number: FileNumber| {
        let (_, segment) =
            state.index().segment_from(number).filter(|(found, it)| *found == number && it.is_indexed())?;
        let later = state.index().segment_from(number.next());
        let is_left = state.is_dropped(number.next())
            || later.is_some_and(|(later, _)| state.index().runs_of(later) > 0);
        let expiry = retention.map(|seconds| segment.last_logged().plus_seconds(seconds));
        let is_leaving = segment.useful_bytes() * super::space::SPARSE < segment.packed_bytes()
            || expiry.is_some_and(|expiry| expiry <= now.plus_seconds(SOON_SECONDS));
        is_left.then_some(if is_leaving { Outlook::Leaving } else { Outlook::Staying })
    };
    segments
        .iter()
        .map(|number| (outlook(*number).unwrap_or(Outlook::Unsuitable), state.index().live(*number)))
        .collect()
}

/// The age at which every message of a queue is deleted.
fn retention_seconds(options: &QueueOptions) -> Option<u64> {
    (options.retention_enabled && options.retention_seconds > 0).then_some(options.retention_seconds.into())
}
