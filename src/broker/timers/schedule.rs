//! Schedules, replaces and cancels timers, alone or in a transaction.

use hashbrown::HashSet;

use super::agenda::{QUEUE_BYTES, TIMER_BYTES};
use super::duplicates::{Collision, collision, repeats_id};
use super::{Timers, timer_of};
use crate::broker::protocol::step::{Interrupt, Wait};
use crate::broker::protocol::{BrokerError, PushGroup, RequestError};
use crate::broker::queue::push::need_partitions;
use crate::broker::queue::transaction::rider::{Footprint, Rider};
use crate::broker::staging::Staging;
use crate::broker::staging::rows::TableFull;
use crate::broker::staging::task::Task;
use crate::broker::state::journal::{DELTA_BYTES, Fit, Journal};
use crate::broker::state::rows::{self, Row};
use crate::format::envelope::{HEADER_BYTES, TAG_BYTES};
use crate::format::row::Space;
use crate::format::run::RUN_HEADER_BYTES;
use crate::format::timer::{Timer, row_key};
use crate::types::WallTime;

/// A change to one timer. A list of them names each timer at most once.
pub(crate) struct TimerOp {
    pub(crate) queue: String,
    pub(crate) key: String,
    /// `None` cancels.
    pub(crate) schedule: Option<Schedule>,
}

pub(crate) struct Schedule {
    /// Exactly one message.
    pub(crate) message: PushGroup,
    pub(crate) delay_us: i64,
    pub(crate) client_encrypted: bool,
}

impl Schedule {
    fn value_bytes(&self) -> usize {
        Timer::FIXED_BYTES + self.message.partition.len() + self.message.entries.len()
    }
}

#[derive(Clone, Debug)]
pub(crate) enum TimerOutcome {
    Scheduled(Row, Option<Collision>),
    Rescheduled(Row, Option<Collision>),
    Cancelled(Row),
    Absent,
}

/// Timer operations as a part of an atomic write.
pub(in crate::broker) struct TimerRider<'a> {
    timers: &'a mut Timers,
    ops: &'a [TimerOp],
}

impl<'a> TimerRider<'a> {
    pub(in crate::broker) fn new(
        cx: &Staging<'_, impl Journal>,
        timers: &'a mut Timers,
        ops: &'a mut [TimerOp],
    ) -> Result<TimerRider<'a>, RequestError> {
        cx.encrypt_overtaken(ops.iter_mut().filter_map(|op| Some(&mut op.schedule.as_mut()?.message)))?;
        Ok(TimerRider { timers, ops })
    }
}

impl Rider for TimerRider<'_> {
    /// For each operation: the row key, the current row, and `Timer::repeats_id`.
    type Plan = Vec<(Vec<u8>, Option<Row>, bool)>;
    type Output = Vec<TimerOutcome>;
    type Rejection = TableFull;

    fn plan(
        &self,
        cx: &Staging<'_, impl Journal>,
        footprint: &mut Footprint,
    ) -> Result<Result<Self::Plan, TableFull>, Interrupt> {
        need_partitions(cx, self.ops.iter().filter_map(|op| Some(&op.schedule.as_ref()?.message)))?;
        let agenda = &self.timers.agenda;
        let (mut added, mut freed, mut new_queues) = (0, 0, HashSet::new());
        let (mut plan, mut asked) = (Vec::with_capacity(self.ops.len()), Vec::new());
        for op in self.ops {
            let key = row_key(&op.queue, &op.key);
            let current = cx.state.rows(Space::Timers).get(&key).cloned();
            freed += current.as_ref().map_or(0, |row| row.memory_bytes() + TIMER_BYTES);
            let (mut value_bytes, mut repeats) = (0, false);
            if let Some(timer @ Schedule { message, .. }) = &op.schedule {
                check_appendable(cx, message)?;
                repeats = repeats_id(cx, message, current.as_ref(), &footprint.cursors, &mut asked);
                value_bytes = timer.value_bytes();
                added += rows::memory_bytes(key.len(), value_bytes) + TIMER_BYTES;
                if agenda.queue(&op.queue).is_none() && new_queues.insert(&op.queue) {
                    added += QUEUE_BYTES;
                }
            }
            footprint.record_bytes += rows::record_bytes(key.len(), value_bytes);
            plan.push((key, current, repeats));
        }
        if !asked.is_empty() {
            return Err(Wait::Index(asked).into());
        }
        if added > 0 {
            footprint.adds_data = true;
            footprint.record_bytes += DELTA_BYTES; // the clock's anchor
        }
        let writes = self.ops.iter().zip(&plan).map(|(op, (key, ..))| {
            let bytes = op.schedule.as_ref().map(|timer| rows::memory_bytes(key.len(), timer.value_bytes()));
            (key.as_slice(), bytes.unwrap_or(0))
        });
        if let Err(full) = cx.check_row_quotas(Space::Timers, writes) {
            return Ok(Err(full));
        }
        let index_bytes = if added > freed { agenda.memory_bytes() } else { 0 };
        let checked = cx.check_row_memory(Space::Timers, added + index_bytes, freed);
        Ok(checked.map(|()| plan).map_err(|full| TableFull { used: full.used + index_bytes, ..full }))
    }

    fn stage(self, cx: &mut Staging<'_, impl Journal>, plan: Self::Plan) -> Vec<TimerOutcome> {
        let agenda = &mut self.timers.agenda;
        if self.ops.iter().any(|op| op.schedule.is_some()) {
            cx.anchor_timer_clock();
        }
        let (wall, now_us) = (cx.wall_of(cx.now), cx.stamps.steady.timer_us());
        let outcomes = self.ops.iter().zip(plan).map(|(op, (key, current, repeats_id))| {
            if let Some(row) = &current {
                agenda.remove(row);
            }
            let Some(Schedule { message, delay_us, client_encrypted }) = &op.schedule else {
                let removed = current.inspect(|_| cx.remove_row(Space::Timers, &key));
                return removed.map_or(TimerOutcome::Absent, TimerOutcome::Cancelled);
            };
            let updated = cx.stamp();
            let timer = Timer {
                queue: &op.queue,
                key: &op.key,
                due_us: now_us.saturating_add_signed(*delay_us),
                deliver_at: WallTime(wall.0.saturating_add_signed(*delay_us)),
                created: current.as_ref().and_then(timer_of).map_or(updated, |replaced| replaced.created),
                client_encrypted: *client_encrypted,
                repeats_id,
                partition: &message.partition,
                entry: &message.entries,
            };
            let row = Row::new(&key, &timer.encode_value(), updated.0, None);
            agenda.insert(&row);
            cx.put_row(Space::Timers, row.clone());
            if current.is_some() {
                TimerOutcome::Rescheduled(row, None)
            } else {
                TimerOutcome::Scheduled(row, None)
            }
        });
        let mut outcomes: Vec<TimerOutcome> = outcomes.collect();
        // Only now are the other timers and the pushes of the same request visible.
        for (op, outcome) in self.ops.iter().zip(&mut outcomes) {
            if let TimerOutcome::Scheduled(row, found) | TimerOutcome::Rescheduled(row, found) = outcome
                && let Some(Schedule { message, delay_us, .. }) = &op.schedule
            {
                let delay_us = u64::try_from(*delay_us).unwrap_or(0);
                *found = collision(cx, &self.timers.agenda, row, message, delay_us);
            }
        }
        let queues: HashSet<&str> = self.ops.iter().map(|op| op.queue.as_str()).collect();
        queues.into_iter().for_each(|queue| self.timers.update_reservation(cx, queue));
        outcomes
    }
}

/// Rejects a message that would fit no commit when it fires, even if its queue is encrypted by then.
fn check_appendable(cx: &Staging<'_, impl Journal>, message: &PushGroup) -> Result<(), BrokerError> {
    let bytes = (RUN_HEADER_BYTES + HEADER_BYTES + TAG_BYTES + message.entries.len()) as u64;
    match cx.journal.fits(bytes, 0) {
        Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes, limit }),
        _ => Ok(()),
    }
}

/// Applies all operations or none.
pub(crate) struct ChangeTimers(pub(crate) Vec<TimerOp>);

impl Task for ChangeTimers {
    type Output = Result<Vec<TimerOutcome>, TableFull>;
    type Uses<'a> = &'a mut Timers;

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        timers: Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        let (rider, mut footprint) = (TimerRider::new(cx, timers, &mut self.0)?, Footprint::default());
        let plan = rider.plan(cx, &mut footprint)?;
        let bytes = footprint.record_bytes;
        match cx.journal.fits(0, bytes) {
            Fit::TooLarge { limit } => return Err(BrokerError::GroupTooLarge { bytes, limit }.into()),
            _ if footprint.adds_data => cx.reserve(bytes)?,
            _ => cx.room(bytes)?,
        }
        Ok(plan.map(|plan| rider.stage(cx, plan)))
    }
}
