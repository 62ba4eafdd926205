//! Reports the controls and workers of consumer groups, and finds the groups that have stuck partitions.

use std::ops::Bound;
use std::sync::Arc;

use super::diagnosis::is_stuck;
use crate::broker::delivery::Dispatcher;
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::{Queue, State};
use crate::format::attribute::controls::{FailureHistory, GroupControls};
use crate::format::attribute::{Attribute, Key, Owner};
use crate::sorted::SortedMap;
use crate::types::{GroupId, LogTime, QueueId, WallTime};

/// Maximum number of consumer groups or cursors that one step visits.
pub(super) const ROWS_PER_STEP: usize = 256;

/// The names of a queue and of a group.
pub(crate) type GroupName = (Arc<str>, Arc<str>);

#[derive(Debug, Default)]
pub(crate) struct GroupStatus {
    pub(crate) is_registered: bool,
    /// Whether an age limit of the queue removes messages even if the group has not read them.
    pub(crate) expires_unread: bool,
    pub(crate) controls: GroupControls,
    /// The number of the group's parked long polls.
    pub(crate) waiting: usize,
    pub(crate) last_pop: Option<WallTime>,
}

/// The controls that are in effect now.
pub(super) fn stored_controls(cx: &Staging<'_>, queue: QueueId, group: &str) -> GroupControls {
    let stored = cx.state.attributes.get::<GroupControls>(GroupControls::key(queue, group));
    stored.map(|controls| controls.clone().at(cx.wall_of(cx.now))).unwrap_or_default()
}

impl Dispatcher {
    /// The time of the group's last pop that did not name a partition.
    pub(super) fn last_open_pop(&self, group: GroupId) -> Option<LogTime> {
        let own = self.controls.groups.get(&group).and_then(|activity| activity.last_open_pop);
        own.max(self.ready.views.last_pop(group))
    }

    pub(super) fn group_status(&self, cx: &Staging<'_>, queue: &Queue, name: &str) -> GroupStatus {
        let group = queue.groups.get(name).copied();
        let last_pop = group.and_then(|group| self.controls.groups.get(&group)?.last_pop);
        let last_pop = last_pop.max(group.and_then(|group| self.last_open_pop(group)));
        let wall =
            |time: LogTime| WallTime(cx.wall_of(cx.now).0.saturating_sub(cx.now.0.saturating_sub(time.0)));
        let pinned: usize = self.parked.pinned(queue, name).map(|(_, turn)| turn.len()).sum();
        let options = &queue.options;
        let has_age_limit =
            options.max_wait_seconds > 0 || (options.retention_enabled && options.retention_seconds > 0);
        let contract = group.and_then(|group| cx.state.ledger.contract(group)?.current());
        GroupStatus {
            is_registered: group.is_some(),
            expires_unread: has_age_limit && contract.is_none_or(|def| def.contract.retention_overrides),
            controls: stored_controls(cx, queue.id, name),
            waiting: self.parked.unpinned(queue, name) + pinned,
            last_pop: last_pop.map(wall),
        }
    }
}

pub(crate) struct ReadStatuses {
    groups: Vec<GroupName>,
    statuses: Vec<Option<GroupStatus>>,
}

impl ReadStatuses {
    pub(crate) fn new(groups: Vec<GroupName>) -> ReadStatuses {
        ReadStatuses { statuses: Vec::with_capacity(groups.len()), groups }
    }
}

impl Task for ReadStatuses {
    /// `None` for a queue that does not exist.
    type Output = Vec<Option<GroupStatus>>;
    type Uses<'a> = &'a mut Dispatcher;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, dispatcher: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        for (queue, group) in self.groups.iter().skip(self.statuses.len()).take(ROWS_PER_STEP) {
            let queue = cx.state.queue_named(queue).filter(|queue| cx.sees(&queue.name));
            self.statuses.push(queue.map(|queue| dispatcher.group_status(cx, queue, group)));
        }
        if self.statuses.len() < self.groups.len() {
            return Err(Wait::Yield.into());
        }
        Ok(std::mem::take(&mut self.statuses))
    }
}

/// The conditions that keep a consumer group from making progress.
#[derive(Default)]
pub(crate) struct Holdups {
    pub(crate) is_paused: bool,
    /// The queue has no group of this name.
    pub(crate) is_unregistered: bool,
    /// The number of stuck partitions, and the name of one.
    pub(crate) stuck: u64,
    pub(crate) example: Option<String>,
}

/// Lists the groups with a pause, a limit or a stuck partition. It visits only cursors that have failures.
#[derive(Default)]
pub(crate) struct ListControlled {
    queue: Option<String>,
    last_controls: Option<Key>,
    last_history: Option<Key>,
    groups: SortedMap<GroupName, Holdups>,
}

/// Returns the next `ROWS_PER_STEP` attributes of type `A` after the key `last`, and advances `last`.
fn slice_after<'a, A: Attribute>(state: &'a State, last: &mut Option<Key>) -> Vec<(Key, &'a A)> {
    let keys = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    let slice: Vec<_> = state.attributes.range::<A>(keys).take(ROWS_PER_STEP).collect();
    *last = slice.last().map(|(key, _)| *key).or(*last);
    slice
}

impl ListControlled {
    pub(crate) fn new(queue: Option<String>) -> ListControlled {
        ListControlled { queue, ..ListControlled::default() }
    }

    fn add(&mut self, cx: &Staging<'_>, queue: QueueId, group: Arc<str>) -> Option<&mut Holdups> {
        let name = &cx.state.queues.get(&queue)?.name;
        let is_listed = cx.sees(name) && self.queue.as_deref().is_none_or(|only| *only == **name);
        is_listed.then(|| self.groups.entry((Arc::clone(name), group)).or_default())
    }
}

impl Task for ListControlled {
    type Output = SortedMap<GroupName, Holdups>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        // Some failing partitions are loaded from disk. Otherwise the problem about stuck partitions would clear as
        // soon as those in memory were repaired.
        cx.state.need(cx.state.stored_failing())?;
        let controls = slice_after::<GroupControls>(cx.state, &mut self.last_controls);
        for (key, controls) in &controls {
            if let Owner::Queue(queue) = key.owner
                && let current = stored_controls(cx, queue, &controls.group)
                && !current.is_empty()
                && let Some(holdups) = self.add(cx, queue, controls.group.as_str().into())
            {
                holdups.is_paused = current.pause.is_some();
                holdups.is_unregistered = cx
                    .state
                    .queues
                    .get(&queue)
                    .is_some_and(|queue| !queue.groups.contains_key(controls.group.as_str()));
            }
        }
        let histories = slice_after::<FailureHistory>(cx.state, &mut self.last_history);
        for (key, history) in &histories {
            if let Owner::Cursor(partition, group) = key.owner
                && let Some((partition, group)) = cx.state.loaded(partition).zip(cx.state.groups.get(&group))
                && is_stuck(cx, partition, group, history)
                && let Some(holdups) = self.add(cx, group.queue, Arc::clone(&group.name))
            {
                holdups.stuck += 1;
                holdups.example.get_or_insert_with(|| partition.name.to_string());
            }
        }
        if controls.len().max(histories.len()) == ROWS_PER_STEP {
            return Err(Wait::Yield.into());
        }
        Ok(std::mem::take(&mut self.groups))
    }
}
