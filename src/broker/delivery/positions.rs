//! Sets cursors to numeric offsets as part of a transaction.
//!
//! The transaction calls [`plan`] and [`admit`], which change nothing, and then [`stage`], which cannot fail. If the
//! consumer group has a contract, a position may not move its cursor further than the transaction's own acks do,
//! because that would skip messages without evidence.

use comb_storage::format::attribute::{Owner, PositionMetadata};
use comb_storage::format::delta::{Cause, CursorState, Delta, GroupDef, StartPolicy};
use comb_storage::index::Lookup;
use comb_storage::types::{GroupId, Offset, PartitionId, QueueId};
use hashbrown::HashMap;

use crate::protocol::BrokerError;
use crate::protocol::step::Wait;
use crate::staging::Staging;
use crate::state::cursors::CursorKey;
use crate::state::journal::DELTA_BYTES;
use crate::state::{Group, Partition};

/// Maximum size of a cursor record without a lease, plus the removal of the cursor's three attributes.
const CURSOR_BYTES: u64 = 192;

/// A transaction's request to set one cursor. A transaction names each cursor at most once.
pub struct CursorPosition {
    pub queue: String,
    pub group: String,
    pub partition: String,
    /// The next offset to deliver. `None` returns to the start of the group's subscription.
    pub next: Option<Offset>,
    pub metadata: Option<String>,
    /// If this position registers the group, the group skips the existing messages of all other partitions.
    pub only_new: bool,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum PositionError {
    #[error("the queue does not exist; create it first")]
    NoQueue,
    #[error("the offset is after the end of the partition; the maximum is {0}")]
    AfterEnd(Offset),
    #[error(
        "the group has a contract, and this would pass {0} messages without evidence; acknowledge them, or seek with \"skip\": true"
    )]
    Unproven(u64),
}

/// A validated [`CursorPosition`], with its names resolved to ids.
pub(crate) struct Move {
    queue: QueueId,
    /// The consumer group, or `None` if it is not registered yet.
    group: Option<GroupId>,
    /// The partition and the cursor's new offset, or `None` if there is no cursor to set.
    target: Option<(PartitionId, Offset)>,
}

impl Move {
    /// Whether it moves nothing, because an existing group's partition is unknown.
    pub(crate) fn misses_partition(&self) -> bool {
        self.group.is_some() && self.target.is_none()
    }

    pub(crate) fn cursor(&self) -> Option<(CursorKey, Offset)> {
        let (partition, next) = self.target?;
        Some(((partition, self.group?), next))
    }
}

/// The moves of a list of positions, and the maximum size of their records.
pub(crate) type PlannedMoves = (Vec<Move>, u64);

/// Validates positions and resolves their names. `acked` holds the offsets to which the transaction's acks move
/// cursors. An error includes the index of the invalid position.
pub(crate) fn plan(
    cx: &Staging<'_>,
    positions: &[CursorPosition],
    acked: &[(CursorKey, Offset)],
) -> Result<Result<PlannedMoves, (usize, PositionError)>, Wait> {
    cx.state.need_named(positions.iter().map(|position| (&*position.queue, &*position.partition)))?;
    let acked: HashMap<_, _> =
        if positions.is_empty() { HashMap::new() } else { acked.iter().copied().collect() };
    let (mut moves, mut bytes, mut lookups) = (Vec::with_capacity(positions.len()), 0, Vec::new());
    let mut new_groups = hashbrown::HashSet::new();
    for (index, position) in positions.iter().enumerate() {
        match plan_one(cx, position, &acked) {
            Ok(Ok(planned)) => {
                bytes += CURSOR_BYTES + position.metadata.as_ref().map_or(0, |text| text.len() as u64);
                bytes += match planned.group {
                    Some(group) if cx.state.ledger().contract(group).is_some() => DELTA_BYTES,
                    None if new_groups.insert((planned.queue, &position.group)) => {
                        DELTA_BYTES + position.group.len() as u64
                    }
                    _ => 0,
                };
                moves.push(planned);
            }
            Ok(Err(error)) => return Ok(Err((index, error))),
            Err(lookup) => lookups.push(lookup),
        }
    }
    if lookups.is_empty() { Ok(Ok((moves, bytes))) } else { Err(Wait::Index(lookups)) }
}

/// Checks that the memory budget allows the groups, cursors and metadata that the moves create.
pub(crate) fn admit(
    cx: &Staging<'_>,
    positions: &[CursorPosition],
    moves: &[Move],
) -> Result<(), BrokerError> {
    let mut new_groups = hashbrown::HashSet::new();
    positions.iter().zip(moves).try_for_each(|(position, planned)| {
        if planned.group.is_none() && new_groups.insert((planned.queue, &position.group)) {
            cx.admit_group(planned.queue, &position.group, !position.only_new)?;
        }
        cx.admit_rewind(1)?;
        cx.admit_memory(position.metadata.as_ref().map_or(0, |text| text.len() as u64))
    })
}

fn plan_one(
    cx: &Staging<'_>,
    position: &CursorPosition,
    acked: &HashMap<CursorKey, Offset>,
) -> Result<Result<Move, PositionError>, Lookup> {
    let state = &*cx.state;
    let Some(queue) = state.queue_named(&position.queue) else { return Ok(Err(PositionError::NoQueue)) };
    let group = queue.groups.get(position.group.as_str()).and_then(|id| state.groups().get(id));
    let partition = state.loaded_named(queue, &position.partition).and_then(|id| state.loaded(id));
    let end = partition
        .map_or_else(|| state.first_offset(queue.id, &position.partition), |partition| partition.next);
    let planned = Move { queue: queue.id, group: group.map(|group| group.id), target: None };
    let (partition, next) = match (partition, position.next, group) {
        (_, Some(next), _) if next > end => return Ok(Err(PositionError::AfterEnd(end))),
        (Some(partition), Some(next), _) => (partition, next),
        (Some(partition), None, Some(group)) => (partition, subscription_start(cx, partition, group)?),
        _ => return Ok(Ok(planned)),
    };
    let next = next.max(partition.start);
    if let Some(group) = group.filter(|group| state.ledger().contract(group.id).is_some()) {
        let current = state.cursor_or_seed(partition, group)?.next;
        let proven = acked.get(&(partition.id, group.id)).map_or(current, |acked| current.max(*acked));
        if next > proven {
            return Ok(Err(PositionError::Unproven(next.0 - proven.0)));
        }
    }
    Ok(Ok(Move { target: Some((partition.id, next)), ..planned }))
}

/// Where a group would start in a partition if it had no cursor there.
fn subscription_start(cx: &Staging<'_>, partition: &Partition, group: &Group) -> Result<Offset, Lookup> {
    let StartPolicy::From(time) = group.start else { return Ok(partition.start) };
    cx.created_from(partition, time)
}

/// Stages the moves, and returns the groups that they registered, whose ready lists the caller must build.
pub(crate) fn stage(
    cx: &mut Staging<'_>,
    positions: &[CursorPosition],
    moves: Vec<Move>,
) -> Vec<(QueueId, GroupId)> {
    let mut registered = Vec::new();
    for (position, Move { queue, target, .. }) in positions.iter().zip(moves) {
        let name = position.group.as_str();
        let group = match cx.state.queues().get(&queue).and_then(|queue| queue.groups.get(name)) {
            Some(group) => *group,
            None if position.next.is_none() => continue,
            None => {
                let (group, created) = (cx.state.next_group(), cx.stamp());
                let start = if position.only_new { StartPolicy::From(created) } else { StartPolicy::All };
                cx.stage(&Delta::Group(GroupDef::new(group, queue, name, start, created)));
                registered.push((queue, group));
                group
            }
        };
        let Some((partition, next)) = target else { continue };
        let state = CursorState { next, ..CursorState::default() };
        cx.stage_cursor((partition, group), Cause::Seek, state);
        match position.metadata.clone() {
            Some(text) => cx.set_attribute(Owner::Cursor(partition, group), PositionMetadata(text)),
            None => cx.remove_attribute::<PositionMetadata>(Owner::Cursor(partition, group)),
        }
    }
    registered
}
