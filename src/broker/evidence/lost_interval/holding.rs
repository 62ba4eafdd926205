//! Holds the work of a lost interval, and releases it.
//!
//! A recorded loss is applied to the groups and operations a slice at a time. The period stays in the phase `Holding`
//! until all are done, and no admission or step is decided before that. Each of them continues the work instead.
//! After a crash it starts again from the beginning, which is safe because holding is idempotent.
//!
//! With a [`Release`], an operator accepts that the held work of a group may continue.

use std::sync::Arc;

use super::period;
use super::waiting::{self, has_handoffs_in_doubt, lost_since, undelivered};
use crate::broker::evidence::owners::contract_for;
use crate::broker::evidence::stage::{ledger_room, stage_operation};
use crate::broker::evidence::view::record_bytes;
use crate::broker::evidence::{EvidenceKeeper, HoldProgress, MESSAGES_PER_TURN, judge, privacy};
use crate::broker::operation::refusal::Refusal;
use crate::broker::operation::steps::{Standing, Step};
use crate::broker::operation::{held, stale_commit, unresolved};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::staging::Staging;
use crate::broker::staging::task::Task;
use crate::broker::state::State;
use crate::broker::state::journal::DELTA_BYTES;
use crate::format::attribute::Owner;
use crate::format::attribute::lost_interval::{
    LookupPeriod, LossCause, LostInterval, PeriodPhase, Undelivered,
};
use crate::format::ledger::{Operation, Place, Settlement};
use crate::format::note::{self, Event, EventKind};
use crate::sorted::SharedSort as _;
use crate::types::GroupId;

/// Groups that are marked in one step.
const GROUPS_PER_STEP: usize = 16;

/// Whether a loss is recorded and not yet applied to all work.
pub(in crate::broker) fn is_holding(state: &State) -> bool {
    period::latest(state).is_some_and(|period| period.phase.is_unfinished())
}

/// Whether an older release has marked groups. It did not count their undelivered messages.
pub(in crate::broker::evidence) fn has_uncounted_marks(state: &State) -> bool {
    state.attributes.count::<LostInterval>() > 0 && period::latest(state).is_none()
}

/// Counts those messages. The expired period records that this is done.
pub(in crate::broker::evidence) fn count_marked(cx: &mut Staging<'_>) -> Result<(), Wait> {
    if !has_uncounted_marks(cx.state) {
        return Ok(());
    }
    let mut groups: Vec<u64> = cx.state.ledger.contracts.keys().map(|id| id.0).collect();
    groups.shared_sort();
    for id in groups.into_iter().map(GroupId) {
        let is_counted = cx.state.attributes.get::<Undelivered>(Owner::Group(id)).is_some();
        if let Some(since) = waiting::lost_since(cx.state, id).filter(|_| !is_counted) {
            ledger_room(cx, waiting::MARK_BYTES)?;
            waiting::mark_group(cx, id, since);
        }
    }
    ledger_room(cx, DELTA_BYTES)?;
    cx.set_attribute(Owner::Log, period::of_older_release(cx));
    Ok(())
}

/// Whether the earlier work of a group is held.
///
/// A copy that may only have been moved must not stop every group. Lookups prevent a second effect, so it holds only the groups
/// with a failure step: they cancel work, and no lookup can see that. A worker's position that cannot be verified holds none.
pub(super) fn holds_group(state: &State, period: &LookupPeriod, group: GroupId) -> bool {
    let has_contract = state.ledger.contract(group).is_some_and(|bound| bound.current().is_some());
    (period.is_certain && has_contract)
        || (period.cause != LossCause::Worker && has_failure_step(state, group))
}

pub(super) fn has_failure_step(state: &State, group: GroupId) -> bool {
    let contract = state.ledger.contract(group).and_then(|bound| bound.current());
    contract.is_some_and(|def| state.contract_options(def).failure_step)
}

impl EvidenceKeeper {
    /// Does one slice of the work. `Ok` means that none is left.
    #[inline]
    pub(in crate::broker) fn finish_holding(&self, cx: &mut Staging<'_>) -> Result<(), Wait> {
        match period::latest(cx.state).filter(|period| period.phase.is_unfinished()) {
            Some(period) => self.hold_some(cx, period),
            None => Ok(()),
        }
    }

    #[cold]
    fn hold_some(&self, cx: &mut Staging<'_>, mut period: LookupPeriod) -> Result<(), Wait> {
        let mut progress = self.holding.get();
        if period.phase == PeriodPhase::Recorded {
            (period, progress) = (period::begin(cx, self, period)?, HoldProgress::default());
        }
        let result = mark_groups(cx, &period, &mut progress)
            .and_then(|()| hold_operations(cx, &period, &mut progress));
        self.holding.set(progress);
        result?;
        ledger_room(cx, DELTA_BYTES)?;
        cx.set_attribute(Owner::Log, LookupPeriod { phase: PeriodPhase::Running, ..period });
        Ok(())
    }
}

fn mark_groups(cx: &mut Staging<'_>, period: &LookupPeriod, progress: &mut HoldProgress) -> Result<(), Wait> {
    let contracted = cx.state.ledger.contracts.keys().copied();
    let mut groups: Vec<u64> = contracted.map(|id| id.0).filter(|id| *id >= progress.next_group).collect();
    groups.shared_sort();
    for id in groups.iter().take(GROUPS_PER_STEP) {
        if holds_group(cx.state, period, GroupId(*id)) {
            ledger_room(cx, waiting::MARK_BYTES)?;
            waiting::mark_group(cx, GroupId(*id), period.since);
        }
        progress.next_group = id + 1;
    }
    if groups.len() > GROUPS_PER_STEP { Err(Wait::Yield) } else { Ok(()) }
}

fn hold_operations(
    cx: &mut Staging<'_>,
    period: &LookupPeriod,
    progress: &mut HoldProgress,
) -> Result<(), Wait> {
    let mut messages = 0;
    while messages < MESSAGES_PER_TURN {
        let Some((next_row, known)) = cx.state.ledger.operations.from(progress.next_row).next() else {
            return Ok(());
        };
        messages += 1 + known.deliveries.len();
        let mut next = Operation::clone(known);
        if holds_group(cx.state, period, known.group) {
            held::hold(&mut next, cx.moment());
        }
        if matches!(Standing::of(&next), Standing::AttemptOpen | Standing::Indeterminate) {
            // The call may have been repeated at the very end of the lost interval.
            if !note::RESTORED.is_on(&next) {
                unresolved::restart_attempt_window(&mut next, contract_for(cx.state, known), period.began);
            }
            // A claim that was taken from the source's later commits would last until log time has caught up with it.
            note::LOOKUP.remove(&mut next);
        }
        stale_commit::expect_delivery(&mut next);
        if next != **known {
            ledger_room(cx, record_bytes(&next))?;
            stage_operation(cx, Arc::new(next));
        }
        progress.next_row = next_row;
    }
    Err(Wait::Yield)
}

/// Releases a group's lost interval. Repeating it finishes a release that a crash interrupted.
pub(crate) struct Release {
    group: GroupId,
    by: String,
    reason: String,
    next_row: u32,
    released: Released,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Released {
    pub(crate) operations: u64,
    /// Those that only the later commits of a restore's source knew. Nothing delivers them until their push is repeated.
    pub(crate) without_message: u64,
}

impl Release {
    pub(crate) fn new(group: GroupId, by: String, reason: String) -> Release {
        Release { group, by, reason, next_row: 0, released: Released::default() }
    }

    fn release_some(&mut self, cx: &mut Staging<'_>) -> Result<(), Wait> {
        let mut messages = 0;
        while messages < MESSAGES_PER_TURN {
            let Some((next_row, known)) = cx.state.ledger.operations.from(self.next_row).next() else {
                return Ok(());
            };
            messages += 1 + known.deliveries.len();
            if known.group == self.group && held::is_held(known) {
                let event = Event::new(EventKind::Released, cx.moment()).decided(&self.by, &self.reason);
                let event = Event { subject: cx.subject().unwrap_or_default().into(), ..event };
                let mut released = held::release(known, event);
                judge::settle_relayed(&mut released, cx.moment());
                ledger_room(cx, record_bytes(&released) + DELTA_BYTES)?;
                period::extend(cx);
                let has_message = released.deliveries.iter().any(|delivery| delivery.place != Place::Passed);
                self.released.operations += 1;
                self.released.without_message +=
                    u64::from(released.settlement == Settlement::Open && !has_message);
                stage_operation(cx, Arc::new(released));
            }
            self.next_row = next_row;
        }
        Err(Wait::Yield)
    }
}

impl Task for Release {
    type Output = Result<Released, Refusal>;
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        keeper.finish_holding(cx)?;
        let contract = cx.state.ledger.contract(self.group).and_then(|bound| bound.current());
        let Some((def, group)) = contract.zip(cx.state.groups.get(&self.group)) else {
            return Ok(Err(Refusal::GroupDeleted));
        };
        if let Err(refusal) =
            privacy::check(&def.contract, &Step::Reopen { reason: self.reason.clone(), by: self.by.clone() })
        {
            return Ok(Err(refusal));
        }
        // The mark goes first, so that no admission adds an operation behind the scan.
        ledger_room(cx, 3 * DELTA_BYTES)?;
        let mark = LostInterval::key(group.queue, &group.name);
        // Acknowledged handoffs are not counted, and an older release did not count the undelivered messages.
        let is_uncounted = has_handoffs_in_doubt(cx.state, self.group)
            || (period::latest(cx.state).is_none() && lost_since(cx.state, self.group).is_some());
        if is_uncounted || undelivered(cx.state, self.group) > 0 {
            period::extend(cx);
        }
        cx.remove_attribute::<LostInterval>(mark);
        cx.remove_attribute::<Undelivered>(Owner::Group(self.group));
        self.release_some(cx)?;
        Ok(Ok(self.released))
    }
}
