//! Lists the failures and indeterminate operations of every consumer group, without visiting partitions.

use std::sync::Arc;

use comb_storage::format::ledger::{Effect, Settlement};
use comb_storage::types::{GroupId, LogTime, OperationId, WallTime};
use hashbrown::HashMap;

use crate::delivery::Dispatcher;
use crate::evidence::lost_interval::count::UndeliveredCount;
use crate::evidence::lost_interval::waiting::has_handoffs_in_doubt;
use crate::evidence::view::is_overdue;
use crate::operation::held::is_held;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::metering::{Failures, GroupMeter};
use crate::staging::task::Task;

/// Maximum number of consumer groups or operations that one step visits.
const ROWS_PER_STEP: usize = 1024;

#[derive(Default)]
pub struct GroupHealth {
    pub queue: Arc<str>,
    pub group: Arc<str>,
    pub failures: Failures,
    pub dead_letters: u64,
    /// Counts of ledger events. Empty for a group that has neither a contract nor such events.
    pub events: Vec<(&'static str, f64)>,
    pub indeterminate: u64,
    /// The number of indeterminate operations that are on hold because a restore may have lost their evidence.
    pub held: u64,
    /// The number of messages and timers whose operations will be put on hold, because of a restore, when they are
    /// delivered.
    pub undelivered_in_doubt: u64,
    /// Whether acknowledged handoffs will be put on hold when a relay claims them. They cannot be counted before that.
    pub has_handoffs_in_doubt: bool,
    /// The number of operations whose effect is confirmed and whose local commit has not been reported.
    pub uncommitted: u64,
    /// The number of operations that were given up and whose contract's failure step has not been reported.
    pub unconcluded: u64,
    pub overdue: u64,
    /// The backlog of the default partition, if one worker holds it while others are idle
    /// (`Dispatcher::serialized_backlog`).
    pub serialized_backlog: Option<u64>,
}

#[derive(Default)]
pub struct ListGroupHealth {
    /// The number of positions in the group table that remain to be visited. The table is walked from the end, so that
    /// deleting a group cannot make the walk miss another.
    remaining: Option<usize>,
    last_unknown: (WallTime, OperationId),
    last_uncommitted: (WallTime, OperationId),
    groups: HashMap<GroupId, GroupHealth>,
    /// The listed groups whose undelivered messages are still being counted.
    counts: Vec<(GroupId, UndeliveredCount)>,
}

impl ListGroupHealth {
    fn list_groups(&mut self, cx: &mut Staging<'_>, dispatcher: &Dispatcher) -> Result<(), Wait> {
        let end = self.remaining.unwrap_or(usize::MAX).min(cx.state.groups().len());
        let start = *self.remaining.insert(end.saturating_sub(ROWS_PER_STEP));
        self.groups.reserve(end);
        let unused = GroupMeter::default();
        for (id, group) in (start..end).filter_map(|at| cx.state.groups().get_index(at)) {
            let Some(queue) = cx.state.queues().get(&group.queue).filter(|queue| !queue.name.is_empty())
            else {
                continue;
            };
            let meter = cx.meters.groups.get(group).unwrap_or(&unused);
            let has_ledger = meter.failures.anomalies.total > 0 || cx.state.ledger().contract(*id).is_some();
            let health = GroupHealth {
                queue: Arc::clone(&queue.name),
                group: Arc::clone(&group.name),
                failures: meter.failures,
                dead_letters: group.letters.into(),
                events: if has_ledger { meter.events.counts().collect() } else { Vec::new() },
                has_handoffs_in_doubt: has_handoffs_in_doubt(cx.state, *id),
                serialized_backlog: dispatcher.serialized_backlog(cx, queue, group),
                ..GroupHealth::default()
            };
            self.groups.insert(*id, health);
        }
        for at in start..end {
            let id = cx
                .state
                .groups()
                .get_index(at)
                .map(|(id, _)| *id)
                .filter(|id| cx.state.ledger().contract(*id).is_some());
            self.counts.extend(id.map(|id| (id, UndeliveredCount::of(cx.state, id))));
        }
        while let Some((id, count)) = self.counts.last_mut() {
            if let Some(health) = self.groups.get_mut(id) {
                health.undelivered_in_doubt = count.finish(cx.state)?;
            }
            self.counts.pop();
        }
        if start > 0 { Err(Wait::Yield) } else { Ok(()) }
    }
}

impl Task for ListGroupHealth {
    type Output = (HashMap<GroupId, GroupHealth>, LogTime);
    type Uses<'a> = &'a mut Dispatcher;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, dispatcher: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        self.list_groups(cx, dispatcher)?;
        let ledger = cx.state.ledger();
        let mut waiting =
            ledger.unknown_after(self.last_unknown).chain(ledger.uncommitted_after(self.last_uncommitted));
        for (since, operation) in waiting.by_ref().take(ROWS_PER_STEP) {
            let is_unknown = operation.effect == Effect::Unknown;
            let last = if is_unknown { &mut self.last_unknown } else { &mut self.last_uncommitted };
            *last = (since, operation.id);
            if let Some(health) = self.groups.get_mut(&operation.group) {
                health.indeterminate += u64::from(is_unknown);
                health.held += u64::from(is_held(operation));
                health.uncommitted += u64::from(operation.effect == Effect::Confirmed);
                health.unconcluded += u64::from(operation.settlement == Settlement::Terminal);
                health.overdue += u64::from(is_overdue(cx, operation));
            }
        }
        if waiting.next().is_some() {
            return Err(Wait::Yield.into());
        }
        Ok((std::mem::take(&mut self.groups), cx.now))
    }
}
