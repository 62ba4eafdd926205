//! Turns due timers into messages, a bounded number per step.

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::format::attribute::Quota;
use comb_storage::format::entry;
use comb_storage::format::row::Space;
use comb_storage::types::{MessageId, WallTime};
use hashbrown::{HashMap, HashSet};

use super::agenda::Agenda;
use super::recurring::{Turn, take_turn};
use super::{Timers, timer_of};
use crate::encryption::{EncryptionError, KeyId};
use crate::evidence::EvidenceKeeper;
use crate::evidence::lost_interval::waiting::{doubt_fired_timers, queue_lost_since};
use crate::protocol::step::{Interrupt, Wait};
use crate::protocol::{BrokerError, PushGroup, PushItem};
use crate::queue::append::append_due_timers;
use crate::queue::push::routing::auto_partitions;
use crate::reclaim::retention::Retention;
use crate::rules::auto_partitions::destination;
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::journal::DELTA_BYTES;
use crate::state::rows::{self, Row};

/// Work per step. A timer costs one unit, and one more per `UNIT_BYTES` of its message.
const STEP_UNITS: usize = 256;
const UNIT_BYTES: usize = 1024;

/// The cost of computing the times of a schedule.
const SCHEDULE_UNITS: usize = 16;

/// One step of firing. It is a task because deduplication may have to wait for an index file.
pub(super) struct Fire {
    _alive: Arc<()>,
    units: usize,
}

impl Fire {
    pub(super) fn new(alive: Arc<()>) -> Fire {
        Fire { _alive: alive, units: 0 }
    }
}

/// A batch that waits for a read.
pub(super) struct Attempt {
    pub(super) queue: Arc<str>,
    timers: usize,
    /// The partition of its first timer, if it waits for partition tables.
    loading: Option<String>,
}

impl Attempt {
    /// Handles a failed read. A partition that cannot be loaded holds back only its own timers, so the batch shrinks
    /// until it is a single timer, which is then passed over.
    pub(super) fn note_unreadable(&self, agenda: &mut Agenda, now_us: u64) {
        let queue = &self.queue;
        match &self.loading {
            None => agenda.failed(queue, now_us, "an index file is unreadable; see the daemon's log".into()),
            Some(_) if self.timers > 1 => agenda.shrink_batch(queue, self.timers),
            Some(partition) => {
                let error = "its partition cannot be read from the tables; see `combctl status`";
                agenda.pass_over(queue, now_us, Some(partition), Some(error.into()));
            }
        }
    }
}

impl Task for Fire {
    type Output = ();
    type Uses<'a> = (&'a mut Timers, &'a mut EvidenceKeeper, &'a mut Retention);

    fn step(
        &mut self,
        cx: &mut Staging<'_>,
        (timers, keeper, retention): Self::Uses<'_>,
    ) -> Result<(), Interrupt> {
        let now_us = cx.stamps.steady.timer_us();
        timers.suspended = None;
        timers.watch_pauses(cx);
        while self.units < STEP_UNITS
            && let Some((_, name)) = timers.agenda.next_ready().filter(|(ready_us, _)| *ready_us <= now_us)
            && let Some(queue) = timers.agenda.queue(name)
        {
            let name = Arc::clone(name);
            if queue.must_start_again(now_us) {
                timers.agenda.start_again(&name);
                self.units += 1;
                continue;
            }
            let (lost_since, count) = (queue_lost_since(cx.view(), &name), auto_partitions(cx, &name));
            let mut batch = Batch::gather(queue.next_batch(now_us, count), lost_since, count);
            let is_schedule = queue.next_schedule().is_some();
            let first_partition = match queue.next_schedule().and_then(timer_of) {
                Some(schedule) => Some(schedule.partition.to_owned()),
                None => batch.partitions.first().map(|it| it.partition.clone()),
            };
            let mut suspend = |interrupt: &Interrupt, batch: &Batch| {
                let is_loading = matches!(interrupt, Interrupt::Blocked(Wait::Tables(_)));
                let (queue, loading) = (Arc::clone(&name), first_partition.clone().filter(|_| is_loading));
                timers.suspended = Some(Attempt { queue, timers: batch.timers, loading });
            };
            let appended = match queue.next_schedule() {
                Some(row) => {
                    self.units += SCHEDULE_UNITS;
                    take_turn(cx, (keeper, retention, &mut batch), row, &timers.pauses)
                        .map(|turn| turn.map(Some))
                }
                None if batch.timers == 0 => {
                    timers.agenda.pass_over(&name, now_us, None, None);
                    self.units += 1;
                    continue;
                }
                None => {
                    cx.note_firing(&name, queue.next_batch(now_us, count).take(batch.timers))?;
                    batch.append(cx, keeper, retention).map(|done| done.map(|()| None)).map_err(Into::into)
                }
            };
            match appended.inspect_err(|interrupt| suspend(interrupt, &batch))? {
                Ok(Some(Turn::Postponed(wait_us))) => {
                    timers.agenda.postpone(&name, now_us.saturating_add(wait_us));
                    timers.update_reservation(cx, &name);
                }
                Ok(turn) => {
                    let count = if is_schedule { 0 } else { batch.timers };
                    if let Some(Turn::Advanced(row)) = turn {
                        timers.put_schedule(cx, row);
                    }
                    timers.agenda.fired(&name, now_us, count, |row| cx.remove_row(Space::Timers, row.key()));
                    timers.update_reservation(cx, &name);
                }
                Err(_) if batch.timers > 1 => timers.agenda.shrink_batch(&name, batch.timers),
                Err(error) => {
                    cx.meters.all.timers.failed_attempts.add(1);
                    if batch.has_own_cause {
                        // A schedule's template can lack its key, and the timers of its partition need not wait for that.
                        let partition =
                            batch.partitions.first().filter(|_| !is_schedule).map(|it| &*it.partition);
                        timers.agenda.pass_over(&name, now_us, partition, Some(error.into()));
                    } else {
                        timers.agenda.failed(&name, now_us, error.into());
                    }
                    cx.backlogs.set_due_timers(&name, None);
                }
            }
            if batch.is_backlog_full {
                timers.reserve_capacity(cx, &name);
            }
            self.units += 1 + batch.units;
        }
        Ok(())
    }
}

/// The messages of consecutive timers of one queue.
#[derive(Default)]
pub(super) struct Batch {
    pub partitions: Vec<PushGroup>,
    pub timers: usize,
    pub units: usize,
    /// The size of the records that change the rows.
    pub record_bytes: u64,
    /// The indexes of the partitions with a timer that may also have fired in an interval that a restore lost.
    pub restored: BTreeSet<usize>,
    /// The results of `append`.
    pub duplicates: Vec<MessageId>,
    pub is_backlog_full: bool,
    /// It failed for a reason that need not apply to the other timers of its queue.
    pub has_own_cause: bool,
}

impl Batch {
    /// Takes a prefix of `due`. It stops before a change of the encryption key, because a run has one key, and before a
    /// repeated transaction id, which the queue's deduplication window then decides.
    pub(super) fn gather<'a>(
        due: impl Iterator<Item = &'a Row>,
        lost_since: Option<WallTime>,
        auto_partitions: u32,
    ) -> Batch {
        let (mut batch, mut by_name, mut ids) = (Batch::default(), HashMap::new(), HashSet::new());
        for row in due {
            let timer = timer_of(row).expect("the agenda holds only valid rows");
            let (hash, id, _) = entry::peek(timer.entry).expect("decoding checked the entry's length");
            let partition = destination(timer.partition, timer.entry, auto_partitions);
            let index = *by_name.entry(partition).or_insert_with_key(|partition| {
                let (queue, partition) = (timer.queue.to_owned(), partition.to_string());
                batch.partitions.push(PushGroup { queue, partition, ..PushGroup::default() });
                batch.partitions.len() - 1
            });
            let group = batch.partitions.get_mut(index).expect("an index of this list");
            let changes_key = !group.items.is_empty()
                && KeyId::of_entries(&group.entries) != KeyId::of_entries(timer.entry);
            if changes_key || !ids.insert((index, hash)) {
                break;
            }
            group.entries.extend_from_slice(timer.entry);
            let end = u32::try_from(group.entries.len()).expect("a batch is a few megabytes at most");
            // Deduplication skips minted ids. It applies only to schedules, and to the timers of older releases.
            group.items.push(PushItem { id, hash, minted: timer.repeats_id, repeat_of: None, end });
            if lost_since.is_some_and(|since| row.version() <= since.0) {
                batch.restored.insert(index);
            }
            batch.timers += 1;
            batch.record_bytes += rows::record_bytes(row.key().len(), 0);
            batch.units += 1 + timer.entry.len() / UNIT_BYTES;
            if batch.units >= STEP_UNITS {
                break;
            }
        }
        batch
    }

    /// Stages all messages, leaving capacity for the removals, or returns why the queue takes none.
    pub(super) fn append(
        &mut self,
        cx: &mut Staging<'_>,
        keeper: &mut EvidenceKeeper,
        retention: &mut Retention,
    ) -> Result<Result<(), String>, Wait> {
        // A message that cannot be decrypted would block its partition.
        let mut keys = self.partitions.iter().filter_map(|group| KeyId::of_entries(&group.entries));
        if let Some(missing) = keys.find(|key| !cx.encryption.keys().contains(*key)) {
            self.has_own_cause = true;
            return Ok(Err(EncryptionError::MissingKey(missing).to_string()));
        }
        let record_bytes = self.record_bytes + self.restored.len() as u64 * DELTA_BYTES;
        match append_due_timers(cx, keeper, retention, &mut self.partitions, record_bytes) {
            Ok(duplicates) => {
                for group in self.restored.iter().filter_map(|index| self.partitions.get(*index)) {
                    doubt_fired_timers(cx, &group.queue, &group.partition);
                }
                cx.meters.all.timers.fired.add(self.timers as u64);
                cx.meters.all.timers.duplicates.add(duplicates.len() as u64);
                self.duplicates = duplicates;
                Ok(Ok(()))
            }
            Err(Interrupt::Failed(BrokerError::BacklogFull(full))) => {
                self.is_backlog_full = true;
                Ok(Err(format!("the queue is full; consume from it or raise maxBacklog.{}", full.unit)))
            }
            Err(Interrupt::Failed(error)) => {
                self.has_own_cause =
                    matches!(&error, BrokerError::QuotaExceeded(full) if full.quota == Quota::Partitions);
                Ok(Err(error.to_string()))
            }
            Err(Interrupt::Blocked(block)) => Err(block),
            Err(Interrupt::Parked) => unreachable!("an append does not park"),
        }
    }
}
