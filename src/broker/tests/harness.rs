//! Runs tasks on a core with a manual clock, in place of the storage thread.
//!
//! The harness repeats a step after a yield or an index lookup, and returns other waits to the test. It keeps parked
//! tasks by caller. Signals stay in the core until the test asks for them, so the test decides when a task resumes.

use std::any::Any;
use std::collections::BTreeMap;

use comb_storage::format::contract::Contract;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::io::{Clock, IdSource, ManualClock};
use comb_storage::types::{Epoch, LogId, LogTime, MessageId, PartitionId};

use super::bench::SWEEP_US;
use super::journal::{MemoryIndex, Script};
use crate::delivery::contracts::PutContract;
use crate::protocol::pop::StartRequest;
use crate::protocol::settings::{CoreSettings, PageLimits};
use crate::protocol::step::{Caller, Interrupt, Wait};
use crate::protocol::{BrokerError, OptionsPatch, PushGroup, PushItem, PushVerdict};
use crate::queue::push::PushWork;
use crate::runtime::core::Core;
use crate::staging::Signal;
use crate::staging::task::{Progress, Task};
use crate::state::State;

pub(super) const LOG: LogId = LogId(77);

/// With `SETTLES`, every step is followed by `Core::settle`, and every record needs a reservation.
pub(crate) struct Harness<const SETTLES: bool> {
    pub(crate) core: Core<Script>,
    pub(crate) hands: ManualClock,
    pub(super) index: MemoryIndex,
    pub(super) messages: u128,
    pub(super) leases: u128,
    pub(super) callers: u64,
    pub(crate) clock: Clock,
    parked: BTreeMap<Caller, Box<dyn Any>>,
    looked_up: usize,
    epoch: u64,
}

impl<const SETTLES: bool> Harness<SETTLES> {
    fn core_over(state: State, journal: Script, clock: &Clock, epoch: u64, now: LogTime) -> Core<Script> {
        let settings = CoreSettings {
            parked_polls: 100_000,
            pop_bytes: 1 << 20,
            pop_batch: 10_000,
            pop_partitions: 64,
            pages: PageLimits::default(),
            name_bytes: 447,
            data_dir: "data".to_owned(),
            retention_sweep_us: SWEEP_US,
            traces_bytes: 1 << 20,
            trace_retention_seconds: 604_800,
            contracts: 1000,
        };
        let ids = IdSource::seeded(clock.clone(), epoch);
        let mut core = Core::new(state, journal, settings, clock.clone(), ids, Epoch(epoch), now);

        if SETTLES {
            core.set_queue_defaults(OptionsPatch::default());
        }
        core
    }

    pub(super) fn starting_at(now: LogTime) -> Self {
        let (clock, hands) = Clock::manual(0, 1_800_000_000_000_000);
        let mut core = Self::core_over(State::default(), Script::default(), &clock, 1, now);
        core.journal.allows_unreserved = !SETTLES;
        let (index, parked) = Default::default();
        Self { core, hands, index, messages: 0, leases: 0, callers: 0, clock, parked, looked_up: 0, epoch: 1 }
    }

    /// Starts the daemon again over the same log, after so many seconds of log time.
    pub(crate) fn restart(self, seconds: u64) -> Self {
        let (now, epoch) = (self.core.now.plus_seconds(seconds), self.epoch + 1);
        let core = Self::core_over(self.core.state, self.core.journal, &self.clock, epoch, now);
        Self { core, epoch, parked: BTreeMap::new(), ..self }
    }

    /// Starts the daemon again with what its log says.
    pub(crate) fn recover(mut self) -> Self {
        self.core.state = self.core.journal.replay();
        Self { index: MemoryIndex::default(), ..self.restart(0) }
    }

    fn drive<T>(
        &mut self,
        mut step: impl FnMut(&mut Core<Script>) -> Result<T, Interrupt>,
    ) -> Result<T, Interrupt> {
        self.index.seal(&mut self.core);
        loop {
            let result = step(&mut self.core);
            if SETTLES {
                self.core.settle();
                self.look_up_wanted();
            }
            match result {
                Err(Interrupt::Blocked(Wait::Index(lookups))) => {
                    self.looked_up += lookups.len();
                    self.index.answer(&mut self.core, &lookups);
                }
                Err(Interrupt::Blocked(Wait::Yield)) => {}
                Err(Interrupt::Blocked(Wait::Room)) if self.core.journal.full_every.is_some() => {}
                result => return result,
            }
        }
    }

    /// Runs a task until it ends, or waits for something that the harness does not serve.
    pub(crate) fn attempt<T: Task>(&mut self, task: &mut T) -> Result<T::Output, Interrupt> {
        self.drive(|core| core.run_step(task))
    }

    /// Runs a task that must not finish, and returns what it waits for.
    pub(crate) fn blocked(&mut self, task: &mut impl Task) -> Wait {
        wait_of(self.attempt(task))
    }

    /// Runs a task to its end, or returns `None` if it parks.
    fn run_as<T: Task>(&mut self, caller: Caller, mut task: T) -> Option<Result<T::Output, BrokerError>> {
        self.core.shared.caller = caller;
        match self.drive(|core| core.run_step(&mut task)) {
            Ok(output) => return Some(Ok(output)),
            Err(Interrupt::Failed(error)) => return Some(Err(error)),
            Err(Interrupt::Parked) => self.parked.insert(caller, Box::new(task)),
            Err(Interrupt::Blocked(wait)) => panic!("the task waits for {wait:?}"),
        };
        None
    }

    /// Returns the output of a task, or its caller if it parks.
    pub(crate) fn start<T: Task>(&mut self, task: T) -> Result<T::Output, Caller> {
        self.callers += 1;
        self.run_as(Caller(self.callers), task).map(Result::unwrap).ok_or(Caller(self.callers))
    }

    pub(crate) fn try_task<T: Task>(&mut self, task: T) -> Result<T::Output, BrokerError> {
        self.run_as(Caller(0), task).expect("the task does not park")
    }

    #[track_caller]
    pub(crate) fn run_task<T: Task>(&mut self, task: T) -> T::Output {
        self.try_task(task).unwrap()
    }

    /// Runs a task that must fail with a `BrokerError`.
    #[track_caller]
    pub(crate) fn rejection(&mut self, task: impl Task) -> BrokerError {
        self.try_task(task).err().expect("the task succeeded")
    }

    pub(crate) fn run_spawned(&mut self) {
        while let Some(mut task) = self.core.take_spawned() {
            let result = self.drive(|core| match core.step_task(&mut task) {
                Progress::Blocked(wait) => Err(wait.into()),
                _ => Ok(()),
            });
            result.unwrap();
        }
    }

    /// Delivers the signals for parked tasks of one type, and returns the results of those that finish.
    pub(crate) fn wake<T: Task>(&mut self) -> Vec<(Caller, Result<T::Output, BrokerError>)> {
        let mut results = Vec::new();
        while let Some(Signal::Wake(caller, wakeup)) =
            self.core.take_signal(|it| matches!(it, Signal::Wake(of, _) if self.parked[of].is::<T>()))
        {
            let mut task: T = *self.parked.remove(&caller).unwrap().downcast().unwrap();
            let result = match task.wake(wakeup) {
                Ok(output) => Some(Ok(output)),
                Err(Interrupt::Failed(error)) => Some(Err(error)),
                Err(_) => self.run_as(caller, task),
            };
            results.extend(result.map(|result| (caller, result)));
        }
        results
    }

    /// Adds a message with a new message id to a push. The repeat of an earlier item has no entry.
    pub(super) fn add_message(
        &mut self,
        group: &mut PushGroup,
        name: &str,
        payload: &[u8],
        repeat_of: Option<u32>,
    ) {
        self.messages += 1;
        let (id, hash) = (MessageId(self.messages), id_hash(LOG, name));
        if repeat_of.is_none() {
            Entry { id, hash, transaction_id: name.into(), trace: None, producer: None, payload }
                .encode(&mut group.entries);
        }
        let end = u32::try_from(group.entries.len()).unwrap();
        group.items.push(PushItem { id, hash, minted: false, repeat_of, end });
    }

    pub(crate) fn push_groups(&mut self, groups: Vec<PushGroup>) -> Vec<Vec<PushVerdict>> {
        self.run_task(PushWork::new(groups)).verdicts
    }

    /// Lookups that were answered for tasks so far.
    pub(crate) fn looked_up(&self) -> usize {
        self.looked_up
    }

    pub(super) fn look_up_wanted(&mut self) {
        while !self.core.shared.wanted.is_empty() {
            let lookups = std::mem::take(&mut self.core.shared.wanted);
            self.index.answer(&mut self.core, &lookups);
            self.core.settle();
        }
    }

    pub(crate) fn partition(&self, queue: &str, partition: &str) -> PartitionId {
        let state = &self.core.state;
        state.resident_named(state.queue_named(queue).unwrap(), partition).unwrap()
    }

    /// Records staged so far.
    pub(crate) fn records(&self) -> usize {
        self.core.journal.records.len()
    }

    pub(crate) fn records_of(&self, kind: &str) -> usize {
        self.core.journal.records.iter().filter(|record| record.starts_with(kind)).count()
    }
}

/// What a blocked step waits for.
#[track_caller]
pub(crate) fn wait_of<T>(step: Result<T, Interrupt>) -> Wait {
    match step.err() {
        Some(Interrupt::Blocked(wait)) => wait,
        other => panic!("the step is not blocked: {other:?}"),
    }
}

pub(crate) fn put_contract(queue: &str, group: &str, contract: Contract) -> PutContract {
    PutContract { queue: queue.to_owned(), group: group.to_owned(), contract, start: StartRequest::All }
}
