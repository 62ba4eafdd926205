//! The queues, by id and by name.

use std::ops::Deref;
use std::sync::Arc;

use comb_storage::types::{GroupId, QueueId, QueueOptions, WallTime};
use hashbrown::HashMap;

use super::Table;
use super::graveyard::Letters;
use super::names::Names;
use super::slack::Slack;

/// A queue.
#[derive(Debug)]
pub struct Queue {
    /// Identity.
    pub id: QueueId,
    /// Name.
    pub name: Arc<str>,
    /// Namespace.
    pub namespace: String,
    /// Task.
    pub task: String,
    /// When it was created.
    pub created: WallTime,
    /// Options.
    pub options: QueueOptions,
    /// Its partitions; internal ones are not here.
    pub partitions: Names,
    /// Its groups by name.
    pub groups: HashMap<Arc<str>, GroupId>,
    /// Keys of the dead letters of its partitions.
    pub(crate) letters: Letters,
    /// Whether a client has fetched from it since this process started. It is not stored.
    pub(crate) is_read_by_offset: bool,
}

/// All queues. It dereferences to a read-only table by id. An internal queue has an empty name, and is not found by it.
#[derive(Debug, Default)]
pub struct Queues {
    by_id: Table<QueueId, Queue>,
    by_name: HashMap<Arc<str>, QueueId>,
}

impl Queues {
    /// The id of the queue with this name.
    #[inline]
    #[must_use]
    pub fn id_of(&self, name: &str) -> Option<QueueId> {
        self.by_name.get(name).copied()
    }

    /// The names and ids of all queues except the internal ones, in no particular order.
    pub fn names(&self) -> impl Iterator<Item = (&str, QueueId)> {
        self.by_name.iter().map(|(name, id)| (&**name, *id))
    }

    /// The caller must not change the id or the name.
    pub(super) fn get_mut(&mut self, id: &QueueId) -> Option<&mut Queue> {
        self.by_id.get_mut(id)
    }

    pub(super) fn insert(&mut self, queue: Queue) {
        let id = queue.id;
        self.by_id.insert(id, queue);
        self.claim_name(id);
    }

    /// Makes a queue's name refer to it, instead of a predecessor or successor with the same name.
    pub(super) fn claim_name(&mut self, id: QueueId) {
        if let Some(queue) = self.by_id.get(&id).filter(|queue| !queue.name.is_empty()) {
            self.by_name.insert(Arc::clone(&queue.name), id);
        }
    }

    pub(super) fn remove(&mut self, id: QueueId) -> Option<Queue> {
        let queue = self.by_id.swap_remove(&id)?;
        self.by_name.remove(&queue.name);
        Some(queue)
    }
}

impl Deref for Queues {
    type Target = Table<QueueId, Queue>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl Slack for Queues {
    fn give_back(&mut self) -> bool {
        self.by_id.give_back() || self.by_name.give_back()
    }
}
