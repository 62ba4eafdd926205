//! Lists queues and their consumer groups with the numbers that need no visit to any partition.

use std::sync::Arc;

use comb_storage::format::delta::StartPolicy;
use comb_storage::types::{OperationId, QueueId, QueueOptions, WallTime};
use hashbrown::HashMap;

use crate::protocol::step::Wait;
use crate::staging::View;
use crate::staging::task::tasks;
use crate::state::{Queue, State};

/// Queues, groups or operations per step.
const ROWS_PER_STEP: usize = 1024;

/// Only the oldest indeterminate operations are counted.
const MAX_OPERATIONS: usize = 100_000;

#[derive(Default)]
pub struct Catalog {
    /// In no particular order.
    pub queues: HashMap<QueueId, CatalogQueue>,
    /// Namespace, task and options, if a single queue was requested.
    pub settings: Option<(String, String, QueueOptions)>,
    pub now: WallTime,
}

#[derive(Default)]
pub struct CatalogQueue {
    pub name: Arc<str>,
    pub partitions: u64,
    pub dead_letters: u64,
    pub groups: Vec<CatalogGroup>,
    pub indeterminate: u64,
    /// Operations that have been indeterminate for longer than their contract allows.
    pub overdue: u64,
    pub indeterminate_since: Option<WallTime>,
}

pub struct CatalogGroup {
    pub name: Arc<str>,
    /// False if a subscription covers the queue, but the group has not popped from it yet.
    pub is_registered: bool,
    pub has_contract: bool,
    pub conflating: bool,
    pub dead_letters: u64,
}

#[derive(Default)]
pub struct ListCatalog {
    only: Option<String>,
    /// Positions in the table of queues that remain. It is walked downwards, so a deletion hides no other queue.
    remaining: usize,
    last_operation: (WallTime, OperationId),
    operations: usize,
    catalog: Catalog,
}

impl ListCatalog {
    /// Lists one queue, or all.
    pub fn new(only: Option<String>) -> ListCatalog {
        ListCatalog { only, remaining: usize::MAX, ..ListCatalog::default() }
    }

    /// Returns the number of rows added.
    fn add(&mut self, state: &State, queue: &Queue) -> usize {
        let groups = state.consumers(queue).filter_map(|consumer| {
            let group = consumer.id().and_then(|id| state.groups().get(&id));
            Some(CatalogGroup {
                name: state.describe(consumer)?.0,
                is_registered: group.is_some(),
                has_contract: group.is_some_and(|group| state.ledger().contract(group.id).is_some()),
                conflating: group.is_some_and(|group| group.conflating),
                dead_letters: group.map_or(0, |group| group.letters.into()),
            })
        });
        let row = CatalogQueue {
            name: Arc::clone(&queue.name),
            partitions: queue.partitions.len() as u64,
            dead_letters: state.letters_in_queue(queue),
            groups: groups.collect(),
            ..CatalogQueue::default()
        };
        let rows = 1 + row.groups.len();
        self.catalog.queues.insert(queue.id, row);
        rows
    }

    fn list_queues(&mut self, state: &State) -> Result<(), Wait> {
        if let Some(name) = self.only.take() {
            self.remaining = 0;
            if let Some(queue) = state.queue_named(&name) {
                self.add(state, queue);
                self.catalog.settings =
                    Some((queue.namespace.clone(), queue.task.clone(), queue.options.clone()));
            }
        }
        self.remaining = self.remaining.min(state.queues().len());
        self.catalog.queues.reserve(self.remaining);
        let mut rows = 0;
        while let Some((_, queue)) = self.remaining.checked_sub(1).and_then(|at| state.queues().get_index(at))
        {
            if rows >= ROWS_PER_STEP {
                return Err(Wait::Yield);
            }
            self.remaining -= 1;
            // Internal queues have no name.
            rows += if queue.name.is_empty() { 1 } else { self.add(state, queue) };
        }
        Ok(())
    }

    fn count_operations(&mut self, cx: View<'_>) -> Result<(), Wait> {
        let state = cx.state;
        let operations =
            state.ledger().unknown_after(self.last_operation).take(MAX_OPERATIONS - self.operations);
        for (index, (since, operation)) in operations.enumerate() {
            if index == ROWS_PER_STEP {
                return Err(Wait::Yield);
            }
            self.operations += 1;
            self.last_operation = (since, operation.id);
            let Some(queue) = self.catalog.queues.get_mut(&operation.queue) else { continue };
            let limit = state.ledger().contract_of(operation).map(|contract| contract.unknown_max_seconds);
            let since = cx.corrected(since);
            let due = limit.map(|seconds| since.0 + u64::from(seconds) * 1_000_000);
            queue.indeterminate += 1;
            queue.overdue += u64::from(due.is_some_and(|due| due < self.catalog.now.0));
            queue.indeterminate_since.get_or_insert(since);
        }
        Ok(())
    }
}

/// Lists the name of each registered group of a queue, and whether it conflates. It lists none if there are too many for a step.
pub struct ListGroups(pub String);

/// Looks a group up in a queue, with the names of as many others as fit a step.
pub struct FindGroup {
    pub queue: String,
    pub name: String,
}

pub struct FoundGroup {
    pub exists: bool,
    pub starts_in_future: bool,
    pub others: Vec<Arc<str>>,
}

tasks! {
    impl Task for ListGroups => Vec<(Arc<str>, bool)> {
        |task, cx| {
            let queue = cx.state.queue_named(&task.0).filter(|it| it.groups.len() <= ROWS_PER_STEP);
            let groups = queue.into_iter().flat_map(|it| it.groups.values()).filter_map(|id| cx.state.groups().get(id));
            Ok(groups.map(|it| (Arc::clone(&it.name), it.conflating)).collect())
        };
        const READ_ONLY: bool = true;
    }
    impl Task for FindGroup => FoundGroup {
        |task, cx| {
            let (queue, now) = (cx.state.queue_named(&task.queue), cx.wall_of(cx.now));
            let own = queue.and_then(|it| cx.state.groups().get(it.groups.get(task.name.as_str())?));
            let ids = queue.into_iter().flat_map(|it| it.groups.values()).take(ROWS_PER_STEP);
            let others = ids.filter_map(|id| cx.state.groups().get(id)).filter(|it| *it.name != *task.name);
            Ok(FoundGroup {
                exists: own.is_some(),
                starts_in_future: own.is_some_and(|it| matches!(it.start, StartPolicy::From(start) if start > now)),
                others: others.map(|it| Arc::clone(&it.name)).collect(),
            })
        };
        const READ_ONLY: bool = true;
    }
    impl Task for ListCatalog => Catalog {
        |task, cx| {
            task.catalog.now = cx.view().corrected(cx.moment());
            task.list_queues(cx.state)?;
            task.count_operations(cx.view())?;
            Ok(std::mem::take(&mut task.catalog))
        };
        const READ_ONLY: bool = true;
    }
}
