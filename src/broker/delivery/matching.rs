//! Indexes queues by namespace and by task, to find the queues that a discovery pop addresses.
//!
//! The index is updated for each `Touched::Queue`. Once those are applied, it holds exactly the named queues that
//! exist.

use std::collections::{BTreeMap, BTreeSet};

use comb_storage::types::QueueId;
use smol_str::SmolStr;

use crate::auth::QueueScope;
use crate::protocol::pop::{Pop, PopTarget};
use crate::state::Queue;

/// A pop that has to consider more queues than this uses a view (`ready::views`) instead of visiting each.
const VISITED_MAX: usize = 32;

/// The namespace and task of a queue, or those that a pop filters by.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Labels {
    namespace: Option<SmolStr>,
    task: Option<SmolStr>,
    /// The queues that a pop's token may access. This field sorts last, so that filters that differ only in their scope
    /// are adjacent.
    scope: Option<QueueScope>,
}

impl Labels {
    fn new(namespace: Option<&str>, task: Option<&str>) -> Labels {
        Labels { namespace: namespace.map(SmolStr::new), task: task.map(SmolStr::new), scope: None }
    }

    pub(super) fn of_queue(queue: &Queue) -> Labels {
        Labels::new(Some(&queue.namespace), Some(&queue.task))
    }

    pub(super) fn of_pop(pop: &Pop) -> Option<Labels> {
        let PopTarget::Discovery { namespace, task } = &pop.target else { return None };
        Some(Labels { scope: pop.scope.clone(), ..Labels::new(namespace.as_deref(), task.as_deref()) })
    }

    pub(super) fn equals_without_scope(&self, other: &Labels) -> bool {
        (&self.namespace, &self.task) == (&other.namespace, &other.task)
    }

    /// The filters that match a queue with these labels.
    pub(crate) fn filters(&self) -> [Labels; 3] {
        [Labels { task: None, ..self.clone() }, Labels { namespace: None, ..self.clone() }, self.clone()]
    }

    /// Whether this filter matches a queue. Internal queues have no name and never match.
    pub(crate) fn matches(&self, queue: &Queue) -> bool {
        !queue.name.is_empty()
            && self.namespace.as_ref().is_none_or(|namespace| *namespace == queue.namespace)
            && self.task.as_ref().is_none_or(|task| *task == queue.task)
            && self.scope.as_ref().is_none_or(|scope| scope.contains(&queue.name))
    }
}

/// The ids of all named queues, indexed by namespace and by task.
#[derive(Debug, Default)]
pub(crate) struct QueuesByLabel {
    namespaces: BTreeMap<String, BTreeSet<QueueId>>,
    tasks: BTreeMap<String, BTreeSet<QueueId>>,
    /// The namespace and task under which each queue is currently indexed.
    filed: BTreeMap<QueueId, (String, String)>,
}

impl QueuesByLabel {
    /// Updates the index for a queue that was created or changed, or deleted if `queue` is `None`. Returns the queue's
    /// former labels if they no longer apply.
    pub(crate) fn note(&mut self, id: QueueId, queue: Option<&Queue>) -> Option<Labels> {
        if let (Some((namespace, task)), Some(queue)) = (self.filed.get(&id), queue)
            && *namespace == queue.namespace
            && *task == queue.task
        {
            return None;
        }
        let former = self.filed.remove(&id).map(|(namespace, task)| {
            remove(&mut self.namespaces, &namespace, id);
            remove(&mut self.tasks, &task, id);
            Labels::new(Some(&namespace), Some(&task))
        });
        if let Some(queue) = queue.filter(|queue| !queue.name.is_empty()) {
            self.namespaces.entry(queue.namespace.clone()).or_default().insert(id);
            self.tasks.entry(queue.task.clone()).or_default().insert(id);
            self.filed.insert(id, (queue.namespace.clone(), queue.task.clone()));
        }
        former
    }

    /// The smallest indexed set that contains every queue matching the filter.
    fn candidates(&self, filter: &Labels) -> Option<&BTreeSet<QueueId>> {
        let by_namespace = filter.namespace.as_deref().map(|name| self.namespaces.get(name));
        let by_task = filter.task.as_deref().map(|name| self.tasks.get(name));
        by_namespace.into_iter().chain(by_task).min_by_key(|queues| queues.map(BTreeSet::len))?
    }

    /// Whether the filter has too many candidates to visit on every pop.
    pub(super) fn is_wide(&self, filter: &Labels) -> bool {
        self.candidates(filter).is_some_and(|queues| queues.len() > VISITED_MAX)
    }

    /// The next queue after `last` that may match the filter.
    pub(super) fn candidate_after(&self, filter: &Labels, last: QueueId) -> Option<QueueId> {
        self.candidates(filter)?.range(QueueId(last.0 + 1)..).next().copied()
    }

    /// The queues that have the given namespace and task, oldest first. The cost is linear in the number of candidates.
    pub(crate) fn queues(&self, namespace: Option<&str>, task: Option<&str>) -> Vec<QueueId> {
        let by_namespace = namespace.map(|name| self.namespaces.get(name));
        let by_task = task.map(|name| self.tasks.get(name));
        match (by_namespace, by_task) {
            (Some(Some(queues)), None) | (None, Some(Some(queues))) => queues.iter().copied().collect(),
            (Some(Some(some)), Some(Some(others))) => {
                let (few, many) = if some.len() < others.len() { (some, others) } else { (others, some) };
                few.iter().copied().filter(|queue| many.contains(queue)).collect()
            }
            _ => Vec::new(),
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.filed.len()
    }
}

fn remove(map: &mut BTreeMap<String, BTreeSet<QueueId>>, name: &str, id: QueueId) {
    if let Some(queues) = map.get_mut(name) {
        queues.remove(&id);
        if queues.is_empty() {
            map.remove(name);
        }
    }
}
