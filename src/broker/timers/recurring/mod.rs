//! Schedules: timers that set themselves again when they fire (ADR 101).
//!
//! A schedule is a row of the timers table. Its `deliver_at` is its next occurrence, and its message is the template
//! for that occurrence. The occurrence's message and the updated row are in one commit, so it is stored once.
//!
//! Timers follow elapsed time, but occurrences are wall times. A row's two due times show the difference between the
//! clocks when it was written. If that difference has changed, the wall clock has stepped, and `next_time` computes the
//! occurrence again. It also corrects an occurrence that an earlier version computed with other time zone rules.

pub(crate) mod calendar;
pub(crate) mod cron;
#[cfg(test)]
mod debian_tests;
pub(super) mod problems;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
pub mod warnings;

use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::format::recurrence::{CatchUp, LastRun, Recurrence};
use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, schedule_key};
use comb_storage::types::{MessageId, Offset, WallTime};

use self::calendar::{CATCH_UP_MAX, Calendar};
use super::fire::Batch;
use super::pauses::PauseWatch;
use super::{Timers, timer_of};
use crate::encryption::{EncryptionError, Keyring};
use crate::evidence::EvidenceKeeper;
use crate::evidence::lost_interval::waiting::queue_lost_since;
use crate::protocol::step::{Interrupt, NoRoom, Wait};
use crate::queue::push::routing::auto_partitions;
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::state::journal::DELTA_BYTES;
use crate::state::rows::{Row, record_bytes};

/// The due time of a schedule that is paused, or has no further occurrence.
const NEVER_US: u64 = 1 << 62;

/// A smaller change of the difference between the clocks is not a step.
const STEP_US: u64 = 500_000;

/// If the wall clock goes back by at most this much, as after a failover, a schedule waits for it.
const WAIT_US: u64 = 60_000_000;

/// An occurrence counts as missed if it is later than this, or was due before the start of the daemon or leader.
const LATE_US: u64 = 60_000_000;

/// New rules for a time zone move an occurrence by less than this.
const SHIFT_MAX_US: u64 = 3 * 3_600_000_000;

/// The least and the greatest interval at which a waiting occurrence checks whether the previous run has finished.
const POLL_MIN_US: u64 = 10_000;
const POLL_MAX_US: u64 = 5_000_000;

/// Maximum growth of a row when it is written again, and the clock's anchor.
const GROWTH_BYTES: u64 = 1024 + DELTA_BYTES;

/// Schedules that one step sets again.
const STEP_ROWS: usize = 64;

/// Readings of the wall clock and the timer clock.
#[derive(Clone, Copy)]
struct Now {
    wall: WallTime,
    timer_us: u64,
}

impl Now {
    fn read(cx: &Staging<'_>) -> Now {
        Now { wall: cx.wall_of(cx.now), timer_us: cx.stamps.steady.timer_us() }
    }

    fn has_stepped_since(self, wall: WallTime, timer_us: u64) -> bool {
        let skew = |wall: WallTime, timer_us| i128::from(wall.0) - i128::from(timer_us);
        skew(self.wall, self.timer_us).abs_diff(skew(wall, timer_us)) > STEP_US.into()
    }
}

/// A decoded schedule.
#[derive(Clone, Copy)]
pub struct Recurring<'a> {
    pub timer: Timer<'a>,
    pub recurrence: Recurrence<'a>,
}

impl<'a> Recurring<'a> {
    pub fn of(row: &'a Row) -> Option<Recurring<'a>> {
        timer_of(row).and_then(|timer| Some(Recurring { timer, recurrence: timer.recurrence? }))
    }

    /// Its next occurrence.
    pub fn next(&self) -> Option<WallTime> {
        Some(self.timer.deliver_at).filter(|_| self.timer.due_us != NEVER_US)
    }

    fn entry(&self) -> Entry<'a> {
        Entry::decode(self.timer.entry).expect("a timer holds a valid entry").0
    }

    /// Its headers and payload in plaintext.
    pub fn content(&self, keys: &Keyring) -> Result<Vec<u8>, EncryptionError> {
        let entry = self.entry();
        keys.decryptor().payload(entry.id, entry.payload).map(<[u8]>::to_vec)
    }

    /// The time up to which no occurrence may run after a step of the clock. A mark that is far ahead was made by a wrong
    /// clock, and waiting for it would silence the schedule.
    fn floor(&self, now: Now) -> WallTime {
        let Recurrence { handled, highest, .. } = self.recurrence;
        let marks = [(handled, WAIT_US), (highest, 0)].into_iter();
        marks
            .filter_map(|(mark, wait_us)| (mark.0 <= now.wall.0 + wait_us).then_some(mark))
            .max()
            .unwrap_or_default()
    }

    fn mark_handled(&mut self, time: WallTime) {
        (self.recurrence.handled, self.recurrence.highest) = (time, self.recurrence.highest.max(time));
    }

    /// The first occurrence after a time, except for the marked ones, which a clock that was ahead has already run.
    fn first_after(&self, calendar: &Calendar, time: WallTime) -> Option<WallTime> {
        calendar.after(time).find(|next| ![self.recurrence.handled, self.recurrence.highest].contains(next))
    }

    /// The occurrence that a stored time stands for. If the calendar lacks that time, the zone's rules have changed since
    /// it was computed, and the nearest occurrence replaces it. Running both would repeat the job.
    fn under_current_rules(&self, calendar: &Calendar, stored: WallTime) -> Option<WallTime> {
        let before = calendar.last_until(stored);
        if before == Some(stored) {
            return before;
        }
        let after = self.first_after(calendar, stored);
        let is_nearer = |before: WallTime| after.is_none_or(|after| stored.0 - before.0 < after.0 - stored.0);
        before.filter(|before| *before > self.recurrence.handled && is_nearer(*before)).or(after)
    }

    /// Its next occurrence by the wall clock as it is set now, and by the time zone rules of this version.
    fn next_time(&self, calendar: &Calendar, now: Now) -> Option<WallTime> {
        let (stored, floor) = (self.next()?, self.floor(now));
        let time = self.under_current_rules(calendar, stored)?;
        if !now.has_stepped_since(stored, self.timer.due_us) {
            // New rules can also add an earlier occurrence. One that is close to the last run may be that run, moved.
            let since = now.wall.max(WallTime(self.recurrence.handled.0.saturating_add(SHIFT_MAX_US)));
            let earlier = if since < time { self.first_after(calendar, since) } else { None };
            return Some(earlier.map_or(time, |earlier| earlier.min(time)));
        }
        if time > now.wall {
            return self.first_after(calendar, now.wall.max(floor));
        }
        // No time has passed during a step, so the occurrences that it skipped count as one.
        let late_us = now.timer_us.saturating_sub(self.timer.due_us);
        let missed = calendar.missed(time, WallTime(now.wall.0.saturating_sub(late_us)), 1);
        if missed > floor { Some(missed) } else { self.first_after(calendar, floor) }
    }

    /// Its row with this next occurrence.
    fn row_for(&self, cx: &mut Staging<'_>, time: Option<WallTime>, now: Now) -> Row {
        let due_us = time
            .filter(|_| !self.recurrence.is_paused)
            .map_or(NEVER_US, |time| now.timer_us.saturating_add(time.0).saturating_sub(now.wall.0));
        let (deliver_at, recurrence) = (time.unwrap_or_default(), Some(self.recurrence));
        let timer = Timer { due_us, deliver_at, recurrence, ..self.timer };
        Row::new(&schedule_key(timer.queue, timer.key), &timer.encode_value(), cx.stamp().0, None)
    }

    /// If its last message is unfinished, says which consumer group has yet to finish it.
    pub(super) fn unfinished(&self, cx: &Staging<'_>) -> Result<Option<String>, Wait> {
        let Some(run) = self.recurrence.last_run.filter(|_| self.recurrence.rule.skips_unfinished) else {
            return Ok(None);
        };
        let Some(partition) = cx.state.partition(run.partition)?.filter(|it| it.start <= run.offset) else {
            return Ok(None);
        };
        let Some(queue) = cx.state.queues().get(&partition.queue) else { return Ok(None) };
        for consumer in cx.state.consumers(queue) {
            if cx.state.position(partition, consumer).map_err(|lookup| Wait::Index(vec![lookup]))?.next
                <= run.offset
                && let Some((group, _)) = cx.state.describe(consumer)
            {
                return Ok(Some(format!("the previous run is unfinished in consumer group {group:?}")));
            }
        }
        Ok(queue
            .groups
            .is_empty()
            .then(|| "the previous run is unfinished, and the queue has no consumer".to_owned()))
    }

    /// How long a due occurrence waits for an unfinished run before it checks again, or `None` if it is skipped.
    ///
    /// A run that was pushed late gets as much time as it would have had if it had been punctual.
    ///
    /// With `catchUp: "all"`, missed occurrences run one after another. Those that become due meanwhile wait too, unless
    /// a run takes longer than the period, because the schedule would then never catch up. While a run from before the
    /// start is stuck, newer occurrences displace the missed ones, and wait in their place.
    ///
    /// A run cannot finish while the daemon is down or stands still, so that time does not count.
    fn wait_us(
        &self,
        calendar: &Calendar,
        (time, next): (WallTime, Option<WallTime>),
        now: Now,
        pauses: &PauseWatch,
    ) -> Option<u64> {
        let Recurrence { rule, handled, skipped, last_run, .. } = self.recurrence;
        let (run, runs_all) = (last_run?, rule.catch_up == CatchUp::All);
        let age_us = |time: WallTime| now.wall.0.saturating_sub(time.0);
        let was_down = |time| age_us(time) > now.timer_us.saturating_sub(pauses.resumed_us());
        let is_backlog_full = || calendar.count(time, now.wall) == CATCH_UP_MAX;
        let allowed_us = if runs_all && (was_down(time) || (was_down(handled) && is_backlog_full())) {
            u64::MAX
        } else if runs_all && time < run.at {
            next.map_or(u64::MAX, |next| next.0 - time.0)
        } else if skipped == 0 && run.transaction_id == occurrence_id(self.timer.key, handled) {
            calendar.after(handled).next().map_or(time, |first| first.min(time)).0.saturating_sub(handled.0)
        } else {
            // The run is a manual one, or has already used up its time.
            return None;
        };
        let running_us = pauses.awake_us(age_us(run.at), now.timer_us);
        // Checks become more frequent towards the end, so that a run that nearly fills its period still gains time.
        (running_us < allowed_us)
            .then(|| (running_us / 4).min((allowed_us - running_us) / 2).clamp(POLL_MIN_US, POLL_MAX_US))
    }

    /// Counts skipped occurrences. Only the first since the last run is logged.
    fn skip(&mut self, cx: &Staging<'_>, count: u64, reason: &str) {
        if self.recurrence.skipped == 0 {
            let Timer { queue, key, .. } = self.timer;
            tracing::warn!(
                queue,
                schedule = key,
                "an occurrence of a schedule was skipped, because {reason}"
            );
        }
        self.recurrence.skipped += count;
        cx.meters.all.timers.skipped.add(count);
    }

    /// Stages one message, and returns the row that records it, or why the queue does not take it. The message replaces
    /// the template, which therefore follows the queue's encryption and its newest key. It is in doubt if a restore has
    /// lost an interval that began after `may_have_run`.
    fn store(
        self,
        cx: &mut Staging<'_>,
        (keeper, retention, batch): (&mut EvidenceKeeper, &mut Retention, &mut Batch),
        (transaction_id, may_have_run): (&str, WallTime),
        next: Option<WallTime>,
        now: Now,
    ) -> Result<Result<Row, String>, Wait> {
        problems::report_fixed_key(cx, &self);
        let (queue, id, mut entry) = (self.timer.queue, MessageId(cx.mint_lease().0), Vec::new());
        let encoded = self.content(cx.encryption.keys()).and_then(|payload| {
            let (hash, transaction_id) = (id_hash(cx.state.log(), transaction_id), transaction_id.into());
            let fresh = Entry { id, hash, transaction_id, payload: &payload, ..self.entry() };
            cx.encryption.encryptor().append(queue, &fresh, &mut entry)
        });
        if let Err(error) = encoded {
            batch.has_own_cause = true;
            return Ok(Err(error.to_string()));
        }
        let timer = Timer { entry: &entry, ..self.timer };
        let row = Row::new(&schedule_key(queue, timer.key), &timer.encode_value(), may_have_run.0, None);
        *batch =
            Batch::gather([&row].into_iter(), queue_lost_since(cx.view(), queue), auto_partitions(cx, queue));
        batch.record_bytes = row.record_bytes() + GROWTH_BYTES;
        if let Err(error) = batch.append(cx, keeper, retention)? {
            return Ok(Err(error));
        }
        let mut stored = Recurring { timer, recurrence: self.recurrence };
        let name =
            batch.partitions.first().filter(|_| batch.duplicates.is_empty()).map(|group| &*group.partition);
        let id = cx
            .state
            .queue_named(queue)
            .zip(name)
            .and_then(|(queue, name)| cx.state.loaded_named(queue, name));
        if let Some(partition) = id.and_then(|id| cx.state.loaded(id)) {
            let (partition, offset) = (partition.id, Offset(partition.next.0 - 1));
            stored.recurrence.last_run = Some(LastRun { at: now.wall, transaction_id, partition, offset });
            stored.recurrence.skipped = 0;
        }
        Ok(Ok(stored.row_for(cx, next, now)))
    }
}

/// The transaction id of an occurrence.
fn occurrence_id(name: &str, time: WallTime) -> String {
    let time = jiff::Timestamp::from_microsecond(time.0.cast_signed()).unwrap_or(jiff::Timestamp::MAX);
    format!("{name}@{time}")
}

/// What a due schedule has done in its turn.
pub(super) enum Turn {
    /// It has stored or skipped an occurrence, or found that none is due. This is its new row.
    Advanced(Row),
    /// It keeps its occurrence, and tries again after so many microseconds.
    Postponed(u64),
}

/// Handles the next occurrence of a due schedule. The error says why the queue takes no message.
pub(super) fn take_turn(
    cx: &mut Staging<'_>,
    uses: (&mut EvidenceKeeper, &mut Retention, &mut Batch),
    row: &Row,
    pauses: &PauseWatch,
) -> Result<Result<Turn, String>, Interrupt> {
    let (mut schedule, now) = (Recurring::of(row).expect("the caller has checked the key"), Now::read(cx));
    let rule = schedule.recurrence.rule;
    cx.room(row.record_bytes() + GROWTH_BYTES)?;
    let calendar = Calendar::of(&rule).ok();
    let first = calendar.as_ref().and_then(|calendar| schedule.next_time(calendar, now));
    let (Some(calendar), Some(first)) = (calendar, first.filter(|time| *time <= now.wall)) else {
        return Ok(Ok(Turn::Advanced(schedule.row_for(cx, first, now))));
    };
    let time = calendar.missed(first, now.wall, if rule.catch_up == CatchUp::All { CATCH_UP_MAX } else { 1 });
    // The count is bounded, so it is too low after a long downtime. With `one`, the last occurrence stands for the others.
    let is_dropping = time > first && rule.catch_up != CatchUp::One;
    let dropped = if is_dropping { calendar.count(first, WallTime(time.0 - 1)) as u64 } else { 0 };
    let why_dropped = || match rule.catch_up {
        CatchUp::All => format!("more than {CATCH_UP_MAX} occurrences were waiting"),
        _ => "it was missed, and catchUp is none".to_owned(),
    };
    if is_dropping && rule.catch_up == CatchUp::All && rule.skips_unfinished {
        schedule.skip(cx, dropped, &why_dropped());
        return Ok(Ok(Turn::Advanced(schedule.row_for(cx, Some(time), now))));
    }
    let uptime_us = now.timer_us.saturating_sub(pauses.opened_us());
    let is_missed = now.wall.0 - time.0 > LATE_US.min(uptime_us);
    let next = schedule.first_after(&calendar, time);
    // A skipped occurrence is not marked, so it runs if the clock was wrong and comes to its time again.
    let reason = if is_missed && rule.catch_up == CatchUp::None {
        why_dropped()
    } else if let Some(reason) = schedule.unfinished(cx)? {
        if let Some(wait_us) = schedule.wait_us(&calendar, (time, next), now, pauses) {
            return Ok(Ok(Turn::Postponed(wait_us)));
        }
        reason
    } else {
        schedule.mark_handled(time);
        // A missed occurrence may have run in an interval that a restore has lost.
        let since = WallTime(if is_missed { 0 } else { time.0 });
        let id = occurrence_id(schedule.timer.key, time);
        let stored = schedule.store(cx, uses, (&id, since), next, now)?;
        if is_dropping && stored.is_ok() {
            schedule.skip(cx, dropped, &why_dropped());
        }
        return Ok(stored.map(Turn::Advanced));
    };
    schedule.skip(cx, dropped + 1, &reason);
    Ok(Ok(Turn::Advanced(schedule.row_for(cx, next, now))))
}

/// The pass over all schedules that follows a start, and a step of the wall clock.
#[derive(Default)]
pub(super) struct ClockFollower {
    /// The clocks at the start of the last pass.
    seen: Option<Now>,
    /// The last key that the running pass has visited.
    after: Option<Vec<u8>>,
}

impl ClockFollower {
    pub(super) fn is_running(&self) -> bool {
        self.after.is_some()
    }
}

impl Timers {
    /// Replaces a schedule's row. The caller has checked that it fits.
    pub(super) fn put_schedule(&mut self, cx: &mut Staging<'_>, row: Row) {
        cx.anchor_timer_clock();
        cx.state.rows(Space::Timers).get(row.key()).inspect(|old| self.agenda.remove(old));
        self.agenda.insert(&row);
        cx.put_row(Space::Timers, row);
    }

    /// Sets some schedules again if the wall clock has stepped, or their time zone has new rules.
    pub(super) fn follow_clock(&mut self, cx: &mut Staging<'_>) -> Result<(), NoRoom> {
        if self.agenda.schedules() == 0 {
            self.follower = ClockFollower::default();
            return Ok(());
        }
        let now = Now::read(cx);
        if self.follower.seen.is_none_or(|seen| now.has_stepped_since(seen.wall, seen.timer_us)) {
            self.follower = ClockFollower { seen: Some(now), after: Some(Vec::new()) };
        }
        for _ in 0..STEP_ROWS {
            let Some(after) = &self.follower.after else { break };
            let row = self.agenda.schedules_after(after).next().cloned();
            if let Some(row) = &row
                && let Some(schedule) = Recurring::of(row)
                && let Some(stored) = schedule.next()
            {
                let time =
                    Calendar::of(&schedule.recurrence.rule).ok().and_then(|it| schedule.next_time(&it, now));
                if time.is_some_and(|time| time != stored)
                    || now.has_stepped_since(stored, schedule.timer.due_us)
                {
                    cx.room(row.record_bytes() + GROWTH_BYTES)?;
                    let row = schedule.row_for(cx, time, now);
                    self.put_schedule(cx, row);
                    self.update_reservation(cx, schedule.timer.queue);
                }
            }
            self.follower.after = row.map(|row| row.key().to_vec());
        }
        Ok(())
    }

    fn remove_schedule(&mut self, cx: &mut Staging<'_>, queue: &str, row: &Row) -> Result<(), NoRoom> {
        cx.room(record_bytes(row.key().len(), 0))?;
        self.agenda.remove(row);
        cx.remove_row(Space::Timers, row.key());
        self.update_reservation(cx, queue);
        Ok(())
    }
}
