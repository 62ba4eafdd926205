//! Moves partitions between memory and the tables on disk (`docs/adr/0069`), on a leader and on a follower.
//!
//! A task that needs partitions from disk waits in `PendingReads`, and the pager knows only its key there. When the
//! read begins, the pager *pins* these partitions, which prevents their eviction. The task keeps its pins until it
//! finishes or parks, so it never has to load the same partition twice.

use std::collections::VecDeque;
use std::sync::Arc;

use comb_storage::engine::{Engine, Fetched};
use comb_storage::format::delta::Delta;
use comb_storage::io::Ring;
use comb_storage::types::{FileNumber, LogTime};

use super::features::Features;
use super::status::Status;
use super::storage::Storage;
use crate::protocol::BrokerError;
use crate::protocol::step::Wanted;
use crate::state::journal::{DELTA_BYTES, Fit, Journal};
use crate::state::store::loads::Failures;
use crate::state::{Partition, State};

/// No further task joins a batch of loads that has this many partitions.
const BATCH_MAX: usize = 2048;
/// Time between two runs of table maintenance, in microseconds. A finished table job causes an earlier run.
const TEND_US: u64 = 20_000;
/// Limits the rate of early seals, because such a segment keeps its unused space until it is compressed, half a minute
/// later. Unless memory requires a seal, they leave at most this many bytes unused per microsecond, after an initial
/// burst of `SEAL_BURST_SECONDS`.
const UNUSED_BYTES_PER_US: u64 = 2;
const SEAL_BURST_SECONDS: u64 = 16;

/// The partitions that a task keeps in memory.
pub(super) type PinnedPartitions = Option<Box<Wanted>>;

struct LoadWaiter {
    key: u64,
    pins: PinnedPartitions,
    wanted: Wanted,
}

/// Loads partitions in batches. One batch is read at a time, and the requests that arrive meanwhile form the next.
pub(super) struct Pager {
    status: Arc<Status>,
    queued: VecDeque<LoadWaiter>,
    reading: Option<LoadBatch>,
    tended: Option<LogTime>,
    is_tending_due: bool,
    /// The last segment that was sealed early, and the time at which the rate limit will have covered all space left
    /// unused so far.
    sealed: (FileNumber, LogTime),
    /// The time at which the rate limit allows a postponed seal.
    seal_due: Option<LogTime>,
    /// Whether work remains, so that the storage thread must not sleep until the next event.
    pub(super) has_more: bool,
}

struct LoadBatch {
    wanted: Wanted,
    waiters: Vec<LoadWaiter>,
    fetched: Fetched,
}

impl Pager {
    pub(super) fn new(status: &Arc<Status>) -> Pager {
        Pager {
            status: Arc::clone(status),
            queued: VecDeque::new(),
            reading: None,
            tended: None,
            is_tending_due: false,
            sealed: Default::default(),
            seal_due: None,
            has_more: false,
        }
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.queued.is_empty() || self.reading.as_ref().is_some_and(|batch| !batch.waiters.is_empty())
    }

    pub(super) fn wait(&mut self, key: u64, pins: PinnedPartitions, wanted: Wanted) {
        self.queued.push_back(LoadWaiter { key, pins, wanted });
    }

    pub(super) fn due(&self, state: &State) -> Option<LogTime> {
        let tending = self.tended.filter(|_| self.is_tending_due).map(|time| time.plus_us(TEND_US));
        tending.into_iter().chain(state.store.due()).chain(self.seal_due).min()
    }

    pub(super) fn has_batch_arrived(&self) -> bool {
        self.reading.as_ref().is_some_and(|batch| batch.fetched.has_ended())
    }

    /// Adds a batch that has been read to the state. Returns the key and the pins of each waiting task, and an error if
    /// its load failed.
    #[inline]
    pub(super) fn finish_batch(
        &mut self,
        state: &mut State,
        now: LogTime,
    ) -> Vec<(u64, PinnedPartitions, Option<String>)> {
        let Some(hits) = self.reading.as_ref().and_then(|batch| batch.fetched.take()) else {
            return Vec::new();
        };
        let Some(LoadBatch { wanted, waiters, .. }) = self.reading.take() else { return Vec::new() };
        let failures = hits.map_or_else(Failures::default, |hits| state.finish_load(&wanted, hits, now));
        state.store.set_loading(false, false);
        waiters.into_iter().map(|it| (it.key, it.pins, failures.of(&it.wanted).cloned())).collect()
    }

    /// Does the paging work at the end of a step: advances the checkpoint, writes and evicts partitions, and starts the
    /// next batch of loads.
    pub(super) fn end_step(
        &mut self,
        state: &mut State,
        engine: &mut Engine<impl Ring>,
        now: LogTime,
        release: impl FnMut(&State, &Partition) -> bool,
    ) {
        self.seal_due.take_if(|due| *due <= now);
        let has_tables = state.store.has_work() || self.is_tending_due;
        if has_tables {
            self.tend(state, engine, now);
        }
        engine.suspend_checkpoints(state.store.has_deferred());
        if engine.is_checkpointing() || !state.store.is_flushing() {
            if engine.is_checkpoint_due() {
                engine.set_manifest(state.freeze_tables(engine.active_segment()));
            }
            engine.checkpoint(state, state.last_stamp());
        }
        let is_scanning = engine.is_taking_records();
        if !is_scanning {
            state.store.thaw();
        }
        // While a checkpoint is waiting, finish the current table but start no new one.
        let may_flush = !is_scanning && (state.store.is_flushing() || !engine.awaits_checkpoint());
        self.has_more = may_flush && state.flush_partitions(now);
        self.has_more |= !is_scanning
            && state.flush_letters(now, engine.may_move_reasons(), |read| engine.read_reasons(read, None));
        if !has_tables && !self.has_more && self.queued.is_empty() {
            return;
        }
        state.store.jobs.drain(..).for_each(|job| engine.send_table_job(job));
        let is_congested =
            state.store.is_behind() && (self.has_more || is_scanning || state.store.is_flushing());
        self.has_more |= state.touched.is_empty() && state.evict_partitions(release);
        state.store.evict_letters();
        let is_wanted = !self.queued.is_empty() || state.store.prefetched().len() > 0;
        if is_wanted && self.reading.is_none() && !is_congested {
            self.start_batch(state, engine);
        }
        state.store.set_loading(is_wanted || self.reading.is_some(), is_congested);
    }

    /// Seals the active segment early if too many partitions have messages in it. They cannot be written to a table and
    /// evicted until it is sealed (`docs/adr/0092`).
    fn seal_if_crowded(&mut self, state: &State, engine: &mut Engine<impl Ring>, now: LogTime) {
        let (active, (last, paid)) = (engine.active_segment(), self.sealed);
        if !state.is_crowded() || !state.can_page() || engine.is_full() || active == last {
            return;
        }
        let (partitions, allowed) =
            (state.index().partitions_in(active), paid.minus_seconds(SEAL_BURST_SECONDS));
        if partitions >= state.store.limits.affordable {
            engine.roll_soon();
        } else if partitions >= state.store.limits.resident {
            self.seal_due = Some(allowed).filter(|allowed| *allowed > now);
            if self.seal_due.is_none() {
                self.sealed = (active, paid.max(now).plus_us(engine.segment_room() / UNUSED_BYTES_PER_US));
                engine.roll_soon();
            }
        }
    }

    fn tend(&mut self, state: &mut State, engine: &mut Engine<impl Ring>, now: LogTime) {
        let (store, news) = (&mut state.store, engine.take_table_news());
        store.pass_time(now);
        self.is_tending_due = news.is_empty() && self.tended.is_some_and(|time| now < time.plus_us(TEND_US));
        news.into_iter().for_each(|news| store.take_news(news, now));
        if !self.is_tending_due {
            self.tended = Some(now);
            store.tend_tables();
            let report = store.report();
            #[cfg(feature = "sim")]
            super::sim::LOADS.set({
                let (sum, last) = (super::sim::LOADS.get(), self.status.tables());
                super::sim::Loads {
                    all: sum.all + report.loaded - last.loaded,
                    letters: sum.letters + report.loaded_letters - last.loaded_letters,
                    blocking: sum.blocking + report.blocking_loads - last.blocking_loads,
                }
            });
            self.status.set_tables(report);
        }
        // Request a checkpoint when enough table bytes have changed to justify its size. It shortens the next start,
        // and allows obsolete tables to be deleted.
        let pays = store.unlisted_bytes > 0
            && (store.justifies_checkpoint(engine.checkpoint_bytes()) || engine.is_full());
        if pays && store.checkpoints_owed == 0 {
            // Make sure that another step follows, which stages the commit that the checkpoint needs.
            self.is_tending_due = true;
            // An obsolete table is deleted only when neither of the two retained checkpoints lists it.
            let frees_most = store.unlisted_bytes > 4 * store.live_bytes();
            store.checkpoints_owed = if frees_most || engine.is_full() { 2 } else { 1 };
        }
        if store.checkpoints_owed > 0 && !engine.is_checkpoint_current() {
            engine.request_checkpoint();
        }
    }

    fn start_batch(&mut self, state: &mut State, engine: &mut Engine<impl Ring>) {
        let (mut wanted, mut waiters) = (Wanted::default(), Vec::new());
        while wanted.len() < BATCH_MAX
            && let Some(mut waiter) = self.queued.pop_front()
        {
            let (pins, own) = (waiter.pins.get_or_insert_default(), &waiter.wanted);
            state.store.pin(own);
            if !own.walked.is_empty() {
                state.store.unpin(&Wanted { walked: std::mem::take(&mut pins.walked), ..Wanted::default() });
            }
            pins.add(own);
            wanted.add(own);
            waiters.push(waiter);
        }
        wanted.add(&std::mem::take(state.store.prefetched()));
        wanted.dedup();
        let fetched = engine.fetch_partitions(state.queries(&wanted));
        self.reading = Some(LoadBatch { wanted, waiters, fetched });
    }
}

impl<R: Ring> Storage<R> {
    /// Resumes the tasks whose partitions have been read.
    pub(super) fn finish_partition_loads(&mut self) {
        for (key, pins, failure) in self.pager.finish_batch(&mut self.core.state, self.core.now) {
            let Some(mut active) = self.pending.remove(key) else { continue };
            active.pins = pins;
            match failure {
                None => self.resumed.push_back(active),
                Some(error) => self.fail_task(active, BrokerError::IndexUnreadable(error)),
            }
        }
    }

    /// Seals a segment or stages a record if the tables need that. Only a leader or a single node does this, before it
    /// submits the commit.
    pub(super) fn stage_for_tables(&mut self) {
        let (state, engine) = (&self.core.state, &mut self.core.journal);
        self.pager.seal_if_crowded(state, engine, self.core.now);
        // A new checkpoint needs a commit after the previous checkpoint, so stage a record that changes nothing.
        if state.store.checkpoints_owed > 0
            && engine.is_checkpoint_current()
            && engine.fits(0, DELTA_BYTES) == Fit::Now
        {
            let (queue, partition, group) = (state.next_queue(), state.next_partition(), state.next_group());
            self.core.with(|cx, _| cx.stage(&Delta::NextIds { queue, partition, group }));
        }
    }

    pub(super) fn checkpoint_and_page(&mut self) {
        let (now, Features { dispatcher, retention, .. }) = (self.core.now, &mut self.core.features);
        let before = self.core.state.resident_count();
        self.pager.end_step(&mut self.core.state, &mut self.core.journal, now, |state, partition| {
            !retention.is_examining(partition.id) && dispatcher.release_partition(state, partition, now)
        });
        if self.core.state.resident_count() < before {
            self.shrinking.note(now);
        }
    }
}
