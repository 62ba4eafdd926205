//! Tasks for a partition with an unreadable message. `ShortenLease` lets a consumer group process the messages before
//! it, and `SeekOffset` lets an operator move the group past it.

use std::ops::RangeInclusive;

use comb_storage::format::delta::{Cause, Lease, StartPolicy};
use comb_storage::problems::Code;
use comb_storage::types::{LeaseId, Offset, PartitionId};

use super::Dispatcher;
use super::groups::seek;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::Interrupt;
use crate::protocol::{BrokerError, GroupReply};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::cursors::live_lease;
use crate::state::journal::DELTA_BYTES;

/// Limits a lease to the messages that can be delivered, so that acknowledging them releases it.
pub struct ShortenLease {
    pub lease: LeaseId,
    /// The last deliverable offset of each affected partition.
    pub last: Vec<(PartitionId, Offset)>,
}

impl Task for ShortenLease {
    type Output = ();
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), Interrupt> {
        while let Some(&(partition, end)) = self.last.last() {
            cx.room(DELTA_BYTES)?;
            let mut holders = cx.state.leased_cursors(self.lease).into_iter().flatten();
            if let Some(&(_, group)) =
                holders.find(|key| key.0 == partition && cx.state.groups().contains_key(&key.1))
                && let Some(mut state) = cx.state.resident_cursor((partition, group))
                && let Some(lease) = live_lease(&state, cx.now)
                && (state.next..lease.end).contains(&end)
            {
                state.lease = Some(Lease { end, ..lease });
                cx.stage_cursor((partition, group), Cause::Extend, state);
            }
            self.last.pop();
        }
        Ok(())
    }
}

/// Moves a consumer group's cursor in one partition to an offset.
pub struct SeekOffset {
    pub group: String,
    pub queue: String,
    pub partition: String,
    /// The next message to deliver.
    pub offset: Offset,
    /// Allows a consumer group with a contract to skip messages for which it has no evidence.
    pub skip: bool,
}

impl Task for SeekOffset {
    /// If the offset is out of range, the error is the range of valid offsets.
    type Output = Result<GroupReply, RangeInclusive<Offset>>;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (dispatcher, keeper): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        let state = &*cx.state;
        let Some(queue) = state.queue_named(&self.queue) else { return Ok(Ok(GroupReply::default())) };
        let mut reply = GroupReply { queue_known: true, ..GroupReply::default() };
        let Some(partition) = state.partition_named(queue, &self.partition)? else {
            return Ok(Ok(reply));
        };
        let valid = partition.start..=partition.next;
        if !valid.contains(&self.offset) {
            return Ok(Err(valid));
        }
        let group = queue.groups.get(self.group.as_str()).and_then(|id| state.groups().get(id));
        if let Some(group) = group.filter(|group| !self.skip && state.ledger().contract(group.id).is_some()) {
            let messages = self.offset.0.saturating_sub(state.cursor_or_seed(partition, group)?.next.0);
            if messages > 0 {
                return Err(BrokerError::SkipsMessages { messages }.into());
            }
        }
        let (queue, partition) = (queue.id, partition.id);
        let group = match group {
            Some(group) => group.id,
            None => {
                cx.state.check_group_name(&self.queue, &self.group)?;
                dispatcher.register_at(cx, keeper, queue, &self.group, StartPolicy::All)?
            }
        };
        seek(cx, (partition, group), self.offset, self.skip, &mut reply)?;
        // A group that still waits at a lost message reports that again.
        cx.meters.all.problems.clear(Code::UnreadableMessage);
        Ok(Ok(reply))
    }
}
