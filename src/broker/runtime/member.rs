//! The storage thread of a cluster member, as a follower and as the leader.
//!
//! A follower has a state and an engine but no `Core`. It runs no tasks, and only applies the group commits that the
//! cluster has committed. It can therefore become the leader without recovery. A leader's state includes changes that
//! the cluster may never commit, so a former leader discards its state and recovers from disk.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use comb_storage::engine::replicated::{Commit, Mark};
use comb_storage::engine::start::Workers;
use comb_storage::engine::superblock::WrittenVersion;
use comb_storage::engine::{Engine, Impossible, KnownCommits};
use comb_storage::format::DecodeError;
use comb_storage::format::delta::Delta;
use comb_storage::format::record::{Record, Records};
use comb_storage::format::run::{RunForm, Runs};
use comb_storage::io::{Fs, Ring, Waker};
use comb_storage::types::{DeadLetterId, Epoch, LogTime, PartitionId, Seq};

use super::debts::Debts;
use super::handle::Handle;
use super::memory::Accountant;
use super::paging::{Pager, PinnedPartitions};
use super::start::{BrokerSettings, OpenedStorage, Seams, StartError, open};
use super::status::{Phase, Status};
use super::storage::{Ended, Storage};
use super::upkeep;
use crate::protocol::step::Wait;
use crate::reclaim::space::NO_DEBT;
use crate::state::State;

/// The interval at which an idle leader commits its log time, in microseconds. It bounds the log time that is lost if
/// all members crash together.
const TIME_IDLE_US: u64 = 60_000_000;

/// Maximum time that a busy leader waits for I/O or a request, in microseconds.
const BUSY_WAIT_US: u64 = 100_000;

/// Maximum time that a step waits for I/O while the engine is closing.
const CLOSING_WAIT: Duration = Duration::from_millis(10);

/// Why a follower cannot apply a group commit.
pub enum NotApplied {
    /// This build cannot decode the commit. Fetching a snapshot would not help, because it would contain the same
    /// record.
    Unknown(Seq, DecodeError),
    /// The commit contradicts the local data.
    Contradiction(Impossible),
}

/// The existing partitions that must be in memory to apply a commit. Decoding errors are ignored here, and reported
/// when the commit is applied.
fn partitions_of(commit: &Commit) -> impl Iterator<Item = PartitionId> {
    let runs =
        Runs::new(&commit.messages).map_while(Result::ok).filter(|run| run.header.form != RunForm::Bare);
    let records = Records::new(&commit.deltas).map_while(Result::ok);
    records.flat_map(|record| State::partitions_of(&record)).chain(runs.map(|run| run.header.partition))
}

/// The dead letters that a commit removes. They must be in memory to apply it.
fn removed_letters(commit: &Commit) -> impl Iterator<Item = DeadLetterId> {
    Records::new(&commit.deltas).map_while(Result::ok).filter_map(|record| match record {
        Record::Delta(Delta::DeadLetterRemoved(id)) => Some(id),
        _ => None,
    })
}

/// A member that applies the group commits of the leader.
pub struct Follower<R: Ring> {
    opened: OpenedStorage<R>,
    status: Arc<Status>,
    waker: Waker,
    /// Commits that wait to be applied. The sender's flow control limits their number.
    inbox: VecDeque<(Commit, Epoch)>,
    /// Whether a step has run. The first step must not wait, because recovery leaves work that causes no wake-up.
    has_started: bool,
    accountant: Accountant,
    pager: Pager,
    debts: Debts,
    /// The partitions that were loaded for the next commit.
    pins: PinnedPartitions,
}

impl<R: Ring> Follower<R> {
    /// Recovers the data directory.
    pub fn open<F: Fs<File = R::File>>(
        seams: Seams<F, R>,
        settings: &BrokerSettings,
        status: Arc<Status>,
        version: &WrittenVersion,
        known: &KnownCommits,
    ) -> Result<(Follower<R>, Workers<F>), StartError> {
        let waker = seams.ring.waker();
        let (mut opened, workers) = open(seams, settings, &status, version, known)?;
        opened.engine.follow();
        opened.state.set_format_version(version.get());
        upkeep::resume(&mut opened.engine);
        status.member_log.get_or_init(|| opened.state.log());
        let accountant = Accountant::new(Arc::clone(&status.memory));
        let follower = Follower {
            pager: Pager::new(&status),
            debts: Debts::default(),
            pins: None,
            opened,
            status,
            waker,
            inbox: VecDeque::new(),
            has_started: false,
            accountant,
        };
        follower.report();
        follower.status.recovered();
        Ok((follower, workers))
    }

    pub fn waker(&self) -> &Waker {
        &self.waker
    }

    /// Allows writing in a format version that the cluster has committed.
    pub fn allow_format(&mut self, version: u16) {
        self.opened.state.set_format_version(version);
    }

    pub fn parts(&mut self) -> (&State, &mut Engine<R>) {
        (&self.opened.state, &mut self.opened.engine)
    }

    /// Queues the next commit that the cluster has committed.
    pub fn push(&mut self, commit: Commit, epoch: Epoch) {
        self.inbox.push_back((commit, epoch));
    }

    /// Waits for an I/O completion, a wake-up or the next deadline.
    pub fn wait(&mut self) {
        let engine = &mut self.opened.engine;
        let measures = self
            .accountant
            .due()
            .into_iter()
            .chain(self.pager.due(&self.opened.state))
            .min()
            .map(|due| Duration::from_micros(due.0.saturating_sub(engine.log_time().0)));
        let timeout = engine.idle_timeout().into_iter().chain(measures).min();
        engine.poll(if self.has_started && !self.pager.has_more { timeout } else { Some(Duration::ZERO) });
    }

    /// Applies queued commits until the engine's pipeline is full or a partition must be loaded first.
    pub fn work(&mut self) -> Result<(), NotApplied> {
        let OpenedStorage { state, engine, .. } = &mut self.opened;
        upkeep::tend_index(state, engine);
        upkeep::tend_reasons(state, engine);
        let now = engine.log_time();
        for (_, pins, failure) in self.pager.finish_batch(state, now) {
            self.pins = pins;
            failure.map_or(Ok(()), |error| Err(NotApplied::Contradiction(Impossible::NotLoaded(error))))?;
        }
        let mut missing = None;
        while let Some((commit, epoch)) = self.inbox.front()
            && !self.pager.has_waiters()
            && Wait::both(
                state.need_all(partitions_of(commit)),
                state.need_letter_ids(removed_letters(commit)),
            )
            .map_err(|wait| missing = Some(wait))
            .is_ok()
            && engine.poison().is_none()
            && engine.append(commit, *epoch, state).map_err(|error| match commit.decode_error() {
                Some(unknown) => NotApplied::Unknown(commit.mark.seq, unknown),
                None => NotApplied::Contradiction(error),
            })?
        {
            self.inbox.pop_front();
            self.pins.take().inspect(|pins| state.store.unpin(pins));
        }
        if let Some(Wait::Tables(wanted)) = missing {
            self.pager.wait(0, self.pins.take(), *wanted);
            let following = self.inbox.iter().skip(1).flat_map(|(commit, _)| partitions_of(commit));
            state.prefetch(following.take(state.store.batch()));
        }
        engine.submit();
        engine.hurry_removal();
        // A follower cannot slow producers. When background work is behind, it does more of that work per step instead.
        for _ in 0..=self.debts.pressure(state, engine, NO_DEBT, now).div_ceil(4) {
            self.pager.end_step(state, engine, now, |_, _| true);
        }
        self.accountant.follow(state, engine);
        self.has_started = true;
        self.report();
        Ok(())
    }

    fn report(&self) {
        let engine = &self.opened.engine;
        self.status.shard.note(&self.opened.state);
        self.status.set_epoch(engine.epoch().0);
        self.status.set_positions(engine.watermark().0, engine.staged().0);
        self.status.set_oldest_commit(engine.oldest_commit_us());
        self.status.set_full(engine.is_full());
    }

    /// The first storage failure.
    pub fn failure(&self) -> Option<String> {
        self.opened.engine.poison().map(|poison| poison.0.clone())
    }

    /// The seq of the last commit that was applied to the state.
    pub fn seq(&self) -> Seq {
        self.opened.engine.staged()
    }

    /// Moves on to the segment that `mark` names, once all queued commits are applied. Returns whether that segment is
    /// active.
    pub fn reach(&mut self, mark: Mark) -> bool {
        self.inbox.is_empty() && self.opened.engine.roll_to(mark.segment)
    }

    /// Turns the follower into the leader. `reach` must have returned `true`. Log time resumes from `now`.
    pub fn lead(
        self,
        mark: Mark,
        now: LogTime,
        epoch: Epoch,
        settings: &BrokerSettings,
    ) -> io::Result<(Leader<R>, Handle)> {
        let Follower { mut opened, status, waker, .. } = self;
        opened.engine.lead(mark, now, epoch);
        let (storage, handle) = opened.serve(epoch, settings, waker, status)?;
        Ok((Leader { storage }, handle))
    }

    /// Stops applying commits. The engine finishes its writes, and records a clean shutdown if `is_clean`.
    pub fn close(self, is_clean: bool) -> Closing<R> {
        // The scrub thread stops when it sees this phase.
        self.status.enter(Phase::Stopping);
        Closing { engine: self.opened.engine, is_clean }
    }
}

/// A member that serves requests for one term.
pub struct Leader<R: Ring> {
    storage: Storage<R>,
}

impl<R: Ring> Leader<R> {
    /// Waits for an I/O completion, a request or a wake-up. The wait is limited to 100 ms if the engine is busy or the
    /// caller has a deadline of its own.
    pub fn wait(&mut self, has_deadline: bool) {
        let core = &self.storage.core;
        let time = match core.journal.is_idle() && !has_deadline {
            true => self.time_due().0.saturating_sub(core.now.0),
            false => BUSY_WAIT_US,
        };
        let timeout = self.storage.timeout.unwrap_or(Duration::MAX).min(Duration::from_micros(time));
        self.storage.core.journal.poll(Some(timeout));
    }

    pub fn parts(&mut self) -> (&State, &mut Engine<R>) {
        (&self.storage.core.state, &mut self.storage.core.journal)
    }

    /// Whether a lease, a delay or a claim is running.
    fn has_deadlines(&self) -> bool {
        let core = &self.storage.core;
        core.features.dispatcher.next_expiry(core.view(), &core.features.keeper).is_some()
    }

    fn time_due(&self) -> LogTime {
        self.storage.core.journal.mark().log_time.plus_us(TIME_IDLE_US)
    }

    /// Records that the cluster has committed this term's commits up to `seq`.
    pub fn set_committed(&mut self, seq: Seq) {
        self.storage.core.journal.set_committed(seq);
    }

    /// Allows writing in a format version that the cluster has committed.
    pub fn allow_format(&mut self, version: u16) {
        self.storage.core.state.set_format_version(version);
    }

    /// Returns the number of a leadership confirmation to request, if results are waiting for one. Each number is
    /// returned once.
    pub fn request_confirmation(&mut self) -> Option<u64> {
        self.storage.confirmations.request(self.storage.completions.last()?, &self.storage.core.journal)
    }

    /// Records that a majority has confirmed the leadership in response to the request with this number.
    pub fn confirm(&mut self, number: u64) {
        self.storage.confirmations.confirm(number);
    }

    /// Runs one step of the storage thread. Returns the commits to propose to the cluster, and `Some` if the broker has
    /// ended.
    pub fn work(&mut self) -> (Vec<Commit>, Option<Ended>) {
        if self.storage.status.phase().serves() && self.time_due() <= self.storage.core.journal.log_time() {
            self.storage.core.journal.barrier();
        }
        let has_scans = self.storage.core.features.dispatcher.has_scans();
        let ended = self.storage.work();
        // A partition with an expired lease can be evicted before a ready-list scan has evaluated it, so assume during
        // a scan that a deadline has passed.
        if has_scans {
            self.storage.core.state.age.note_passed(self.storage.core.now);
        }
        (self.storage.core.journal.take_proposals(), ended)
    }

    /// Begins a clean shutdown, in which the requests in progress still finish.
    pub fn finish(&mut self) {
        // Commit the current log time. It would be lost if the other members stopped too.
        if self.storage.status.phase().serves() && self.has_deadlines() {
            self.storage.core.journal.barrier();
        }
        self.storage.status.enter(Phase::Stopping);
    }

    /// Ends the leadership: fails every waiting request and discards the state. Commits that the cluster is not known
    /// to have committed are never written.
    pub fn depose(mut self) -> Closing<R> {
        self.storage.fail_all("this node is no longer the leader");
        Closing { engine: self.storage.core.journal, is_clean: false }
    }
}

/// A request for a made-up feature that needs this format version.
#[cfg(feature = "sim")]
pub struct RequireFormat(pub u16);

#[cfg(feature = "sim")]
crate::staging::task::tasks! {
    impl Task for RequireFormat => () {
        |task, cx| Ok(cx.require_format(task.0, "a made-up feature")?);
    }
}

/// An engine whose last writes are in flight.
pub struct Closing<R: Ring> {
    engine: Engine<R>,
    is_clean: bool,
}

impl<R: Ring> Closing<R> {
    /// Advances the closing. Returns whether the engine can now be dropped, or the cause of a storage failure.
    pub fn step(&mut self) -> Result<bool, String> {
        let is_done = if self.is_clean {
            let is_closed = self.engine.close();
            self.engine.submit();
            is_closed
        } else {
            !self.engine.is_writing()
        };
        if !is_done {
            self.engine.poll(Some(CLOSING_WAIT));
        }
        self.engine.poison().map_or(Ok(is_done), |poison| Err(poison.0.clone()))
    }
}
