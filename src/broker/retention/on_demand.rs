//! Expiry at the moment of a read, so that results do not depend on when the sweep last ran.

use super::{Cutoffs, NoRoom, RUNS_PER_LOOK, Stop, is_swept, walk};
use crate::broker::core::{Block, Core};
use crate::broker::journal::{DELTA_BYTES, Journal};
use crate::broker::state::{Partition, Queue};
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta};
use crate::index::Lookup;
use crate::meters::Event;
use crate::types::{GroupId, LogTime, Offset, PartitionId};

impl<J: Journal> Core<J> {
    /// Messages of the partition that were logged before this time have expired, whether consumed or not.
    fn expiry_cutoff(&self, partition: &Partition) -> Option<LogTime> {
        let is_limited = self.retention.limited.contains(&partition.queue) && is_swept(partition);
        let queue = is_limited.then(|| self.state.queues.get(&partition.queue))??;
        Cutoffs::of(&self.state, queue, self.now).all
    }

    /// A time by which a message will have expired, if its queue limits the age of messages.
    pub(in crate::broker) fn expired_by(&self, id: PartitionId, offset: Offset) -> Option<LogTime> {
        let partition = self.state.partitions.get(&id).filter(|partition| is_swept(partition))?;
        let max_age = Cutoffs::of(&self.state, self.state.queues.get(&partition.queue)?, self.now).max_age?;
        let run = self.state.runs(partition, offset.max(partition.start)).next().and_then(Result::ok);
        Some(run.map_or(partition.last_logged, |run| run.logged).plus_seconds(max_age.into()).plus_us(1))
    }

    /// The end of the expired messages that start at `from`. More may follow, unless the result is `from`.
    fn expired_from(&self, partition: &Partition, from: Offset, cutoff: LogTime) -> Result<Offset, Lookup> {
        if partition.last_logged < cutoff {
            return Ok(partition.next.max(from));
        }
        if matches!(self.state.runs(partition, from).next(), Some(Ok(run)) if run.logged >= cutoff) {
            return Ok(from);
        }
        match walk(&self.state, partition, from, cutoff, partition.next, &mut { RUNS_PER_LOOK }) {
            (end, Stop::Ask(lookup)) if end == from => Err(lookup),
            (end, _) => Ok(end),
        }
    }

    /// The first offset that has not expired, as far as the index in memory shows.
    pub(in crate::broker) fn first_unexpired(&self, partition: &Partition) -> Offset {
        let end =
            self.expiry_cutoff(partition).map(|cutoff| self.expired_from(partition, partition.start, cutoff));
        end.and_then(Result::ok).unwrap_or(partition.start)
    }

    /// The first offset that a sweep would keep now, given `first_unexpired`: contracts can hold expired messages.
    pub(in crate::broker) fn first_kept(
        &self,
        queue: &Queue,
        partition: &Partition,
        unexpired: Offset,
    ) -> Offset {
        if unexpired > partition.start {
            self.expiry_limit(partition, queue, unexpired).0
        } else {
            partition.start
        }
    }

    /// Removes the expired messages of a partition before a read from `offset`.
    pub(in crate::broker) fn expire_before_read(
        &mut self,
        id: PartitionId,
        offset: Offset,
    ) -> Result<(), Block> {
        let Some(partition) = self.state.partitions.get(&id) else { return Ok(()) };
        let Some(cutoff) = self.expiry_cutoff(partition) else { return Ok(()) };
        let from = offset.max(partition.start);
        // If rows are missing, the read itself requests them and comes back here.
        match self.expired_from(partition, from, cutoff) {
            Ok(end) if end > from => {
                self.look_for_expired(id, end, None, &mut 0).map_err(|NoRoom| Block::Room)
            }
            _ => Ok(()),
        }
    }

    /// Disposes of expired messages at a group's cursor. Returns whether the partition has to be evaluated again.
    pub(in crate::broker) fn expire_before_claim(
        &mut self,
        id: PartitionId,
        group: GroupId,
    ) -> Result<bool, Block> {
        if self.retention.limited.is_empty() {
            return Ok(false);
        }
        let known = self.state.partitions.get(&id).zip(self.state.groups.get(&group));
        let Some((partition, consumer)) = known else { return Ok(false) };
        let Some(cutoff) = self.expiry_cutoff(partition) else { return Ok(false) };
        let queue = partition.queue;
        let is_undelayed = |queue: &Queue| queue.options.delayed_processing_seconds == 0;
        if consumer.conflating
            && partition.last_logged >= cutoff
            && self.state.audience_at(id, Offset(partition.next.0.saturating_sub(1))).is_none()
            && self.state.queues.get(&queue).is_some_and(is_undelayed)
        {
            return Ok(false); // it receives only the last message
        }
        let lookup = |lookup| Block::Index(vec![lookup]);
        let from = self.state.cursor_or_seed(partition, consumer).map_err(lookup)?.next;
        let end = self.expired_from(partition, from, cutoff).map_err(lookup)?;
        if end == from {
            return Ok(false);
        }
        self.look_for_expired(id, end, None, &mut 0).map_err(|NoRoom| Block::Room)?;
        let start = self.state.partitions.get(&id).map_or(end, |partition| partition.start);
        if start >= end || self.state.ledger.contract(group).is_some() {
            return Ok(start > from);
        }
        // Another group's contract holds the messages, so this group skips them.
        self.room(DELTA_BYTES).map_err(|_| Block::Room)?;
        let state = CursorState { next: end, ..CursorState::default() };
        self.stage(&Delta::Cursor(CursorDelta { partition: id, group, cause: Cause::Seek, state }));
        self.meters.count(&self.state, queue, &[(Event::ExpiredUnread, end.0 - start.max(from).0)]);
        Ok(true)
    }
}
