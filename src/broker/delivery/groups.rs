//! An operator's changes to a consumer group: setting its start position, seeking and deleting.
//!
//! A change can affect many queues and partitions, so it runs over several steps, in three phases. It first collects
//! its *targets*, which are the groups or cursors to change. It then checks all of them, so that a rejected change has
//! modified none. Finally it stages the records target by target, and resumes after a wait if the open group commit is
//! full. The response is sent when all records are durable.
//!
//! - A seek clears the cursor's lease, attempts and used retries, so earlier deliveries no longer count. A seek of a whole
//!   queue also ends a start in the future, which would otherwise still apply to new partitions.
//! - A deletion removes all cursors of the group with one record per queue. A group that has dead letters is *retired*
//!   instead: it can no longer pop, and it is removed with its last dead letter.
//!
//! Messages and dead letters are never changed here.

use comb_storage::format::attribute::GroupControls;
use comb_storage::format::delta::{Cause, CursorState, Delta, GroupDef, StartPolicy};
use comb_storage::format::table::IdSet;
use comb_storage::types::{GroupId, Offset, QueueId, WallTime};

use super::Dispatcher;
use super::subscriptions::{resubscribe, unsubscribe};
use crate::evidence::EvidenceKeeper;
use crate::evidence::catalog::room_to_hand_on;
use crate::evidence::contracts::{end_operations, hand_contract_on};
use crate::evidence::follow::skip_to;
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, GroupChange, GroupReply, SeekTo};
use crate::query::reads::times::first_from;
use crate::staging::Staging;
use crate::state::consumers::Consumer;
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::store::counts::Position;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Group, State};

/// Maximum number of cursors that one step counts. Each takes about 100 ns.
const CURSORS_PER_STEP: usize = 1024;

/// If a queue has more partitions than this, counting a group's cursors in it begins in a step of its own.
const INLINE_PARTITIONS: u64 = 16;

/// Maximum number of groups or cursors that one step checks or changes before it yields.
const TARGETS_PER_STEP: usize = 128;

/// Maximum number of consumer groups whose name one step compares while it searches for targets.
const GATHERED_PER_STEP: usize = 4096;

/// A change to a consumer group and its progress, which is kept between the steps of the task.
#[derive(Debug)]
pub struct GroupWork {
    pub(crate) change: GroupChange,
    /// The targets that remain to be changed. It is `None` until all targets have been collected.
    left: Option<Vec<ChangeTarget>>,
    /// The targets that have been collected so far. They move to `left` when the search is complete.
    gathered: Vec<ChangeTarget>,
    /// Positions in the group table below this remain to be searched.
    unsearched: usize,
    /// The number of leading entries of `left` that have been checked.
    checked: usize,
    /// Whether all checks have passed, so that staging has begun.
    is_decided: bool,
    reply: GroupReply,
    /// In a seek to a time, the offset at which the search resumes in the current partition.
    walked: Offset,
    /// The partitions that remain to be visited for the current target.
    partitions: Option<PartitionWalk>,
    /// The partitions in which a seek moves the cursor.
    sought: IdSet,
}

/// A consumer group, or its cursors, to which a [`GroupChange`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ChangeTarget {
    Group(GroupId),
    /// The group's cursors in the partitions of `GroupWork::sought`.
    Cursors(GroupId),
}

impl GroupWork {
    /// Creates the task for a change.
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
    /// Runs one step of a change to a consumer group.
    pub(crate) fn change_groups(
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

    /// Checks the next target or, once all are checked, changes the next one. Returns `false` if no target is left.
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
                    cx.state.ledger().contract(*group).map_or(cx.in_memory(partitions), |_| partitions);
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

    /// Collects the targets of a change. A seek registers its consumer group in the queue if necessary.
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
                    (_, Some(group)) if partition.is_none() => vec![ChangeTarget::Cursors(group)],
                    _ if work.sought.is_empty() => Vec::new(),
                    (_, Some(group)) => vec![ChangeTarget::Cursors(group)],
                    (queue, None) => {
                        vec![ChangeTarget::Cursors(self.register_at(
                            cx,
                            keeper,
                            queue,
                            group,
                            StartPolicy::All,
                        )?)]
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
        // Walking from the end visits every group at least once, even if the table changes (see `state::Table`).
        let end = work.unsearched.min(cx.state.groups().len());
        work.unsearched = end.saturating_sub(GATHERED_PER_STEP);
        let slice = (work.unsearched..end).rev().filter_map(|position| cx.state.groups().get_index(position));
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
        let group = cx.state.next_group();
        cx.stage(&Delta::Group(GroupDef::new(group, queue, name, start, created)));
        self.scan_group(cx, keeper, queue, group);
        Ok(group)
    }

    /// Applies the change to a target, or to its next partition in a seek. Returns whether the target is finished.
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
                self.starting.remove(&id);
                Ok(true)
            }
            (GroupChange::Delete { forget, .. }, ChangeTarget::Group(id)) => {
                cx.recheck_contract_owner(id)?;
                end_operations(cx, &[id], true)?; // operations may have opened since the check
                self.delete_group(cx, keeper, id, *forget)?;
                Ok(true)
            }
            (GroupChange::Seek { to, skip, partition, .. }, ChangeTarget::Cursors(group)) => {
                if *skip {
                    cx.recheck_contract_owner(group)?;
                }
                if work.partitions.is_none() && partition.is_none() {
                    end_future_start(cx, group, *to)?;
                }
                // The walk is ascending, so that the partitions enter the ready list in the order of their ids.
                let walk = work
                    .partitions
                    .get_or_insert_with(|| PartitionWalk::ascending(std::mem::take(&mut work.sought)));
                let Some(partition) = walk.load(cx.state)? else { return Ok(true) };
                // Under a contract, messages that arrived after the check are not skipped unless `skip` is set.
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

    /// Deletes a consumer group and all its cursors with one record. Unless `forget` is set, the group is then
    /// registered again under a new id, with the same start position and contract.
    fn delete_group(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        id: GroupId,
        forget: bool,
    ) -> Result<(), Wait> {
        let Some(group) = cx.state.groups().get(&id).cloned() else { return Ok(()) };
        group_room(cx, 3, &group.name)?;
        room_to_hand_on(cx, id, 3 * (DELTA_BYTES + group.name.len() as u64))?;
        let contract = cx.state.ledger().contract(id).cloned();
        if group.letters > 0 {
            cx.stage(&Delta::Group(def(&group, id, group.start, true, group.created)));
        } else {
            cx.stage(&Delta::GroupDeleted(id));
        }
        if forget {
            cx.remove_attribute::<GroupControls>(GroupControls::key(group.queue, &group.name));
            resubscribe(cx, &group.name, group.queue);
            self.reject_stale_polls(cx, group.queue);
        } else {
            let (fresh, created) = (cx.state.next_group(), cx.stamp());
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

/// Does the part of a target's check that visits its partitions: it looks for messages that a seek must not skip, or
/// counts the cursors that a deletion removes. Returns whether that is complete.
fn check_target(state: &mut State, work: &mut GroupWork, target: ChangeTarget) -> Result<bool, Interrupt> {
    match (&work.change, target) {
        (GroupChange::Seek { to, skip: false, .. }, ChangeTarget::Cursors(group))
            if state.ledger().contract(group).is_some() =>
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

/// Rejects a change of the start position, or a deletion, if the contract of one of the groups forbids it. Seeks were
/// already checked by `check_target`.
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
            let mut contracted = groups.filter(|id| cx.state.ledger().contract(*id).is_some());
            let later = contracted.find_map(|id| {
                let group = cx.state.groups().get(&id)?;
                let begins_later = match group.start {
                    StartPolicy::All => *start > WallTime(0),
                    StartPolicy::From(time) => *start > time,
                };
                begins_later.then_some(group.queue)
            });
            let Some(queue) = later.and_then(|queue| cx.state.queues().get(&queue)) else {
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

/// Sets a consumer group's start position. It applies only to partitions in which the group has no cursor yet.
fn subscribe(cx: &mut Staging<'_>, id: GroupId, time: WallTime, reply: &mut GroupReply) -> Result<(), Wait> {
    let Some(group) = cx.state.groups().get(&id).cloned() else { return Ok(()) };
    group_room(cx, 1, &group.name)?;
    let created = if group.is_starting() { cx.stamp() } else { group.created };
    cx.stage(&Delta::Group(def(&group, id, StartPolicy::From(time), false, created)));
    reply.changed += 1;
    Ok(())
}

/// Moves a group's start back to the target of its seek, if that start is in the future.
fn end_future_start(cx: &mut Staging<'_>, id: GroupId, to: SeekTo) -> Result<(), Wait> {
    let now = cx.wall_of(cx.now);
    let time = if let SeekTo::Time(time) = to { time } else { now };
    let is_later = |it: &Group| matches!(it.start, StartPolicy::From(start) if start > now.max(time));
    if cx.state.groups().get(&id).is_some_and(is_later) {
        subscribe(cx, id, time, &mut GroupReply::default())?;
    }
    Ok(())
}

/// Counts the cursors of a consumer group that is being deleted, for the response. It yields after each slice.
fn count_cursors(state: &mut State, id: GroupId, work: &mut GroupWork) -> Result<(), Wait> {
    let Some(queue) = state.groups().get(&id).map(|group| group.queue) else { return Ok(()) };
    let is_first = work.partitions.is_none();
    let walk = work.partitions.get_or_insert_with(|| {
        let stored = state.stored_sum(queue, Position::Of(Consumer::Registered(id))).cursors;
        work.reply.changed = work.reply.changed.saturating_add(stored.try_into().unwrap_or(u32::MAX));
        PartitionWalk::descending(state.uncounted(queue))
    });
    for _ in 0..if is_first && walk.len() > INLINE_PARTITIONS { 0 } else { CURSORS_PER_STEP } {
        let Some(partition) = walk.try_load(state)? else { return Ok(()) };
        work.reply.changed =
            work.reply.changed.saturating_add(state.resident_cursor((partition, id)).is_some().into());
        walk.advance();
    }
    Err(Wait::Yield)
}

/// Returns the offset to which a seek moves a cursor, and the number of messages that it would skip without the
/// evidence that the group's contract requires.
fn seek_offset(
    state: &State,
    (partition, group): CursorKey,
    to: SeekTo,
    skip: bool,
    walked: &mut Offset,
) -> Result<(Offset, u64), Interrupt> {
    let Some(known) = state.loaded(partition) else { return Ok((Offset(0), 0)) };
    let next = match to {
        SeekTo::End => known.next,
        SeekTo::Time(time) => first_from(state, known, time, walked)?.max(known.start),
    };
    if !skip
        && state.ledger().contract(group).is_some()
        && let Some(group) = state.groups().get(&group)
    {
        let at = state.cursor_or_seed(known, group)?.next;
        return Ok((next, next.0.saturating_sub(at.0)));
    }
    Ok((next, 0))
}

pub(crate) fn seek(
    cx: &mut Staging<'_>,
    (partition, group): CursorKey,
    next: Offset,
    skip: bool,
    reply: &mut GroupReply,
) -> Result<(), Wait> {
    let Some((queue, start)) = cx.state.loaded(partition).map(|known| (known.queue, known.start)) else {
        return Ok(());
    };
    if cx.state.groups().get(&group).is_none_or(|group| group.queue != queue) {
        return Ok(()); // the group was deleted while the task waited
    }
    let next = skip_to(cx, (partition, group), next, skip)?.max(start);
    group_room(cx, 1, "")?;
    let state = CursorState { next, ..CursorState::default() };
    cx.stage_cursor((partition, group), Cause::Seek, state);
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
