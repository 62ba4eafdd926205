//! Consumer groups as an operator handles them: where they begin, moved, deleted.
//!
//! Purpose: change a group over all its queues and partitions, a record at a time, going on where room ran out.
//!
//! Invariants:
//! - A moved cursor forgets its lease, attempts and spent retries: what was delivered before does not count for it.
//! - Deleting forgets every cursor in one record per queue. A group with dead letters is retired: nobody pops with it,
//!   and it is forgotten with its last dead letter.
//! - Nothing is staged before everything was looked at: a change that is refused did nothing. Once it is decided it goes
//!   through, whatever happens while it waits.
//! - The answer comes when all of it is durable.
//!
//! Must not: touch dead letters or messages.

use super::Dispatcher;
use super::subscriptions::{resubscribe, unsubscribe};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::evidence::catalog::room_to_hand_on;
use crate::broker::evidence::contracts::{end_operations, hand_contract_on};
use crate::broker::evidence::follow::skip_to;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{BrokerError, GroupChange, GroupReply, SeekTo};
use crate::broker::query::reads::times::first_from;
use crate::broker::staging::Staging;
use crate::broker::state::consumers::Consumer;
use crate::broker::state::cursors::CursorKey;
use crate::broker::state::journal::DELTA_BYTES;
use crate::broker::state::store::counts::Position;
use crate::broker::state::store::walk::PartitionWalk;
use crate::broker::state::{Group, State};
use crate::format::attribute::controls::GroupControls;
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta, GroupDef, StartPolicy};
use crate::format::table::ids::IdSet;
use crate::types::{GroupId, Offset, QueueId, WallTime};

/// Cursors counted before others have their turn: about 100 ns each.
const CURSORS_PER_STEP: usize = 1024;

/// A queue with more partitions has a step of its own for that.
const INLINE_PARTITIONS: u64 = 16;

/// Records staged before others have their turn.
const TARGETS_PER_STEP: usize = 128;

/// Groups compared by name in one step.
const GATHERED_PER_STEP: usize = 4096;

/// A change being carried out.
#[derive(Debug)]
pub struct GroupWork {
    pub(in crate::broker) change: GroupChange,
    /// What is left to do; made at the first step.
    left: Option<Vec<ChangeTarget>>,
    /// Targets found so far, until they are complete and become `left`.
    gathered: Vec<ChangeTarget>,
    /// Positions in the group table below this remain to be searched.
    unsearched: usize,
    /// How much of it was looked at.
    checked: usize,
    /// Nothing speaks against it.
    is_decided: bool,
    reply: GroupReply,
    /// Where the search for a time goes on in the partition that is next.
    walked: Offset,
    /// Partitions of the queue that is being looked at.
    partitions: Option<PartitionWalk>,
    /// The partitions of a seek.
    sought: IdSet,
}

/// Something that is to be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ChangeTarget {
    Group(GroupId),
    /// Its cursors in the `sought` partitions.
    Cursors(GroupId),
}

impl GroupWork {
    /// Work for this change.
    #[must_use]
    pub fn new(change: GroupChange) -> GroupWork {
        GroupWork {
            change,
            left: None,
            gathered: Vec::new(),
            unsearched: usize::MAX,
            checked: 0,
            is_decided: false,
            reply: GroupReply::default(),
            walked: Offset(0),
            partitions: None,
            sought: IdSet::default(),
        }
    }
}

impl Dispatcher {
    /// Carries a change on.
    pub(in crate::broker) fn change_groups(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        work: &mut GroupWork,
    ) -> Result<GroupReply, Interrupt> {
        if work.left.is_none() {
            if let GroupChange::Seek { group, queue, .. } = &work.change
                && let Some(queue) =
                    cx.state.queue_named(queue).filter(|queue| !queue.groups.contains_key(group.as_str()))
            {
                cx.admit_group(queue.id, group, true)?;
            }
            work.left = Some(self.group_targets(cx, keeper, work)?);
        }
        for _ in 0..TARGETS_PER_STEP {
            if !self.advance_change(cx, keeper, work)? {
                return Ok(work.reply);
            }
        }
        Err(Wait::Yield.into())
    }

    /// Looks at one target, or changes one if all were looked at; whether there was any.
    fn advance_change(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        work: &mut GroupWork,
    ) -> Result<bool, Interrupt> {
        let left = work.left.as_deref().unwrap_or_default();
        if let Some(target) = left.get(work.checked).copied() {
            work.checked += usize::from(check_target(cx.state, work, target)?);
            return Ok(true);
        }
        if !work.is_decided {
            reject_unproven(cx, &work.change, left)?;
            if let (GroupChange::Seek { to: SeekTo::Time(_), .. }, Some(ChangeTarget::Cursors(group))) =
                (&work.change, left.first())
            {
                let partitions = work.sought.len();
                // Under a contract, a rewound partition stays in memory.
                let partitions =
                    cx.state.ledger.contract(*group).map_or(cx.in_memory(partitions), |_| partitions);
                cx.admit_rewind(partitions.saturating_sub(self.pending_for(*group) as u64))?;
            }
            if let GroupChange::Delete { group, queue: None, forget: true, .. } = &work.change
                && cx.scope().is_none()
            {
                group_room(cx, 1, "")?;
                unsubscribe(cx, group);
            }
            if let GroupChange::Delete { group, queue: Some(queue), forget: true, .. } = &work.change {
                self.unsubscribe_from(cx, keeper, group, queue)
                    .map_err(|_| Interrupt::Blocked(Wait::Room))?;
            }
            work.is_decided = true;
        }
        let Some(target) = left.last().copied() else { return Ok(false) };
        if self.change_target(cx, keeper, work, target)? {
            work.left.as_mut().map(Vec::pop);
        }
        Ok(true)
    }

    /// What a change is about. A group that is to be moved in a queue where it is not known is registered.
    fn group_targets(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        work: &mut GroupWork,
    ) -> Result<Vec<ChangeTarget>, Wait> {
        let reply = &mut work.reply;
        let (name, queue) = match &work.change {
            GroupChange::Subscribe { group, .. } => (group, None),
            GroupChange::Delete { group, queue, .. } => (group, queue.as_deref()),
            GroupChange::Seek { group, queue, partition, .. } => {
                let Some(queue) = cx.state.queue_named(queue) else { return Ok(Vec::new()) };
                reply.queue_known = true;
                work.sought = match partition {
                    Some(name) => {
                        cx.state.partition_named(queue, name)?.map(|it| it.id).into_iter().collect()
                    }
                    None => queue.partitions.ids().clone(),
                };
                return Ok(match (queue.id, queue.groups.get(group.as_str()).copied()) {
                    _ if work.sought.is_empty() => Vec::new(),
                    (_, Some(group)) => vec![ChangeTarget::Cursors(group)],
                    (queue, None) => {
                        vec![ChangeTarget::Cursors(self.register_at_first(cx, keeper, queue, group)?)]
                    }
                });
            }
        };
        if let Some(queue) = queue {
            let known = cx.state.queue_named(queue);
            reply.queue_known = known.is_some();
            let group = known.and_then(|queue| queue.groups.get(name.as_str()).copied());
            return Ok(group.map(ChangeTarget::Group).into_iter().collect());
        }
        // A downward walk meets every group at least once while the table changes (`state::Table`).
        let end = work.unsearched.min(cx.state.groups.len());
        work.unsearched = end.saturating_sub(GATHERED_PER_STEP);
        let slice = (work.unsearched..end).rev().filter_map(|position| cx.state.groups.get_index(position));
        work.gathered.extend(
            slice
                .filter(|(_, known)| *known.name == **name && cx.sees_queue(known.queue))
                .map(|(id, _)| ChangeTarget::Group(*id)),
        );
        if work.unsearched > 0 {
            return Err(Wait::Yield);
        }
        work.gathered.sort_unstable();
        work.gathered.dedup();
        Ok(std::mem::take(&mut work.gathered))
    }

    /// Registers a group that begins at the first message: nobody asked to skip anything.
    pub(super) fn register_at_first(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        name: &str,
    ) -> Result<GroupId, Wait> {
        self.register_at(cx, keeper, queue, name, StartPolicy::All)
    }

    /// Registers a group with this start position.
    pub(super) fn register_at(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        queue: QueueId,
        name: &str,
        start: StartPolicy,
    ) -> Result<GroupId, Wait> {
        group_room(cx, 1, name)?;
        let created = cx.stamp();
        let group = cx.state.next_group;
        cx.stage(&Delta::Group(GroupDef::new(group, queue, name, start, created)));
        self.scan_group(cx, keeper, queue, group);
        Ok(group)
    }

    /// Returns whether the target is done.
    fn change_target(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        work: &mut GroupWork,
        target: ChangeTarget,
    ) -> Result<bool, Interrupt> {
        let (change, reply) = (&work.change, &mut work.reply);
        match (change, target) {
            (GroupChange::Subscribe { start, .. }, ChangeTarget::Group(id)) => {
                subscribe(cx, id, *start, reply)?;
                Ok(true)
            }
            (GroupChange::Delete { forget, .. }, ChangeTarget::Group(id)) => {
                cx.recheck_contract_owner(id)?;
                end_operations(cx, &[id], true)?; // those that were opened since it was decided
                self.delete_group(cx, keeper, id, *forget)?;
                Ok(true)
            }
            (GroupChange::Seek { to, skip, .. }, ChangeTarget::Cursors(group)) => {
                if *skip {
                    cx.recheck_contract_owner(group)?;
                }
                // In this order, partitions become claimable by their ids.
                let walk = work
                    .partitions
                    .get_or_insert_with(|| PartitionWalk::ascending(std::mem::take(&mut work.sought)));
                let Some(partition) = walk.load(cx.state)? else { return Ok(true) };
                // Messages that arrived since the check are not skipped.
                let (next, unproven) =
                    seek_offset(cx.state, (partition, group), *to, *skip, &mut work.walked)?;
                seek(cx, (partition, group), Offset(next.0 - unproven), *skip, reply)?;
                walk.advance();
                work.walked = Offset(0);
                Ok(false)
            }
            (change, target) => unreachable!("{target:?} is no target of {change:?}"),
        }
    }

    /// All cursors of a group go with one record.
    fn delete_group(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: GroupId,
        forget: bool,
    ) -> Result<(), Wait> {
        let Some(group) = cx.state.groups.get(&id).cloned() else { return Ok(()) };
        group_room(cx, 3, &group.name)?;
        room_to_hand_on(cx, id, 3 * (DELTA_BYTES + group.name.len() as u64))?;
        let contract = cx.state.ledger.contract(id).cloned();
        if forget {
            self.deleted.remember(cx, id);
        }
        if group.letters > 0 {
            cx.stage(&Delta::Group(def(&group, id, group.start, true, group.created)));
        } else {
            cx.stage(&Delta::GroupDeleted(id));
        }
        if forget {
            cx.remove_attribute::<GroupControls>(GroupControls::key(group.queue, &group.name));
            resubscribe(cx, &group.name, group.queue);
        } else {
            let (fresh, created) = (cx.state.next_group, cx.stamp());
            cx.stage(&Delta::Group(def(&group, fresh, group.start, false, created)));
            if let Some(contract) = contract {
                hand_contract_on(cx, &contract, fresh);
            }
            self.scan_group(cx, keeper, group.queue, fresh);
        }
        Ok(())
    }
}

fn group_room(cx: &Staging<'_>, records: u64, name: &str) -> Result<(), Wait> {
    cx.room(records * (DELTA_BYTES + name.len() as u64)).map_err(|_| Wait::Room)
}

/// Finds out about a target what takes long. Returns whether that is complete.
fn check_target(state: &mut State, work: &mut GroupWork, target: ChangeTarget) -> Result<bool, Interrupt> {
    match (&work.change, target) {
        (GroupChange::Seek { to, skip: false, .. }, ChangeTarget::Cursors(group))
            if state.ledger.contract(group).is_some() =>
        {
            let walk = work.partitions.get_or_insert_with(|| PartitionWalk::descending(work.sought.clone()));
            if let Some(partition) = walk.load(state)? {
                if let (_, messages @ 1..) =
                    seek_offset(state, (partition, group), *to, false, &mut work.walked)?
                {
                    return Err(BrokerError::SkipsMessages { messages }.into());
                }
                walk.advance();
                work.walked = Offset(0);
                return Ok(false);
            }
        }
        (GroupChange::Delete { .. }, ChangeTarget::Group(id)) => count_cursors(state, id, work)?,
        _ => {}
    }
    work.partitions = None;
    Ok(true)
}

/// Refuses what a contract does not allow for one of these groups. Cursors were looked at one by one.
fn reject_unproven(
    cx: &mut Staging<'_>,
    change: &GroupChange,
    left: &[ChangeTarget],
) -> Result<(), Interrupt> {
    let groups = left.iter().filter_map(|target| match target {
        ChangeTarget::Group(id) => Some(*id),
        ChangeTarget::Cursors(_) => None,
    });
    match change {
        GroupChange::Subscribe { start, .. } => {
            let mut contracted = groups.filter(|id| cx.state.ledger.contract(*id).is_some());
            let later = contracted.find_map(|id| {
                let group = cx.state.groups.get(&id)?;
                let begins_later = match group.start {
                    StartPolicy::All => *start > WallTime(0),
                    StartPolicy::From(time) => *start > time,
                };
                begins_later.then_some(group.queue)
            });
            let Some(queue) = later.and_then(|queue| cx.state.queues.get(&queue)) else {
                return Ok(());
            };
            let error = BrokerError::BeginsLater { queue: queue.name.to_string() };
            Err(error.into())
        }
        GroupChange::Delete { force, .. } => {
            let groups: Vec<_> = groups.collect();
            groups.iter().try_for_each(|group| cx.recheck_contract_owner(*group))?;
            end_operations(cx, &groups, *force)
        }
        GroupChange::Seek { .. } => Ok(()),
    }
}

/// A group begins elsewhere in partitions that it has not met.
fn subscribe(cx: &mut Staging<'_>, id: GroupId, time: WallTime, reply: &mut GroupReply) -> Result<(), Wait> {
    let Some(group) = cx.state.groups.get(&id).cloned() else { return Ok(()) };
    group_room(cx, 1, &group.name)?;
    cx.stage(&Delta::Group(def(&group, id, StartPolicy::From(time), false, group.created)));
    reply.changed += 1;
    Ok(())
}

/// Counts the cursors of a group that is to go, step by step.
fn count_cursors(state: &mut State, id: GroupId, work: &mut GroupWork) -> Result<(), Wait> {
    let Some(queue) = state.groups.get(&id).map(|group| group.queue) else { return Ok(()) };
    let is_first = work.partitions.is_none();
    let walk = work.partitions.get_or_insert_with(|| {
        let stored = state.stored_sum(queue, Position::Of(Consumer::Registered(id))).cursors;
        work.reply.changed = work.reply.changed.saturating_add(stored.try_into().unwrap_or(u32::MAX));
        PartitionWalk::descending(state.uncounted(queue))
    });
    for _ in 0..if is_first && walk.len() > INLINE_PARTITIONS { 0 } else { CURSORS_PER_STEP } {
        let Some(partition) = walk.try_load(state)? else { return Ok(()) };
        work.reply.changed =
            work.reply.changed.saturating_add(state.cursor((partition, id)).is_some().into());
        walk.advance();
    }
    Err(Wait::Yield)
}

/// Where a cursor is to go, and how many messages it would pass without the evidence that its contract requires.
fn seek_offset(
    state: &State,
    (partition, group): CursorKey,
    to: SeekTo,
    skip: bool,
    walked: &mut Offset,
) -> Result<(Offset, u64), Interrupt> {
    let Some(known) = state.loaded(partition) else { return Ok((Offset(0), 0)) };
    let asked = |lookup| Interrupt::Blocked(Wait::Index(vec![lookup]));
    let next = match to {
        SeekTo::End => known.next,
        SeekTo::Time(time) => first_from(state, known, time, walked).map_err(asked)?.max(known.start),
    };
    if !skip
        && state.ledger.contract(group).is_some()
        && let Some(group) = state.groups.get(&group)
    {
        let at = state.cursor_or_seed(known, group).map_err(asked)?.next;
        return Ok((next, next.0.saturating_sub(at.0)));
    }
    Ok((next, 0))
}

pub(in crate::broker) fn seek(
    cx: &mut Staging<'_>,
    (partition, group): CursorKey,
    next: Offset,
    skip: bool,
    reply: &mut GroupReply,
) -> Result<(), Wait> {
    let Some((queue, start)) = cx.state.loaded(partition).map(|known| (known.queue, known.start)) else {
        return Ok(());
    };
    if cx.state.groups.get(&group).is_none_or(|group| group.queue != queue) {
        return Ok(()); // deleted while this waited
    }
    let next = skip_to(cx, (partition, group), next, skip)?.max(start);
    group_room(cx, 1, "")?;
    let state = CursorState { next, ..CursorState::default() };
    cx.stage(&Delta::Cursor(CursorDelta { partition, group, cause: Cause::Seek, state }));
    reply.changed += 1;
    Ok(())
}

pub(super) fn def(
    group: &Group,
    id: GroupId,
    start: StartPolicy,
    retired: bool,
    created: WallTime,
) -> GroupDef<'_> {
    let def = GroupDef::new(id, group.queue, &group.name, start, created);
    GroupDef { conflating: group.conflating, retired, ..def }
}
