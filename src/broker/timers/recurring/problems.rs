//! Publishes the schedules that need attention, for the problem list.

use std::sync::Arc;

use comb_storage::format::recurrence::CatchUp;
use comb_storage::meters::Meters;
use comb_storage::problems::{Code, Problem};
use comb_storage::types::GroupId;

use super::warnings::ambiguities;
use super::{Now, Recurring};
use crate::delivery::misdirected::GROUPS_MAX;
use crate::staging::Staging;
use crate::state::rows::Row;
use crate::timers::Timers;

const INTERVAL_SECONDS: u64 = 1;

/// Maximum schedules of each kind that one report examines.
const STALLED_MAX: usize = 1024;
const AMBIGUOUS_MAX: usize = 100;
const PAUSED_MAX: usize = 100;

/// Withdraws the published problems when this node stops leading.
pub(in crate::timers) struct Published(Arc<Meters>);

impl Drop for Published {
    fn drop(&mut self) {
        self.0.timers.problems.store(Arc::default());
    }
}

fn title(schedule: &Recurring<'_>) -> String {
    format!("schedule {:?} of queue {:?}", schedule.timer.key, schedule.timer.queue)
}

/// Reports a contract under which all occurrences of a schedule are one operation, because their payloads are equal.
pub(super) fn report_fixed_key(cx: &Staging<'_>, schedule: &Recurring<'_>) {
    let queue = cx.state.queue_named(schedule.timer.queue);
    let has_payload_key = |id: &GroupId| {
        cx.state
            .ledger()
            .contract(*id)
            .and_then(|it| it.current())
            .is_some_and(|it| it.contract.key.is_some())
    };
    let mut groups = queue.into_iter().flat_map(|it| &it.groups).take(GROUPS_MAX);
    let Some((group, _)) = groups.find(|(_, id)| has_payload_key(id)) else { return };
    let cause = format!(
        "{} always pushes the same payload, from which the contract of the group {group:?} takes its operationKey, so only \
         the first occurrence has an effect; use the key transactionId, or a queue of its own for the schedule",
        title(schedule)
    );
    let problem =
        Code::MessagesSkipped.because(cause).split_remedy().queue(schedule.timer.queue).group(group);
    let message = problem.message();
    if cx.meters.all.problems.note_harm(problem) {
        tracing::warn!(code = Code::MessagesSkipped.name(), "{message}");
    }
}

fn ambiguous(row: &Row) -> Option<Problem> {
    let schedule = Recurring::of(row)?;
    let cron = schedule.recurrence.rule.cron;
    let text = ambiguities(cron).into_iter().next()?;
    let (cause, remedy) = text.split_once("; ")?;
    let problem =
        Code::ScheduleAmbiguous.because(format!("{} has cron {cron:?}, and {cause}", title(&schedule)));
    Some(problem.remedy(remedy).queue(schedule.timer.queue).subject(schedule.timer.key))
}

fn paused(row: &Row) -> Option<Problem> {
    let schedule = Recurring::of(row)?;
    let problem = Code::SchedulePaused.because(format!("{} is paused", title(&schedule)));
    Some(problem.queue(schedule.timer.queue).subject(schedule.timer.key))
}

/// The problem's count is the number of skipped occurrences, and its seconds are the age of the unfinished run.
fn blocked(cx: &Staging<'_>, row: &Row) -> Option<Problem> {
    let schedule = Recurring::of(row)?;
    let (title, recurrence) = (title(&schedule), schedule.recurrence);
    let skips = match recurrence.skipped {
        0 => "waits with its missed runs".to_owned(),
        1 => "has skipped a run".to_owned(),
        count => format!("has skipped {count} runs"),
    };
    let age_us = |at: u64| Now::read(cx).wall.0.saturating_sub(at);
    let problem = if schedule.next().is_none() {
        let cause = format!("{title} has no further run under this version's time zone rules");
        let problem = Code::ScheduleBlocked.because(cause).remedy("set another cron or timezone");
        problem.seconds(age_us(schedule.timer.created.0) / 1_000_000)
    } else if recurrence.rule.skips_unfinished {
        // A report does not wait for a read, so without one it relies on the last occurrence.
        let cause =
            schedule.unfinished(cx).unwrap_or_else(|_| Some("the previous run was unfinished".to_owned()))?;
        let problem = Code::ScheduleBlocked.because(format!("{title} {skips}, because {cause}"));
        problem.seconds(age_us(recurrence.last_run?.at.0) / 1_000_000)
    } else if recurrence.rule.catch_up == CatchUp::None {
        let problem = Code::ScheduleBlocked
            .because(format!("{title} {skips}, because they were late and catchUp is none"));
        problem.remedy("check whether its queue is at maxBacklog or at a quota")
    } else {
        return None;
    };
    Some(problem.count(recurrence.skipped).queue(schedule.timer.queue).subject(schedule.timer.key))
}

impl Timers {
    /// Logs stored schedules with an ambiguous expression, which no worker may ever declare again.
    pub(in crate::timers) fn log_ambiguous(&self) {
        for problem in self.agenda.ambiguous().take(AMBIGUOUS_MAX).filter_map(ambiguous) {
            tracing::warn!(code = problem.code.name(), "{}", problem.message());
        }
    }

    pub(in crate::timers) fn report_schedules(&mut self, cx: &Staging<'_>) {
        if !self.agenda.needs_report() || cx.now < self.next_report {
            return;
        }
        let stalled = self.agenda.stalled().take(STALLED_MAX).filter_map(|row| blocked(cx, row));
        let problems = stalled.chain(self.agenda.ambiguous().take(AMBIGUOUS_MAX).filter_map(ambiguous));
        let problems = problems.chain(self.agenda.paused().take(PAUSED_MAX).filter_map(paused));
        cx.meters.all.timers.problems.store(Vec::from_iter(problems).into());
        self.published.get_or_insert_with(|| Published(Arc::clone(&cx.meters.all)));
        self.agenda.mark_reported();
        self.next_report = cx.now.plus_seconds(INTERVAL_SECONDS);
    }
}
