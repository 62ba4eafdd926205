//! Stores the pause and limits of a consumer group.

use super::status::{GroupStatus, stored_controls};
use crate::broker::delivery::Dispatcher;
use crate::broker::operation::history::prefix;
use crate::broker::protocol::RequestError;
use crate::broker::protocol::step::Interrupt;
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::State;
use crate::broker::state::journal::DELTA_BYTES;
use crate::format::attribute::Owner;
use crate::format::attribute::controls::{GroupControls, Limits, Pause, RateUsed, SINCE_FORMAT};
use crate::types::{QueueId, WallTime};

/// Maximum length, in bytes, of a pause's reason and of the name of the user who paused the group.
pub(crate) const TEXT_BYTES: usize = 256;

/// The size of a change's records, without the group's name.
const RECORD_BYTES: u64 = DELTA_BYTES + 2 * TEXT_BYTES as u64;

/// Limits the controls of unregistered groups: a queue may have this many more entries than it has consumer groups.
const UNREGISTERED_MAX: usize = 1000;

pub(crate) enum ControlChange {
    Pause { until: Option<WallTime>, reason: String },
    Resume,
    Limits(Limits),
}

/// Pauses, resumes or limits a consumer group, which need not be registered. This also works when the disk is full.
pub(crate) struct ChangeControls {
    pub(crate) queue: String,
    pub(crate) group: String,
    pub(crate) change: ControlChange,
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
            (cx.state.attributes.get::<GroupControls>(key), RECORD_BYTES + self.group.len() as u64);
        let has_rate = controls.limits.millirate.is_some();
        cx.room(bytes)?;
        if controls.is_empty() {
            cx.remove_attribute::<GroupControls>(key);
        } else if stored != Some(&controls) {
            cx.require_format(SINCE_FORMAT, "pausing or limiting a consumer group")?;
            if stored.is_none() && group.is_none() {
                cx.state.check_group_name(&self.queue, &self.group)?;
                if cx.state.attributes.of::<GroupControls>(key.owner).count()
                    >= queue.groups.len() + UNREGISTERED_MAX
                {
                    return Err(RequestError::LimitReached(format!(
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
pub(in crate::broker::delivery) fn rename_bytes(state: &State, queue: QueueId, from: &str, to: &str) -> u64 {
    state
        .attributes
        .get::<GroupControls>(GroupControls::key(queue, from))
        .map_or(0, |_| RECORD_BYTES + to.len() as u64)
}

/// Moves the controls of a renamed group to its new name.
pub(in crate::broker::delivery) fn rename_controls(
    cx: &mut Staging<'_>,
    queue: QueueId,
    from: &str,
    to: &str,
) {
    let old = GroupControls::key(queue, from);
    if let Some(controls) = cx.state.attributes.get::<GroupControls>(old).cloned() {
        cx.remove_attribute::<GroupControls>(old);
        cx.set_attribute(GroupControls::key(queue, to), GroupControls { group: to.into(), ..controls });
    }
}
