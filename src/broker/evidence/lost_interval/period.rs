//! The lookup period: its beginning, its length and its end.

pub use comb_storage::format::attribute::LossCause;
use comb_storage::format::attribute::{LookupPeriod, Owner, PeriodPhase, RUNS_BYTES};
use comb_storage::format::ledger::{Effect, Operation};
use comb_storage::types::{GroupId, LogTime, WallTime};

use super::runs::forget_earlier_runs;
use super::waiting::is_contracted_after;
use crate::evidence::keeper::EvidenceKeeper;
use crate::evidence::stage::ledger_room;
use crate::operation::failure_step;
use crate::operation::steps::may_be_attempted;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::task::{Task, tasks};
use crate::staging::{Staging, View};
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

pub(super) const DAY_US: u64 = 86_400 * 1_000_000;

/// The minimum length of the period.
const LENGTH_US: u64 = 7 * DAY_US;

/// Work that was delayed within the lost interval is delayed by as much again when it is repeated. The period is therefore
/// longer by the length of that interval, up to this limit.
const LOST_US_MAX: u64 = 83 * DAY_US;

/// Within this time, further reports are about the same loss.
const SAME_LOSS_US: u64 = 60 * 1_000_000;

/// The latest period, even if it has ended.
pub(crate) fn latest(state: &State) -> Option<LookupPeriod> {
    (state.attributes().count::<LookupPeriod>() > 0).then(|| state.attributes().get(Owner::Log).copied())?
}

/// The period, unless it has ended.
pub(super) fn current(cx: View<'_>) -> Option<LookupPeriod> {
    unexpired(cx).filter(|period| period.phase != PeriodPhase::Ended)
}

/// The period, even if an operator has ended it early. That ends the lookups, but not the doubt about earlier work.
pub(super) fn unexpired(cx: View<'_>) -> Option<LookupPeriod> {
    latest(cx.state).filter(|period| period.phase.is_unfinished() || cx.now < period.ends)
}

/// A certain loss whose period is over, although a group from that time may still have work from before it.
#[inline]
pub(super) fn lapsed(cx: View<'_>, group: GroupId) -> Option<LookupPeriod> {
    let period = latest(cx.state).filter(|period| period.is_certain && current(cx).is_none())?;
    let ended = WallTime(period.began_at.0 + period.ends.0.saturating_sub(period.began.0));
    (!is_contracted_after(cx.state, group, ended)).then_some(period)
}

/// Whether an operation from before the loss would now run without a lookup.
pub(in crate::evidence) fn outlives(cx: View<'_>, operation: &Operation) -> bool {
    lapsed(cx, operation.group)
        .is_some_and(|period| operation.times.received <= period.began_at && may_run(operation))
}

/// Whether a worker that receives the operation may call the provider or its failure step.
pub(super) fn may_run(operation: &Operation) -> bool {
    let awaits_relay = operation.handoff.is_some() && operation.effect == Effect::Pending;
    may_be_attempted(operation) || awaits_relay || failure_step::is_awaited(operation)
}

/// The period during its first day, if the loss is certain. By the end of that day, the workers have created their contracts again.
pub(super) fn fresh(cx: View<'_>) -> Option<LookupPeriod> {
    let is_fresh = |period: &LookupPeriod| {
        period.phase == PeriodPhase::Recorded || cx.now < period.began.plus_us(DAY_US)
    };
    latest(cx.state).filter(|period| period.is_certain && is_fresh(period))
}

/// Whether a result that a lookup finds may be from the lost interval, and not from an attempt since then.
pub(in crate::evidence) fn may_be_earlier(cx: View<'_>, operation: &Operation) -> bool {
    current(cx)
        .is_some_and(|period| operation.attempt.as_ref().is_none_or(|last| last.opened <= period.began_at))
}

/// The age of the period in whole seconds, while workers have to look up before they run anything.
///
/// Log time does not advance while the daemon is down, so at least this much time has passed since the lost interval.
pub(crate) fn seconds_since_restore(cx: View<'_>) -> Option<u64> {
    let period = current(cx)?;
    let began = if period.phase == PeriodPhase::Recorded { cx.now } else { period.began };
    Some(cx.now.0.saturating_sub(began.0) / 1_000_000)
}

/// A period that begins with the broker's next step.
pub(in crate::evidence) fn recorded(state: &State, loss: Loss) -> LookupPeriod {
    let is_recent = |earlier: &LookupPeriod| {
        earlier.phase == PeriodPhase::Recorded || state.last_stamp().0 < earlier.began_at.0 + DAY_US
    };
    LookupPeriod {
        phase: PeriodPhase::Recorded,
        cause: loss.cause,
        is_certain: loss.is_certain,
        since: state.last_stamp(),
        began: LogTime(0),
        began_at: WallTime(0),
        ends: LogTime(0),
        archive: latest(state).map_or(0, |earlier| earlier.archive),
        first_since: latest(state)
            .filter(is_recent)
            .map_or(state.last_stamp(), |earlier| earlier.first_since),
    }
}

/// Begins a recorded period. `downtime_us` is the time between the last record of the previous run and this run.
pub(super) fn begin(
    cx: &mut Staging<'_>,
    keeper: &EvidenceKeeper,
    period: LookupPeriod,
) -> Result<LookupPeriod, Wait> {
    ledger_room(cx, DELTA_BYTES + RUNS_BYTES)?;
    let ends = cx.now.plus_us(LENGTH_US + keeper.downtime_us.min(LOST_US_MAX));
    let period =
        LookupPeriod { phase: PeriodPhase::Holding, began: cx.now, began_at: cx.moment(), ends, ..period };
    cx.set_attribute(Owner::Log, period);
    if period.is_certain {
        forget_earlier_runs(cx, keeper);
    }
    // Without a contract there is nothing to hold, and the period matters only to later contracts.
    let held = match (cx.state.ledger().contracts.is_empty(), period.is_certain) {
        (true, _) => "",
        (false, true) => {
            "; earlier work under a contract is held, and so is new work of effects without a lookup. If producers send lost pushes again, run `combctl contracts declare-restore` after \
             that and before you start the workers, or cancelled work can run"
        }
        (false, false) if period.cause == LossCause::Worker => {
            "; its token is limited to some queues, so nothing is held. If work was lost, run `combctl contracts declare-restore`"
        }
        (false, false) => {
            "; it counts as a move, so only work with a failure step is held. If its original has run since, run \
             `combctl contracts declare-restore` before you start the workers"
        }
    };
    tracing::warn!(
        cause = period.cause.name(),
        "{}, so workers look up each effect before they run it for the next {} days{held}. See docs/RESTORE.md",
        period.cause.text(),
        (ends.0 - cx.now.0) / DAY_US,
    );
    Ok(period)
}

/// An expired period for the work that an older release has held without one.
pub(super) fn of_older_release(cx: &Staging<'_>) -> LookupPeriod {
    LookupPeriod {
        phase: PeriodPhase::Ended,
        began: cx.now,
        began_at: cx.moment(),
        ..recorded(cx.state, Loss { cause: LossCause::Restore, is_certain: false })
    }
}

/// Makes the period last for at least about a week from now, even if an operator has ended it. Takes `DELTA_BYTES`.
///
/// Call it when held work continues. That work, and whatever it pushes, may have run in the lost interval, however long ago
/// that was.
pub(in crate::evidence) fn extend(cx: &mut Staging<'_>) {
    let period = latest(cx.state).unwrap_or_else(|| of_older_release(cx));
    if period.phase.is_unfinished() {
        return;
    }
    if current(cx.view()).is_none() {
        tracing::warn!("a lookup period begins again, because work from a lost interval may continue");
    } else if period.ends >= cx.now.plus_us(LENGTH_US - DAY_US) {
        return;
    }
    let ends = period.ends.max(cx.now.plus_us(LENGTH_US));
    cx.set_attribute(Owner::Log, LookupPeriod { phase: PeriodPhase::Running, ends, ..period });
}

/// A sign that the log has lost commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    pub(crate) cause: LossCause,
    /// False for a copy that may only have been moved.
    pub is_certain: bool,
}

impl Loss {
    pub const fn certain(cause: LossCause) -> Loss {
        Loss { cause, is_certain: true }
    }
}

/// Commits in an archive that the log lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveLoss {
    /// The hash of the archive's URL, which is not 0.
    pub url: u64,
    /// When the last of them was uploaded.
    pub uploaded: WallTime,
    /// They may be those of a clone of this log. They then count only if this log is itself a recent copy.
    pub may_be_of_clone: bool,
}

/// Begins the period and holds the earlier work. Returns false if the loss was already known.
pub struct ReportLoss {
    loss: Loss,
    /// An archive shows the same loss at every start.
    archive: Option<ArchiveLoss>,
    is_recorded: bool,
}

impl ReportLoss {
    pub fn new(loss: Loss) -> ReportLoss {
        ReportLoss { loss, archive: None, is_recorded: false }
    }

    pub(crate) fn in_archive(archive: ArchiveLoss) -> ReportLoss {
        ReportLoss { archive: Some(archive), ..ReportLoss::new(Loss::certain(LossCause::Archive)) }
    }

    /// Whether this run has just handled a certain loss, which several signs can show at once.
    fn is_known(&self, cx: View<'_>, keeper: &EvidenceKeeper, period: &LookupPeriod) -> bool {
        let is_recent = keeper.run.is_some_and(|run| run.started <= period.began_at)
            && cx.now < period.began.plus_us(SAME_LOSS_US);
        let is_old = |archive: ArchiveLoss| archive.uploaded <= period.began_at;
        self.archive.is_some_and(|archive| {
            is_old(archive) && (archive.may_be_of_clone || archive.url == period.archive)
        }) || (self.loss.cause != LossCause::Declared && period.is_certain && is_recent)
    }

    pub(super) fn run(&mut self, cx: &mut Staging<'_>, keeper: &EvidenceKeeper) -> Result<bool, Interrupt> {
        keeper.finish_holding(cx)?;
        if !self.is_recorded {
            let is_copy = |period: LookupPeriod| {
                matches!(period.cause, LossCause::Restore | LossCause::Copy | LossCause::Archive)
            };
            if self.archive.is_some_and(|it| it.may_be_of_clone) && !unexpired(cx.view()).is_some_and(is_copy)
            {
                return Ok(false);
            }
            ledger_room(cx, DELTA_BYTES)?;
            let known = latest(cx.state).filter(|period| self.is_known(cx.view(), keeper, period));
            let period = known.unwrap_or_else(|| recorded(cx.state, self.loss));
            let period = LookupPeriod {
                archive: self.archive.map_or(period.archive, |archive| archive.url),
                ..period
            };
            if known != Some(period) {
                cx.set_attribute(Owner::Log, period);
            }
            self.is_recorded = known.is_none();
            keeper.finish_holding(cx)?;
        }
        Ok(self.is_recorded)
    }
}

/// Ends the period. Returns whether there was one.
pub struct EndPeriod;

impl Task for EndPeriod {
    type Output = bool;
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<bool, Interrupt> {
        keeper.finish_holding(cx)?;
        let was_running = current(cx.view()).is_some();
        if let Some(period) = latest(cx.state).filter(|period| period.phase == PeriodPhase::Running) {
            ledger_room(cx, DELTA_BYTES)?;
            cx.set_attribute(Owner::Log, LookupPeriod { phase: PeriodPhase::Ended, ..period });
        }
        Ok(was_running)
    }
}

tasks! {
    impl Task for ReportLoss => bool {
        |task, cx, keeper: EvidenceKeeper| task.run(cx, keeper);
    }
}
