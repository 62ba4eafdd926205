//! Gives a consumer group without a stated start the earlier messages that another group has not finished (ADR 111).
//!
//! The first group of a queue starts at the first message. A later one starts at its arrival, and gets a cursor further
//! back in each partition with unfinished messages. That can take several commits. Until the last, the group is stored as
//! *starting*: it claims nothing, and its next pop continues the work, also after a crash.

use comb_storage::format::delta::{Cause, CursorState, Delta, StartPolicy};
use comb_storage::index::Lookup;
use comb_storage::types::{GroupId, Offset};

use super::Dispatcher;
use super::claim::PopStop;
use super::groups::def;
use super::ready::deferred::SLICE;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::consumers::Consumer;
use crate::state::journal::DELTA_BYTES;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Group, Partition, Queue, State};

/// Whether a queue has a group whose positions are decided.
pub(super) fn has_started_group(state: &State, queue: &Queue) -> bool {
    queue.groups.values().any(|id| state.groups().get(id).is_some_and(|group| !group.is_starting()))
}

/// The first message that another group needs, if a starting group would otherwise skip it.
fn unfinished_from(state: &State, partition: &Partition, group: &Group) -> Result<Option<Offset>, Lookup> {
    let Some(queue) = state.queues().get(&group.queue) else { return Ok(None) };
    if state.cursor((partition.id, group.id)).is_some() {
        return Ok(None);
    }
    let is_starting = |id| state.groups().get(&id).is_some_and(Group::is_starting);
    let mut lowest = partition.next;
    for other in state.consumers(queue).filter(|other| !other.id().is_some_and(is_starting)) {
        lowest = lowest.min(state.position(partition, other)?.next);
    }
    let is_skipped =
        lowest < partition.next && lowest < state.position(partition, Consumer::Registered(group.id))?.next;
    Ok(is_skipped.then_some(lowest))
}

impl Dispatcher {
    /// Decides the remaining positions of a group that is starting.
    #[cold]
    pub(super) fn finish_start(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: GroupId,
    ) -> Result<(), PopStop> {
        let Some(group) = cx.state.groups().get(&id).cloned() else { return Ok(()) };
        let mut start = group.start;
        if cx.state.queues().get(&group.queue).is_some_and(|queue| has_started_group(cx.state, queue)) {
            let known = self.starting.remove(&id);
            let mut walk =
                known.unwrap_or_else(|| PartitionWalk::ascending(cx.state.maybe_unfinished(group.queue)));
            if let Err(stop) = self.take_backlog(cx, keeper, &group, &mut walk) {
                self.starting.retain(|id, _| cx.state.groups().contains_key(id));
                self.starting.insert(id, walk);
                return Err(stop);
            }
        } else {
            self.starting.remove(&id);
            start = StartPolicy::All; // the other groups were deleted meanwhile
        }
        cx.room(DELTA_BYTES + group.name.len() as u64)?;
        let created = if group.is_starting() { cx.stamp() } else { group.created };
        cx.stage(&Delta::Group(def(&group, id, start, false, created)));
        if start != group.start {
            self.scan_group(cx, keeper, group.queue, id);
        }
        Ok(())
    }

    fn take_backlog(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        group: &Group,
        walk: &mut PartitionWalk,
    ) -> Result<(), PopStop> {
        let groups = cx.state.queues().get(&group.queue).map_or(1, |queue| queue.groups.len());
        for _ in 0..(2 * SLICE).div_ceil(groups) {
            let Some(id) = walk.load(cx.state).map_err(PopStop::Later)? else {
                // The record that ends the start must fit too, or the next step would walk again.
                return Ok(cx.room(DELTA_BYTES + group.name.len() as u64)?);
            };
            let next = cx.state.loaded(id).map_or(Ok(None), |it| unfinished_from(cx.state, it, group));
            if let Some(next) = next.map_err(|lookup| PopStop::Later(Wait::Index(vec![lookup])))? {
                cx.room(DELTA_BYTES)?;
                cx.stage_cursor((id, group.id), Cause::Seek, CursorState { next, ..CursorState::default() });
                self.reevaluate(cx, keeper, id, group.id);
            }
            walk.advance();
        }
        Err(PopStop::Later(Wait::Yield))
    }
}
