//! Registers the consumer group of a worker library, together with its contract.
//!
//! The last step of [`RegisterWorker`] checks and stages everything, so a rejected worker stores nothing, and workers
//! that start at the same time agree. The service derives the contract from the stored one. If that has changed in the
//! meantime, the task stores nothing and the service derives it again.

use std::sync::Arc;

use comb_storage::format::contract::{Contract, Order};
use comb_storage::format::delta::StartPolicy;
use comb_storage::types::{GroupId, QueueId, WallTime};

use super::Dispatcher;
use super::contracts::{Consequences, PutContract};
use super::registration::RegisterGroup;
use super::worker_checks::issue;
use crate::evidence::EvidenceKeeper;
use crate::protocol::evidence::{ContractRefusal, ContractView};
use crate::protocol::pop::StartRequest;
use crate::protocol::registration::Registration;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::consumers::Consumer;
use crate::state::store::counts::Position;
use crate::state::store::loads::PartitionWalk;
use crate::state::{Group, State};

/// Maximum number of cursors that one step examines.
const CURSORS_PER_STEP: usize = 1024;

/// The consumer group that a worker asks for.
#[derive(Clone, Debug)]
pub struct WorkerGroup {
    pub queue: String,
    pub group: String,
    /// Applies if the group is new. Without it, the group starts at the first message unless it has a [`Predecessor`].
    pub start: Option<StartRequest>,
    /// The other groups that the worker declares on this queue, sorted. They are not predecessors.
    pub other_groups: Vec<String>,
    pub is_effect: bool,
}

/// A group whose finished messages a new group would handle again.
#[derive(Clone, Debug)]
pub struct Predecessor {
    pub name: Arc<str>,
    /// It had a contract, and was deleted.
    pub is_deleted: bool,
}

/// What the task does if the group may start.
pub enum WorkerAction {
    Read,
    /// Registers the group if its contract is still the version from `seen`, and stores `contract` if there is one.
    Register {
        seen: Option<WallTime>,
        contract: Option<Box<Contract>>,
        has_default_order: bool,
    },
}

pub enum WorkerOutcome {
    /// The result of `WorkerAction::Read`. It is `None` if the group is not registered.
    Start(Option<StartPolicy>),
    StartRequired(Predecessor),
    /// The contract is not the one that the service has seen.
    Outdated,
    Refused(ContractRefusal),
    Registered {
        start: StartPolicy,
        registration: Registration,
        stored: Option<Box<(ContractView, Consequences)>>,
    },
}

pub struct RegisterWorker {
    worker: WorkerGroup,
    action: WorkerAction,
    search: Option<Search>,
}

impl RegisterWorker {
    pub fn new(worker: WorkerGroup, action: WorkerAction) -> RegisterWorker {
        RegisterWorker { worker, action, search: None }
    }

    fn predecessor(&mut self, state: &mut State) -> Result<Option<Predecessor>, Wait> {
        let Some(queue) = state.queue_named(&self.worker.queue).map(|queue| queue.id) else {
            return Ok(None);
        };
        self.search.take_if(|search| search.queue != queue);
        self.search.get_or_insert_with(|| Search::new(state, queue, &self.worker)).advance(state)
    }
}

fn find<'a>(state: &'a State, worker: &WorkerGroup) -> Option<&'a Group> {
    state.groups().get(state.queue_named(&worker.queue)?.groups.get(worker.group.as_str())?)
}

impl Task for RegisterWorker {
    type Output = WorkerOutcome;
    type Uses<'a> = (&'a mut Dispatcher, &'a mut EvidenceKeeper);

    fn step(&mut self, cx: &mut Staging<'_>, uses: Self::Uses<'_>) -> Result<WorkerOutcome, Interrupt> {
        cx.check_owner(|parts| parts.queue(&self.worker.queue))?;
        cx.state.check_group_name(&self.worker.queue, &self.worker.group)?;
        let known = find(cx.state, &self.worker).map(|group| (group.id, group.start));
        if known.is_none()
            && self.worker.start.is_none()
            && let Some(predecessor) = self.predecessor(cx.state)?
        {
            return Ok(WorkerOutcome::StartRequired(predecessor));
        }
        let WorkerAction::Register { seen, contract, has_default_order } = &self.action else {
            return Ok(WorkerOutcome::Start(known.map(|(_, start)| start)));
        };
        if known.and_then(|(id, _)| cx.state.ledger().current(id)).map(|def| def.changed) != *seen {
            return Ok(WorkerOutcome::Outdated);
        }
        let (queue, group) = (self.worker.queue.clone(), self.worker.group.clone());
        let start = self.worker.start.unwrap_or_default();
        let mut contract = contract.as_deref().cloned();
        // A cluster that is being upgraded cannot store this default yet. `Block` keeps the same order.
        if let Some(contract) = contract.as_mut().filter(|it| it.unknown_order == Order::BlockNamed)
            && *has_default_order
            && !cx.state.allows_format(7)
        {
            contract.unknown_order = Order::Block;
        }
        let stored = match contract {
            Some(contract) => match (PutContract { queue, group, contract, start }).step(cx, uses)? {
                Ok(stored) => Some(Box::new(stored)),
                Err(refusal) => return Ok(WorkerOutcome::Refused(refusal)),
            },
            None => RegisterGroup { queue, group, start: Some(start) }.step(cx, uses).map(|_| None)?,
        };
        let registered = find(cx.state, &self.worker).and_then(|group| {
            let registration = issue(cx.state, group)?;
            Some(WorkerOutcome::Registered { start: group.start, registration, stored })
        });
        Ok(registered.unwrap_or(WorkerOutcome::Outdated))
    }
}

/// The search for a predecessor: a group that has passed a message which the queue still has.
struct Search {
    queue: QueueId,
    /// The groups that can be predecessors.
    groups: Vec<GroupId>,
    /// A deleted group with a contract. Its cursors are gone, so any retained message counts as finished.
    deleted: Option<Predecessor>,
    /// The partitions that the sums of the partitions on disk do not cover.
    partitions: PartitionWalk,
    found: Option<Predecessor>,
}

impl Search {
    fn new(state: &mut State, queue: QueueId, worker: &WorkerGroup) -> Search {
        let is_declared =
            |name: &str| worker.other_groups.binary_search_by(|it| it.as_str().cmp(name)).is_ok();
        let named = state.queues().get(&queue).into_iter().flat_map(|queue| &queue.groups);
        let mut groups: Vec<GroupId> =
            named.filter(|(name, _)| !is_declared(name)).map(|(_, id)| *id).collect();
        groups.sort_unstable();
        let deleted = worker.is_effect.then(|| deleted_contract(state, queue)).flatten();
        let retained = state.stored_sum(queue, Position::Start).messages;
        let passed = groups.iter().copied().find(|id| {
            retained > 0 && {
                let unread = state.stored_sum(queue, Position::Of(Consumer::Registered(*id)));
                unread.cursors > 0 && unread.messages < retained
            }
        });
        let found =
            passed.and_then(|id| live(state, id)).or_else(|| deleted.clone().filter(|_| retained > 0));
        Search {
            queue,
            groups,
            deleted,
            partitions: PartitionWalk::descending(state.uncounted(queue)),
            found,
        }
    }

    fn advance(&mut self, state: &State) -> Result<Option<Predecessor>, Wait> {
        for _ in 0..CURSORS_PER_STEP.div_ceil(self.groups.len() + 1) {
            if self.found.is_some() || (self.groups.is_empty() && self.deleted.is_none()) {
                return Ok(self.found.clone());
            }
            let Some(id) = self.partitions.try_load(state)? else { return Ok(None) };
            if let Some(partition) = state.resident(id).filter(|it| it.start < it.next) {
                let has_passed = |group: &&GroupId| {
                    state.cursor((id, **group)).is_some_and(|cursor| cursor.next > partition.start)
                };
                let passed = self.groups.iter().filter(has_passed).find_map(|group| live(state, *group));
                self.found = passed.or_else(|| self.deleted.clone());
            }
            self.partitions.advance();
        }
        Err(Wait::Yield)
    }
}

fn live(state: &State, group: GroupId) -> Option<Predecessor> {
    state.groups().get(&group).map(|group| Predecessor { name: Arc::clone(&group.name), is_deleted: false })
}

/// The latest group of a queue that had a contract and is gone. A group that was reset has a successor of its name.
fn deleted_contract(state: &State, queue: QueueId) -> Option<Predecessor> {
    let names = &state.queues().get(&queue)?.groups;
    let version = state.versions(queue, WallTime(0), WallTime(u64::MAX)).rfind(|version| {
        !state.groups().contains_key(&version.def.group) && !names.contains_key(&version.group)
    })?;
    Some(Predecessor { name: Arc::clone(&version.group), is_deleted: true })
}
