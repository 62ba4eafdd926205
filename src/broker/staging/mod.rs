//! The context in which features read the state and stage records.
//!
//! [`Staging`] gives no access to any feature. It enforces the rules that hold for every record, whichever feature
//! stages it: see `records`.
//!
//! It also knows what the caller of the current step may see (ADR 28). Code that resolves an id from a request, or
//! walks over queues, must treat a queue that fails the `sees` checks as absent. Background work has no caller and
//! sees everything.

mod alerts;
pub(crate) mod backlog;
pub(super) mod encryption;
pub(crate) mod feature;
pub(super) mod inflated;
mod invariants;
pub(crate) mod memory;
pub(super) mod messages;
pub(crate) mod metering;
pub(crate) mod ownership;
pub(super) mod policies;
pub(crate) mod records;
pub(crate) mod rows;
mod spread_contracts;
pub(super) mod stamps;
pub mod task;
pub(super) mod tombstones;

pub use self::ownership::Parts;
pub use self::rows::TableFull;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use comb_storage::engine::Tier;
use comb_storage::index::{Found, Lookup};
use comb_storage::io::IdSource;
use comb_storage::types::{GroupId, LogTime, Offset, PartitionId, QueueId, WallTime};
use hashbrown::HashMap;

use self::backlog::Backlogs;
use self::inflated::InflatedRuns;
use self::memory::Admission;
use self::messages::RepeatedIds;
use self::metering::Metering;
use self::policies::Policies;
use self::stamps::Stamps;
use self::task::{AnyTask, Call, Task, Wakeup};
use crate::auth::{Identity, QueueScope};
use crate::encryption::Encryption;
use crate::memory::Priority;
use crate::protocol::settings::CoreSettings;
use crate::protocol::step::{Caller, Interrupt, Wait};
use crate::protocol::{BrokerError, OptionsPatch};
use crate::state::State;
use crate::state::cursors::CursorKey;
use crate::state::journal::{DELTA_BYTES, Fit, Journal};
use crate::state::slack::Slack;

/// Read-only access to the state and the time.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(super) state: &'a State,
    pub(super) settings: &'a CoreSettings,
    /// Log time of this step.
    pub(super) now: LogTime,
    /// Background lookups that have not been submitted yet.
    pub(super) wanted: &'a [Lookup],
    pub(super) stamps: &'a Stamps,
    pub(super) memory: &'a Admission,
}

impl View<'_> {
    /// The wall time of this step, after that of every record.
    pub(super) fn moment(self) -> WallTime {
        self.stamps.moment(self.state, self.now)
    }
}

/// A request to the runtime about a task other than the current one. Signals are handled in order.
pub(super) enum Signal {
    /// A parked task has its result, or can continue.
    Wake(Caller, Wakeup),
    /// A message must move to the review queue.
    Park(CursorKey, Offset),
}

/// The part of the context that is kept between steps.
pub(super) struct Shared {
    pub(super) caller: Caller,
    /// Set only while a step of an authenticated request runs.
    pub(super) identity: Option<Arc<Identity>>,
    pub(super) meters: Metering,
    pub(super) stamps: Stamps,
    pub(super) memory: Admission,
    pub(super) encryption: Arc<Encryption>,
    pub(super) tier: Arc<Tier>,
    pub(super) signals: Vec<Signal>,
    /// Background tasks that the storage thread has not started yet.
    pub(super) spawned: VecDeque<AnyTask>,
    /// Messages that were read from disk for suspended tasks, or the read error. An uncompressed run is stored whole,
    /// under its partition and first offset. From a compressed run, only the requested message is stored, under its own
    /// offset.
    pub(super) loaded: HashMap<(PartitionId, Offset), Result<Bytes, String>>,
    /// The results of index lookups for suspended tasks.
    pub(super) finds: HashMap<Lookup, Found>,
    /// The index lookups that long polls need, at most one per partition and consumer group.
    pub(super) wanted: Vec<Lookup>,
    ids: IdSource,
    defaults: OptionsPatch,
    backlogs: Backlogs,
    policies: Policies,
    repeated_ids: RepeatedIds,
    pub(super) inflated: InflatedRuns,
}

impl Shared {
    pub(super) fn new(stamps: Stamps, ids: IdSource) -> Shared {
        Shared {
            caller: Caller(0),
            identity: None,
            meters: Metering::default(),
            encryption: Arc::default(),
            tier: Arc::default(),
            stamps,
            memory: Admission::default(),
            signals: Vec::new(),
            spawned: VecDeque::new(),
            loaded: HashMap::new(),
            finds: HashMap::new(),
            wanted: Vec::new(),
            ids,
            defaults: OptionsPatch::default(),
            backlogs: Backlogs::default(),
            policies: Policies::default(),
            repeated_ids: RepeatedIds::default(),
            inflated: InflatedRuns::default(),
        }
    }
}

impl Slack for Shared {
    fn give_back(&mut self) -> bool {
        self.repeated_ids.give_back() || self.signals.give_back()
    }
}

/// What a feature receives for one step.
pub struct Staging<'a> {
    /// Durable state changes only through `stage`, `stage_run` and the attribute methods.
    pub(super) state: &'a mut State,
    pub(super) journal: &'a mut dyn Journal,
    pub(super) settings: &'a CoreSettings,
    /// Log time of this step.
    pub(super) now: LogTime,
    pub(super) meters: &'a mut Metering,
    pub(super) ids: &'a IdSource,
    pub(super) encryption: &'a Encryption,
    pub(super) tier: &'a Tier,
    pub(super) defaults: &'a mut OptionsPatch,
    pub(super) backlogs: &'a mut Backlogs,
    pub(super) policies: &'a mut Policies,
    /// Index lookups to run in the background.
    pub(super) wanted: &'a mut Vec<Lookup>,
    /// Results of the lookups of suspended commands.
    pub(super) finds: &'a mut HashMap<Lookup, Found>,
    /// Identifies the running task.
    pub(super) caller: Caller,
    /// The authenticated caller of this step; see `Staging::sees`.
    pub(super) identity: Option<&'a Identity>,
    loaded: &'a HashMap<(PartitionId, Offset), Result<Bytes, String>>,
    pub(super) stamps: &'a mut Stamps,
    pub(super) memory: &'a Admission,
    /// Whether this step has staged anything.
    pub(super) has_staged: bool,
    /// Which share of the memory this step may use.
    priority: Priority,
    signals: &'a mut Vec<Signal>,
    spawned: &'a mut VecDeque<AnyTask>,
    repeated_ids: &'a mut RepeatedIds,
    inflated: &'a InflatedRuns,
}

impl<'a> Staging<'a> {
    pub(super) fn new(
        state: &'a mut State,
        journal: &'a mut dyn Journal,
        settings: &'a CoreSettings,
        now: LogTime,
        shared: &'a mut Shared,
    ) -> Staging<'a> {
        Staging {
            state,
            journal,
            settings,
            now,
            has_staged: false,
            priority: Priority::default(),
            caller: shared.caller,
            identity: shared.identity.as_deref(),
            meters: &mut shared.meters,
            ids: &shared.ids,
            encryption: &shared.encryption,
            tier: &shared.tier,
            defaults: &mut shared.defaults,
            backlogs: &mut shared.backlogs,
            policies: &mut shared.policies,
            wanted: &mut shared.wanted,
            finds: &mut shared.finds,
            loaded: &shared.loaded,
            stamps: &mut shared.stamps,
            memory: &shared.memory,
            signals: &mut shared.signals,
            spawned: &mut shared.spawned,
            repeated_ids: &mut shared.repeated_ids,
            inflated: &shared.inflated,
        }
    }

    pub(super) fn view(&self) -> View<'_> {
        View {
            state: self.state,
            settings: self.settings,
            now: self.now,
            wanted: self.wanted,
            stamps: self.stamps,
            memory: self.memory,
        }
    }

    /// Checks that records of this size, which add data, can be staged now. Like a push, it fails on a full disk. Use
    /// `room` for records that remove data.
    pub(super) fn reserve(&self, bytes: u64) -> Result<(), Interrupt> {
        if let Fit::Full { free_bytes, .. } = self.journal.fits(1, 0) {
            return Err(self.storage_full(free_bytes).into());
        }
        match self.journal.fits(0, bytes + DELTA_BYTES) {
            Fit::Now | Fit::Full { .. } => Ok(()),
            Fit::Later => Err(Wait::Room.into()),
            Fit::TooLarge { limit } => Err(BrokerError::GroupTooLarge { bytes, limit }.into()),
        }
    }

    /// Schedules a task that has no caller.
    pub(super) fn spawn(&mut self, task: impl Task) {
        self.spawned.push_back(Call::boxed(task, None));
    }

    /// Calls `Task::wake` of a parked task after this step.
    pub(super) fn wake(&mut self, caller: Caller, wakeup: impl Send + 'static) {
        self.signal(Signal::Wake(caller, Box::new(wakeup)));
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        self.signals.push(signal);
    }
}

impl Staging<'_> {
    /// The authenticated subject, for the ledger.
    pub(crate) fn subject(&self) -> Option<&str> {
        self.identity?.subject()
    }

    /// Whether the caller's token may decide outcomes under the group's current contract. `None` without a token or a contract.
    pub(crate) fn may_decide(&self, group: GroupId) -> Option<bool> {
        Some(self.identity?.may_decide(&self.state.ledger().current(group)?.contract.reconciler))
    }

    /// Call in the step that changes or ends a contract, which may be newer than the one that the service checked.
    pub(crate) fn recheck_contract_owner(&self, group: GroupId) -> Result<(), BrokerError> {
        let current = self.state.ledger().current(group);
        match (self.identity, current.map(|version| &version.contract.reconciler)) {
            (Some(caller), Some(owner)) if !caller.may_decide(owner) => Err(BrokerError::NotContractOwner {
                owner: owner.to_string(),
                has_reconcile_claim: caller.reconcile,
            }),
            _ => Ok(()),
        }
    }

    /// `None` allows all queues.
    pub(crate) fn scope(&self) -> Option<&QueueScope> {
        self.identity?.scope()
    }

    pub(crate) fn sees(&self, queue: &str) -> bool {
        self.scope().is_none_or(|scope| scope.contains(queue))
    }

    pub(crate) fn sees_queue(&self, id: QueueId) -> bool {
        self.scope().is_none() || self.state.queues().get(&id).is_some_and(|queue| self.sees(&queue.name))
    }

    pub(crate) fn sees_partition(&self, id: PartitionId) -> bool {
        let queue = || self.state.resident(id).map(|it| it.queue).or_else(|| self.state.store.queue_of(id));
        self.scope().is_none() || queue().is_some_and(|queue| self.sees_queue(queue))
    }
}
