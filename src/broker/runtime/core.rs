//! The core owns the broker's state, its journal and its features, and lends them to one step at a time.
//!
//! It reads no clock and starts no thread, and writes only through the `Journal` trait. Tests can therefore drive it
//! with a fake journal, while the storage thread drives it with the engine.

use comb_storage::index::{Found, Lookup};
use comb_storage::io::{Clock, IdSource};
use comb_storage::types::{Epoch, LogTime, PartitionId};

use super::features::Features;
use super::step_timer::StepTimer;
use crate::evidence::catalog;
use crate::protocol::settings::CoreSettings;
use crate::protocol::{BrokerError, OptionsPatch};
use crate::rules::policy::set_queue_defaults;
use crate::staging::stamps::Stamps;
use crate::staging::task::{AnyTask, Progress};
use crate::staging::{Shared, Staging, View};
use crate::state::State;
use crate::state::age::AgeClock;
use crate::state::journal::Journal;
use crate::state::slack::Slack;

/// The deterministic part of the broker.
pub(crate) struct Core<J> {
    /// The queues, partitions and cursors, including staged changes that are not durable yet.
    pub(crate) state: State,
    /// Receives the staged changes. In the daemon, this is the engine.
    pub(crate) journal: J,
    /// The limits that apply to requests.
    pub(crate) settings: CoreSettings,
    /// The log time of the current step. The storage thread sets it at the start of each step.
    pub(crate) now: LogTime,
    pub(crate) shared: Shared,
    pub(crate) features: Features,
    /// Whether `sweep` has stopped because the open commit is full.
    sweep_stalled: bool,
}

impl<J: Journal> Core<J> {
    /// Creates the core for a recovered state, and starts rebuilding the ready lists.
    pub(crate) fn new(
        mut state: State,
        journal: J,
        settings: CoreSettings,
        clock: Clock,
        ids: IdSource,
        epoch: Epoch,
        now: LogTime,
    ) -> Core<J> {
        state.age = AgeClock::start(&state, &clock, epoch, now);
        state.touched.clear();
        let shared = Shared::new(Stamps::new(&state, clock, epoch, now), ids);
        let (stamps, memory) = (&shared.stamps, &shared.memory);
        let features =
            Features::open(View { state: &state, settings: &settings, now, wanted: &[], stamps, memory });
        let mut core = Core { state, journal, settings, now, shared, features, sweep_stalled: false };
        core.with(|cx, Features { dispatcher, keeper, .. }| dispatcher.rebuild_ready(cx, keeper));
        core.with(|cx, _| catalog::upgrade(cx));
        core
    }

    /// Updates the ready lists after a change and serves long polls.
    pub(crate) fn settle(&mut self) {
        self.with(|cx, Features { dispatcher, keeper, retention, fetches, .. }| {
            dispatcher.settle(cx, keeper, retention, fetches)
        });
    }

    /// Handles the deadlines of leases, delays and long polls.
    pub(crate) fn tick(&mut self) {
        self.with(|cx, Features { dispatcher, keeper, retention, fetches, .. }| {
            dispatcher.tick(cx, keeper, retention, fetches)
        });
    }

    /// Checks whether the wall clock has jumped. Call it before the first task of a step.
    pub(super) fn observe_clocks(&mut self) {
        self.features.clock_watch.has_observed = true;
        if !self.shared.stamps.is_calm(&self.state, self.now) {
            self.with(|cx, features| features.clock_watch.observe(cx));
        }
    }

    /// Runs one slice of each feature's timed work, such as retention.
    pub(super) fn sweep_timed(&mut self, timer: &mut StepTimer) {
        self.sweep_stalled = self.with(|cx, features| features.maintain(cx, timer)).is_err();
    }

    /// Ends all long polls, for shutdown.
    pub(crate) fn release_all_parked(&mut self) {
        self.with(|cx, Features { dispatcher, fetches, .. }| dispatcher.release_all_parked(cx, fetches));
    }

    /// Whether a lease, delay or claim has expired and `tick` has not handled it yet.
    pub(crate) fn time_passed(&self) -> bool {
        self.features
            .dispatcher
            .next_expiry(self.view(), &self.features.keeper)
            .is_some_and(|due| due <= self.now)
    }

    /// The next time at which `tick` has work to do.
    pub(crate) fn tick_due(&self) -> Option<LogTime> {
        self.features.dispatcher.tick_due(self.view(), &self.features.keeper, &self.features.fetches)
    }

    /// The next time at which `tick` or `sweep` has work to do.
    pub(crate) fn next_due(&self) -> Option<LogTime> {
        self.tick_due().into_iter().chain(self.sweep_due()).min()
    }

    /// Whether `settle` is waiting for capacity in the next commit.
    pub(crate) fn wants_room(&self) -> bool {
        self.features.dispatcher.wants_room(&self.features.keeper)
    }

    /// Whether `sweep` is waiting for capacity in the next commit.
    pub(crate) fn sweep_wants_room(&self) -> bool {
        self.sweep_stalled
    }

    /// Stores the result of an index lookup for the tasks and long polls that wait for it.
    pub(crate) fn answer_lookup(&mut self, lookup: Lookup, found: Found) {
        let partition = lookup.partition();
        match (lookup, found) {
            (Lookup::Find { .. }, Found::Ids(ids)) => {
                self.state.index_mut().demand.useless_reads += u64::from(ids.is_empty());
                self.shared.finds.insert(lookup, Found::Ids(ids));
            }
            (Lookup::Map { .. }, found) => {
                let is_useless = matches!(&found, Found::Segments(segments) if segments.is_empty());
                self.state.index_mut().demand.useless_reads += u64::from(is_useless);
                self.shared.finds.insert(lookup, found);
            }
            (Lookup::Runs { .. }, Found::Runs(runs)) => {
                self.state.index_mut().cold.insert(partition, runs);
                self.rows_arrived(partition);
            }
            (Lookup::Created { time, .. }, Found::Created(offset)) => {
                self.state.seed(partition, time, offset);
                self.shared.finds.insert(lookup, Found::Created(offset));
                self.rows_arrived(partition);
            }
            (lookup, found) => unreachable!("{found:?} is not a result of {lookup:?}"),
        }
    }

    pub(super) fn rows_arrived(&mut self, partition: PartitionId) {
        self.with(|cx, Features { dispatcher, retention, .. }| {
            dispatcher.rows_arrived(cx, retention, partition)
        });
    }

    pub(crate) fn set_queue_defaults(&mut self, defaults: OptionsPatch) {
        self.with(|cx, _| set_queue_defaults(cx, defaults));
    }

    pub(crate) fn sweep_due(&self) -> Option<LogTime> {
        if self.sweep_stalled { None } else { self.features.due(self.view()) }
    }

    pub(super) fn give_back(&mut self) -> bool {
        self.state.give_back() || self.features.give_back() || self.shared.give_back()
    }

    pub(super) fn has_spawned(&self) -> bool {
        !self.shared.spawned.is_empty()
    }

    pub(crate) fn take_spawned(&mut self) -> Option<AnyTask> {
        self.shared.spawned.pop_front()
    }

    /// Runs one step of a task. If the step took a partition on disk for a deleted one, its result becomes an error.
    pub(crate) fn step_task(&mut self, task: &mut AnyTask) -> Progress {
        self.with(|cx, features| {
            let progress = task.step(cx, &mut features.slots());
            match (cx.state.store.missed_load.get(), progress) {
                // A suspended task has no result yet, and decides again.
                (Some(missed), Progress::Done(_) | Progress::Failed(_)) => {
                    task.fail(BrokerError::MissedLoad(*missed))
                }
                (_, progress) => progress,
            }
        })
    }

    pub(crate) fn view(&self) -> View<'_> {
        let Core { state, settings, now, shared, .. } = self;
        View {
            state,
            settings,
            now: *now,
            wanted: &shared.wanted,
            stamps: &shared.stamps,
            memory: &shared.memory,
        }
    }

    /// Lends the staging context and the features to one step.
    pub(crate) fn with<T>(&mut self, step: impl FnOnce(&mut Staging<'_>, &mut Features) -> T) -> T {
        // A load that was missed outside a step is no reason to stop this one.
        self.report_missed_load();
        let Core { state, journal, settings, now, shared, features, .. } = self;
        let result = step(&mut Staging::new(state, journal, settings, *now, shared), features);
        self.report_missed_load();

        result
    }

    #[inline(always)]
    fn report_missed_load(&mut self) {
        if self.state.store.missed_load.get().is_some() {
            self.log_missed_load();
        }
    }

    #[cold]
    fn log_missed_load(&mut self) {
        if let Some(missed) = self.state.store.missed_load.take() {
            #[cfg(feature = "sim")]
            assert!(super::sim::RESIDENT.get().is_none(), "{missed}");
            // Background work would repeat the same mistake in every step.
            if self.state.store.logged_miss.replace(missed) != Some(missed) {
                tracing::error!("{missed}");
            }
        }
    }
}
