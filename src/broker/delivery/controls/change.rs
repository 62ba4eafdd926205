//! An operator's changes to a consumer group: storing its pause and limits, and acting on one of its partitions.
//!
//! The actions on a partition are retrying at once, releasing the lease, and dead-lettering the first message.

use comb_storage::format::attribute::{FailureHistory, GroupControls, Limits, Owner, Pause, RateUsed};
use comb_storage::format::delta::{Cause, CursorState, Lease};
use comb_storage::types::{DeadLetterId, LeaseId, Offset, OperationId, PartitionId, QueueId, WallTime};

use super::status::{GroupStatus, head_of, stored_controls};
use crate::delivery::Dispatcher;
use crate::delivery::audience::skip_foreign;
use crate::delivery::poison::remove_head;
use crate::evidence::follow::note_unannounced_runs;
use crate::operation::history::prefix;
use crate::protocol::BrokerError;
use crate::protocol::step::Interrupt;
use crate::rules::failures::last_error;
use crate::rules::retry::{end_backoff, stage_excuse};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::cursors::{CursorKey, live_lease};
use crate::state::journal::DELTA_BYTES;
use crate::state::policies::cursor_owner;

/// Maximum length, in bytes, of a pause's reason and of the name of the user who paused the group.
pub const TEXT_BYTES: usize = 256;

/// The size of a change's records, without the group's name.
const RECORD_BYTES: u64 = DELTA_BYTES + 2 * TEXT_BYTES as u64;

/// Limits the controls of unregistered groups: a queue may have this many more entries than it has consumer groups.
const UNREGISTERED_MAX: usize = 1000;

pub enum ControlChange {
    Pause { until: Option<WallTime>, reason: String },
    Resume,
    Limits(Limits),
}

/// Pauses, resumes or limits a consumer group, which need not be registered. This also works when the disk is full.
pub struct ChangeControls {
    pub queue: String,
    pub group: String,
    pub change: ControlChange,
}

impl Task for ChangeControls {
    /// `None` if there is no such queue.
    type Output = Option<GroupStatus>;
    type Uses<'a> = &'a mut Dispatcher;

    fn step(&mut self, cx: &mut Staging<'_>, dispatcher: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let Some(queue) = cx.state.queue_named(&self.queue) else { return Ok(None) };
        let (key, group) =
            (GroupControls::key(queue.id, &self.group), queue.groups.get(&*self.group).copied());
        let mut controls = stored_controls(cx, queue.id, &self.group);
        controls.group = self.group.as_str().into();
        match &self.change {
            ControlChange::Pause { until, reason } => {
                let by = prefix(cx.subject().unwrap_or_default(), TEXT_BYTES).into();
                controls.pause = Some(Pause { until: *until, by, reason: reason.into() });
            }
            ControlChange::Resume => controls.pause = None,
            ControlChange::Limits(limits) => controls.limits = *limits,
        }
        let (stored, bytes) =
            (cx.state.attributes().get::<GroupControls>(key), RECORD_BYTES + self.group.len() as u64);
        let has_rate = controls.limits.millirate.is_some();
        cx.room(bytes)?;
        if controls.is_empty() {
            cx.remove_attribute::<GroupControls>(key);
        } else if stored != Some(&controls) {
            if stored.is_none() && group.is_none() {
                cx.state.check_group_name(&self.queue, &self.group)?;
                if cx.state.attributes().of::<GroupControls>(key.owner).count()
                    >= queue.groups.len() + UNREGISTERED_MAX
                {
                    return Err(BrokerError::LimitReached(format!(
                        "the queue has pauses or limits for {UNREGISTERED_MAX} groups that do not read it; find them \
                         with `combctl groups controls`, and resume them or remove their limits"
                    ))
                    .into());
                }
                cx.admit_memory(bytes)?;
            }
            cx.set_attribute(key, controls);
        }
        if let Some(group) = group {
            if !has_rate {
                cx.remove_attribute::<RateUsed>(Owner::Group(group));
            }
            dispatcher.controls.activity(cx, group).load(cx, group);
            dispatcher.controls.schedule(group, Some(cx.now));
        }
        Ok(cx.state.queue_named(&self.queue).map(|queue| dispatcher.group_status(cx, queue, &self.group)))
    }
}

/// An upper bound of the bytes that `rename_controls` stages.
pub(in crate::delivery) fn rename_bytes(state: &State, queue: QueueId, from: &str, to: &str) -> u64 {
    state
        .attributes()
        .get::<GroupControls>(GroupControls::key(queue, from))
        .map_or(0, |_| RECORD_BYTES + to.len() as u64)
}

/// Moves the controls of a renamed group to its new name.
pub(in crate::delivery) fn rename_controls(cx: &mut Staging<'_>, queue: QueueId, from: &str, to: &str) {
    let old = GroupControls::key(queue, from);
    if let Some(controls) = cx.state.attributes().get::<GroupControls>(old).cloned() {
        cx.remove_attribute::<GroupControls>(old);
        cx.set_attribute(GroupControls::key(queue, to), GroupControls { group: to.into(), ..controls });
    }
}

/// An operator's action on one partition. `lease` and `offset` are the values that the operator last saw. If they are
/// given and have changed since, the action is rejected.
pub enum PartitionAction {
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

pub struct ControlPartition {
    pub queue: String,
    pub group: String,
    pub partition: String,
    pub action: PartitionAction,
}

pub struct ActionOutcome {
    pub partition: PartitionId,
    pub changed: bool,
    /// The offset of the first unconsumed message before the action.
    pub offset: Option<Offset>,
    pub dead_letter: Option<DeadLetterId>,
}

pub enum ActionRejection {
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
        let Some((partition, group)) = state.loaded(partition).zip(state.groups().get(&group)) else {
            return Ok(Err(ActionRejection::NoPartition));
        };
        let cursor = state.cursor_or_seed(partition, group)?;
        let (head, live) = (head_of(state, partition, group, &cursor), live_lease(&cursor, cx.now));
        let contract = ActionRejection::Contract(
            state.ledger().at(group.id, partition.id, cursor.next).map(|known| known.id),
        );
        let done = |changed| ActionOutcome { partition: key.0, changed, offset: head, dead_letter: None };
        Ok(match &self.action {
            PartitionAction::Find => Ok(done(false)),
            PartitionAction::Retry if live.is_some() => Err(ActionRejection::Leased),
            PartitionAction::Retry if state.ledger().holds_up(group.id, partition, cursor.next) => {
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
            PartitionAction::DeadLetter { .. } if state.ledger().contract(group.id).is_some() => {
                Err(contract)
            }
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
                let history = state.attributes().get::<FailureHistory>(cursor_owner(key));
                let history = history.filter(|history| history.offset == head && !history.error.is_empty());
                text.extend(
                    history.map(|history| format!("; last error: {}", last_error(cx, key.0, history))),
                );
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
    if cx.state.ledger().contract(key.1).is_some() {
        note_unannounced_runs(cx, key, lease)?;
    }
    cx.room(2 * DELTA_BYTES)?;
    let state = CursorState { lease: None, ..*cursor };
    cx.stage_cursor(key, Cause::Return, state);
    if cursor.next <= lease.end {
        stage_excuse(cx, key, cursor, lease.id, false);
    }
    cx.count_redeliveries(key.1, cursor.next, lease.end);
    Ok(())
}
