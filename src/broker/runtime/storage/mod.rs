//! The loop of the storage thread, which owns the broker's state, the engine and the I/O ring.
//!
//! Each step first waits in `Engine::poll` for an I/O completion, a wake-up or the next deadline. The thread does not
//! wait for events anywhere else. `Storage::work` then does the following:
//!
//! 1. It reads the clock, and releases the results whose commits have become durable.
//! 2. It resumes suspended tasks, and starts new ones while the open commit has capacity.
//! 3. It runs timed work, such as retention and the expiry of leases.
//! 4. It submits the open commit, advances checkpoints, and sends the released results.
//!
//! After each step of a task, `Storage::schedule` moves the task to the collection for what it waits for: `blocked`,
//! `yielded`, `pending`, `parked` or, once it has finished, `completions`. `fail_all` empties all of them, so no caller
//! is left waiting after a storage failure. `short_steps` has a shorter path for a single client.

mod loads;
mod short_steps;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use comb_storage::engine::{Engine, Machine};
use comb_storage::index::Lookup;
use comb_storage::io::{Ring, Unavailable};
use comb_storage::types::{LogTime, Seq};
use hashbrown::HashMap;
use tokio::sync::mpsc;

use super::completions::Completions;
use super::core::Core;
use super::debts::Debts;
use super::handle::StorageEnd;
use super::hold::CommitHold;
use super::memory::{Accountant, ShrinkSchedule};
use super::pacing::Pacer;
use super::paging::Pager;
use super::pending::{ActiveTask, LOOKUPS_MAX, MINOR_READS_MAX, PendingReads, READS_MAX, ReadSource};
use super::reads::LeaderConfirmations;
use super::remote::{AwaitingFetch, obstacle};
use super::status::{Phase, Status};
use super::step_timer::StepTimer;
use super::task_queue::{QueuedTask, TaskReceivers};
use super::timeline::TimelineRecorder;
use super::turns::{BulkWork, RESUMED_PER_STEP, TASKS_PER_STEP, TASKS_US, Turns};
use super::upkeep::{self, FREED_PER_STEP};
use crate::evidence::tasks::MoveToReview;
use crate::protocol::BrokerError;
use crate::protocol::step::{Caller, Wait};
use crate::reclaim::space::Space;
use crate::staging::Signal;
use crate::staging::task::{AnyTask, Call, Progress, Release};

/// If the previous step took this long, durable results are sent at the start of a step instead of at its end.
const LONG_STEP_US: u64 = 200;

/// Maximum pause between two slices of long work. The thread sleeps for half the duration of the last step, unless a
/// request or a completion wakes it. Without the pause, the kernel worker that completes an fsync would wait for this
/// thread's whole time slice.
const PAUSE_US_MAX: u64 = 100;

/// Maximum time that a step waits for I/O while the engine is closing.
const CLOSING_WAIT: Duration = Duration::from_millis(10);

/// How a storage thread ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// All confirmed changes are durable, and the files record a clean shutdown.
    Cleanly,
    /// Storage failed, with this cause.
    Poisoned(String),
}

/// The state of the storage thread: the broker's core, and every task that is in progress.
pub struct Storage<R: Ring> {
    pub(super) core: Core<Engine<R>>,
    pub(super) space: Space,
    pub(super) shrinking: ShrinkSchedule,
    pub(super) accountant: Accountant,
    tasks: TaskReceivers,
    debts: Debts,
    pacer: Pacer<QueuedTask>,
    relay_wakeups: mpsc::UnboundedSender<()>,
    pub(super) status: Arc<Status>,
    pub(super) completions: Completions,
    pub(super) confirmations: LeaderConfirmations,
    /// Released results, which `send_results` sends as one batch.
    pub(super) ready: Vec<AnyTask>,
    /// Tasks that wait until a feature wakes them, such as long polls.
    pub(super) parked: HashMap<Caller, QueuedTask>,
    /// Tasks whose wait has ended and that need another step.
    pub(super) resumed: VecDeque<ActiveTask>,
    /// Tasks that wait for capacity in the open commit or for a free read slot. While there are any, no new task
    /// starts.
    blocked: VecDeque<ActiveTask>,
    /// Long-running tasks that have yielded to others. One of them runs in each step.
    yielded: VecDeque<ActiveTask>,
    pub(super) pending: PendingReads,
    pub(super) pager: Pager,
    remote: AwaitingFetch,
    /// The key of the batch of index lookups that is in progress for long polls, if there is one.
    poll_lookup: Option<u64>,
    /// Total size of the messages that are being read or held for suspended tasks.
    pub(super) load_bytes: u64,
    next_id: u64,
    /// Maximum time that the next step waits for an event; `None` means no limit.
    pub(super) timeout: Option<Duration>,
    /// The earliest known deadline. Short steps are allowed only before this time.
    quiet_until: LogTime,
    /// Whether the last step only sent responses and postponed its other work.
    pub(super) is_postponed: bool,
    /// The number of commits that short steps have submitted since the last full step.
    pub(super) short_commits: u8,
    /// Whether the last phase of a shutdown has begun: all tasks have finished, and the engine is closing.
    closing: bool,
    last_step_us: u64,
    hold: CommitHold,
    turns: Turns,
    timer: StepTimer,
    pub(super) timeline: TimelineRecorder,
}

impl<R: Ring> Storage<R> {
    /// Creates the state of a storage thread. Call `run` or `step` next.
    pub(super) fn new(mut core: Core<Engine<R>>, end: StorageEnd, status: Arc<Status>) -> Storage<R> {
        status.note_contracts(&core.state);
        status.shard.note(&core.state);
        upkeep::resume(&mut core.journal);
        Storage {
            core,
            space: Space::default(),
            shrinking: ShrinkSchedule::default(),
            pager: Pager::new(&status),
            accountant: Accountant::new(Arc::clone(&status.memory)),
            tasks: end.tasks,
            debts: Debts::default(),
            pacer: Pacer::new(),
            relay_wakeups: end.relay_wakeups,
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
            timer: StepTimer::default(),
            timeline: TimelineRecorder::default(),
        }
    }

    /// Runs steps until the phase is `Stopping` and all tasks have finished, or until storage fails.
    pub fn run(mut self) -> Ended {
        comb_storage::io::prefer_short_slices();
        loop {
            if let Some(ended) = self.step() {
                return ended;
            }
        }
    }

    /// Waits for an event or a deadline, and runs one step. Returns `Some` when the thread has ended; it must not be
    /// called again after that.
    pub fn step(&mut self) -> Option<Ended> {
        self.core.journal.poll(self.timeout);
        if self.try_respond_only() {
            self.is_postponed = true;
            return None;
        }
        self.work()
    }

    /// Runs one step without waiting for an event first. The module's documentation lists its phases.
    pub(super) fn work(&mut self) -> Option<Ended> {
        if let Some(poison) = self.core.journal.poison().cloned() {
            self.fail_all(&poison.0);
            return Some(Ended::Poisoned(poison.0));
        }
        if self.closing {
            self.core.journal.submit();
            // The engine can add a commit while it closes, which the archiver must see.
            self.status.set_positions(self.core.journal.watermark().0, self.core.journal.staged().0);
            self.timeout = Some(CLOSING_WAIT);
            return self.core.journal.close().then_some(Ended::Cleanly);
        }
        let was_quiet = std::mem::take(&mut self.is_postponed);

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
        self.timer.end_part(|| "completed I/O");
        upkeep::tend_index(&mut self.core.state, &mut self.core.journal);
        upkeep::tend_reasons(&mut self.core.state, &mut self.core.journal);
        self.timer.end_part(|| "index");
        self.account();
        self.timer.end_part(|| "memory accounting");
        self.finish_loads();
        self.finish_lookups();
        if self.has_turn(BulkWork::Loads) {
            self.finish_partition_loads();
        }
        self.timer.end_part(|| "completed reads");
        self.retry_remote();
        self.retry_blocked();
        self.start_spawned();
        let drained = self.take_tasks();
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
            self.core.sweep_timed(&mut self.timer);
            if self.core.state.swept_entries() < before {
                self.shrinking.note(self.core.now);
            }
        }
        self.core.tick();
        self.handle_signals();
        self.look_up_for_polls();
        self.timer.end_part(|| "leases and long polls");
        self.core.with(|cx, features| {
            self.space.tend_space(cx, &mut features.rounds);
            self.timeline.record(cx);
        });
        self.handle_signals();
        self.timer.end_part(|| "compaction");
        if !stopping {
            self.stage_for_tables();
        }
        let has_new_capacity = self.hold.remaining(self.core.now).is_none() && self.core.journal.submit();
        self.timer.end_part(|| "commit");
        if was_quiet && has_new_capacity && drained && !stopping && self.try_end_after_submit() {
            return None;
        }
        self.short_commits = 0;
        // A checkpoint needs an empty open commit. Under steady load, that occurs only directly after `submit`.
        if self.has_turn(BulkWork::Tables) {
            self.checkpoint_and_page();
            self.timer.end_part(|| "checkpoint and tables");
        }
        let pressure =
            self.debts.pressure(&self.core.state, &self.core.journal, self.space.debt(), self.core.now);
        self.pacer.set_pressure(if stopping { 0 } else { pressure });
        self.core.state.free_some(FREED_PER_STEP);
        self.give_back();
        self.timer.end_part(|| "freeing memory");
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
        self.timer.end_step();
    }

    /// Microseconds since the start of this step.
    fn step_us(&self) -> u64 {
        self.core.journal.log_time().0.saturating_sub(self.core.now.0)
    }

    #[inline]
    fn has_turn(&mut self, work: BulkWork) -> bool {
        self.turns.allows(work, self.core.state.store.is_used().then(|| self.step_us()))
    }

    /// The number of started or delayed tasks whose results have not been released, without the parked ones.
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
        meters.contracts.set(self.core.state.ledger().contracts.len() as u64);
        self.status.set_full(engine.is_full());
    }

    fn waits_for_capacity(&self) -> bool {
        !self.blocked.is_empty() || self.core.wants_room() || self.core.sweep_wants_room()
    }

    /// Computes how long the next step may wait. `None` means that nothing is due until an event arrives. `drained`
    /// says that the task queue is empty.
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
        // A batch of partitions may have been read after this step checked for it. Its wake-up has then been consumed.
        let awaits_turn = self.turns.is_interrupted() || self.pager.has_batch_arrived();
        if has_more || awaits_turn || self.pager.has_more || self.core.state.has_remains() {
            return Some(pause);
        }
        let space = self.space.next_due(self.core.state.index().changes());
        // `sweep` does not run during a shutdown, so its deadline is ignored.
        let core = if stopping { self.core.tick_due() } else { self.core.next_due() };
        let due = core
            .into_iter()
            .chain(space)
            .chain(self.shrinking.due())
            // While all read slots are taken, a retry cannot start. The end of a read wakes the thread instead.
            .chain(self.remote_due().filter(|_| self.pending.file_reads() < MINOR_READS_MAX))
            .chain(self.accountant.due())
            .chain(self.pacer.due().filter(|_| self.blocked.is_empty() && engine.takes_more()))
            .chain(self.pager.due(&self.core.state))
            .min();
        let due = due.map(|due| Duration::from_micros(due.0.saturating_sub(self.core.now.0)).max(pause));
        // Blocked tasks without any I/O in progress wait for the maintenance thread, which wakes this one. The timeout
        // is only a safeguard.
        let retry = can_retry.then_some(Duration::from_millis(100));
        [due, engine.idle_timeout(), retry, self.hold.remaining(self.core.now)].into_iter().flatten().min()
    }

    /// Starts queued tasks while the open commit has capacity. Single pushes get extra time if the other tasks have
    /// used up theirs or have no turn. Returns whether the task queue is now empty.
    fn take_tasks(&mut self) -> bool {
        if !self.has_turn(BulkWork::NewTasks) || !self.take_tasks_with(TaskReceivers::take) {
            self.take_tasks_with(TaskReceivers::take_quick);
        }
        self.tasks.is_empty()
    }

    /// Starts the tasks that `take` returns, and the delayed pushes that are due. Returns `true` if no task or capacity
    /// is left, and `false` if it stopped at the limit of time or tasks per step.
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

    /// Runs tasks whose wait has ended, up to the limit of time and tasks per step.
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

    /// Starts the background tasks that other tasks have spawned. They run before new requests, which may depend on
    /// their results.
    fn start_spawned(&mut self) {
        for _ in 0..RESUMED_PER_STEP {
            let Some(task) = self.core.take_spawned() else { return };
            let active = self.activate(task.into());
            self.run_task(active);
        }
    }

    /// Runs the blocked tasks in order, until one of them blocks again.
    fn retry_blocked(&mut self) {
        while let Some(work) = self.blocked.pop_front() {
            let before = self.blocked.len();
            self.run_task(work);
            if self.blocked.len() > before {
                return;
            }
        }
    }

    /// Runs one step of a task, and serves the long polls that its changes satisfy. If the task has finished or parked,
    /// the next task of its sequence starts at once.
    pub(super) fn run_task(&mut self, mut active: ActiveTask) {
        (self.core.shared.caller, self.core.shared.identity) = (active.caller, active.entry.identity.take());
        self.timer.end_part(|| "scheduling");
        let progress = self.core.step_task(&mut active.entry.task);
        self.timer.end_part(|| active.entry.task.name());
        active.entry.identity = self.core.shared.identity.take();
        let next = active.entry.next.take_if(|_| matches!(progress, Progress::Done(_) | Progress::Parked));
        self.schedule(active, progress);
        self.core.settle();
        self.handle_signals();
        self.timer.end_part(|| "ready lists");
        if let Some(next) = next {
            self.start(*next);
        }
    }

    /// Moves a task to the collection for what it waits for, and starts the read that it needs.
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
                Wait::Load(messages) if reads < READS_MAX => self.load(active, &messages),
                Wait::Index(_) if active.entry.task.is_read_only() && reads >= MINOR_READS_MAX => {
                    self.yielded.push_back(active)
                }
                Wait::Index(lookups) if reads < READS_MAX => self.look_up(active, lookups),
                Wait::Tables(wanted) => {
                    let pins = active.pins.take();
                    self.pager.wait(self.pending.insert(active, ReadSource::Tables), pins, *wanted);
                }
                Wait::Reasons(read) if reads < MINOR_READS_MAX => {
                    let task = self.pending.insert_loading(active);
                    self.core.journal.read_reasons(read, Some(self.pending.add_load(task, None)));
                }
                Wait::Yield | Wait::Reasons(_) => self.yielded.push_back(active),
                Wait::Room | Wait::Load(_) | Wait::Index(_) => self.blocked.push_front(active),
            },
        }
    }

    fn look_up(&mut self, mut active: ActiveTask, mut lookups: Vec<Lookup>) {
        lookups.truncate(LOOKUPS_MAX);
        active.searched = lookups.iter().filter_map(Lookup::segment).collect();
        active.searched.dedup();
        active.finds.extend(lookups.iter().filter(|lookup| !matches!(lookup, Lookup::Runs { .. })));
        self.send_lookups(active, lookups);
    }

    fn send_lookups(&mut self, mut active: ActiveTask, lookups: Vec<Lookup>) {
        active.fetches = self.remote.fetches();
        self.core.journal.look_up(self.pending.insert(active, ReadSource::Index), lookups);
    }

    /// Starts the index lookups that long polls need. Only one batch of them is in progress at a time.
    fn look_up_for_polls(&mut self) {
        if self.poll_lookup.is_some() || self.core.shared.wanted.is_empty() {
            return;
        }
        let count = self.core.shared.wanted.len().min(LOOKUPS_MAX);
        let lookups = self.core.shared.wanted.drain(..count).collect();
        self.core.journal.look_up(*self.poll_lookup.insert(self.pending.new_key()), lookups);
    }

    /// Stores the results of index lookups, and resumes or fails the tasks that waited for them.
    fn finish_lookups(&mut self) {
        for (key, answers) in self.core.journal.take_looked_up() {
            let (mut failure, mut remote, mut cause) = (None, Vec::new(), Unavailable::Pending);
            for answer in answers {
                let is_dropped =
                    answer.0.segment().is_some_and(|segment| self.core.state.is_dropped(segment));
                if let Some(obstacle) = obstacle(&self.status.tier, &answer)
                    && !is_dropped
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
                            self.core.shared.finds.remove(&lookup); // Polls use the copy in the state.
                        }
                    }
                    // The segment was dropped during the lookup. Polls that waited for its rows look up their messages
                    // again.
                    Err(_) if is_dropped => {
                        self.core.rows_arrived(lookup.partition());
                    }
                    Err(error) => {
                        tracing::error!("cannot read an index: {error}");
                        lookup
                            .segment()
                            .inspect(|segment| self.core.state.index_mut().set_unreadable(*segment));
                        self.core.features.retention.expiry_unknown(lookup.partition());
                        failure = Some(error.to_string());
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
                // The lookup may have failed only because its segment was dropped, so the task runs again.
                Some(_) if active.searched.iter().any(|segment| self.core.state.is_dropped(*segment)) => {
                    self.run_task(active)
                }
                Some(error) => self.fail_task(active, BrokerError::IndexUnreadable(error)),
            }
        }
    }

    /// Suspends a task until a fetch from the archive has ended. If fetching has failed, a client's task is retried
    /// once and then fails, while a background task keeps waiting.
    fn await_fetch(&mut self, mut active: ActiveTask, lookups: Vec<Lookup>, cause: Unavailable) {
        // Stop counting the task's loaded messages, which would otherwise block the reads of other tasks.
        self.load_bytes -= std::mem::take(&mut active.bytes);
        let outlasts_outage = active.entry.task.is_background() && self.status.phase().serves();
        match cause {
            // On its second attempt, a pop can choose partitions whose messages are local.
            Unavailable::Failed(_) | Unavailable::Lost(_)
                if !std::mem::replace(&mut active.has_met_outage, true) =>
            {
                self.resumed.push_back(active)
            }
            Unavailable::Failed(_) | Unavailable::Lost(_) if !outlasts_outage => {
                self.fail_task(active, BrokerError::RemoteUnavailable(cause));
            }
            _ => _ = self.pending.insert(active, ReadSource::Archive(lookups)),
        }
    }

    fn remote_due(&self) -> Option<LogTime> {
        self.remote.due(&self.status.tier, self.pending.awaits_archive())
    }

    /// Retries all work that waits for the archive, if a fetch has finished or the retry interval has passed.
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

    pub(super) fn fail_task(&mut self, mut active: ActiveTask, error: BrokerError) {
        let progress = active.entry.task.fail(error);
        self.schedule(active, progress);
    }

    fn release_resources(&mut self, active: &ActiveTask) {
        active.pins.iter().for_each(|pins| self.core.state.store.unpin(pins));
        self.load_bytes -= active.bytes;
        for at in &active.loaded {
            self.core.shared.loaded.remove(at);
        }
        for lookup in &active.finds {
            self.core.with(|cx, _| cx.release_lookup(*lookup));
        }
    }

    /// Queues a finished task's result. It normally waits until everything staged so far is durable.
    fn queue_result(&mut self, task: AnyTask, release: Release) {
        match release {
            Release::Durable => self.completions.push(self.confirmations.barrier(&mut self.core), task),
            Release::Now => self.ready.push(task),
            Release::NowAndHold => {
                let engine = &self.core.journal;
                self.hold.begin(
                    engine.staged(),
                    engine.confirmed_seq(),
                    self.completions.len(),
                    self.core.now,
                );
                self.ready.push(task);
            }
            Release::Never => {}
        }
    }

    /// Wakes the parked tasks, and starts the moves to the review queue, that features have requested.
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

    /// Moves the results whose commits are durable from `completions` to `ready`.
    fn release_durable(&mut self) {
        let engine = &self.core.journal;
        let submitted = Seq(engine.staged().0 - u64::from(engine.has_open()));
        self.ready.extend(self.completions.release(self.confirmations.reached(engine), submitted));
    }

    /// Sends the released results to their callers.
    fn send_results(&mut self) {
        if !self.ready.is_empty() {
            // The shared status comes first, so that a caller never finds it older than its result. For example, the log
            // position must include the response's own commit, and the health check must confirm a full disk.
            self.report();
            self.status.note_contracts(&self.core.state);
            self.status.shard.note(&self.core.state);
            let has_others = self.completions.len() > 0;
            if self.status.relay.complete(&mut self.ready, has_others) {
                // If the relay has ended meanwhile, it has dropped the tasks, which fails their callers.
                let _ = self.relay_wakeups.send(());
            }
        }
    }

    /// Sends the results that are already durable, and fails every other task with `OutcomeUnknown`.
    pub(super) fn fail_all(&mut self, cause: &str) {
        self.status.poison(cause);
        self.release_durable();
        self.tasks.close();
        let suspended = self.blocked.drain(..).chain(self.yielded.drain(..)).chain(self.resumed.drain(..));
        let suspended = suspended.chain(self.pending.drain());
        let started: BTreeMap<_, _> =
            suspended.map(|active| (active.caller, active.entry)).chain(self.parked.drain()).collect();
        let queued = std::iter::from_fn(|| self.tasks.take());
        let unfinished =
            started.into_values().chain(self.pacer.drain()).chain(queued).map(|entry| entry.task);
        for mut task in self.completions.abandon().into_iter().chain(unfinished) {
            task.fail(BrokerError::OutcomeUnknown(cause.to_owned()));
            self.ready.push(task);
        }
        self.send_results();
    }
}
