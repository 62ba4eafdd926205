//! The storage thread: takes tasks, lets the core decide, lets the engine commit, sends answers.
//!
//! One thread owns the core, the engine and the ring. It never waits for anything but `Engine::poll`.

mod short_steps;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use tokio::sync::mpsc;

use super::compat::channel::{Answers, CommandChannels, Request};
use super::completions::Completions;
use super::core::Core;
use super::debts::Debts;
use super::hold::CommitHold;
use super::memory::Accountant;
use super::pacing::Pacer;
use super::paging::Pager;
use super::pending::{
    ActiveTask, LOAD_BYTES_MAX, LOOKUPS_MAX, MINOR_READS_MAX, PendingReads, READS_MAX, ReadSource,
};
use super::reads::LeaderConfirmations;
use super::remote::{AwaitingFetch, obstacle};
use super::shrink::ShrinkSchedule;
use super::status::{Phase, Status};
use super::task_queue::{QueuedTask, TaskReceivers};
use super::timeline::TimelineRecorder;
use super::turns::{BulkWork, RESUMED_PER_STEP, TASKS_PER_STEP, TASKS_US, Turns};
use super::upkeep::{self, FREED_PER_STEP};
use crate::broker::evidence::tasks::MoveToReview;
use crate::broker::protocol::step::{Caller, Wait};
use crate::broker::protocol::{BrokerError, RequestError};
use crate::broker::reclaim::space::Space;
use crate::broker::staging::Signal;
use crate::broker::staging::task::{AnyTask, Call, Progress, Release};
use crate::engine::commit::Engine;
use crate::engine::machine::Machine;
use crate::engine::tier::{HeldChunks, Need};
use crate::index::Lookup;
use crate::io::{Ring, Unavailable};
use crate::memory::buffer_bytes;
use crate::sorted::SortedMap;
use crate::types::{LogTime, Offset, PartitionId, Seq};

/// After a step this long, responses that are durable are sent before the next step's work instead of after it.
const LONG_STEP_US: u64 = 200;

/// Between slices of long work the thread sleeps for half a slice, up to this; requests and completions end the sleep.
/// Otherwise the kernel worker that completes an fsync waits for this thread's whole time slice.
const PAUSE_US_MAX: u64 = 100;

/// Longest wait of a step while the engine is being closed.
const CLOSING_WAIT: Duration = Duration::from_millis(10);

/// How a storage thread ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// Everything answered is durable and the files say so.
    Cleanly,
    /// Storage failed.
    Poisoned(String),
}

/// The storage thread's state.
pub struct Storage<R: Ring> {
    pub(super) core: Core<Engine<R>>,
    pub(super) space: Space,
    pub(super) shrinking: ShrinkSchedule,
    pub(super) accountant: Accountant,
    tasks: TaskReceivers,
    debts: Debts,
    pacer: Pacer<QueuedTask>,
    channels: CommandChannels,
    pub(super) status: Arc<Status>,
    pub(super) completions: Completions,
    pub(super) confirmations: LeaderConfirmations,
    /// Results for the next batch.
    pub(super) ready: Vec<AnyTask>,
    pub(super) parked: HashMap<Caller, QueuedTask>,
    /// Woken tasks that need another step.
    pub(super) resumed: VecDeque<ActiveTask>,
    blocked: VecDeque<ActiveTask>,
    /// Long work that lets others go first; one of them has its turn in each step.
    yielded: VecDeque<ActiveTask>,
    pub(super) pending: PendingReads,
    pub(super) pager: Pager,
    remote: AwaitingFetch,
    /// Lookups for parked polls that are under way.
    poll_lookup: Option<u64>,
    /// Bytes of runs held for blocked tasks.
    pub(super) load_bytes: u64,
    next_id: u64,
    /// How long the next step may wait when nothing happens before.
    pub(super) timeout: Option<Duration>,
    /// Until when the last full step found nothing due.
    quiet_until: LogTime,
    /// The last step only responded, so a full one is owed.
    pub(super) is_postponed: bool,
    /// Commits since the last full step.
    pub(super) short_commits: u8,
    /// Everything is answered and the engine is being closed: nothing more is taken.
    closing: bool,
    last_step_us: u64,
    hold: CommitHold,
    turns: Turns,
    pub(super) timeline: TimelineRecorder,
}

impl<R: Ring> Storage<R> {
    /// A storage thread that is ready to `run`.
    #[must_use]
    pub fn new(
        mut core: Core<Engine<R>>,
        requests: mpsc::Receiver<Request>,
        answers: mpsc::UnboundedSender<Answers>,
        status: Arc<Status>,
    ) -> Storage<R> {
        core.attach_scheduler();
        status.note_contracts(&core.state);
        status.shard.note(&core.state);
        upkeep::resume(&core.state, &mut core.journal);
        Storage {
            core,
            space: Space::default(),
            shrinking: ShrinkSchedule::default(),
            pager: Pager::new(&status),
            accountant: Accountant::new(Arc::clone(&status.memory)),
            tasks: status.tasks.open(requests.max_capacity()),
            debts: Debts::default(),
            pacer: Pacer::new(),
            channels: CommandChannels { requests, answers },
            status,
            completions: Completions::default(),
            confirmations: LeaderConfirmations::default(),
            ready: Vec::new(),
            parked: HashMap::new(),
            resumed: VecDeque::new(),
            blocked: VecDeque::new(),
            yielded: VecDeque::new(),
            pending: PendingReads::default(),
            remote: AwaitingFetch::default(),
            poll_lookup: None,
            load_bytes: 0,
            next_id: 0,
            timeout: Some(Duration::ZERO),
            quiet_until: LogTime(0),
            is_postponed: false,
            short_commits: 0,
            closing: false,
            last_step_us: 0,
            hold: CommitHold::default(),
            turns: Turns::new(),
            timeline: TimelineRecorder::default(),
        }
    }

    /// Serves until the status says `Stopping` and everything is answered, or until storage fails.
    pub fn run(mut self) -> Ended {
        crate::io::schedule::prefer_short_slices();
        loop {
            if let Some(ended) = self.step() {
                return ended;
            }
        }
    }

    /// One turn: waits until something happens or is due, and does what there is to do. How it ended, once it has;
    /// it must not be called again then.
    pub fn step(&mut self) -> Option<Ended> {
        self.core.journal.poll(self.timeout);
        if self.try_respond_only() {
            self.is_postponed = true;
            return None;
        }
        self.work()
    }

    /// A turn without the wait.
    pub(super) fn work(&mut self) -> Option<Ended> {
        if let Some(poison) = self.core.journal.poison().cloned() {
            self.fail_all(&poison.0);
            return Some(Ended::Poisoned(poison.0));
        }
        if self.closing {
            self.core.journal.submit();
            self.timeout = Some(CLOSING_WAIT);
            return self.core.journal.close().then_some(Ended::Cleanly);
        }
        let was_quiet = std::mem::take(&mut self.is_postponed);
        let are_forwarded = self.channels.forward(&self.status.tasks);
        self.tasks.count();
        self.core.now = self.core.journal.log_time();
        self.core.observe_clocks();
        if self.core.time_passed() {
            self.core.journal.time_passed();
        }
        self.release_durable();
        if self.last_step_us >= LONG_STEP_US {
            self.send_results();
        }
        let stopping = self.status.phase() == Phase::Stopping;
        if stopping {
            self.core.release_all_parked();
        }
        upkeep::tend_index(&mut self.core.state, &mut self.core.journal);
        upkeep::tend_reasons(&mut self.core.state, &mut self.core.journal);
        self.account();
        self.finish_loads();
        self.finish_lookups();
        if self.has_turn(BulkWork::Loads) {
            self.finish_partition_loads();
        }
        self.retry_remote();
        self.retry_blocked();
        self.start_spawned();
        let drained = self.take_tasks() && are_forwarded;
        if self.has_turn(BulkWork::Yielded)
            && let Some(active) = self.yielded.pop_front()
        {
            self.run_task(active);
        }
        self.handle_signals();
        if self.has_turn(BulkWork::Resumed) {
            self.resume();
        }
        if !stopping {
            let before = self.core.state.swept_entries();
            self.core.sweep();
            if self.core.state.swept_entries() < before {
                self.shrinking.note(self.core.now);
            }
        }
        self.core.tick();
        self.handle_signals();
        self.look_up_for_polls();
        self.core.with_engine(|cx, features| {
            self.space.tend_space(cx, &mut features.rounds);
            self.timeline.record(cx);
        });
        self.handle_signals();
        if !stopping {
            self.stage_for_tables();
        }
        let has_new_capacity = self.hold.remaining(self.core.now).is_none() && self.core.journal.submit();
        if was_quiet && has_new_capacity && drained && !stopping && self.try_end_after_submit() {
            return None;
        }
        self.short_commits = 0;
        // Behind `submit`: under steady load this is where the open group is empty every now and then.
        if self.has_turn(BulkWork::Tables) {
            self.checkpoint_and_page();
        }
        let pressure =
            self.debts.pressure(&self.core.state, &self.core.journal, self.space.debt(), self.core.now);
        self.pacer.set_pressure(if stopping { 0 } else { pressure });
        self.core.state.free_some(FREED_PER_STEP);
        self.give_back();
        self.release_durable();
        self.send_results();
        self.finish_step();
        self.closing = stopping && drained && self.is_done();
        if self.closing {
            self.core.journal.time_passed();
        }
        self.timeout = if self.closing {
            Some(Duration::ZERO)
        } else {
            self.next_timeout(drained, has_new_capacity, stopping)
        };
        self.quiet_until = self
            .timeout
            .map_or(LogTime(u64::MAX), |timeout| self.core.now.plus_us(timeout.as_micros() as u64));
        None
    }

    fn finish_step(&mut self) {
        self.report();
        self.accountant.note_step(self.core.journal.staged(), self.core.shared.memory.has_rejections());
        self.last_step_us = self.step_us();
        self.status.meters().steps.duration_us.note(self.last_step_us);
    }

    /// Time since the start of this step.
    fn step_us(&self) -> u64 {
        self.core.journal.log_time().0.saturating_sub(self.core.now.0)
    }

    #[inline]
    fn has_turn(&mut self, work: BulkWork) -> bool {
        self.turns.allows(work, self.core.state.store.is_used().then(|| self.step_us()))
    }

    /// The tasks that were taken and are neither parked nor answered.
    fn unfinished(&self) -> usize {
        self.completions.len()
            + self.blocked.len()
            + self.yielded.len()
            + self.resumed.len()
            + self.pending.len()
            + self.pacer.len()
    }

    fn is_done(&self) -> bool {
        self.unfinished() == 0
            && !self.core.has_spawned()
            && self.poll_lookup.is_none()
            && self.core.journal.is_idle()
    }

    fn report(&self) {
        let engine = &self.core.journal;
        self.status.set_positions(engine.watermark().0, engine.staged().0);
        self.status.set_oldest_commit(engine.oldest_commit_us());
        let meters = self.status.meters();
        meters.unanswered.set(self.unfinished() as u64);
        meters.contracts.set(self.core.state.ledger.contracts.len() as u64);
        self.status.set_full(engine.is_full());
    }

    fn waits_for_capacity(&self) -> bool {
        !self.blocked.is_empty() || self.core.wants_room() || self.core.sweep_wants_room()
    }

    /// `None`: only a completion, a message or the waker brings something to do.
    fn next_timeout(&self, drained: bool, has_new_capacity: bool, stopping: bool) -> Option<Duration> {
        let engine = &self.core.journal;
        let can_resume = (has_new_capacity && self.waits_for_capacity())
            || (!drained && self.blocked.is_empty() && engine.takes_more());
        let can_retry = !self.blocked.is_empty() && !engine.has_open() && engine.is_idle();
        let has_more = !self.yielded.is_empty() || !self.resumed.is_empty() || self.core.has_spawned();
        if can_resume {
            return Some(Duration::ZERO);
        }
        let pause = Duration::from_micros((self.last_step_us / 2).min(PAUSE_US_MAX));
        // A batch can have arrived after its turn, and its wake-up is used up then.
        let awaits_turn = self.turns.is_interrupted() || self.pager.has_batch_arrived();
        if has_more || awaits_turn || self.pager.has_more || self.core.state.has_remains() {
            return Some(pause);
        }
        let space = self.space.next_due(self.core.state.index.changes());
        // Nothing is swept while it stops, so that is not due either.
        let core = if stopping { self.core.tick_due() } else { self.core.next_due() };
        let due = core
            .into_iter()
            .chain(space)
            .chain(self.shrinking.due())
            // While no read may start, the end of one causes the next step.
            .chain(self.remote_due().filter(|_| self.pending.file_reads() < MINOR_READS_MAX))
            .chain(self.accountant.due())
            .chain(self.pacer.due().filter(|_| self.blocked.is_empty() && engine.takes_more()))
            .chain(self.pager.due(&self.core.state))
            .min();
        let due = due.map(|due| Duration::from_micros(due.0.saturating_sub(self.core.now.0)).max(pause));
        // Blocked work with nothing in flight waits for maintenance, which wakes; the cap only bounds the wait.
        let retry = can_retry.then_some(Duration::from_millis(100));
        [due, engine.idle_timeout(), retry, self.hold.remaining(self.core.now)].into_iter().flatten().min()
    }

    /// Takes tasks while the open group has room; whether all that came were taken.
    fn take_tasks(&mut self) -> bool {
        if !self.has_turn(BulkWork::NewTasks) || !self.take_tasks_with(TaskReceivers::take) {
            self.take_tasks_with(TaskReceivers::take_quick);
        }
        self.tasks.is_empty()
    }

    /// Returns whether the tasks or the room ran out before the time.
    fn take_tasks_with(&mut self, take: fn(&mut TaskReceivers) -> Option<QueuedTask>) -> bool {
        let end_us = self.step_us() + TASKS_US;
        for _ in 0..TASKS_PER_STEP {
            if !self.blocked.is_empty() || !self.core.journal.takes_more() {
                return true;
            }
            let is_paced = self.pacer.is_active();
            if is_paced && let Some((entry, delay_us)) = self.pacer.release(self.core.now) {
                self.status.meters().debts.delay_us.add(delay_us);
                self.start(entry);
            } else {
                let Some(entry) = take(&mut self.tasks) else { return true };
                match is_paced.then(|| (entry.task.push_cost(), entry.task.is_quick())) {
                    Some((cost @ 1.., is_single)) => self.pacer.hold(entry, cost, is_single, self.core.now),
                    _ => self.start(entry),
                }
            }
            if self.step_us() >= end_us {
                break;
            }
        }
        false
    }

    /// Continues tasks whose wait has ended.
    fn resume(&mut self) {
        if self.resumed.is_empty() {
            return;
        }
        let end_us = self.step_us() + TASKS_US;
        for _ in 0..RESUMED_PER_STEP {
            let Some(active) = self.resumed.pop_front() else { break };
            self.run_task(active);
            if self.step_us() >= end_us {
                break;
            }
        }
    }

    fn start(&mut self, entry: QueuedTask) {
        self.hold.end();
        self.shrinking.note(self.core.now);
        let active = self.activate(entry);
        self.run_task(active);
    }

    fn activate(&mut self, entry: QueuedTask) -> ActiveTask {
        self.next_id += 1;
        ActiveTask::new(Caller(self.next_id), entry)
    }

    /// Starts background tasks. They come before new tasks, which may depend on their results.
    fn start_spawned(&mut self) {
        for _ in 0..RESUMED_PER_STEP {
            let Some(task) = self.core.take_spawned() else { return };
            let active = self.activate(task.into());
            self.run_task(active);
        }
    }

    /// Goes on with work that waited for room.
    fn retry_blocked(&mut self) {
        while let Some(work) = self.blocked.pop_front() {
            let before = self.blocked.len();
            self.run_task(work);
            if self.blocked.len() > before {
                return;
            }
        }
    }

    /// Runs one step of a task.
    pub(super) fn run_task(&mut self, mut active: ActiveTask) {
        (self.core.shared.caller, self.core.shared.identity) = (active.caller, active.entry.identity.take());
        let progress = self.core.step_task(&mut active.entry.task);
        active.entry.identity = self.core.shared.identity.take();
        let next = active.entry.next.take_if(|_| matches!(progress, Progress::Done(_) | Progress::Parked));
        self.schedule(active, progress);
        self.core.settle();
        self.handle_signals();
        if let Some(next) = next {
            self.start(*next);
        }
    }

    /// Files a job under what it waits for.
    fn schedule(&mut self, mut active: ActiveTask, progress: Progress) {
        let reads = self.pending.file_reads();
        match progress {
            Progress::Done(release) | Progress::Failed(release) => {
                self.release_resources(&active);
                self.queue_result(active.entry.task, release);
            }
            Progress::Parked => {
                self.release_resources(&active);
                self.parked.insert(active.caller, active.entry);
            }
            Progress::Blocked(wait) => match wait {
                Wait::Load { partition, offset } if reads < READS_MAX => self.load(active, partition, offset),
                Wait::Index(_) if active.entry.task.is_read_only() && reads >= MINOR_READS_MAX => {
                    self.yielded.push_back(active)
                }
                Wait::Index(lookups) if reads < READS_MAX => self.look_up(active, lookups),
                Wait::Tables(wanted) => {
                    let pins = active.pins.take();
                    self.pager.wait(self.pending.insert(active, ReadSource::Tables), pins, *wanted);
                }
                Wait::Reasons(read) if reads < MINOR_READS_MAX => {
                    self.core.journal.read_reasons(read, Some(self.pending.insert(active, ReadSource::File)));
                }
                Wait::Yield | Wait::Reasons(_) => self.yielded.push_back(active),
                Wait::Room | Wait::Load { .. } | Wait::Index(_) => self.blocked.push_front(active),
            },
        }
    }

    fn load(&mut self, mut active: ActiveTask, partition: PartitionId, offset: Offset) {
        let state = &self.core.state;
        let partition_of = state.loaded(partition);
        let Some(Ok(run)) = partition_of.and_then(|known| state.runs(known, offset).next()) else {
            // It was deleted between the decision and now: decide again.
            self.blocked.push_front(active);
            return;
        };
        if let Err(cause) = self.status.tier.hold(&run, Need::Now, &mut active.held) {
            return self.await_fetch(active, Vec::new(), cause);
        }
        let bytes = run.read_bytes();
        if self.load_bytes > 0 && active.bytes == 0 && self.load_bytes + bytes > buffer_bytes(LOAD_BYTES_MAX)
        {
            self.blocked.push_front(active);
            return;
        }
        active.loaded.push((partition, if run.packing.is_packed() { offset } else { run.base }));
        active.bytes += bytes;
        self.load_bytes += bytes;
        let key = self.pending.insert(active, ReadSource::File);
        if run.packing.is_packed() {
            self.core.journal.unpack(partition, &run, offset, key);
        } else {
            self.core.journal.load(&run, key);
        }
    }

    fn look_up(&mut self, mut active: ActiveTask, mut lookups: Vec<Lookup>) {
        lookups.truncate(LOOKUPS_MAX);
        active.searched = lookups.iter().map(Lookup::segment).collect();
        active.searched.dedup();
        active.finds.extend(lookups.iter().filter(|lookup| !matches!(lookup, Lookup::Runs { .. })));
        self.send_lookups(active, lookups);
    }

    fn send_lookups(&mut self, mut active: ActiveTask, lookups: Vec<Lookup>) {
        active.fetches = self.remote.fetches();
        self.core.journal.look_up(self.pending.insert(active, ReadSource::File), lookups);
    }

    /// Asks for what parked polls need, one batch at a time.
    fn look_up_for_polls(&mut self) {
        if self.poll_lookup.is_some() || self.core.wanted.is_empty() {
            return;
        }
        let count = self.core.wanted.len().min(LOOKUPS_MAX);
        let lookups = self.core.wanted.drain(..count).collect();
        self.core.journal.look_up(*self.poll_lookup.insert(self.pending.new_key()), lookups);
    }

    fn finish_lookups(&mut self) {
        for (key, answers) in self.core.journal.take_looked_up() {
            let (mut failure, mut remote, mut cause) = (None, Vec::new(), Unavailable::Pending);
            for answer in answers {
                if let Some(obstacle) = obstacle(&self.status.tier, &answer)
                    && !self.core.state.is_dropped(answer.0.segment())
                {
                    remote.push(answer.0);
                    if cause == Unavailable::Pending {
                        cause = obstacle;
                    }
                    continue;
                }
                let (lookup, found) = answer;
                match found {
                    Ok(found) => {
                        self.core.answer_lookup(lookup, found);
                        if self.poll_lookup == Some(key) {
                            self.core.finds.remove(&lookup); // what polls need is kept elsewhere
                        }
                    }
                    // What is wanted is elsewhere by now: whoever waits for it looks again.
                    Err(_) if self.core.state.is_dropped(lookup.segment()) => {
                        self.core.rows_arrived(lookup.partition());
                    }
                    Err(error) => {
                        tracing::error!("cannot read an index: {error}");
                        self.core.state.index.set_unreadable(lookup.segment());
                        self.core.features.retention.expiry_unknown(lookup.partition());
                        failure = Some(error);
                    }
                }
            }
            if self.poll_lookup == Some(key) {
                self.poll_lookup = None;
                self.remote.partitions.extend(remote.iter().map(Lookup::partition));
            }
            let Some(active) = self.pending.remove(key) else { continue };
            match failure {
                None if !remote.is_empty() => {
                    self.remote.missed_at(active.fetches);
                    self.await_fetch(active, remote, cause);
                }
                None if (self.turns.is_interrupted() || self.step_us() >= TASKS_US)
                    && !active.entry.task.is_quick() =>
                {
                    self.resumed.push_back(active)
                }
                None => self.run_task(active),
                // What was asked for moved on meanwhile: decide again.
                Some(_) if active.searched.iter().any(|segment| self.core.state.is_dropped(*segment)) => {
                    self.run_task(active)
                }
                Some(error) => self.fail_task(active, BrokerError::IndexUnreadable(error).into()),
            }
        }
    }

    /// Suspends a job until a fetch has ended, or fails it.
    fn await_fetch(&mut self, mut active: ActiveTask, lookups: Vec<Lookup>, cause: Unavailable) {
        // What it has loaded would keep other jobs from loading.
        self.load_bytes -= std::mem::take(&mut active.bytes);
        let outlasts_outage = active.entry.task.is_background() && self.status.phase().serves();
        match cause {
            // A pop may find other partitions now.
            Unavailable::Failed(_) if !std::mem::replace(&mut active.has_met_outage, true) => {
                self.resumed.push_back(active)
            }
            Unavailable::Failed(cause) if !outlasts_outage => {
                self.fail_task(active, RequestError::RemoteUnavailable(cause));
            }
            _ => _ = self.pending.insert(active, ReadSource::Archive(lookups)),
        }
    }

    fn remote_due(&self) -> Option<LogTime> {
        self.remote.due(&self.status.tier, self.pending.awaits_archive())
    }

    fn retry_remote(&mut self) {
        if self.remote_due().is_none_or(|due| due > self.core.now) {
            return;
        }
        self.remote.begin_retry(&self.status.tier, self.core.now);
        for partition in std::mem::take(&mut self.remote.partitions) {
            self.core.rows_arrived(partition);
        }
        for (active, lookups) in self.pending.take_archived() {
            match lookups.is_empty() {
                true => self.resumed.push_back(active),
                false if self.pending.file_reads() < MINOR_READS_MAX => self.send_lookups(active, lookups),
                false => {
                    self.remote.missed_at(0);
                    self.pending.insert(active, ReadSource::Archive(lookups));
                }
            }
        }
    }

    fn finish_loads(&mut self) {
        for (key, result) in self.core.journal.take_loaded() {
            let Some(mut active) = self.pending.remove(key) else { continue };
            active.held = HeldChunks::default();
            if let Some(cause) = result.as_ref().err().and_then(Unavailable::of) {
                self.await_fetch(active, Vec::new(), cause.clone());
                continue;
            }
            if let Some(at) = active.loaded.last() {
                if let Err(error) = &result {
                    tracing::error!("cannot read a message: {error}");
                }
                self.core.loaded.insert(*at, result.map_err(|error| error.to_string()));
            }
            self.run_task(active);
        }
    }

    pub(super) fn fail_task(&mut self, mut active: ActiveTask, error: RequestError) {
        let progress = active.entry.task.fail(error);
        self.schedule(active, progress);
    }

    fn release_resources(&mut self, active: &ActiveTask) {
        active.pins.iter().for_each(|pins| self.core.state.store.unpin(pins));
        self.load_bytes -= active.bytes;
        for at in &active.loaded {
            self.core.loaded.remove(at);
        }
        for lookup in &active.finds {
            self.core.with(|cx, _| cx.release_lookup(*lookup));
        }
    }

    fn queue_result(&mut self, task: AnyTask, release: Release) {
        match release {
            Release::Durable => self.completions.push(self.confirmations.barrier(&mut self.core), task),
            Release::Now => self.ready.push(task),
            Release::NowAndHold => {
                let engine = &self.core.journal;
                self.hold.begin(engine.staged(), engine.released(), self.completions.len(), self.core.now);
                self.ready.push(task);
            }
            Release::Never => {}
        }
    }

    fn handle_signals(&mut self) {
        if self.core.shared.signals.is_empty() {
            return;
        }
        for signal in std::mem::take(&mut self.core.shared.signals) {
            match signal {
                Signal::Wake(caller, wakeup) => {
                    let Some(mut entry) = self.parked.remove(&caller) else { continue };
                    match entry.task.wake(wakeup) {
                        Progress::Blocked(_) => self.resumed.push_back(ActiveTask::new(caller, entry)),
                        progress => self.schedule(ActiveTask::new(caller, entry), progress),
                    }
                }
                Signal::Park(key, offset) => {
                    let active = self.activate(Call::boxed(MoveToReview(key, offset), None).into());
                    self.resumed.push_back(active);
                }
            }
        }
    }

    /// Moves the durable results into the batch.
    fn release_durable(&mut self) {
        let engine = &self.core.journal;
        let submitted = Seq(engine.staged().0 - u64::from(engine.has_open()));
        self.ready.extend(self.completions.release(self.confirmations.reached(engine), submitted));
    }

    fn send_results(&mut self) {
        if !self.ready.is_empty() {
            // The position in a response must cover its own commit.
            self.status.set_positions(self.core.journal.watermark().0, self.core.journal.staged().0);
            self.status.note_contracts(&self.core.state);
            self.status.shard.note(&self.core.state);
            let has_others = self.completions.len() > 0;
            self.channels.send(&mut self.ready, &self.status.tasks.relay, has_others);
        }
    }

    /// Fails every task whose result is not durable.
    pub(super) fn fail_all(&mut self, cause: &str) {
        self.status.poison(cause);
        self.release_durable();
        self.tasks.close();
        let suspended = self.blocked.drain(..).chain(self.yielded.drain(..)).chain(self.resumed.drain(..));
        let suspended = suspended.chain(self.pending.drain());
        let started: SortedMap<_, _> =
            suspended.map(|active| (active.caller, active.entry)).chain(self.parked.drain()).collect();
        let queued = std::iter::from_fn(|| self.tasks.take().or_else(|| self.channels.receive()));
        let unfinished =
            started.into_values().chain(self.pacer.drain()).chain(queued).map(|entry| entry.task);
        for mut task in self.completions.abandon().into_iter().chain(unfinished) {
            task.fail(BrokerError::OutcomeUnknown(cause.to_owned()).into());
            self.ready.push(task);
        }
        self.send_results();
    }
}
