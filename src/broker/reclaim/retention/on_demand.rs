//! Expiry at the moment of a read, so that results do not depend on when the sweep last ran.

use comb_storage::format::delta::{Cause, CursorState};
use comb_storage::index::Lookup;
use comb_storage::meters::Event;
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId};

use super::{RUNS_PER_LOOK, Retention, Stop, walk};
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{NoRoom, Wait};
use crate::staging::Staging;
use crate::state::age::{Cutoffs, is_swept};
use crate::state::journal::DELTA_BYTES;
use crate::state::{Partition, Queue, State};

impl Retention {
    /// Messages of the partition that were logged before this time have expired, whether consumed or not.
    fn expiry_cutoff(&self, cx: &Staging<'_>, partition: &Partition) -> Option<LogTime> {
        let is_limited = self.limited.contains(&partition.queue) && is_swept(partition);
        let queue = is_limited.then(|| cx.state.queues().get(&partition.queue))??;
        Cutoffs::of(cx.state, queue, cx.now).all
    }

    /// The first offset that has not expired, as far as the index in memory shows.
    pub(crate) fn first_unexpired(&self, cx: &Staging<'_>, partition: &Partition) -> Offset {
        let Some(cutoff) = self.expiry_cutoff(cx, partition) else { return partition.start };
        let end = expired_from(cx.state, partition, partition.start, cutoff).unwrap_or(partition.start);
        if end > partition.start {
            let last = cx.state.runs(partition, Offset(end.0 - 1)).next().and_then(Result::ok);
            let logged = last.map_or(partition.last_logged, |run| run.logged);
            let expired_for_us = cutoff.0.saturating_sub(logged.0 + 1);
            cx.state.age.note_passed(LogTime(cx.now.0.saturating_sub(expired_for_us)));
        }
        end
    }

    /// Removes the expired messages of a partition before a read from `offset`.
    pub(crate) fn expire_before_read(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: PartitionId,
        offset: Offset,
    ) -> Result<(), Wait> {
        let Some(partition) = cx.state.loaded(id) else { return Ok(()) };
        let Some(cutoff) = self.expiry_cutoff(cx, partition) else { return Ok(()) };
        let from = offset.max(partition.start);
        // If rows are missing, the read itself requests them and comes back here.
        match expired_from(cx.state, partition, from, cutoff) {
            Ok(end) if end > from => {
                self.look_for_expired(cx, keeper, id, end, None, &mut 0).map_err(|NoRoom| Wait::Room)
            }
            _ => Ok(()),
        }
    }

    /// Disposes of expired messages at a group's cursor. Returns whether the partition has to be evaluated again.
    pub(crate) fn expire_before_claim(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: PartitionId,
        group: GroupId,
    ) -> Result<bool, Wait> {
        if self.limited.is_empty() {
            return Ok(false);
        }
        let known = cx.state.loaded(id).zip(cx.state.groups().get(&group));
        let Some((partition, consumer)) = known else { return Ok(false) };
        let Some(cutoff) = self.expiry_cutoff(cx, partition) else { return Ok(false) };
        let queue = partition.queue;
        let is_undelayed = |queue: &Queue| queue.options.delayed_processing_seconds == 0;
        if consumer.conflating
            && partition.last_logged >= cutoff
            && cx.state.audience_at(id, Offset(partition.next.0.saturating_sub(1))).is_none()
            && cx.state.queues().get(&queue).is_some_and(is_undelayed)
        {
            return Ok(false); // it receives only the last message
        }
        let lookup = |lookup| Wait::Index(vec![lookup]);
        let from = cx.state.cursor_or_seed(partition, consumer).map_err(lookup)?.next;
        let end = expired_from(cx.state, partition, from, cutoff).map_err(lookup)?;
        if end == from {
            return Ok(false);
        }
        self.look_for_expired(cx, keeper, id, end, None, &mut 0).map_err(|NoRoom| Wait::Room)?;
        let start = cx.state.loaded(id).map_or(end, |partition| partition.start);
        if start >= end || cx.state.ledger().contract(group).is_some() {
            return Ok(start > from);
        }
        // Another group's contract holds the messages, so this group skips them.
        cx.room(DELTA_BYTES).map_err(|_| Wait::Room)?;
        let state = CursorState { next: end, ..CursorState::default() };
        cx.stage_cursor((id, group), Cause::Seek, state);
        cx.meters.count(cx.state, queue, &[(Event::ExpiredUnread, end.0 - start.max(from).0)]);
        Ok(true)
    }
}

/// The end of the expired messages that start at `from`. More may follow, unless the result is `from`.
fn expired_from(
    state: &State,
    partition: &Partition,
    from: Offset,
    cutoff: LogTime,
) -> Result<Offset, Lookup> {
    if partition.last_logged < cutoff {
        return Ok(partition.next.max(from));
    }
    if matches!(state.runs(partition, from).next(), Some(Ok(run)) if run.logged >= cutoff) {
        return Ok(from);
    }
    match walk(state, partition, from, cutoff, partition.next, &mut { RUNS_PER_LOOK }) {
        (end, Stop::Ask(lookup)) if end == from => Err(lookup),
        (end, _) => Ok(end),
    }
}

/// The first offset that a sweep would keep now, given `first_unexpired`: contracts can hold expired messages.
pub(crate) fn first_kept(
    cx: &Staging<'_>,
    keeper: &EvidenceKeeper,
    queue: &Queue,
    partition: &Partition,
    unexpired: Offset,
) -> Offset {
    if unexpired > partition.start {
        keeper.expiry_limit(cx, partition, queue, unexpired).0
    } else {
        partition.start
    }
}
