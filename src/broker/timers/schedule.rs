//! Schedules, replaces and cancels timers, alone or in a transaction.

use comb_storage::format::envelope::{HEADER_BYTES, TAG_BYTES};
use comb_storage::format::id_hash;
use comb_storage::format::row::Space;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::format::timer::{DELAYED_PREFIX, Timer, delayed_key, row_key, split_delayed_key};
use comb_storage::types::{DEFAULT_PARTITION, Offset, WallTime};
use hashbrown::HashSet;

use super::agenda::{QUEUE_BYTES, TIMER_BYTES};
use super::collisions::{Collisions, Taken, hash_of, id_of, stored_copy};
use super::{Timers, timer_of};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, Original, PushGroup, PushVerdict};
use crate::queue::append::backlog::check_size;
use crate::queue::append::need_partitions;
use crate::queue::append::reserved::holders;
use crate::queue::transaction::rider::{Rider, RiderFootprint};
use crate::staging::Staging;
use crate::staging::ownership::Parts;
use crate::staging::rows::TableFull;
use crate::staging::task::Task;
use crate::state::State;
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::rows::timer_ids::identity;
use crate::state::rows::{self, Row};

/// Maximum number of timers in other partitions that a cancellation examines for its warning.
const EXAMINED_MAX: usize = 64;

/// A change to one timer. Only `by_id` operations may name a timer that is already in their list.
#[derive(Default)]
pub struct TimerOp {
    pub queue: String,
    pub key: String,
    /// `None` cancels.
    pub schedule: Option<Schedule>,
    /// The key is a `delayed_key`. Scheduling then changes nothing if the message is pending or stored.
    pub by_id: bool,
    /// For a cancellation by key, the partition that the timer must have.
    pub partition: Option<String>,
}

impl TimerOp {
    /// Whether it names the timer with the row key `other`. `key` is its own row key.
    pub(super) fn names(&self, key: &[u8], other: &[u8]) -> bool {
        if self.by_id && self.key.ends_with(':') { other.starts_with(key) } else { other == key }
    }

    /// The pending timers that it names.
    fn rows<'a>(&'a self, state: &'a State, key: &'a [u8]) -> impl Iterator<Item = &'a Row> {
        state.rows(Space::Timers).scan(key, None).take_while(move |row| self.names(key, row.key()))
    }

    /// The outcome of a cancellation that names no pending timer.
    fn absence(&self, state: &State) -> TimerOutcome {
        let prefix = self.key.rfind(':').and_then(|end| self.key.get(..=end)).filter(|_| self.by_id);
        let waits = |prefix: &str| {
            state.rows(Space::Timers).scan(&row_key(&self.queue, prefix), None).next().is_some()
        };
        let table = state.rows(Space::Timers);
        let has_timer_with = |id: &str, partition: &str| {
            let hash = id_hash(state.log(), id);
            let partition = if partition.is_empty() { DEFAULT_PARTITION } else { partition };
            let known = state.timer_ids().get(identity(&self.queue, partition, hash));
            let prefix = row_key(&self.queue, "");
            let mut timers = known.chain(table.scan(&prefix, None).take(EXAMINED_MAX)).filter_map(timer_of);
            timers.any(|it| id_of(&it) == hash)
        };
        let has_other_kind = match split_delayed_key(&self.key).filter(|_| self.by_id) {
            Some((id, partition)) => {
                table.get(&row_key(&self.queue, &id)).is_some() || has_timer_with(&id, &partition)
            }
            None => waits(&delayed_key(&self.key, None)) || has_timer_with(&self.key, ""),
        };
        match prefix.is_some_and(waits) {
            true => TimerOutcome::Elsewhere,
            false if has_other_kind => TimerOutcome::OtherKind,
            false => TimerOutcome::Absent,
        }
    }
}

pub struct Schedule {
    /// Exactly one message.
    pub message: PushGroup,
    pub delay_us: i64,
    /// Replaces the delay.
    pub at: Option<WallTime>,
    pub client_encrypted: bool,
}

impl Schedule {
    fn value_bytes(&self) -> usize {
        Timer::FIXED_BYTES + self.message.partition.len() + self.message.entries.len()
    }
}

#[derive(Clone, Debug)]
pub enum TimerOutcome {
    Scheduled(Row),
    Rescheduled(Row),
    Cancelled(Row),
    /// This pending timer has the id of a delayed push.
    Pending(Row),
    /// A stored message has the id of a delayed push.
    Stored(PushVerdict),
    Absent,
    /// A delayed push is absent, but one with its id waits in another partition.
    Elsewhere,
    /// The name belongs to a pending timer in another way: as its txn instead of its key, or the reverse.
    OtherKind,
}

/// Timer operations as a part of an atomic write.
pub(crate) struct TimerRider<'a> {
    timers: &'a mut Timers,
    ops: &'a [TimerOp],
    checks_ids: bool,
}

impl<'a> TimerRider<'a> {
    pub(crate) fn new(
        cx: &Staging<'_>,
        timers: &'a mut Timers,
        ops: &'a mut [TimerOp],
    ) -> Result<TimerRider<'a>, BrokerError> {
        cx.encrypt_overtaken(ops.iter_mut().filter_map(|op| Some(&mut op.schedule.as_mut()?.message)))?;
        Ok(TimerRider { timers, ops, checks_ids: true })
    }

    /// Skips `collisions`, for timers whose ids and keys the caller has checked.
    pub(super) fn unchecked(self) -> TimerRider<'a> {
        TimerRider { checks_ids: false, ..self }
    }
}

impl Rider for TimerRider<'_> {
    /// For each operation: the row key, and what makes a delayed push a duplicate.
    type Plan = Vec<(Vec<u8>, Option<Taken>)>;
    type Output = Vec<TimerOutcome>;
    type Rejection = TableFull;

    fn list(&self, parts: &mut Parts<'_>) {
        for TimerOp { queue, key, schedule, by_id, .. } in self.ops {
            match schedule {
                Some(Schedule { message, .. }) if *by_id => parts.messages(message),
                Some(Schedule { message, .. }) => parts.timer(key, message),
                None => parts.timer_key(queue, key),
            }
        }
    }

    fn removed_timers(&self, cx: &Staging<'_>) -> Vec<u64> {
        let ops = self.ops.iter().filter(|op| !op.by_id || op.schedule.is_none());
        // An operation that names several timers is rejected.
        let first = |op: &TimerOp| op.rows(cx.state, &row_key(&op.queue, &op.key)).next().map(Row::version);
        let mut versions: Vec<u64> = ops.filter_map(first).collect();
        versions.sort();
        versions
    }

    fn plan(
        &self,
        cx: &Staging<'_>,
        footprint: &mut RiderFootprint<'_>,
    ) -> Result<Result<Self::Plan, TableFull>, Interrupt> {
        need_partitions(cx, self.ops.iter().filter_map(|op| Some(&op.schedule.as_ref()?.message)))?;
        let agenda = &self.timers.agenda;
        let (mut added, mut freed, mut new_queues) = (0, 0, HashSet::new());
        let (mut plan, mut record_bytes) = (Vec::with_capacity(self.ops.len()), 0);
        let mut collisions = Collisions::new(footprint, self.ops);
        for op in self.ops {
            let key = row_key(&op.queue, &op.key);
            let current = op.rows(cx.state, &key).next();
            if op.by_id && op.rows(cx.state, &key).nth(1).is_some() {
                let text = "several partitions have a delayed message with this txn, so none was cancelled; name the partition";
                return Err(BrokerError::Ambiguous(text).into());
            }
            if let Some(Schedule { message, .. }) = &op.schedule {
                check_appendable(cx, message)?;
            }
            let taken = if self.checks_ids { collisions.check(cx, op, (&key, current))? } else { None };
            if taken.is_none() {
                freed += current.map_or(0, |row| row.memory_bytes() + TIMER_BYTES);
            }
            let mut value_bytes = 0;
            if let Some(timer) = op.schedule.as_ref().filter(|_| taken.is_none()) {
                if op.by_id {
                    check_size(cx, &timer.message)?;
                }
                value_bytes = timer.value_bytes();
                added += rows::memory_bytes(key.len(), value_bytes) + TIMER_BYTES;
                if agenda.queue(&op.queue).is_none() && new_queues.insert(&op.queue) {
                    added += QUEUE_BYTES;
                }
            }
            record_bytes += rows::record_bytes(key.len(), value_bytes);
            if op.key.starts_with(DELAYED_PREFIX) {
                // The removal of the row that it names, or of the one that it adds by a later operation.
                record_bytes += rows::record_bytes(current.map_or(key.len(), |row| row.key().len()), 0);
            }
            plan.push((key, taken));
        }
        Wait::for_lookups(std::mem::take(&mut collisions.lookups))?;
        drop(collisions);
        footprint.record_bytes += record_bytes;
        if added > 0 {
            footprint.adds_data = true;
            footprint.record_bytes += DELTA_BYTES; // the clock's anchor
        }
        let changes = self.ops.iter().zip(&plan).filter(|(_, (_, taken))| taken.is_none());
        let writes = changes.map(|(op, (key, _))| {
            let bytes = op.schedule.as_ref().map(|timer| rows::memory_bytes(key.len(), timer.value_bytes()));
            (key.as_slice(), bytes.unwrap_or(0))
        });
        let checked = cx.check_row_quotas(Space::Timers, writes);
        Ok(checked.and_then(|()| self.timers.check_memory(cx, added, freed)).map(|()| plan))
    }

    fn stage(self, cx: &mut Staging<'_>, plan: Self::Plan) -> Vec<TimerOutcome> {
        let agenda = &mut self.timers.agenda;
        if self.ops.iter().any(|op| op.schedule.is_some()) {
            cx.anchor_timer_clock();
        }
        let (wall, now_us) = (cx.wall_of(cx.now), cx.stamps.steady.timer_us());
        let outcomes = self.ops.iter().zip(plan).map(|(op, (key, taken))| {
            let mut named: Vec<Row> = op.rows(cx.state, &key).cloned().collect();
            let Some(Schedule { message, delay_us, at, client_encrypted }) = &op.schedule else {
                for row in &named {
                    agenda.remove(row);
                    cx.remove_row(Space::Timers, row.key());
                }
                return named.pop().map_or_else(|| op.absence(cx.state), TimerOutcome::Cancelled);
            };
            if let Some(taken) = taken {
                return duplicate(cx, message, named.pop(), taken);
            }
            let current = named.pop().inspect(|row| agenda.remove(row));
            let delay_us = &at.map_or(*delay_us, |at| at.0.wrapping_sub(wall.0).cast_signed());
            let updated = cx.stamp();
            let timer = Timer {
                queue: &op.queue,
                key: &op.key,
                due_us: now_us.saturating_add_signed(*delay_us),
                deliver_at: WallTime(wall.0.saturating_add_signed(*delay_us)),
                created: current.as_ref().and_then(timer_of).map_or(updated, |replaced| replaced.created),
                client_encrypted: *client_encrypted,
                repeats_id: true,
                partition: &message.partition,
                entry: &message.entries,
                recurrence: None,
            };
            let row = Row::new(&key, &timer.encode_value(), updated.0, None);
            agenda.insert(&row);
            cx.put_row(Space::Timers, row.clone());
            if current.is_some() { TimerOutcome::Rescheduled(row) } else { TimerOutcome::Scheduled(row) }
        });
        let outcomes = outcomes.collect();
        let queues: HashSet<&str> = self.ops.iter().map(|op| op.queue.as_str()).collect();
        queues.into_iter().for_each(|queue| self.timers.update_reservation(cx, queue));
        outcomes
    }
}

/// The outcome of a delayed push whose id is taken. `own` is the pending timer with its key. The earlier parts of the
/// request have been staged.
fn duplicate(cx: &Staging<'_>, message: &PushGroup, own: Option<Row>, taken: Taken) -> TimerOutcome {
    let unknown = |id| PushVerdict { id, offset: Offset(0), duplicate: true, original: Original::Unknown };
    match taken {
        Taken::Timer(id) => {
            let row = own.or_else(|| holders(cx, message, hash_of(&message.entries)).next().cloned());
            row.map_or(TimerOutcome::Stored(unknown(id)), TimerOutcome::Pending)
        }
        Taken::Pushed(id) => {
            TimerOutcome::Stored(stored_copy(cx, message, &mut Vec::new()).map_or(unknown(id), |(_, it)| it))
        }
        Taken::Stored(verdict) => TimerOutcome::Stored(verdict),
    }
}

/// Rejects a message that would fit no commit when it fires, even if its queue is encrypted by then.
fn check_appendable(cx: &Staging<'_>, message: &PushGroup) -> Result<(), BrokerError> {
    let bytes = (RUN_HEADER_BYTES + HEADER_BYTES + TAG_BYTES + message.entries.len()) as u64;
    match cx.journal.fits(bytes, 0) {
        Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes, limit }),
        _ => Ok(()),
    }
}

/// Applies all operations or none.
pub struct ChangeTimers(pub Vec<TimerOp>);

impl Task for ChangeTimers {
    type Output = Result<Vec<TimerOutcome>, TableFull>;
    type Uses<'a> = &'a mut Timers;

    fn step(&mut self, cx: &mut Staging<'_>, timers: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let (rider, mut footprint) = (TimerRider::new(cx, timers, &mut self.0)?, RiderFootprint::default());
        cx.admit_owned(|parts| rider.list(parts))?;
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
