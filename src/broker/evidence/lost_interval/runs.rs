//! Recognizes a rollback of the machine from the position that a worker saw before it.
//!
//! A position is a run of the broker and a seq that was durable in that run. The seq alone would not do, because new commits soon
//! reuse the lost numbers. The log lists its latest runs, each with the seq at which it began. A position is lost if its run is
//! not listed, or if the next run began before its seq. No position is issued before its run is durable.
//!
//! Once a loss is handled, the positions up to that time are ignored. A later one of an unlisted run shows that the original has kept
//! serving beside this copy, which is a further loss.

use comb_storage::format::attribute::{Owner, Position, RUNS_BYTES, Run, Runs};
use comb_storage::types::{Seq, WallTime};

use super::period::{self, Loss, LossCause, ReportLoss};
use crate::evidence::keeper::EvidenceKeeper;
use crate::evidence::stage::ledger_room;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// Whether the log lists its runs, which it does from the first request for a position on.
pub(in crate::evidence) fn are_listed(state: &State) -> bool {
    state.attributes().get::<Runs>(Owner::Log).is_some()
}

/// Adds this run to the list, unless it is there.
pub(in crate::evidence) fn list_run(cx: &mut Staging<'_>, run: Run) -> Result<(), Wait> {
    let mut runs = cx.state.attributes().get::<Runs>(Owner::Log).cloned().unwrap_or_default();
    if runs.list.last() != Some(&run) {
        ledger_room(cx, RUNS_BYTES)?;
        runs.push(run);
        cx.set_attribute(Owner::Log, runs);
    }
    Ok(())
}

/// Ignores the positions of earlier runs from now on, because their loss has been handled. Takes `RUNS_BYTES`.
pub(super) fn forget_earlier_runs(cx: &mut Staging<'_>, keeper: &EvidenceKeeper) {
    cx.set_attribute(Owner::Log, Runs { forgotten: cx.moment(), list: Vec::from_iter(keeper.run) });
}

/// Reports a loss if the log lacks a worker's position. Returns the current run, which is durable by then.
pub struct CheckPosition {
    seen: Option<Position>,
    /// Otherwise a lost position holds no work.
    is_trusted: bool,
    last: Seq,
    report: Option<ReportLoss>,
}

impl CheckPosition {
    /// `last` is the latest seq at the time of the request.
    pub fn new(seen: Option<Position>, is_trusted: bool, last: Seq) -> CheckPosition {
        CheckPosition { seen, is_trusted, last, report: None }
    }
}

impl Task for CheckPosition {
    type Output = Option<WallTime>;
    type Uses<'a> = &'a mut EvidenceKeeper;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let Some(run) = keeper.run else { return Ok(None) };
        keeper.finish_holding(cx)?;
        list_run(cx, run)?;
        if let Some((runs, seen)) = cx.state.attributes().get::<Runs>(Owner::Log).zip(self.seen)
            && runs.lacks(seen, self.last)
        {
            if self.is_trusted || period::unexpired(cx.view()).is_none() {
                self.report =
                    Some(ReportLoss::new(Loss { cause: LossCause::Worker, is_certain: self.is_trusted }));
            } else {
                // It must neither replace a known loss nor restart its `grace`.
                ledger_room(cx, DELTA_BYTES)?;
                period::extend(cx);
            }
        }
        self.seen = None;
        if let Some(report) = &mut self.report {
            report.run(cx, keeper)?;
        }
        Ok(Some(run.started))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_lost_if_its_run_is_missing_or_ended_before_it() {
        let run = |started, first_seq| Run { started: WallTime(started), first_seq: Seq(first_seq) };
        let runs = Runs { forgotten: WallTime(10), list: vec![run(20, 5), run(40, 50)] };
        let lost = |(run, seq, issued)| {
            runs.lacks(Position { run: WallTime(run), seq: Seq(seq), issued: WallTime(issued) }, Seq(90))
        };
        assert_eq!([(20, 50, 39), (40, 90, 99), (5, 99, 10)].map(lost), [false; 3]);
        assert_eq!([(20, 51, 39), (40, 91, 99), (30, 1, 30), (5, 1, 11)].map(lost), [true; 4]);
    }
}
