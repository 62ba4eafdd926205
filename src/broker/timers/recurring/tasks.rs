//! Declares, controls and lists schedules.

use comb_storage::format::attribute::Quota;
use comb_storage::format::recurrence::{CatchUp, Recurrence, Rule};
use comb_storage::format::row::Space;
use comb_storage::format::timer::{Timer, queue_of, schedule_key};
use comb_storage::types::WallTime;

use super::calendar::Calendar;
use super::{GROWTH_BYTES, Now, Recurring, occurrence_id};
use crate::encryption::KeyId;
use crate::evidence::EvidenceKeeper;
use crate::protocol::PushGroup;
use crate::protocol::step::{Interrupt, Wait};
use crate::reclaim::retention::Retention;
use crate::rules::create::queue_on_use;
use crate::staging::Staging;
use crate::staging::rows::TableFull;
use crate::staging::task::Task;
use crate::state::journal::DELTA_BYTES;
use crate::state::memory::queue_bytes;
use crate::state::rows::Row;
use crate::timers::Timers;
use crate::timers::agenda::{QUEUE_BYTES, memory_bytes};
use crate::timers::fire::Batch;
use crate::timers::query::Pending;

/// Rows that one step of a listing visits.
const LISTED_PER_STEP: usize = 4096;

/// Creates or changes a schedule, and its queue if there is none. It keeps the schedule's progress and pause.
pub struct DeclareSchedule {
    pub name: String,
    pub cron: String,
    pub timezone: String,
    pub every_seconds: u32,
    pub catch_up: CatchUp,
    pub skips_unfinished: bool,
    /// Exactly one message, which is the template.
    pub message: PushGroup,
    pub is_dry_run: bool,
}

impl DeclareSchedule {
    pub fn rule(&self) -> Rule<'_> {
        let DeclareSchedule { every_seconds, catch_up, skips_unfinished, .. } = *self;
        Rule { cron: &self.cron, timezone: &self.timezone, every_seconds, catch_up, skips_unfinished }
    }
}

impl Task for DeclareSchedule {
    /// `created`, `updated` or `unchanged`, and the schedule.
    type Output = Result<(&'static str, Pending), TableFull>;
    type Uses<'a> = &'a mut Timers;

    fn step(&mut self, cx: &mut Staging<'_>, timers: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        cx.check_owner(|parts| {
            parts.schedule(&self.message.queue, &self.name, Some(&self.message.partition));
            parts.queue(&self.message.queue);
        })?;
        cx.encrypt_overtaken([&mut self.message])?;
        let (queue, rule, now) = (self.message.queue.as_str(), self.rule(), Now::read(cx));
        let current = cx.state.rows(Space::Timers).get(&schedule_key(queue, &self.name)).cloned();
        let old = current.as_ref().and_then(Recurring::of);
        let mut new = Recurring {
            timer: Timer {
                queue,
                key: &self.name,
                due_us: 0,
                deliver_at: WallTime(0),
                created: old.map_or(now.wall, |old| old.timer.created),
                client_encrypted: false,
                repeats_id: false,
                partition: &self.message.partition,
                entry: &self.message.entries,
                recurrence: None,
            },
            recurrence: Recurrence { rule, ..old.map(|old| old.recurrence).unwrap_or_default() },
        };
        let content =
            |it: &Recurring<'_>| (KeyId::of_entries(it.timer.entry), it.content(cx.encryption.keys()).ok());
        if let Some((row, old)) = current.as_ref().zip(old)
            && (old.recurrence.rule, old.timer.partition, content(&old))
                == (rule, new.timer.partition, content(&new))
        {
            return Ok(Ok(("unchanged", timers.pending(cx, row))));
        }
        let times = |rule: Rule<'_>| (rule.cron.to_owned(), rule.timezone.to_owned(), rule.every_seconds);
        // An occurrence that is waiting survives a change of the other fields.
        let time = match old.filter(|old| times(old.recurrence.rule) == times(rule)) {
            Some(old) => old.next(),
            None => new.start(now),
        };
        let row = new.row_for(cx, time, now);
        let is_new_queue = cx.state.queue_named(queue).is_none();
        if is_new_queue {
            cx.admit_one(Quota::Queues, queue)?;
            cx.admit_memory(queue_bytes(2 * queue.len()))?;
        }
        let size = |row: &Row| row.memory_bytes() + memory_bytes(row);
        let added = size(&row) + timers.agenda.queue(queue).map_or(QUEUE_BYTES, |_| 0);
        let checked = cx
            .check_row_quotas(Space::Timers, [(row.key(), row.memory_bytes())].into_iter())
            .and_then(|()| timers.check_memory(cx, added, current.as_ref().map_or(0, size)));
        if let Err(full) = checked {
            return Ok(Err(full));
        }
        if !self.is_dry_run {
            cx.reserve(row.record_bytes() + 2 * DELTA_BYTES + 3 * queue.len() as u64)?;
            queue_on_use(cx, queue);
            timers.put_schedule(cx, row.clone());
            timers.update_reservation(cx, queue);
            if let Some(old) = old.filter(|old| old.next() != time) {
                old.skip_waiting(cx, now, "its times were changed while it was waiting");
            }
        }
        Ok(Ok((if old.is_some() { "updated" } else { "created" }, timers.pending(cx, &row))))
    }
}

impl Recurring<'_> {
    /// Logs and counts the occurrences that are due, before a change gives them up.
    fn skip_waiting(mut self, cx: &Staging<'_>, now: Now, reason: &str) {
        if let Some(due) = self.next().filter(|due| *due <= now.wall)
            && let Ok(calendar) = Calendar::of(&self.recurrence.rule)
        {
            self.recurrence.skipped = 0;
            self.skip(cx, calendar.count(due, now.wall) as u64, reason);
        }
    }

    /// Gives up the occurrences until now, and returns the next one.
    fn start(&mut self, now: Now) -> Option<WallTime> {
        self.mark_handled(now.wall.max(self.floor(now)));
        self.first_after(&Calendar::of(&self.recurrence.rule).ok()?, self.recurrence.handled)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Read,
    Pause,
    Resume,
    /// Stores a message now. The next occurrence stays as it is.
    Run,
    Delete,
}

pub struct ControlSchedule {
    pub queue: String,
    pub name: String,
    pub action: Action,
}

impl Task for ControlSchedule {
    /// `None` if there is no such schedule. The error says why a run has stored no message.
    type Output = Option<Result<Pending, String>>;
    type Uses<'a> = (&'a mut Timers, &'a mut EvidenceKeeper, &'a mut Retention);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (timers, keeper, retention): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        cx.check_owner(|parts| parts.schedule(&self.queue, &self.name, None))?;
        let row = cx.state.rows(Space::Timers).get(&schedule_key(&self.queue, &self.name)).cloned();
        let Some((row, mut schedule)) = row.as_ref().and_then(|row| Some((row, Recurring::of(row)?))) else {
            return Ok(None);
        };
        let now = Now::read(cx);
        let changed = match (self.action, schedule.recurrence.is_paused) {
            (Action::Read, _) | (Action::Pause, true) | (Action::Resume, false) => {
                return Ok(Some(Ok(timers.pending(cx, row))));
            }
            (Action::Delete, _) => {
                timers.remove_schedule(cx, &self.queue, row)?;
                return Ok(Some(Ok(Pending { row: row.clone(), failure: None })));
            }
            (Action::Pause | Action::Resume, was_paused) => {
                cx.room(row.record_bytes() + GROWTH_BYTES)?;
                schedule.skip_waiting(cx, now, "the schedule was paused while it was waiting");
                schedule.recurrence.is_paused = !was_paused;
                let time = schedule.start(now);
                schedule.row_for(cx, time, now)
            }
            (Action::Run, _) => {
                if let Some(cause) = schedule.unfinished(cx)? {
                    return Ok(Some(Err(format!("skipIfUnfinished is set, and {cause}"))));
                }
                let (id, next) = (occurrence_id(&self.name, cx.stamp()) + "-manual", schedule.next());
                match schedule.store(
                    cx,
                    (keeper, retention, &mut Batch::default()),
                    (&id, now.wall),
                    next,
                    now,
                )? {
                    Ok(row) => row,
                    Err(error) => return Ok(Some(Err(error))),
                }
            }
        };
        timers.put_schedule(cx, changed.clone());
        timers.update_reservation(cx, &self.queue);
        Ok(Some(Ok(timers.pending(cx, &changed))))
    }
}

/// Lists the schedules that the caller may see, by queue and name.
pub struct ListSchedules {
    prefix: Vec<u8>,
    after: Vec<u8>,
    limit: usize,
    found: Vec<Pending>,
}

impl ListSchedules {
    pub fn new(queue: Option<&str>, after: Option<(&str, &str)>, limit: usize) -> ListSchedules {
        let prefix = queue.map(|queue| schedule_key(queue, "")).unwrap_or_default();
        let after =
            after.map(|(queue, name)| schedule_key(queue, name)).unwrap_or_default().max(prefix.clone());
        ListSchedules { prefix, after, limit, found: Vec::new() }
    }
}

impl Task for ListSchedules {
    type Output = Vec<Pending>;
    type Uses<'a> = &'a mut Timers;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, timers: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        for (visited, row) in timers.agenda.schedules_after(&self.after).enumerate() {
            if self.found.len() == self.limit || !row.key().starts_with(&self.prefix) {
                break;
            }
            if str::from_utf8(queue_of(row.key())).is_ok_and(|queue| cx.sees(queue)) {
                self.found.push(timers.pending(cx, row));
            }
            if visited == LISTED_PER_STEP {
                self.after = row.key().to_vec();
                return Err(Wait::Yield.into());
            }
        }
        Ok(std::mem::take(&mut self.found))
    }
}
