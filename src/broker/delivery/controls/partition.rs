//! An operator's actions on one partition of a consumer group: retrying at once, releasing the lease, and
//! dead-lettering the first message.

use super::diagnosis::head_of;
use crate::broker::delivery::audience::skip_foreign;
use crate::broker::delivery::poison::remove_head;
use crate::broker::evidence::follow::note_unannounced_runs;
use crate::broker::protocol::step::Interrupt;
use crate::broker::rules::retry::{end_backoff, stage_excuse};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::cursors::{CursorKey, live_lease};
use crate::broker::state::journal::DELTA_BYTES;
use crate::broker::state::policies::cursor_owner;
use crate::format::attribute::controls::FailureHistory;
use crate::format::delta::{Cause, CursorDelta, CursorState, Delta, Lease};
use crate::types::{DeadLetterId, LeaseId, Offset, OperationId, PartitionId};

/// An operator's action on one partition. `lease` and `offset` are the values that the operator last saw. If they are
/// given and have changed since, the action is rejected.
pub(crate) enum PartitionAction {
    /// Changes nothing, and only looks up the partition by its name.
    Find,
    Retry,
    Release {
        lease: Option<LeaseId>,
    },
    DeadLetter {
        offset: Option<Offset>,
        reason: Option<String>,
        force: bool,
    },
}

pub(crate) struct ControlPartition {
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) partition: String,
    pub(crate) action: PartitionAction,
}

pub(crate) struct ActionOutcome {
    pub(crate) partition: PartitionId,
    pub(crate) changed: bool,
    /// The offset of the first unconsumed message before the action.
    pub(crate) offset: Option<Offset>,
    pub(crate) dead_letter: Option<DeadLetterId>,
}

pub(crate) enum ActionRejection {
    NoQueue,
    NoGroup,
    NoPartition,
    Empty,
    Changed,
    Leased,
    /// The group has a contract, so only a decision about the message's operation can move the cursor. A message has no
    /// operation before its first delivery.
    Contract(Option<OperationId>),
    /// The dead letter cannot be stored, for the given reason.
    Unstorable(String),
}

impl Task for ControlPartition {
    type Output = Result<ActionOutcome, ActionRejection>;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let Some(queue) = cx.state.queue_named(&self.queue) else { return Ok(Err(ActionRejection::NoQueue)) };
        let Some(&group) = queue.groups.get(&*self.group) else { return Ok(Err(ActionRejection::NoGroup)) };
        let Some(partition) = cx.state.partition_named(queue, &self.partition)?.map(|it| it.id) else {
            return Ok(Err(ActionRejection::NoPartition));
        };
        let key = (partition, group);
        skip_foreign(cx, key)?;
        let state = &*cx.state;
        let Some((partition, group)) = state.loaded(partition).zip(state.groups.get(&group)) else {
            return Ok(Err(ActionRejection::NoPartition));
        };
        let cursor = state.cursor_or_seed(partition, group)?;
        let (head, live) = (head_of(state, partition, group, &cursor), live_lease(&cursor, cx.now));
        let contract = ActionRejection::Contract(
            state.ledger.at(group.id, partition.id, cursor.next).map(|known| known.id),
        );
        let done = |changed| ActionOutcome { partition: key.0, changed, offset: head, dead_letter: None };
        Ok(match &self.action {
            PartitionAction::Find => Ok(done(false)),
            PartitionAction::Retry if live.is_some() => Err(ActionRejection::Leased),
            PartitionAction::Retry if state.ledger.holds_up(group.id, partition, cursor.next) => {
                Err(contract)
            }
            PartitionAction::Retry => {
                let is_withheld = state.withheld_until(partition.id, group, &cursor, cx.now).is_some();
                Ok(done(is_withheld && end_backoff(cx, key)?))
            }
            PartitionAction::Release { lease } => match live {
                None => Ok(done(false)),
                Some(live) if lease.is_some_and(|seen| seen != live.id) => Err(ActionRejection::Changed),
                Some(live) => Ok(release(cx, key, &cursor, &live).map(|()| done(true))?),
            },
            PartitionAction::DeadLetter { .. } if state.ledger.contract(group.id).is_some() => Err(contract),
            PartitionAction::DeadLetter { offset, .. } if offset.is_some() && *offset != head => {
                Err(ActionRejection::Changed)
            }
            PartitionAction::DeadLetter { force: false, .. } if live.is_some() => {
                Err(ActionRejection::Leased)
            }
            PartitionAction::DeadLetter { reason, .. } => {
                let Some(head) = head else { return Ok(Err(ActionRejection::Empty)) };
                let mut text = "dead-lettered by an operator".to_owned();
                text.extend(reason.iter().flat_map(|reason| [": ", reason]));
                let history = state.attributes.get::<FailureHistory>(cursor_owner(key));
                let history = history.filter(|history| history.offset == head && !history.error.is_empty());
                text.extend(history.iter().flat_map(|history| ["; last error: ", &history.error]));
                match remove_head(cx, key, &cursor, head, Some(&text))? {
                    Ok(dead_letter) => Ok(ActionOutcome { dead_letter, ..done(true) }),
                    Err(cause) => Err(ActionRejection::Unstorable(cause)),
                }
            }
        })
    }
}

/// Ends a lease in one partition without counting a failure. Its worker may be running, so under a contract its work
/// is in doubt, as after an expiry.
fn release(
    cx: &mut Staging<'_>,
    key: CursorKey,
    cursor: &CursorState,
    lease: &Lease,
) -> Result<(), Interrupt> {
    if cx.state.ledger.contract(key.1).is_some() {
        note_unannounced_runs(cx, key, lease)?;
    }
    cx.room(2 * DELTA_BYTES)?;
    let state = CursorState { lease: None, ..*cursor };
    cx.stage(&Delta::Cursor(CursorDelta { partition: key.0, group: key.1, cause: Cause::Return, state }));
    if cursor.next <= lease.end {
        stage_excuse(cx, key, cursor, lease.id, false);
    }
    cx.count_redeliveries(key.1, cursor.next, lease.end);
    Ok(())
}
