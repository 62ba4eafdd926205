//! Keeps the operations of a dead letter when a replay gives its message a new transaction id.
//!
//! In each contracted group, an alias in the archive leads from the new id to the operation. While the message is in another
//! queue, a *trail* entry under its id names those groups, so that the next replay writes their aliases again.

use std::sync::Arc;

use comb_storage::format::alike::OperationRef;
use comb_storage::format::ledger::{Delivery, Event, EventKind, Operation, Place};
use comb_storage::types::{GroupId, IdHash, LeaseId, Offset, OperationId, QueueId, WallTime};

use super::admit::{check_unlisted, lose_evidence};
use super::archive::{Archived, encode_archived, stage_archived};
use super::keeper::EvidenceKeeper;
use super::lost_interval::waiting::doubt_if_restored;
use super::stage::{Ahead, stage_operation};
use super::view::record_bytes;
use crate::operation::history;
use crate::operation::steps::may_be_attempted;
use crate::protocol::PushGroup;
use crate::protocol::evidence::Admission;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::journal::DELTA_BYTES;
use crate::state::ledger::places;

/// Maximum number of groups that are read from the trail of a message, in each archive.
const TRAIL_MAX: usize = 1024;

/// What a dead letter's message asks for in a contracted group.
#[derive(Clone, Debug)]
pub struct AskedAgain {
    /// The group.
    pub group: GroupId,
    /// What it asked for at its old place.
    pub before: Admission,
    /// What would be taken for its operation by its new transaction id.
    pub seems: Option<OperationId>,
}

/// An operation of a dead letter that is being replayed.
pub(crate) struct Again {
    operation: Arc<Operation>,
    /// What leads to it from the message's new transaction id, for as long as evidence is kept.
    alias: Option<Archived>,
    /// Whether the group receives the message. If not, it still needs the alias: a later replay may reach it.
    is_addressed: bool,
}

impl Again {
    /// Bytes of runs and of records that staging it takes.
    pub(crate) fn cost(&self) -> (u64, u64) {
        let run_bytes = self.alias.as_ref().map_or(0, Archived::run_bytes);
        (run_bytes, record_bytes(&self.operation) + 2 * DELTA_BYTES)
    }
}

impl EvidenceKeeper {
    /// The operations of a dead letter that is about to be pushed as `moved`.
    pub(crate) fn operations_of(
        &self,
        cx: &Staging<'_>,
        asked: &[AskedAgain],
        moved: &PushGroup,
        audience: Option<&str>,
    ) -> Result<Vec<Again>, Wait> {
        let destination = cx.state.queue_named(&moved.queue).map(|queue| queue.id);
        cx.state.need(asked.iter().map(|asked| asked.before.partition))?;
        let mut all = Vec::new();
        for AskedAgain { group, before, seems } in asked {
            let Some(group) = cx.state.ledger().contract(*group).and(cx.state.groups().get(group)) else {
                continue;
            };
            let mut operation = self.operation_of_letter(cx, group.id, before)?;
            if places::search(&operation, before.partition, before.offset).is_none() {
                check_unlisted(cx, &mut operation, before);
                doubt_if_restored(cx, &mut operation, before, None)?;
            }
            let is_home = destination == Some(group.queue);
            // The key of a conflicting message has to keep leading to the operation that used it first.
            let is_taken = |id| operation.conflicting && before.intent.keyed() == Some(id);
            let alias = seems.filter(|seems| *seems != operation.id && !is_taken(*seems)).map(|seems| {
                let trail = moved.items.first().filter(|_| !is_home).map(|item| OperationId(item.hash.0));
                let entries =
                    [seems].into_iter().chain(trail).map(|id| (id, OperationRef::Whole(&operation)));
                encode_archived(cx, &entries.collect::<Vec<_>>())
            });
            let event = Event {
                subject: cx.subject().unwrap_or_default().into(),
                ..Event::new(EventKind::Replayed, cx.moment())
            };
            history::record(Arc::make_mut(&mut operation), event);
            let is_addressed = is_home && audience.is_none_or(|name| *name == *group.name);
            all.push(Again { operation, alias, is_addressed });
        }
        Ok(all)
    }

    /// The operation of a dead letter's message, which may itself be a replay that this group skipped.
    fn operation_of_letter(
        &self,
        cx: &Staging<'_>,
        group: GroupId,
        message: &Admission,
    ) -> Result<Arc<Operation>, Wait> {
        let mut operation = self.operation_for(cx, group, message, true, &Ahead::default())?;
        if self.recall(cx, operation.id)?.is_none()
            && let Some(target) = self.archive_entry(cx, operation.id)?
        {
            // The alias leads nowhere: the group has not received the original yet, or its evidence has expired.
            let operation = Arc::make_mut(&mut operation);
            (operation.id, operation.conflicting) = (target.id, target.conflicting);
            if !target.deliveries.is_empty() || !may_be_attempted(&target) {
                lose_evidence(cx, operation);
            }
        }
        Ok(operation)
    }
}

/// Binds those operations to the message's new place: its new transaction id must not make a new effect of it.
pub(crate) fn stage_replayed(
    cx: &mut Staging<'_>,
    queue: &str,
    partition: &str,
    offset: Offset,
    operations: Vec<Again>,
) {
    let queue = cx.state.queue_named(queue).filter(|_| !operations.is_empty());
    let Some(partition) = queue.and_then(|queue| cx.state.loaded_named(queue, partition)) else {
        return;
    };
    for Again { mut operation, alias, is_addressed } in operations {
        if let Some(alias) = alias {
            stage_archived(cx, operation.horizon_seconds, &alias);
        }
        if !is_addressed {
            continue;
        }
        let delivery = Delivery { partition, offset, count: 0, lease: LeaseId(0), place: Place::Waiting };
        Arc::make_mut(&mut operation).deliveries.push(delivery);
        stage_operation(cx, operation);
    }
}

/// Finds the contracted groups in which a dead letter's message has an operation, each with the queue and creation time of
/// its current contract version. It ignores the caller's scope, because the result is not shown.
pub struct GroupsOfLetter {
    /// The queue in which the message failed.
    pub queue: Arc<str>,
    /// The hash of its transaction id, if an earlier replay gave it that id.
    pub trail: Option<IdHash>,
}

impl Task for GroupsOfLetter {
    type Output = Vec<(GroupId, (QueueId, WallTime))>;
    type Uses<'a> = &'a mut EvidenceKeeper;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let state = &*cx.state;
        let queue = state.queue_named(&self.queue);
        let mut groups: Vec<GroupId> =
            queue.iter().flat_map(|queue| queue.groups.values()).copied().collect();
        if let Some(trail) = self.trail {
            for operation in keeper.listed_under(cx, OperationId(trail.0), TRAIL_MAX)? {
                // The group or its queue may have been deleted and created again.
                let view = state.operation_view(&operation);
                groups.extend(state.queue_named(&view.queue).and_then(|queue| queue.groups.get(&view.group)));
            }
        }
        groups.sort();
        groups.dedup();
        let current =
            |group| state.current_version(group).map(|found| (group, (found.queue_id, found.def.changed)));
        Ok(groups.into_iter().filter_map(current).collect())
    }
}
