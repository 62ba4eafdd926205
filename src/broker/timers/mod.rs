//! Timers: messages that are appended to their queue later (ADR 38).
//!
//! Invariants:
//! - A timer's message and the removal of its row are in one commit.
//! - The agenda lists exactly the rows of the timers table, which only this folder changes.
//! - Collisions are decided when a timer is scheduled (`collisions`), so an accepted timer always stores its message.
//! - Rows are read in the step that fires them, so a cancelled or replaced timer never fires.

mod agenda;
mod collisions;
pub(crate) mod copy;
mod fire;
mod pauses;
pub(crate) mod query;
pub mod recurring;
pub(super) mod removal;
pub(crate) mod schedule;
#[cfg(test)]
mod tests;

pub use self::copy::CopyTimers;
pub use self::query::{CountTimers, FindTimers, ListTimerQueues, ListTimers, Pending};
pub use self::recurring::Recurring;
pub use self::recurring::calendar::Calendar;
pub use self::recurring::cron::split_zone;
pub use self::recurring::tasks::{Action, ControlSchedule, DeclareSchedule, ListSchedules};
pub use self::schedule::{ChangeTimers, Schedule, TimerOp, TimerOutcome};

use std::sync::{Arc, Weak};

use comb_storage::format::row::Space;
use comb_storage::format::timer::Timer;
use comb_storage::types::LogTime;

use self::agenda::{Agenda, QueueTimers};
use self::fire::{Attempt, Fire};
use self::pauses::PauseWatch;
use self::query::Failure;
use self::recurring::ClockFollower;
use crate::protocol::step::NoRoom;
use crate::staging::feature::Feature;
use crate::staging::rows::TableFull;
use crate::staging::{Staging, View};
use crate::state::rows::Row;

/// Maximum queues that are reported as late.
const LATE_QUEUES_MAX: usize = 1000;

/// Decides when timers fire.
pub struct Timers {
    agenda: Agenda,
    /// Alive while a [`Fire`] task exists.
    firing: Weak<()>,
    /// What that task is suspended for.
    suspended: Option<Attempt>,
    follower: ClockFollower,
    /// When the problems of schedules may be published again.
    next_report: LogTime,
    /// The same for the queues with late timers.
    next_late_report: LogTime,
    published: Option<recurring::problems::Published>,
    pauses: PauseWatch,
}

fn timer_of(row: &Row) -> Option<Timer<'_>> {
    Timer::decode(row.key(), row.value()).ok()
}

impl Timers {
    /// Keeps the backlog capacity that a queue's due timers need from other pushes, until they have fired.
    fn reserve_capacity(&self, cx: &mut Staging<'_>, queue: &str) {
        let size = self.agenda.queue(queue).and_then(|timers| timers.due_size(cx.stamps.steady.timer_us()));
        cx.backlogs.set_due_timers(queue, size);
    }

    /// Adjusts a reservation after the queue's timers have changed.
    fn update_reservation(&self, cx: &mut Staging<'_>, queue: &str) {
        if cx.backlogs.due_timers(queue).is_some() {
            self.reserve_capacity(cx, queue);
        }
    }

    /// Checks a change against `timers.memory_bytes`, which covers the agenda too.
    fn check_memory(&self, cx: &Staging<'_>, added: u64, freed: u64) -> Result<(), TableFull> {
        let index_bytes = if added > freed { self.agenda.memory_bytes() } else { 0 };
        let checked = cx.check_row_memory(Space::Timers, added + index_bytes, freed);
        checked.map_err(|full| TableFull { used: full.used + index_bytes, ..full })
    }

    fn watch_pauses(&mut self, cx: &Staging<'_>) {
        let next_us =
            self.agenda.next_ready().filter(|_| self.agenda.has_serial()).map(|(ready_us, _)| ready_us);
        self.pauses.observe(cx.stamps.steady.timer_us(), next_us);
    }

    /// A row, and why it has not fired although it is due, or why it skips occurrences.
    fn pending(&self, cx: &Staging<'_>, row: &Row) -> Pending {
        let due = timer_of(row).filter(|timer| timer.due_us <= cx.stamps.steady.timer_us());
        let failure = due.and_then(|timer| self.agenda.queue(timer.queue)).and_then(QueueTimers::failure);
        let is_postponed =
            due.and_then(|timer| self.agenda.queue(timer.queue)).is_some_and(|it| it.is_postponed(row));
        let stalled = Recurring::of(row).filter(|schedule| is_postponed || schedule.recurrence.skipped > 0);
        // The cause is left out if finding it would need a read.
        let cause = stalled.and_then(|schedule| schedule.unfinished(cx).ok()?);
        let state = if is_postponed { "waiting" } else { "skipped" };
        let skips = cause.map(|cause| Failure { attempts: 0, error: format!("{state}: {cause}").into() });
        Pending { row: row.clone(), failure: failure.cloned().or(skips) }
    }

    fn next_ready_us(&self) -> Option<u64> {
        self.agenda.next_ready().filter(|_| self.firing.strong_count() == 0).map(|(ready_us, _)| ready_us)
    }
}

impl Feature for Timers {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> Timers {
        let (mut agenda, table) = (Agenda::default(), cx.state.rows(Space::Timers));
        table.scan(&[], None).for_each(|row| agenda.insert(row));
        if let rows @ 1.. = table.len() - agenda.len() - agenda.schedules() {
            tracing::error!(
                rows,
                "timer rows are invalid and will not fire; inspect them with `combctl dump`"
            );
        }
        let (follower, opened_us) = (ClockFollower::default(), cx.stamps.steady.timer_us());
        let timers = Timers {
            agenda,
            firing: Weak::new(),
            suspended: None,
            follower,
            next_report: cx.now,
            next_late_report: cx.now,
            published: None,
            pauses: PauseWatch::new(opened_us),
        };
        timers.log_ambiguous();
        timers
    }

    fn due(&self, cx: View<'_>) -> Option<LogTime> {
        if self.follower.is_running() {
            return Some(cx.now);
        }
        let now_us = cx.stamps.steady.timer_us();
        let next_us = self.next_ready_us().into_iter().chain(self.pauses.wake_us()).min();
        let firing = next_us.map(|next_us| cx.now.plus_us(next_us.saturating_sub(now_us)));
        firing.into_iter().chain(self.agenda.needs_report().then_some(self.next_report)).min()
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        self.watch_pauses(cx);
        self.report_schedules(cx);
        self.follow_clock(cx)?;
        let meters = &cx.meters.all.timers;
        meters.pending.set(self.agenda.len() as u64);
        let Some(oldest_us) = self.agenda.oldest_due_us() else {
            meters.oldest_late_us.set(0);
            return Ok(());
        };
        let now_us = cx.stamps.steady.timer_us();
        let late_us = now_us.saturating_sub(oldest_us);
        if late_us >= 1_000_000 && cx.now >= self.next_late_report {
            meters.late.store(Arc::new(self.agenda.late(now_us).take(LATE_QUEUES_MAX).collect()));
            self.next_late_report = cx.now.plus_seconds(1);
        }
        meters.oldest_late_us.set(late_us);
        // The runtime drops a suspended task if its read fails.
        if let Some(attempt) = self.suspended.take_if(|_| self.firing.strong_count() == 0) {
            meters.failed_attempts.add(1);
            cx.backlogs.set_due_timers(&attempt.queue, None);
            attempt.note_unreadable(&mut self.agenda, now_us);
        }
        if self.next_ready_us().is_some_and(|ready_us| ready_us <= now_us) {
            let alive = Arc::new(());
            self.firing = Arc::downgrade(&alive);
            cx.spawn(Fire::new(alive));
        }
        Ok(())
    }
}
